"""The share of a run's time that its checks of itself take.

    python bench/verification.py [--quick] [--rounds N] [--save]

The checks cannot be turned off, and they cost less than two runs on a shared machine differ. This file therefore wraps
a timer around each check, in the workers that import it as their task. Each case is short, and is resumed halfway, so
that a restore is checked too. Most checks run once, so a longer run has a smaller share. The share is the time that the
busiest process spends in checks, including its waits for the others, over the time from the workers' start to their
end.

The last line is a JSON object with the median share of each case.
"""

from __future__ import annotations

import argparse
import functools
import json
import os
import pkgutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from weft.tasks.codelm import CodeLM
from weft.tasks.digits import Digits

TIMES = "BENCH_CHECK_TIMES"  # the file to which the workers append
CHECKS = (
    "weft.engine.checks.witness:load_examples",
    "weft.engine.checks.witness:add_loss",
    "weft.engine.state.training_state:TrainingState.reload",
    "weft.engine.state.training_state:TrainingState.verify",
    "weft.engine.checks.split_loss:SplitCheck.measure_reference",
    "weft.engine.checks.split_loss:SplitCheck.verify",
    "weft.engine.feed.shared_batches:SharedBatches._compare",
    "weft.engine.step.training_data:digest_of",
    "weft.engine.feed.loading.comparison:BatchComparison.accepts",
    "weft.resilience.deletion:Superseded.objection",
)
#: name -> (task class, pattern, steps of the full and the quick benchmark)
CASES = {
    "digits": ("TimedDigits", "allreduce", (360, 20)),
    "codelm": ("TimedCodeLM", "allreduce", (100, 4)),
    "codelm_pipeline": ("TimedCodeLM", "pipeline", (100, 4)),
}


def timed(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        begun = time.perf_counter()
        try:
            return function(*args, **kwargs)
        finally:
            with open(os.environ[TIMES], "a") as file:
                print(os.getpid(), time.perf_counter() - begun, file=file)

    return wrapper


@functools.cache
def install_timers() -> None:
    for check in CHECKS:
        module, _, path = check.partition(":")
        owner, _, name = path.rpartition(".")
        holder = pkgutil.resolve_name(f"{module}:{owner}")
        setattr(holder, name, timed(getattr(holder, name)))


class TimedDigits(Digits):
    def data(self) -> Any:
        install_timers()
        return super().data()


class TimedCodeLM(CodeLM):
    def data(self) -> Any:
        install_timers()
        return super().data()


def measure(task: str, pattern: str, steps: int) -> tuple[float, float]:
    """Return the seconds that the checks take, and those of the whole run."""
    from harness import run

    checks_s = 0.0
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        run_dir = str(Path(folder) / "run")
        first = ["run", f"{__file__}:{task}", "--pattern", pattern, "--workers", "2", "--run-dir", run_dir]
        for number, command in enumerate(
            ([*first, "--steps", str(steps // 2)], ["resume", run_dir, "--steps", str(steps)])
        ):
            times = Path(folder) / f"times-{number}"
            output = run([sys.executable, "-m", "weft", *command, "--json"], {TIMES: str(times)})
            by_process = Counter[str]()
            for pid, seconds in map(str.split, times.read_text().splitlines()):
                by_process[pid] += float(seconds)
            checks_s += max(by_process.values())
    result = json.loads(output.splitlines()[-1])
    assert "witness_loss" in result["verified"]["checked"]
    return checks_s, result["whole_seconds"]


def main() -> None:
    from harness import Sample, machine, save

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one short round")
    parser.add_argument("--rounds", type=int, help="number of rounds (default 3; 1 with --quick)")
    parser.add_argument("--save", action="store_true", help="write bench/results/verification.json and .md")
    args = parser.parse_args()
    rounds = args.rounds or (1 if args.quick else 3)
    where = machine()

    samples: dict[str, list[tuple[float, float]]] = {name: [] for name in CASES}
    for number in range(rounds):
        for name, (task, pattern, steps) in CASES.items():
            print(f"round {number + 1} of {rounds}: {name}", file=sys.stderr, flush=True)
            samples[name].append(measure(task, pattern, steps[args.quick]))

    lines = [
        f"{where['cpu']}, {where['cores']} cores, torch {where['torch']}, {rounds} rounds; median [least..greatest]"
    ]
    figures = {}
    for name, pairs in samples.items():
        checks, runs = (Sample(values) for values in zip(*pairs, strict=True))
        share = Sample([checks_s / run_s for checks_s, run_s in pairs])
        lines.append(f"{name}: {checks.text(1e3, ' ms')} of {runs.text(1, ' s')}: {share.text(100, ' %')}")
        figures[name] = round(share.median, 5)
    print(*lines, sep="\n")
    if args.save:
        save("verification", where, lines, {"shares": figures, "samples": samples})
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
