"""Time-sliced benchmarking: programs take turns of a few seconds while the others are frozen.

The speed of a shared machine drifts by 10-20% within minutes, which would distort the ratio of consecutive full runs.
Short turns expose all programs to the same conditions.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass

import psutil

START_S = 300.0
LEAST_STEPS = 2  # minimum per turn, counted from the end of its first step

Mark = tuple[float, int]  # (time.time() at the end of a step, step number)


@dataclass
class Program:
    """A program to time.

    ``start`` launches it, and ``marks`` returns its finished steps.
    """

    start: Callable[[], Sequence[subprocess.Popen[bytes]]]
    marks: Callable[[], Sequence[Mark]]


def in_turns(programs: Sequence[Program], warmup: int, turns: int, turn_s: float) -> list[list[float]]:
    """Return each program's seconds per step in each turn.

    The programs start one at a time and are killed at the end. The first step of each turn is excluded, because it is
    partial and its connections have been idle.
    """
    found: list[list[float]] = [[] for _ in programs]
    started: list[Sequence[subprocess.Popen[bytes]]] = []
    # run the cleanup, or frozen processes would remain
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    with ExitStack() as at_end:
        for program in programs:
            started.append(program.start())
            at_end.callback(kill, started[-1])
            until = time.monotonic() + START_S
            while not (marks := program.marks()) or marks[-1][1] < warmup:
                check(started[-1], until)
                time.sleep(0.2)
            signal_all(started[-1], signal.SIGSTOP)
        for number in range(turns):
            order = range(len(programs))
            for k in order if number % 2 == 0 else reversed(order):
                begun, until = time.time(), time.monotonic() + START_S
                signal_all(started[k], signal.SIGCONT)
                time.sleep(turn_s)
                while (marks := within(programs[k], begun))[-1][1] - marks[0][1] < LEAST_STEPS:
                    check(started[k], until)
                    time.sleep(0.5)
                signal_all(started[k], signal.SIGSTOP)
                (first, before), (last, after) = marks[0], marks[-1]
                found[k].append((last - first) / (after - before))
    return found


def within(program: Program, begun: float) -> Sequence[Mark]:
    return [mark for mark in program.marks() if mark[0] >= begun] or [(begun, 0)]


def check(processes: Sequence[subprocess.Popen[bytes]], until: float) -> None:
    if time.monotonic() > until or any(process.poll() is not None for process in processes):
        raise SystemExit(f"it ended, or took no step within {START_S:.0f} s: {processes[0].args}")


def signal_all(processes: Sequence[subprocess.Popen[bytes]], number: int) -> None:
    """Signal each process tree, including the launcher, whose polling would disturb the other programs' turns."""
    for process in processes:
        root = psutil.Process(process.pid)
        for each in (root, *root.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                each.send_signal(number)


def kill(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    with suppress(psutil.NoSuchProcess):
        signal_all(processes, signal.SIGKILL)
    for process in processes:
        process.kill()
        process.wait()
