"""A long gossip run whose peers repeatedly receive SIGKILL at random times.

Peers spend most of their time communicating, so a kill hits a round, a global average or a checkpoint. Some kills are
followed by a second one, while the survivors regroup or readmit the first victim.
"""

from __future__ import annotations

import contextlib
import random
import signal
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
from tests.support.reference import Regression
from torch import Tensor, nn

import weft
from weft.driver.supervision import process_restarts
from weft.errors import Interrupted
from weft.events import Event
from weft.report.exporters import SilentObserver
from weft.report.lines import LineBuffer
from weft.resilience import checkpoint
from weft.resilience.failure_policy import RestartBudget
from weft.storage.run_folder import CHECKPOINTS

PEERS, BATCH = 5, 24
DEADLINE_S, WAIT_S = 10.0, 90.0
MAX_GROWTH_BYTES = 32 << 20
PRELOAD = (__name__, "weft.patterns.gossip.membership")  # otherwise each restarted peer imports them
ROUND = "first round done at "


class Timed(Regression):
    """Prints when the first round in a new group is complete: each group makes a new model."""

    losses = 0

    def model(self) -> nn.Module:
        Timed.losses = 0
        return super().model()

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        Timed.losses += 1
        if Timed.losses == 2:
            print(f"{ROUND}{time.monotonic()}", flush=True)
        if Timed.losses > 1 and len(batch[0]) >= BATCH / (PEERS - 1):
            time.sleep(0.03)  # leave CPU time for the restarting peer
        return super().loss(model, batch)


@dataclass(frozen=True)
class Outcome:
    """The result of a run with kills.

    Attributes:
        compared: The number of steps at which several peers reported a digest.
        growth_bytes: The memory growth of the peer that is never killed.
        pauses_s: The time from each single kill until all survivors had completed a round.
        faults: The violated invariants.
    """

    kills: int
    compared: int
    disagreements: int
    orphans: int
    growth_bytes: int
    pauses_s: list[float]
    faults: list[str]


def wait_until(condition: Callable[[], object], what: str, every_s: float = 0.005) -> None:
    until = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > until:
            raise TimeoutError(f"not within {WAIT_S:g} s: {what}")
        time.sleep(every_s)


def digests_by_step(events: Iterable[Event]) -> dict[int, list[str]]:
    digests = defaultdict(list)
    for event in events:
        if event.kind == "mixed":
            digests[event.values["at"]].append(event.values["digest"])
    return digests


