"""What each inexact choice costs in accuracy, and what it saves in traffic.

    python bench/quality.py [--quick] [--seeds N ...] [--optimizers NAME ...] [--entries ENTRY ...] [--save]

Eight workers on one host train a small network on Fashion-MNIST for three epochs, with SGD and with AdamW
(peers/fashion_tasks.py; peers/fashion_mnist.py has the data's source and credit). All entries have the same learning
rate, schedule and global batch. An entry is a pattern and its options, such as "localsgd every=5 compress=int8".

The workers share memory, in which an all-reduce counts as many bytes as a ring. `every=auto` chooses its options for
one host, so its rounds are neither delayed nor compressed.

The last line is a JSON object by optimizer and entry, with these means over the seeds:
    accuracy: The percentage of the 10,000 test images that the final model classifies correctly.
    points: Its difference from that of allreduce.
    traffic: The bytes that all processes sent, as a fraction of those of allreduce.
"""

from __future__ import annotations

import argparse
import itertools
import json
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from statistics import mean
from typing import Any

from harness import PEERS, machine, save

import weft

WORKERS = 8
QUICK_STEPS = 20
OPTIMIZERS = ("sgd", "adamw")
EXACT = "allreduce shared_step=off"  # a shared step sends less than it could between hosts
AUTO = "localsgd every=auto"
CODECS = [f"allreduce compress={codec}" for codec in weft.AllReduce.capabilities.auto_codecs]
ENTRIES = (*CODECS, AUTO, "localsgd", "gossip", "ps staleness=4")


def train(entry: str, optimizer: str, seed: int, steps: int | None) -> weft.RunResult:
    pattern, *options = entry.split()
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        return weft.run(
            f"{PEERS / 'fashion_tasks.py'}:Mlp",
            pattern,
            pattern_options=dict(option.split("=") for option in options),
            task_options={"kind": optimizer},
            workers=WORKERS,
            steps=steps,
            seed=seed,
            device="cpu",
            save_every=0,
            eval_every=0,
            run_dir=Path(folder) / "run",
            quiet=True,
        )


def accuracy_percent(run: weft.RunResult) -> float:
    return 100 * (1 - run.metrics["error"])


def summarize(runs: list[weft.RunResult], exact: list[weft.RunResult]) -> dict[str, Any]:
    accuracies = [accuracy_percent(run) for run in runs]
    return {
        "accuracy": round(mean(accuracies), 2),
        "by_seed": [round(each, 2) for each in accuracies],
        "points": round(mean(accuracies) - mean(map(accuracy_percent, exact)), 2),
        "loss": round(mean(run.loss for run in runs), 4),
        "megabytes": round(mean(run.bytes_sent for run in runs) / 1e6, 1),
        "traffic": round(sum(run.bytes_sent for run in runs) / sum(run.bytes_sent for run in exact), 4),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help=f"smoke test: {QUICK_STEPS} steps of one entry")
    parser.add_argument("--seeds", nargs="+", type=int, help="default: 0 1 2, or 0 with --quick")
    parser.add_argument("--optimizers", nargs="+", choices=OPTIMIZERS, default=OPTIMIZERS)
    parser.add_argument("--entries", nargs="+", help="what to compare with allreduce")
    parser.add_argument("--save", action="store_true", help="write bench/results/quality.json and .md")
    args = parser.parse_args()
    seeds = args.seeds or ([0] if args.quick else [0, 1, 2])
    entries = dict.fromkeys([EXACT, *(args.entries or ([AUTO] if args.quick else ENTRIES))])
    where = machine()

    runs: dict[tuple[str, str], list[weft.RunResult]] = defaultdict(list)
    with weft.warm():
        for seed, optimizer, entry in itertools.product(seeds, args.optimizers, entries):
            run = train(entry, optimizer, seed, QUICK_STEPS if args.quick else None)
            runs[optimizer, entry].append(run)
            outcome = f"{accuracy_percent(run):.2f}%, {run.bytes_sent / 1e6:.1f} MB, {run.seconds:.0f} s"
            print(f"seed {seed}, {optimizer}, {entry}: {outcome}", file=sys.stderr, flush=True)

    lines = []
    figures: dict[str, dict[str, Any]] = defaultdict(dict)
    for (optimizer, entry), own in runs.items():
        figures[optimizer][entry] = row = summarize(own, runs[optimizer, EXACT])
        lines.append(
            f"{optimizer}, {entry}: {row['accuracy']}% {row['by_seed']}, {row['points']:+} points, loss {row['loss']}, "
            f"{row['megabytes']} MB ({row['traffic']:.1%})"
        )
    if args.save:
        save("quality", where, lines, figures)
    print(*lines, json.dumps(figures), sep="\n")


if __name__ == "__main__":
    main()
