"""The result of a chaos test, the guarantees that it checks, and its terminal output."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, Literal

import msgspec
from rich import box
from rich.console import Group
from rich.table import Table
from rich.text import Text

from weft.report.formatting import format_members, format_metric, format_share
from weft.utils.formatting import format_seconds
from weft.utils.manual_pages import with_page

Guarantee = Literal["exact", "rounding", "metric"]
MAX_ROUNDING = 1e-9
MAX_METRIC_CHANGE = 0.01


@dataclass
class FaultRecord:
    """A fault and the recovery from it.

    Attributes:
        step: The last step that is known to have finished before the fault. Processes report five times per second,
            so this and ``steps_repeated`` are lower bounds.
        time: When the signal was sent, in seconds since the Unix epoch.
        detect_s: The time until the launcher logged the failure, or None if it never did.
        recover_s: The time from then until a replacement reported a step, or None if none did.
    """

    kind: str
    role: str
    member: int
    step: int
    time: float
    detect_s: float | None = None
    recover_s: float | None = None
    steps_repeated: int = 0

    @property
    def detected_at(self) -> float:
        return math.inf if self.detect_s is None else self.time + self.detect_s


@dataclass(frozen=True, kw_only=True)
class ChaosResult:
    """The result of ``weft.chaos``. ``goodput``, ``difference`` and ``value`` are NaN if the run did not finish.

    Attributes:
        landed: The number of faults that hit a process during training.
        guarantee: "exact" for equal parameters, "rounding" for parameters within 1e-9, and "metric" for a ``value``
            within 1 % of ``twin_value``.
        goodput: The twin's training time divided by that of the disturbed run.
        difference: The largest absolute difference between the final parameters of the two runs.
        metric: The name of the main validation metric.
        failure: Why the disturbed run did not finish, or "".
        report: The path of the disturbed run's HTML report.
    """

    faults: list[FaultRecord]
    landed: int
    guarantee: Guarantee
    goodput: float = math.nan
    difference: float = math.nan
    metric: str
    value: float = math.nan
    twin_value: float
    failure: str = ""
    warnings: list[str]
    run_dir: str
    twin_dir: str
    report: str

    @property
    def is_broken(self) -> bool:
        """Whether the run gave up, hung, or ended further from its twin than the guarantee allows."""
        if self.guarantee == "metric":
            return not abs(self.value - self.twin_value) <= MAX_METRIC_CHANGE * abs(self.twin_value)
        return not self.difference <= (MAX_ROUNDING if self.guarantee == "rounding" else 0.0)

    @property
    def passed(self) -> bool:
        """Whether at least one fault landed and the guarantee held."""
        return self.landed > 0 and not self.is_broken

    @property
    def verdict(self) -> str:
        if self.failure:
            return f"Guarantee broken: the run did not finish. {self.failure}"
        claim = {
            "exact": "the parameters are {}bit-equal to the twin's",
            "rounding": f"after a resize, the parameters are {{}}within {MAX_ROUNDING:g} of the twin's",
            "metric": f"the main validation metric is {{}}within {format_share(MAX_METRIC_CHANGE)} of the twin's",
        }[self.guarantee]
        if self.is_broken:
            return f"Guarantee broken: {claim.format('not ')}."
        return f"Passed: {claim.format('')}." if self.passed else "Nothing was tested, because no fault landed."

    def as_json(self) -> dict[str, Any]:
        return {"passed": self.passed, "verdict": self.verdict, **msgspec.to_builtins(self)}


def render(result: ChaosResult) -> Group:
    table = Table("fault", "victim", "step", "detected in", "recovered in", "steps repeated", box=box.SIMPLE_HEAD)
    for fault in result.faults:
        times = ("-" if seconds is None else format_seconds(seconds) for seconds in (fault.detect_s, fault.recover_s))
        victim = format_members(fault.role, [fault.member])
        table.add_row(fault.kind, victim, str(fault.step), *times, str(fault.steps_repeated))
    figures = [
        f"goodput     {format_share(result.goodput)}",
        f"difference  {result.difference:.3g}",
        f"{result.metric:<10}  {format_metric(result.value)} (twin: {format_metric(result.twin_value)})",
    ]
    warnings = [f"warning: {with_page(text, 'faults')}" for text in result.warnings]
    lines = [*([] if result.failure else figures), *warnings]
    return Group(table, *map(Text, lines), Text(result.verdict, style="green" if result.passed else "red"))
