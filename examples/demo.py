"""`make demo`: decide how to train on two machines with a slow link, and then survive a killed worker.

It runs two ordinary commands, which also accept your own task.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from typing import Any

from weft.machine.linux import die_with_parent

JOB = "codelm -t size=tiny -t layers=1 -t seq_len=16 -t lr=0.004 -t test_windows=2048 --device cpu"
PATTERNS = "allreduce,allreduce:compress=int8,localsgd:every=3:compress=int8"
COMPARE = f"compare {JOB} --batch 1024 --steps 36 --network 20mbit --rounds 1 --patterns {PATTERNS}"
CHAOS = f"chaos {JOB} --batch 192 --steps 60 --compress int8 --faults kill --count 1"
TIMEOUT_S = 1800

INTRODUCTION = """\
1. Does a second machine pay off over a 20 Mbit/s link, and with which pattern?
A small transformer learns the source of Python's standard library. The machines
are simulated: each is a process with one thread, behind a rate limit that adds
no latency. The baseline, "one process", is one such machine."""


def run_weft(command: str) -> dict[str, Any]:
    """Show a command and its output, and return its result. Exit if it fails."""
    print(f"$ weft {command}", flush=True)
    parent = os.getpid()
    process = subprocess.Popen(
        [sys.executable, "-m", "weft", *shlex.split(command), "--json"],
        stdout=subprocess.PIPE,
        stderr=sys.stdout,
        preexec_fn=lambda: die_with_parent(parent),
    )
    try:
        output, _ = process.communicate(timeout=TIMEOUT_S)
    except KeyboardInterrupt:
        process.communicate(timeout=TIMEOUT_S)  # Ctrl-C has also reached the command, which now cleans up
        raise
    if process.returncode:
        raise SystemExit(process.returncode)
    result: dict[str, Any] = json.loads(output.splitlines()[-1])
    return result


def describe_winner(comparison: dict[str, Any]) -> str:
    """Compare the fastest pattern with one machine. Exit if the comparison is incomplete."""
    rows = {row["entry"]: row for row in [*comparison["rows"], comparison["baseline"]]}
    failed = [entry for entry, row in rows.items() if row["failure"]]
    if failed:
        raise SystemExit(f"The demo has failed, because {', '.join(failed)} did not finish.")
    if not comparison["advice"]["winner"]:
        raise SystemExit("The demo has failed, because no pattern has learned.")

    winner = rows[comparison["advice"]["winner"]]
    text = f"Fastest: {winner['entry']}, final loss {winner['figures']['loss']['middle']:.3f}"
    speedup = winner["speedup"]
    if speedup is None:
        return f"{text}. One machine did not reach the goal."
    return f"{text}, {speedup:.2f}x as fast as one machine."


def main() -> None:
    print(INTRODUCTION)
    winner = describe_winner(run_weft(COMPARE))

    print("\n2. Does a run that loses a worker to SIGKILL end like its undisturbed twin?")
    chaos = run_weft(CHAOS)

    print(f"\n{winner}")
    print(f"Recovery: after {chaos['landed']} kill, the parameters differ by {chaos['difference']:g}.")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        raise SystemExit(130) from None
