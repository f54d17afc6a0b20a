"""Chaos test for gossip: ``python -m tests.support.patterns.gossip_chaos [--kills 200] [--seeds 5]``.

Prints statistics, and exits with status 1 if an invariant is violated. The scenarios are in gossip_kills.py and
gossip_hosts.py.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Any

from tests.support.patterns.gossip_hosts import disturbed, undisturbed
from tests.support.patterns.gossip_kills import PRELOAD, Outcome, run_with_kills

from weft import Gossip, warm
from weft.testing.hosts import why_not

#: Rule, graph and link of each run.
RUNS: list[tuple[Any, str, str]] = [
    ("atc", "base", "tcp"),
    ("adpsgd", "ring", "tcp"),
    ("push-sum", "one-peer", "auto"),
    ("tracking", "exponential", "tcp"),
    ("dpsgd", "complete", "auto"),
]
MAX_ACCURACY_DROP = 0.02  # relative to the undisturbed run


def describe(outcomes: list[Outcome]) -> str:
    pauses_s = [pause for each in outcomes for pause in each.pauses_s]
    return (
        f"{sum(each.kills for each in outcomes)} kills, "
        f"{sum(each.disagreements for each in outcomes)} disagreements in {sum(each.compared for each in outcomes)} comparisons, "
        f"{sum(each.orphans for each in outcomes)} orphans, "
        f"a survivor grew by {max(each.growth_bytes for each in outcomes) / 1e6:.1f} MB, "
        f"next round after {median(pauses_s):.3f} s (median of {len(pauses_s)} single kills; at most {max(pauses_s):.3f} s)"
    )


def try_kills(kills: int, folder: Path) -> list[str]:
    outcomes = []
    for seed, (rule, graph, link) in enumerate(RUNS[:kills]):
        share = len(range(seed, kills, len(RUNS)))
        outcomes.append(run_with_kills(Gossip(rule=rule, graph=graph), link, share, seed, folder / rule))
        print(f"{rule}: {describe(outcomes[-1:])}", flush=True)
    print(f"all rules: {describe(outcomes)}", flush=True)
    return [fault for each in outcomes for fault in each.faults]


def try_hosts(seeds: int, folder: Path) -> list[str]:
    baselines, accuracies, faults = [], [], []
    for seed in range(seeds):
        accuracy, found = disturbed(seed, folder / f"disturbed-{seed}")
        accuracies.append(accuracy)
        baselines.append(undisturbed(seed, folder / f"undisturbed-{seed}"))
        faults += [f"seed {seed}: {fault}" for fault in found]
        print(f"three hosts, seed {seed}: accuracy {accuracies[-1]:.3f}, undisturbed {baselines[-1]:.3f}", flush=True)
    print(f"three hosts, median of {seeds}: accuracy {median(accuracies):.3f}, undisturbed {median(baselines):.3f}")
    if median(accuracies) < (1 - MAX_ACCURACY_DROP) * median(baselines):
        faults.append(f"more than {MAX_ACCURACY_DROP:.0%} of the accuracy is lost")
    return faults


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=200, help="over all rules")
    parser.add_argument("--seeds", type=int, default=5, help="runs on three hosts")
    parser.add_argument("--keep", type=Path, help="a new folder in which the runs are kept")
    args = parser.parse_args()
    if args.seeds and (reason := why_not()):
        parser.error(f"{reason}; --seeds 0 leaves the hosts out")
    with tempfile.TemporaryDirectory() as temporary, warm(PRELOAD):
        folder = args.keep or Path(temporary)
        faults = try_kills(args.kills, folder) if args.kills else []
        faults += try_hosts(args.seeds, folder) if args.seeds else []
    print("\n".join(f"FAULT: {fault}" for fault in faults) or "no fault")
    return int(bool(faults))


if __name__ == "__main__":
    sys.exit(main())
