"""A stand-in for the messages of one `sharded` worker, which needs neither torch nor a thread.

The real ``Reporter``, ``Verifier`` and batch schedule decide what is sent and when. The measurements are made up.

Example:
    worker = StandInWorker(send, rank, world)
    worker.start()
    worker.poll()  # a few times per second, for the heartbeats
    worker.step(seconds=1.0)
    worker.save(path)
    worker.evaluate()
    worker.end()
"""

from __future__ import annotations

import functools
import os
import random
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from weft.comm.grace_period import TICK_S
from weft.engine.context import StepReport
from weft.report.intervals import BEATS
from weft.runtime.reporter import Reporter
from weft.verification import BatchSchedule, Check, Verifier

BYTES_PER_STEP = 420_000_000_000  # a 70B model in bfloat16 is gathered twice and reduced once
MEMORY_STEPS = 3  # as in weft.engine.step.memory_meter, which imports torch


@functools.lru_cache(maxsize=2)
def global_batch(step: int, world: int) -> tuple[list[float], list[float]]:
    """Return the losses and weights of all ranks. A repeated step has the same ones."""
    return [2 + 9 / step**0.5] * world, [1.0] * world


class StandInWorker:
    """One worker of ``world``, which passes ``send`` the messages of ``ProcessHandle.send``.

    Attributes:
        compute_share: The fraction of a step in which it computes. Raise it to make a straggler.
        gpu_bytes: Its GPU memory.
        logged: The names that its task passes to ``Task.log`` in every step.
    """

    def __init__(
        self,
        send: Callable[[dict[str, Any]], None],
        rank: int,
        world: int,
        deadline_s: float = 60.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.send = send
        self.rank = rank
        self.world = world
        self.clock = clock
        self.compute_share = 0.6
        self.gpu_bytes = 60_000_000_000
        self.logged: tuple[str, ...] = ()
        handle = SimpleNamespace(send=send, spec=SimpleNamespace(member=rank, role="worker"))
        usage = SimpleNamespace(sample=self._usage, held_bytes=lambda: self.gpu_bytes)
        self.reporter = Reporter(handle, usage, world, clock=clock)
        self._random = random.Random(rank)
        self._schedule = BatchSchedule()
        self._interval_s = max(TICK_S, deadline_s / BEATS)
        self._beat_at = clock()
        self._beat_step: int | None = None

    def start(self, step: int = 0) -> None:
        """Begin to train, from a checkpoint unless ``step`` is 0."""
        self.poll()
        self._beat_at -= self._interval_s * self._random.random()  # real workers do not start at the same moment
        self.reporter.begin(step)
        verifier = Verifier(self.reporter.send)
        for check in (Check.RESTORED_WEIGHTS, Check.RESTORED_OPTIMIZER) if step else (Check.SPLIT_LOSS,):
            verifier.passed(check)

    def poll(self, activity: str = "busy") -> None:
        """Send a heartbeat if one is due. It reports ``activity`` if no step has ended since the previous one."""
        if self.clock() < self._beat_at:
            return
        step = self.reporter.step
        self.send({"activity": activity if step == self._beat_step else "advancing", "nccl": "", "step": step})
        self._beat_step = step
        self._beat_at = self.clock() + self._interval_s

    def step(self, seconds: float = 1.0) -> None:
        """Report a step that took ``seconds``. This does not wait."""
        step = self.reporter.step + 1
        if self._schedule.advance(epoch=0):
            digest = self._random.randbytes(8).hex()
            self.reporter.send("batch", part=self.rank, count=self._schedule.count, digest=digest)
        losses, weights = global_batch(step, self.world)
        compute_s = seconds * self.compute_share * self._random.uniform(0.98, 1.02)
        rest_s = seconds - compute_s
        report = StepReport(
            losses=losses,
            weights=weights,
            examples=self.world,
            compute_s=compute_s,
            data_s=0.02 * rest_s,
            exchange_s=0.28 * rest_s,
            wait_s=0.7 * rest_s,
            skew_s=0.1 * rest_s,
            bytes_sent=BYTES_PER_STEP,
            messages=243,
            learning_rates=[3e-4],
        )
        report.logged.add(dict.fromkeys(self.logged, (float(self.rank + step), 1.0)))
        if self._schedule.count == MEMORY_STEPS:
            report.memory = (self.gpu_bytes, self.gpu_bytes // 4)
        self.reporter.add(SimpleNamespace(version=step, report=report, link=None))

    def save(self, path: str = "", nbytes: int = 0, seconds: float = 0.0) -> None:
        """Report the checkpoint at ``path``, or a snapshot if there is none. The caller writes the state."""
        self.reporter.flush()
        if not path:
            self.reporter.saved_step = self.reporter.step
        elif self.reporter.leads:
            self.reporter.send("saved", path=path, seconds=seconds, bytes=nbytes)

    def evaluate(self) -> None:
        self.reporter.flush()
        if self.reporter.leads:
            self.reporter.send("eval", loss=global_batch(self.reporter.step, self.world)[0][0])

    def end(self, is_stopped: bool = False) -> None:
        """Send the last messages. A run that finishes calls ``save`` and ``evaluate`` first."""
        if is_stopped and self.reporter.leads:
            self.reporter.send("stopped", reason="asked to")
        self.reporter.close()

    def _usage(self) -> dict[str, Any]:
        return {
            "pid": os.getpid(),
            "cpu_percent": self._random.uniform(95, 105),
            "rss_bytes": 4_000_000_000,
            "peak_rss_bytes": 5_000_000_000,
            "gpu_bytes": self.gpu_bytes,
            "peak_gpu_bytes": self.gpu_bytes,
            "gpu_percent": 97,
        }
