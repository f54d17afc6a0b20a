"""Synchronization and error propagation among the ranks of a region, based on one shared counter per rank."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Sequence
from time import perf_counter
from typing import NoReturn

import msgspec

from weft.comm.call_site import call_site
from weft.comm.grace_period import GRACE
from weft.comm.link import Traffic, name_ranks, timeout_error
from weft.comm.shm.plan import CallPlan
from weft.comm.shm.region import (
    ARRIVED,
    BROKEN,
    CLOSED,
    DEAD,
    ERROR_TEXT,
    GAVE_UP,
    PAGE,
    PID,
    SIGNATURE,
    TEXT,
    TEXT_BYTES,
    Region,
)
from weft.errors import CommError, Mismatch, PeerLost, from_wire, to_wire
from weft.machine.linux import has_exited
from weft.machine.resource_limits import usable_cores

SPINS = 2000  # polls of a counter (about 60 us) before yielding the core
YIELD_S = 2e-3  # how long to call sched_yield before sleeping
NAP_S = 50e-6
NAP_PART = 1 / 16  # each sleep is this fraction of the time waited so far
MAX_NAP_S = 1e-3
REPORT_S = 1.0  # timeout for all ranks to report their call sites after a mismatch


class RankSync:
    """A shared-memory barrier that synchronizes this rank with the others and propagates errors between them.

    ``ids`` are the process IDs used in error messages. ``ShmLink`` accesses the attributes directly in its fast path.

    Attributes:
        calls: Number of completed collective calls.
        count: Number of barriers that this rank has entered.
        passed: Number of barriers that this rank has passed.
        now: Plan of the current call.
        published_calls: Plans whose descriptions are in the control page, for even and odd calls.
    """

    def __init__(self, region: Region, rank: int, deadline_s: float, ids: Sequence[int]) -> None:
        self._region = region
        self._rank = rank
        self._ids = ids
        self.traffic = Traffic()
        self._words = region.words
        self.controls = [region.control(r) // 8 for r in range(region.world)]  # word indices
        self.mine = self.controls[rank]
        self._others = [control for control in self.controls if control != self.mine]
        self._words[self.mine + PID] = os.getpid()
        self._spins = SPINS if region.world <= usable_cores() else 0
        self.calls = self.count = self.passed = 0
        self.now = CallPlan("no call")
        self.published_calls: list[CallPlan | None] = [None, None]
        self.interruption: CommError | None = None
        self._limit_s = deadline_s
        self._deadline = 0.0

    def wait_until(self, since: float, limit_s: float) -> None:
        """Make later waits time out ``limit_s`` seconds after ``since``, which is a ``perf_counter`` timestamp."""
        self._limit_s = limit_s
        self._deadline = since + limit_s

    def begin_call(self) -> None:
        """Wait for all ranks to enter the current call, and raise Mismatch if any rank is making a different call."""
        plan = self.now
        words = self._words
        parity = self.calls & 1
        if self.published_calls[parity] is not plan:
            self.publish_call()
            self.published_calls[parity] = plan
        words[self.mine + SIGNATURE + parity] = plan.signature
        before = perf_counter()
        self.sync()
        self.traffic.waited(before, perf_counter())
        for control in self._others:
            if words[control + SIGNATURE + parity] != plan.signature:
                self.raise_mismatch()

    def publish_call(self, where: str = "") -> None:
        """Write the current call's description and the call site ``where`` to shared memory."""
        site = where.encode()[-TEXT_BYTES // 2 :]
        text = self.now.text.encode()[: TEXT_BYTES - 1 - len(site)] + site
        self._region.write_text(self._rank, TEXT + (self.calls & 1) * TEXT_BYTES, text)

    def sync(self) -> None:
        """Wait at a barrier by incrementing this rank's counter and polling until all other ranks have caught up."""
        words = self._words
        self.count += 1
        words[self.mine + ARRIVED] = target = self.count
        for control in self._others:
            if words[control + ARRIVED] < target:
                self.wait(control + ARRIVED, target)
        if words[BROKEN]:
            self.raise_peer_error()
        self.passed = target
        self.traffic.messages += 1

    def wait(self, counter: int, target: int) -> None:
        words = self._words
        for _ in range(self._spins):
            if words[counter] >= target:
                return
        # In a background thread, sleep right away, because the main thread needs the core and the GIL.
        in_background = threading.current_thread() is not threading.main_thread()
        begin = perf_counter()
        nap_from = begin if in_background else begin + YIELD_S
        while words[counter] < target:
            if words[BROKEN]:
                self.raise_peer_error()
            if self.interruption is not None:
                raise self.interruption
            now = perf_counter()
            self._check_missing(target, long=now > nap_from, late=now > self._deadline)
            if now < nap_from:
                os.sched_yield()
            else:
                time.sleep(min(max(NAP_S, NAP_PART * (now - begin)), MAX_NAP_S))

    # Errors

    def _check_missing(self, target: int, long: bool, late: bool) -> None:
        """Raise if a rank that has not arrived is gone, or if the timeout has expired.

        Args:
            target: Counter value that all ranks must reach.
            long: Whether to also ask the kernel if the processes have exited, which is slower than reading their flags.
            late: Whether the timeout has expired.
        """
        words = self._words
        missing = self.missing(target)
        gone = set()
        for rank in missing:
            control = self.controls[rank]
            pid = words[control + PID]  # 0 until the rank has started
            if words[control + DEAD] or words[control + CLOSED] or (long and pid and has_exited(pid)):
                gone.add(rank)
        if gone and (lost := tuple(r for r in self.missing(target) if r in gone)):  # it may have arrived, then left
            raise PeerLost(
                f"{self._named(lost).capitalize()} died or disconnected before the end of {self._call_text()}.",
                self._members(lost),
            )
        if missing and late and GRACE.is_over:
            raise timeout_error(self._members(missing), self._limit_s, self._call_text())

    def missing(self, target: int) -> list[int]:
        return [rank for rank, control in enumerate(self.controls) if self._words[control + ARRIVED] < target]

    def raise_mismatch(self) -> NoReturn:
        """Raise a Mismatch that lists each rank's call. The ranks synchronize once more to share their call sites."""
        parity = self.calls & 1
        callers = dict[tuple[int, str], list[int]]()
        self.publish_call(f" at {call_site()}")
        self._deadline = min(self._deadline, time.perf_counter() + REPORT_S)
        with contextlib.suppress(CommError):  # a lost rank has still published its call, without the call site
            self.sync()
        for rank, control in enumerate(self.controls):
            text = self._region.read_text(rank, TEXT + parity * TEXT_BYTES, TEXT_BYTES)
            callers.setdefault((self._words[control + SIGNATURE + parity], text), []).append(rank)
        most = max(callers.values(), key=len)  # ties go to the first
        calls = "; ".join(f"{self._named(ranks)} called {text}" for (_, text), ranks in callers.items())
        raise Mismatch(
            f"Call {self.calls + 1} is not the same on all ranks: {calls}. Each rank must make the same calls in the "
            "same order, with the same shapes and dtypes.",
            self._members([rank for ranks in callers.values() if ranks is not most for rank in ranks]),
        )

    def close(self) -> None:
        self._words[self.mine + CLOSED] = 1

    def publish_error(self, error: BaseException) -> CommError:
        """Report ``error`` to the other ranks, so that they fail without waiting for their timeout.

        Returns:
            The error as a CommError, which later calls on this link should raise.
        """
        if not isinstance(error, CommError):
            cause = f"{type(error).__name__}: {error}".rstrip(": ")
            error = PeerLost(
                f"{self._named([self._rank]).capitalize()} aborted {self._call_text()}: {cause}",
                (self._ids[self._rank],),
            )
        if not self._words[BROKEN]:
            wire = to_wire(error) | {"message": error.message[:600], "ranks": error.ranks[:64]}
            self._region.write_text(self._rank, ERROR_TEXT, msgspec.json.encode(wire))
            self._words[self.mine + GAVE_UP] = self.passed + 1
            self._words[BROKEN] = 1 + self._rank
        return error

    def raise_peer_error(self) -> None:
        """Raise the error that a failed rank has written to shared memory.

        If that rank passed the current barrier before it failed, return normally. The next barrier raises the error.
        """
        first = self._words[BROKEN] - 1
        if self._words[self.controls[first] + GAVE_UP] > self.passed + 1:
            return
        error = from_wire(msgspec.json.decode(self._region.read_text(first, ERROR_TEXT, PAGE - ERROR_TEXT)))
        assert isinstance(error, CommError)
        raise type(error)(f"Error on {self._named([first])}: {error}", error.ranks)

    def _members(self, ranks: Sequence[int]) -> tuple[int, ...]:
        return tuple(self._ids[rank] for rank in ranks)

    def _named(self, ranks: Sequence[int]) -> str:
        return name_ranks(self._members(ranks))

    def _call_text(self) -> str:
        return f"call {self.calls + 1}, {self.now.text}"
