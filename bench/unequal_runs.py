"""Runs one contender of unequal.py, changes its hosts from outside while it trains, and records every step's time."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import chdir
from itertools import pairwise
from pathlib import Path
from subprocess import Popen
from typing import Any, NamedTuple

from harness import PEERS
from links import Network, network
from on_hosts import read_peer, read_weft, start_torchrun, start_weft
from peers.paced_task import SLOWDOWN_FILE

from weft.events import read_events

DDP = "DDP"
PLANNED_STEPS = 1000  # `auto` switches only if enough of the run remains
STEADY_STEPS = 5  # the last ones of a phase
MAX_EXTRA_STEPS = 15  # by which a late change of the layout extends a phase
POLL_S, SILENCE_S, TIMEOUT_S = 0.1, 240, 600


class Job(NamedTuple):
    module: str  # in peers/
    task: str
    batch: int
    options: dict[str, int] = {}
    ddp_bucket_mb: float = 1

    @property
    def is_paced(self) -> bool:
        return self.module == "paced_task"


class Machine(NamedTuple):
    """The conditions on one host. The memory limit applies to each process, and cannot change during a run."""

    rate: str
    slowdown: int = 1
    memory_limit: int = 0


class Phase(NamedTuple):
    machines: tuple[Machine, ...]
    steps: int


class Boundary(NamedTuple):
    """The first step of a run, or the last one of a phase, with the layout that `auto` had then."""

    step: int
    layout: str


class RunFailed(Exception):
    pass


class Conditions:
    """The hosts of a run. Their conditions are set from outside the workers, so they also hold after a restart."""

    def __init__(self, job: Job, links: Network, folder: Path) -> None:
        self.job = job
        self.links = links
        self.folder = folder
        self.cores = sorted(os.sched_getaffinity(0))
        self._applied: dict[int, Machine] = {}
        self._busy_loops: dict[int, list[Popen[bytes]]] = {}

    def prefix(self, index: int) -> list[str]:
        """Return the words that precede a host's launcher."""
        limit = self._applied[index].memory_limit
        words = ["prlimit", f"--data={limit}"] if limit else []
        if self.job.is_paced:
            return [*words, "env", f"{SLOWDOWN_FILE}={self._slowdown_file(index)}"]
        return [*words, *self._pinned(index)]

    def apply(self, machines: Sequence[Machine]) -> None:
        for index, machine in enumerate(machines):
            if self._applied.get(index) != machine:
                self.links.set_rate(index, machine.rate)
                (self._pace if self.job.is_paced else self._throttle)(index, machine.slowdown)
                self._applied[index] = machine

    def _slowdown_file(self, index: int) -> Path:
        return self.folder / f"slowdown-{index}"

    def _pinned(self, index: int) -> list[str]:
        return ["taskset", "--cpu-list", str(self.cores[index])]

    def _pace(self, index: int, slowdown: int) -> None:
        part = self.folder / "slowdown.part"
        part.write_text(str(slowdown))
        part.replace(self._slowdown_file(index))  # a worker must never read an empty file

    def _throttle(self, index: int, slowdown: int) -> None:
        """Leave a host's worker 1 / ``slowdown`` of its core, by running busy loops on it."""
        for loop in self._busy_loops.pop(index, []):
            loop.kill()
        command = [*self._pinned(index), "sh", "-c", "while :; do :; done"]
        host = self.links.members[index]
        # Linux may divide a core among sessions first.
        self._busy_loops[index] = [host.popen(command, start_new_session=True) for _ in range(slowdown - 1)]


def measure(job: Job, flags: str, phases: Sequence[Phase], folder: Path) -> dict[str, Any]:
    """Run Weft with ``flags``, or ``DDP``, through the phases, and kill it after the last one.

    Returns:
        The seconds of each step by phase, and Weft's layouts. If the run fails, only the reason, as "failed".
    """
    read = read_peer if flags == DDP else read_weft
    with chdir(folder), network(len(phases[0].machines)) as links:
        conditions = Conditions(job, links, folder)
        conditions.apply(phases[0].machines)
        launched = time.time()
        processes = launch(job, flags, conditions)
        try:
            boundaries = follow(phases, conditions, processes, read)
        except RunFailed as failure:
            return {"failed": str(failure)}
        marks, changes = read(folder), changes_of(folder)

    seconds = step_seconds(marks)
    by_phase = [
        {
            "after_step": begin.step,
            "layout": end.layout,
            "seconds": [seconds[step] for step in range(begin.step + 1, end.step + 1)],
        }
        for begin, end in pairwise(boundaries)
    ]
    return {"first_step_s": marks[0][1] - launched, "first_layout": boundaries[0].layout, "phases": by_phase} | changes


