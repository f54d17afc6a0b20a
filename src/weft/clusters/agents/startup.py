"""The wait for a cluster's hosts, which may start minutes apart."""

from __future__ import annotations

import sys
import time
from typing import Literal

from weft.config import Config

START_TIMEOUT_S = 600.0  # as in torchrun's rendezvous
NOTICE_S = 15.0


def expects_late_hosts(config: Config) -> bool:
    return config.start_timeout_s is not None or config.min_workers > 1


class Startup:
    """The clock of one process's wait for the others. It decides when to stop waiting, and shows progress."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.timeout_s = config.start_timeout_s or max(START_TIMEOUT_S, config.deadline_s)
        self._begun_at = self._shown_at = self._arrived_at = time.monotonic()
        self._most = 0

    @property
    def left_s(self) -> float:
        return self._begun_at + self.timeout_s - time.monotonic()

    def decide(self, present: int, needed: int) -> Literal["wait", "start", "fail"]:
        """Decide what to do while hosts are missing, given the workers that are ``present`` and ``needed``.

        Only an explicit --min-workers allows an early start, because the model may not fit on the first few hosts.
        """
        if present > self._most:
            self._most = present
            self._arrived_at = time.monotonic()
        if not expects_late_hosts(self.config):  # if most hosts are missing, the key or the network is probably wrong
            needed = max(needed, self.config.available_workers // 2 + 1)
        if self.left_s <= 0:
            return "start" if present >= needed else "fail"
        is_quiet = time.monotonic() - self._arrived_at >= self.config.deadline_s
        if is_quiet and present >= needed and self.config.min_workers > 1:
            return "start"
        return "wait"

    def show(self, awaited: str) -> None:
        if time.monotonic() - self._shown_at >= NOTICE_S:
            self._shown_at = time.monotonic()
            print(f"Waiting up to {self.left_s:.0f} s for {awaited}.", file=sys.stderr, flush=True)
