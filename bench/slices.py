"""Benchmarking in time slices that may be shorter than a step, to resolve differences of a few percent.

The speed of a shared machine can change by 15% from one second to the next. The programs therefore alternate several
times a second, and each is timed by a clock that advances only while it runs. A network or a GPU keeps working for a
frozen program, so programs that use one need long slices, or turns.py.
"""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack

import psutil
from harness import rotated
from turns import START_S, Mark, Program, check, kill, signal_all

Slice = tuple[float, float]  # time.time() at its start and its end


def in_slices(programs: Sequence[Program], warmup: int, total_s: float, slice_s: float) -> list[float]:
    """Return each program's mean seconds per step over about ``total_s`` of its own time. All are killed at the end."""
    # run the cleanup, or frozen processes would remain
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    with ExitStack() as at_end:
        started = []
        for program in programs:
            started.append(program.start())
            at_end.callback(kill, started[-1])
        trees: dict[int, list[psutil.Process]] = {}  # listed once, because that takes milliseconds
        until = time.monotonic() + START_S
        while warming := [k for k in range(len(programs)) if k not in trees]:
            time.sleep(0.1)
            for k in warming:
                check(started[k], until)
                if (marks := programs[k].marks()) and marks[-1][1] >= warmup:
                    signal_all(started[k], signal.SIGSTOP)
                    roots = [psutil.Process(each.pid) for each in started[k]]
                    trees[k] = [each for root in roots for each in (root, *root.children(recursive=True))]
        skipped = [len(program.marks()) for program in programs]
        slices: list[list[Slice]] = [[] for _ in programs]
        number, until = 0, time.monotonic() + START_S + total_s * len(programs)
        while number * slice_s < total_s or any(len(p.marks()) < n + 2 for p, n in zip(programs, skipped)):
            for k in rotated(range(len(programs)), number):
                check(started[k], until)
                slices[k].append(run_slice(trees[k], slice_s))
            number += 1
        return [seconds_per_step(p.marks()[n:], own) for p, n, own in zip(programs, skipped, slices)]


def run_slice(processes: Sequence[psutil.Process], slice_s: float) -> Slice:
    """Let frozen processes run for ``slice_s``. Parents must come first, so that the workers are resumed last."""
    for process in processes:
        begun = time.time()
        process.resume()
    time.sleep(slice_s)
    processes[-1].suspend()
    ended = time.time()
    for process in reversed(processes[:-1]):
        process.suspend()
    return begun, ended


def seconds_per_step(marks: Sequence[Mark], slices: Sequence[Slice]) -> float:
    (first, before), (last, after) = marks[0], marks[-1]
    return sum(max(0.0, min(end, last) - max(start, first)) for start, end in slices) / (after - before)
