"""Accuracy of the predictions of `weft compare`: predicted and measured time to target at 100 Mbit/s.

    python bench/forecast.py [--quick] [--save]

For several tasks, a local comparison predicts each pattern's time. A few steps between network namespaces at that rate
then provide the measurement. This requires root or unprivileged user namespaces.

The last line is a JSON object with the median of |predicted / measured - 1|.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Any

from harness import machine, save

import weft

TASKS: list[tuple[str, str, dict[str, Any]]] = [
    ("digits", "allreduce,localsgd,ps,sharded,pipeline", {"epochs": 4}),
    ("codelm", "allreduce,localsgd,ps,allreduce:compress=int8", {"task_options": {"size": "tiny"}, "steps": 40}),
    ("keyboard", "allreduce,localsgd,ps", {"epochs": 0.3}),
    ("diabetes", "allreduce,localsgd,ps", {"epochs": 10}),  # a longer run has converged by its first evaluation
]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one task (half a minute)")
    parser.add_argument("--save", action="store_true", help="write bench/results/forecast.json and .md")
    args = parser.parse_args()
    where, lines, off = machine(), list[str](), list[float]()

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"{where['cpu']}, {where['cores']} cores, torch {where['torch']}, 2 workers over 100 Mbit/s")
    for task, patterns, settings in TASKS[: 1 if args.quick else None]:
        with tempfile.TemporaryDirectory() as folder:
            found = weft.compare(task, patterns, rounds=1, run_dir=Path(folder) / "all", **settings)
        predictions = {each.entry: each for each in found.predictions if (each.workers, each.mbit) == (2, 100)}
        for entry in patterns.split(","):
            start = f"    {task:9} {entry:24}"
            if (each := predictions.get(entry)) is None:
                say(f"{start} no prediction")
            elif not each.measured:
                say(f"{start} predicted {each.seconds:7.2f} s  not checked")
            else:
                error = each.seconds / each.measured - 1
                off.append(abs(error))
                say(f"{start} predicted {each.seconds:7.2f} s  measured {each.measured:7.2f} s  {100 * error:+4.0f} %")
    if not off:
        sys.exit("nothing could be checked: this machine has no network namespaces")
    figures = {"median_error": round(median(off), 3), "checked": len(off)}
    say(f"    median error {100 * figures['median_error']:.0f} % of {len(off)} predictions")
    if args.save:
        save("forecast", where, lines, {"ratios": figures})
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
