"""The cases of auto.py whose hosts are unequal, or change while the job runs. Its docstring describes the method."""

from __future__ import annotations

import re
import shutil
import statistics
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from harness import Cache
from unequal_runs import DDP, STEADY_STEPS, Job, Machine, Phase, measure

NEAR = 1.15  # a step within this factor of the best has caught up
ADAPTING_STEPS = 32  # the aim is to catch up within 25, and the steady steps follow
REFERENCE_STEPS = STEADY_STEPS + 1
BALANCING_STEPS = 18  # `--balance auto` has decided by then, and a change extends the run
ONE_HOST = "first host alone"


class Layout(NamedTuple):
    name: str
    flags: str
    hosts: int | None = None  # it uses only so many of the first hosts
    steps: int = REFERENCE_STEPS


ALLREDUCE = Layout("allreduce", "-p allreduce")
BALANCED = Layout("allreduce, balanced", "-p allreduce --balance auto", steps=BALANCING_STEPS)
THREE_HOSTS = Layout("allreduce on three hosts", "-p allreduce", hosts=3)
PIPELINE = Layout("pipeline", "-p pipeline -o trial=never")
SHARDED = Layout("sharded", "-p sharded")
BASELINES = (Layout(DDP, DDP), Layout(ONE_HOST, "-p allreduce", hosts=1))


class Period(NamedTuple):
    """A phase of a case, with the named layouts that could be the fastest under its conditions."""

    name: str
    machines: tuple[Machine, ...]
    layouts: tuple[Layout, ...]
    steps: int = ADAPTING_STEPS  # of `auto`


class Case(NamedTuple):
    job: Job
    periods: tuple[Period, ...]


def last_differs(count: int, usual: Machine, **changes: Any) -> tuple[Machine, ...]:
    return (*[usual] * (count - 1), usual._replace(**changes))


PACED = Job("paced_task", "Paced", batch=64, ddp_bucket_mb=0.25)  # the fastest of the sizes in scaling.py
LARGE_LLAMA = Job("llama_task", "Llama", batch=4, options={"width": 1024})
LLAMA = Job("llama_task", "Llama", batch=16, options={"width": 192})
FAST = Machine("2gbit")
ONE_SLOW = Period("one slow host", last_differs(4, FAST, slowdown=3), (BALANCED, PIPELINE))
EQUAL = Period("equal hosts", (FAST,) * 4, (ALLREDUCE,))
UNEQUAL_MEMORY = (FAST._replace(memory_limit=2_000_000_000), FAST._replace(memory_limit=1_250_000_000))

CASES = {
    "slow host": Case(PACED, (ONE_SLOW,)),
    "slow host, slow link": Case(
        PACED, (Period("one slow host", last_differs(2, Machine("30mbit"), slowdown=3), (BALANCED, PIPELINE)),)
    ),
    "host recovers": Case(PACED, (EQUAL._replace(steps=12), ONE_SLOW, EQUAL._replace(name="recovered"))),
    "link drops": Case(
        PACED,
        (
            Period("500 Mbit/s", (Machine("500mbit"),) * 4, (ALLREDUCE,), steps=12),
            Period("one at 50 Mbit/s", last_differs(4, Machine("500mbit"), rate="50mbit"), (PIPELINE, THREE_HOSTS)),
        ),
    ),
    "unequal memory": Case(LARGE_LLAMA, (Period("2 GB and 1.25 GB", UNEQUAL_MEMORY, (PIPELINE, SHARDED), steps=10),)),
    "throttled core": Case(LLAMA, (Period("one slow host", last_differs(2, FAST, slowdown=3), (BALANCED, PIPELINE)),)),
}


# -- measuring


class Runner:
    """Runs the contenders. With ``keep``, each leaves its output and run folder there."""

    def __init__(self, cache: Cache, keep: Path | None) -> None:
        self.cache = cache
        self.keep = keep

    def auto(self, name: str, phases: Sequence[Phase]) -> dict[str, Any]:
        def run() -> dict[str, Any]:
            result = self._measure(f"{name} auto", CASES[name].job, "-p auto", phases)
            if "failed" in result:  # which must not be cached
                raise SystemExit(f"--pattern auto failed in the case {name!r}.")
            return result

        return self.cache(f"{name} auto", run)

    def reference_s(self, job: Job, layout: Layout, machines: Sequence[Machine]) -> float | None:
        """Return a layout's steady step time under fixed conditions, or None if it fails. Cases share these runs."""
        used = tuple(machines[: layout.hosts])
        if len(used) == 1:
            used = (used[0]._replace(rate=FAST.rate),)  # a single host sends nothing
        conditions = [value for machine in used for value in machine]
        name = " ".join(map(str, [job.task, job.batch, *job.options.values(), layout.name, *conditions]))
        result = self.cache(name, partial(self._measure, name, job, layout.flags, [Phase(used, layout.steps)]))
        return None if "failed" in result else steady_s(result["phases"][0]["seconds"])

    def _measure(self, name: str, job: Job, flags: str, phases: Sequence[Phase]) -> dict[str, Any]:
        with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
            result = measure(job, flags, phases, Path(folder))
            if self.keep:
                kept = self.keep / re.sub(r"\W+", "-", name)
                shutil.rmtree(kept, ignore_errors=True)
                shutil.copytree(folder, kept)
        if "failed" in result:
            print(f"{name} failed. {result['failed']}", file=sys.stderr)
        return result


