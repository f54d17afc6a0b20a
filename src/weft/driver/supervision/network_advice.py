"""Early advice for a run that is limited by its network or a slow host, while a restart would still save time."""

from __future__ import annotations

from collections.abc import Sequence

from weft.driver.planning.prepare import Prepared
from weft.driver.supervision.results import bottleneck_of, can_use_auto
from weft.report.bottleneck import USE_AUTO
from weft.report.run_log import RunLog
from weft.utils.manual_pages import with_page

MEASURED_S = 5.0  # of steps, which the diagnosis needs
MIN_LEFT_S = 30.0  # a shorter run ends before another one could start


class NetworkAdvice:
    """A one-time bottleneck diagnosis of the first seconds of a launch."""

    def __init__(self, log: RunLog) -> None:
        self.log = log
        self.has_judged = False

    def on_steps(self, prepared: Prepared, host_names: Sequence[str]) -> None:
        totals = self.log.totals
        if self.has_judged or 0 not in totals.spent or sum(totals.spent[0].seconds.values()) < MEASURED_S:
            return
        self.has_judged = True
        left_s = (prepared.total_steps - totals.step) * totals.step_s
        if left_s < MIN_LEFT_S or not can_use_auto(prepared):
            return
        diagnosis = bottleneck_of(prepared, totals, host_names)
        if diagnosis.kind in ("latency", "bandwidth"):
            self.log.emit("advice", text=with_page(f"The network limits this run. {USE_AUTO}", "auto"))
        elif diagnosis.straggler:
            self.log.emit("advice", text=with_page(f"The others wait for {diagnosis.straggler}. {USE_AUTO}", "auto"))