def is_alive(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


class Killer(SilentObserver):
    """Observes the run in the main thread, and kills peers from another thread."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.spared = PEERS - 1 - seed % PEERS
        self.events: list[Event] = []
        self.started: list[psutil.Process] = []
        self.processes: dict[int, psutil.Process] = {}
        self.mixed: set[int] = set()  # PIDs that have completed a global average
        self.lines = LineBuffer()
        self.rounds: dict[int, list[float]] = defaultdict(list)
        self.single_kills: list[tuple[int, float]] = []
        self.rss_bytes: list[int] = []
        self.kills = 0
        self.run_has_ended = False

    def on_event(self, event: Event) -> None:
        self.events.append(event)
        if event.kind == "started":
            self.processes[event.member] = psutil.Process(event.values["pid"])
            self.started.append(self.processes[event.member])
        elif event.kind == "mixed":
            self.mixed.add(self.processes[event.member].pid)

    def on_output(self, member: int, text: str) -> None:
        self.rounds[member] += [float(line.split()[-1]) for line in self.lines.add(member, text) if ROUND in line]

    def kill_and_stop(self, kills: int) -> None:
        try:
            self._await_all([])
            while self.kills < kills and not self.run_has_ended:
                self._await_all(self._kill_random_peers(may_be_two=0 < self.kills < kills - 1))
                self.rss_bytes.append(self.processes[self.spared].memory_info().rss)
        finally:
            if not self.run_has_ended:
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    def _kill_random_peers(self, may_be_two: bool) -> list[psutil.Process]:
        first, second = self.random.sample([peer for peer in range(PEERS) if peer != self.spared], 2)
        then = self.random.choice(["nothing", "at once", "on its return"]) if may_be_two else "nothing"
        time.sleep(self.random.uniform(0.0, 0.1))
        begun, victim = time.monotonic(), self._kill(first)
        if then == "nothing":
            self.single_kills.append((first, begun))
            return [victim]
        if then == "on its return":
            wait_until(lambda: self.run_has_ended or self.processes[first] != victim, f"{first} is started again", 1e-3)
            second = self.random.choice([first, second])
        time.sleep(self.random.expovariate(1 / 0.015))
        return [victim, self._kill(second)]

    def _kill(self, member: int) -> psutil.Process:
        victim = self.processes[member]
        victim.kill()
        self.kills += 1
        return victim

    def _await_all(self, victims: list[psutil.Process]) -> None:
        def all_train() -> bool:
            return sum(p.pid in self.mixed and p not in victims for p in list(self.processes.values())) == PEERS

        wait_until(lambda: self.run_has_ended or all_train(), f"all peers train after kill {self.kills}")

    def pauses_s(self) -> list[float]:
        return [
            max(min(at for at in self.rounds[peer] if at > begun) for peer in range(PEERS) if peer != victim) - begun
            for victim, begun in self.single_kills
        ]


def run_with_kills(pattern: weft.Gossip, link: str, kills: int, seed: int, run_dir: Path) -> Outcome:
    """Train while killing peers. Call this in the main thread, because SIGINT stops the run."""
    killer = Killer(seed)
    settings: dict[str, Any] = {"workers": PEERS, "steps": 10**6, "eval_every": 5, "save_every": 10, "seed": seed}
    settings |= {"batch": BATCH, "link": link, "deadline_s": DEADLINE_S, "run_dir": run_dir, "observer": killer}
    with (
        mock.patch.object(RestartBudget, "MOST", kills),  # a launcher gives up on a peer that dies this often
        mock.patch.object(process_restarts, "PAUSE_S", 0.0),
        ThreadPoolExecutor(1) as pool,
    ):
        killing = pool.submit(killer.kill_and_stop, kills)
        try:
            with contextlib.suppress(Interrupted):
                weft.run(Timed("plain"), pattern, "local", **settings)
        finally:
            killer.run_has_ended = True
        killing.result(WAIT_S)
    return check_run(killer, run_dir)


def check_run(killer: Killer, run_dir: Path) -> Outcome:
    digests = digests_by_step(killer.events)
    differing = [step for step, reported in digests.items() if len(set(reported)) > 1]
    orphans = [process.pid for process in killer.started if is_alive(process)]
    growth = max(killer.rss_bytes) - killer.rss_bytes[0]
    found, skipped = checkpoint.newest_good(run_dir / CHECKPOINTS)
    faults = [f"peers hold different models at step {step}" for step in differing]
    faults += [f"process {pid} is left" for pid in orphans] + [*skipped]
    faults += [f"{path.name} is left" for path in (run_dir / CHECKPOINTS).glob(".saving-*")]
    for event in killer.events:
        if event.kind in ("failed", "restarted") or (event.kind == "left" and "SIGKILL" not in event.values["cause"]):
            faults.append(f"{event.kind} at step {event.step}: {event.values}")
    if growth > MAX_GROWTH_BYTES:
        faults.append(f"peer {killer.spared} has grown by {growth:,} bytes")
    if found is None or found.step != max(digests) or len(digests[found.step]) != PEERS:
        faults.append("the run did not end with a checkpoint that all peers confirmed")
    compared = sum(len(reported) > 1 for reported in digests.values())
    return Outcome(killer.kills, compared, len(differing), len(orphans), growth, killer.pauses_s(), faults)