def judge(name: str, runner: Runner, has_references: bool = True, is_quick: bool = False) -> dict[str, Any]:
    case = CASES[name]
    auto = runner.auto(
        name, [Phase(each.machines, REFERENCE_STEPS if is_quick else each.steps) for each in case.periods]
    )
    phases = []
    for period, measured in zip(case.periods, auto["phases"], strict=True):
        layouts = (*BASELINES, *period.layouts) if has_references else ()
        references = {layout.name: runner.reference_s(case.job, layout, period.machines) for layout in layouts}
        phases.append({"name": period.name} | measured | compare(measured["seconds"], references))
    return auto | {"phases": phases}


# -- evaluating


def steady_s(seconds: Sequence[float]) -> float:
    return statistics.median(seconds[-STEADY_STEPS:])


def steps_until_near(seconds: Sequence[float], best_s: float) -> int | None:
    """Return the number of steps before the step time is within ``NEAR`` of the best for good, or None if it never is.

    From then on, the median of any ``STEADY_STEPS`` consecutive steps is within it, so a single outlier does not count.
    """
    limit_s = NEAR * best_s
    found = None
    for first in reversed(range(len(seconds) - STEADY_STEPS + 1)):
        window = seconds[first : first + STEADY_STEPS]
        if statistics.median(window) > limit_s:
            break
        found = first + next(k for k, each in enumerate(window) if each <= limit_s)
    return found


def compare(seconds: Sequence[float], references: dict[str, float | None]) -> dict[str, Any]:
    """Compare the steps of `auto` in one phase with the references, of which a failed one has None."""
    step_s = steady_s(seconds)
    named = {name: each for name, each in references.items() if each and name != DDP}
    best = min(named, key=named.__getitem__, default=None)
    return {
        "step_s": step_s,
        "mean_s": statistics.mean(seconds),
        "references_s": references,
        "best": best,
        "behind_best": step_s / named[best] - 1 if best else None,
        "steps_until_near": steps_until_near(seconds, named[best]) if best else None,
        "over_one_host": step_s / named[ONE_HOST] if ONE_HOST in named else None,
    }


# -- reporting


def time_text(seconds: float | None) -> str:
    return f"{seconds:.2f} s" if seconds else "failed"


def describe(name: str, row: dict[str, Any]) -> list[str]:
    lines = [f"{name}: began with {row['first_layout']} after {row['first_step_s']:.0f} s"]
    changes = [(each["step"], f"switched to {each['to']}") for each in row["switches"]]
    changes += [(each["step"], f"local batches {each['shares']}") for each in row["balances"]]
    lines += [f"    step {step}: {text}" for step, text in sorted(changes)]
    for phase in row["phases"]:
        steps = f"steps {phase['after_step'] + 1} to {phase['after_step'] + len(phase['seconds'])}"
        times = f"steady {phase['step_s']:.2f} s, mean {phase['mean_s']:.2f} s"
        lines.append(f"    {phase['name']}, {steps}: {phase['layout']}, {times}")
        if phase["best"]:
            steps = phase["steps_until_near"]
            near = f"never within {NEAR - 1:.0%}" if steps is None else f"within {NEAR - 1:.0%} after {steps} steps"
            alone = f", {phase['over_one_host']:.2f}x the {ONE_HOST}" if phase["over_one_host"] else ""
            lines.append(f"        {phase['behind_best']:+.0%} against the best, {phase['best']}; {near}{alone}")
        if references := phase["references_s"]:
            lines.append("        " + ", ".join(f"{layout} {time_text(each)}" for layout, each in references.items()))
    return lines


def table(rows: dict[str, dict[str, Any]]) -> list[str]:
    """Return the Markdown table for docs/benchmarks.md, with a line for each phase that has references."""
    lines = []
    for name, row in rows.items():
        for phase in row["phases"]:
            if not (references := phase["references_s"]):
                continue
            cells = [
                name.capitalize() + (f": {phase['name']}" if len(row["phases"]) > 1 else ""),
                phase["layout"],
                time_text(phase["step_s"]),
                f"{phase['best']}, {time_text(references[phase['best']])}" if phase["best"] else "None",
                "Never" if phase["steps_until_near"] is None else str(phase["steps_until_near"]),
                time_text(references[DDP]),
                time_text(references[ONE_HOST]),
            ]
            lines.append(f"| {' | '.join(cells)} |")
    header = (
        f"| Case | Layout | Its step | Fastest named layout | Steps until within {NEAR - 1:.0%} | DDP | First host |"
    )
    return [header, "|---" * 7 + "|", *lines] if lines else []