def launch(job: Job, flags: str, conditions: Conditions) -> list[Popen[bytes]]:
    members, folder = conditions.links.members, conditions.folder
    prefixes = [conditions.prefix(index) for index in range(len(members))]
    sizes = [f"--batch={job.batch}", f"--steps={PLANNED_STEPS}", f"--eval-every={PLANNED_STEPS}"]
    if flags == DDP:
        command = [str(PEERS / "slow_link.py"), f"{job.module}:{job.task}", *sizes, f"--until-step={PLANNED_STEPS}"]
        command += [
            "--options",
            json.dumps(job.options),
            "--settings",
            json.dumps({"bucket_cap_mb": job.ddp_bucket_mb}),
        ]
        return list(start_torchrun(sys.executable, command, members, folder, prefixes=prefixes))
    command = ["run", f"{PEERS / job.module}.py:{job.task}", *sizes, *flags.split(), "--device=cpu", "--save-every=0"]
    for name, value in job.options.items():
        command += ["-t", f"{name}={value}"]
    return list(start_weft(command, members, folder, prefixes=prefixes))


def follow(
    phases: Sequence[Phase], conditions: Conditions, processes: Sequence[Popen[bytes]], read: Callable[[Path], Any]
) -> list[Boundary]:
    """Begin each phase when the previous one has had its steps."""
    folder = conditions.folder
    deadline = time.time() + TIMEOUT_S

    def wait_for(wanted: int) -> int:
        waiting_since = time.time()
        while True:
            step, finished, _ = (read(folder) or [(0, waiting_since, None)])[-1]
            if step >= wanted:
                return step
            for index, process in enumerate(processes):
                if process.poll() is not None:
                    output = (folder / f"err-{index}").read_text()
                    raise RunFailed(f"Host {index} exited with status {process.returncode}:\n{output[-5000:]}")
            if time.time() > min(deadline, finished + SILENCE_S):
                raise RunFailed(f"The run timed out after step {step}.")
            time.sleep(POLL_S)

    boundaries = [Boundary(wait_for(1), layout_of(folder))]
    for phase in phases:
        conditions.apply(phase.machines)
        step = wait_for(boundaries[-1].step + phase.steps)
        latest = step + MAX_EXTRA_STEPS
        while step < (steady_at := min(latest, last_change(folder) + 1 + STEADY_STEPS)):
            step = wait_for(steady_at)
        boundaries.append(Boundary(step, layout_of(folder)))
    return boundaries


def step_seconds(marks: Sequence[tuple[int, float, Any]]) -> dict[int, float]:
    """Return the time from the end of each step's predecessor to its own end, which includes any switch or restart.

    Steps that were reported together get their mean.
    """
    seconds: dict[int, float] = {}
    done, done_at, _ = marks[0]
    for step, at, _ in marks[1:]:
        if step > done:  # otherwise, a restart has repeated it
            seconds |= dict.fromkeys(range(done + 1, step + 1), (at - done_at) / (step - done))
            done, done_at = step, at
    return seconds


def changes_of(folder: Path) -> dict[str, list[dict[str, Any]]]:
    """Return Weft's switches of the layout, and its changes of the local batch sizes."""
    path = folder / "run" / "events.jsonl"
    events = list(read_events(path)) if path.exists() else []
    return {
        "switches": [event.values for event in events if event.kind == "switched"],
        "balances": [{"step": each.step, "shares": each.values["shares"]} for each in events if each.kind == "balance"],
    }


def last_change(folder: Path) -> int:
    return max((change["step"] for changes in changes_of(folder).values() for change in changes), default=0)


def layout_of(folder: Path) -> str:
    """Return the current layout of `auto`, or "" for another contender."""
    path = folder / "run" / "config.json"
    auto = json.loads(path.read_text()).get("auto") if path.exists() else None
    return auto["name"] if auto else ""
