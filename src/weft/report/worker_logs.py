"""The files in a run's logs/ folder, which hold everything that each process has printed."""

from __future__ import annotations

import time
from collections import OrderedDict
from pathlib import Path

OPENS_PER_S = 100
MAX_BURST = 1024


class WorkerLogs:
    """Appends output to one file per process, and keeps none of them open.

    Opening a file may take milliseconds on a network file system. Beyond ``OPENS_PER_S``, the processes therefore take
    turns, and their output waits in memory.
    """

    def __init__(self) -> None:
        self._waiting = OrderedDict[int, list[str]]()
        self._allowance = float(MAX_BURST)
        self._counted_s = time.monotonic()

    def add(self, member: int, text: str) -> None:
        self._waiting.setdefault(member, []).append(text)

    def write(self, folder: Path, everything: bool) -> None:
        """Write the output that has waited longest. Raise the last OSError, after trying the other files too."""
        now_s = time.monotonic()
        self._allowance = min(MAX_BURST, self._allowance + OPENS_PER_S * (now_s - self._counted_s))
        self._counted_s = now_s
        failure = None
        while self._waiting and (everything or self._allowance >= 1):
            self._allowance = max(0.0, self._allowance - 1)
            member, texts = self._waiting.popitem(last=False)
            try:
                with (folder / f"worker-{member}.log").open("ab") as file:
                    file.write("".join(texts).encode())
            except OSError as error:
                failure = error
        if failure is not None:
            raise failure
