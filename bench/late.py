"""Effect of stale gradients on validation metrics: a parameter server with uneven workers against AllReduce.

    python bench/late.py [--quick] [--tasks digits codelm] [--seeds 10 3] [--others 10 1] [--kept FILE] [--save]

`digits` and `codelm -t size=small` train with their defaults on four workers. A random quarter of the local batches
takes SLOW times as long. The gap is the relative amount by which a run ends worse than AllReduce with the same seed, in
accuracy for digits and in loss for codelm. It is the median over seeds, and negative values are better. The observed
staleness is also reported.

Each task's intended staleness correction runs with --seeds seeds, and the other corrections with --others. Arrival
order depends on the machine, so runs with the same seed differ. --kept caches finished runs in FILE.

The last line is a JSON object with TASK_staleness4_gap and TASK_async_gap for the intended correction, and
TASK_BOUND_CORRECTION_gap for every combination.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import torch
from harness import PEERS, Sample, machine, peer_python, run, save
from torch import Tensor, nn

import weft
from weft.engine.pattern import Pattern
from weft.events import read_events
from weft.storage.run_folder import RunFolder
from weft.tasks.codelm import CodeLM
from weft.tasks.digits import Digits

WORKERS = 4
SLOW = 4
PICTURE = Path(__file__).parent.parent / "docs" / "late.svg"

BOUNDS: dict[str, int | Literal["none"]] = {"staleness4": 4, "async": "none"}
CORRECTIONS: dict[str, dict[str, Any]] = {
    "auto": {},
    "none": {"correction": "none"},
    "rate": {"correction": "rate"},
    "dc": {"correction": "dc"},
    "ahead": {"correction": "rate", "ahead": 0.75, "patience": 1.0, "start": 100},
}
PATTERNS: dict[str, Pattern] = {"allreduce": weft.AllReduce()} | {
    f"{bound}_{name}": weft.ParameterServer(staleness=staleness, **options)
    for bound, staleness in BOUNDS.items()
    for name, options in CORRECTIONS.items()
}


class Uneven:
    """A task mixin that makes some local batches take SLOW times as long as the worker's recent ones.

    It uses wall time, because workers share cores. The first ``together`` steps are synchronous, so a delay there would
    affect only the duration of the run.
    """

    together = 0

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        begun = time.perf_counter()
        loss: Tensor = super().loss(model, batch)  # type: ignore[misc]
        if not torch.is_grad_enabled():
            return loss
        self.last = [*getattr(self, "last", []), time.perf_counter() - begun][-9:]
        self.together -= 1
        if self.together < 0 and random.Random(f"{float(batch[0].double().sum())}").random() < 1 / WORKERS:
            time.sleep(3 * (SLOW - 1) * statistics.median(self.last))  # backward takes twice as long as forward
        return loss


class UnevenDigits(Uneven, Digits):
    pass


class UnevenCodeLM(Uneven, CodeLM):
    pass


@dataclass(frozen=True)
class Case:
    task: weft.Task
    uneven: weft.Task
    metric: str
    eval_every: int
    quick_steps: int
    correction: str
    seeds: int
    others: int

    def is_primary(self, arm: str) -> bool:
        return arm in ("allreduce", *(f"{bound}_{self.correction}" for bound in BOUNDS))

    def gap(self, value: float, baseline: float) -> float:
        """Return how much worse ``value`` is than ``baseline``, as a fraction of ``baseline``."""
        return (baseline - value if self.metric == "accuracy" else value - baseline) / baseline


CASES = {
    "digits": Case(Digits(), UnevenDigits(), "accuracy", 15, 60, "auto", 10, 10),
    "codelm": Case(CodeLM(size="small"), UnevenCodeLM(size="small"), "loss", 50, 6, "auto", 3, 1),
}


def measure(case: Case, pattern: Pattern, seed: int, quick: bool) -> dict[str, Any]:
    """Run one case. ``curve`` holds (step, validation metric), and ``late`` counts gradients by staleness."""
    settings: dict[str, Any] = {"steps": case.quick_steps} if quick else {}
    settings |= {"workers": WORKERS, "seed": seed, "eval_every": case.eval_every, "save_every": 0}
    task = case.task if pattern.name == "allreduce" else case.uneven  # delays do not affect AllReduce's results
    case.uneven.together = getattr(pattern, "start", 0)
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        run_dir = Path(folder) / "run"
        weft.run(task, pattern, run_dir=run_dir, **settings)
        events = list(read_events(RunFolder(run_dir).events))
    late = Counter[int]()
    for event in events:
        for tau, count in event.values.get("staleness", {}).items() if event.kind == "ticks" else ():
            late[int(tau)] += count
    return {
        "curve": [(e.step, e.values[case.metric]) for e in events if e.kind == "eval"],
        "late": {str(tau): late[tau] for tau in sorted(late)},
    }


def mean_staleness(late: dict[str, int]) -> float:
    return sum(int(tau) * count for tau, count in late.items()) / sum(late.values())


def median_curve(runs: Sequence[dict[str, Any]]) -> list[tuple[int, float]]:
    return [(at[0][0], statistics.median(v for _, v in at)) for at in zip(*(run["curve"] for run in runs), strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--quick", action="store_true", help="smoke test: a few steps, one seed and only the task's intended correction"
    )
    parser.add_argument("--tasks", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--seeds", nargs="+", type=int, help="seeds per task for its intended correction")
    parser.add_argument("--others", nargs="+", type=int, help="seeds per task for other corrections (0 skips them)")
    parser.add_argument("--kept", type=Path, help="JSON file that caches finished runs")
    parser.add_argument("--save", action="store_true", help="write bench/results and docs/late.svg")
    args = parser.parse_args()
    seeds = args.seeds or [1 if args.quick else CASES[name].seeds for name in args.tasks]
    others = (
        args.others if args.others is not None else [0 if args.quick else CASES[name].others for name in args.tasks]
    )
    where = machine()
    kept = json.loads(args.kept.read_text()) if args.kept and args.kept.exists() else {}
    lines: list[str] = []
    figures: dict[str, float] = {}
    curves: dict[str, dict[str, list[tuple[int, float]]]] = {}

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"{where['cpu']}, {where['cores']} cores, torch {where['torch']}; {WORKERS} workers")
    for name, count, fewer in zip(args.tasks, seeds, others, strict=True):
        case = CASES[name]
        found: dict[str, list[dict[str, Any]]] = {arm: [] for arm in PATTERNS}
        with weft.warm():
            for seed in range(count):
                for arm, pattern in PATTERNS.items():
                    if seed >= fewer and not case.is_primary(arm):
                        continue
                    key = f"{name} {arm} {seed}"
                    if key not in kept:
                        kept[key] = measure(case, pattern, seed, args.quick)
                        if args.kept:
                            args.kept.write_text(json.dumps(kept))
                    found[arm].append(kept[key])
        say(f"{name}, {count} seed(s), {fewer} of others: held-out {case.metric}, median [least..greatest]")
        found = {arm: runs for arm, runs in found.items() if runs}
        curves[name] = {arm: median_curve(runs) for arm, runs in found.items()}
        ends = {arm: Sample([run["curve"][-1][1] for run in runs]) for arm, runs in found.items()}
        say(f"    {'allreduce':16} {ends['allreduce'].text(digits=4)}")
        for arm, runs in found.items():
            if arm != "allreduce":
                gaps = [case.gap(*pair) for pair in zip(ends[arm].values, ends["allreduce"].values, strict=False)]
                figures[f"{name}_{arm}_gap"] = round(statistics.median(gaps), 4)
                mean = statistics.median(mean_staleness(run["late"]) for run in runs)
                most = max(int(tau) for run in runs for tau in run["late"])
                say(
                    f"    {arm:16} {ends[arm].text(digits=4)}, gap {Sample(gaps).text(100, ' %', 1)}; {mean:.1f} updates late, {most} at most"
                )
        for bound in BOUNDS:
            figures[f"{name}_{bound}_gap"] = figures[f"{name}_{bound}_{case.correction}_gap"]
    if args.save:
        command = " ".join(["python", *sys.argv])
        data = {"curves": curves, "metrics": {name: CASES[name].metric for name in args.tasks}}
        for path in save("late", where, lines, {"ratios": figures, **data, "runs": kept}, command):
            print(f"wrote {path}")
        with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
            json.dump(data, file)
            file.flush()
            run([peer_python(), str(PEERS / "draw_late.py"), file.name, str(PICTURE)])
        print(f"wrote {PICTURE}")
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
