"""A record of each process's latest communication call, which stays readable if the process hangs or dies.

Each process writes the start and end of every call to memory that it shares with its supervisor.
"""

from __future__ import annotations

import mmap
import time
from collections.abc import Callable, Sequence

import msgspec

PAGE = 1024
MAX_WHAT = 600


class LastCall(msgspec.Struct, frozen=True, array_like=True):
    """A process's most recent call on any of its links.

    Attributes:
        step: Training step in progress.
        number: Sequence number of the call within ``group``.
        began: Start time, from ``time.monotonic`` on the process's host.
        ended: End time, or 0 while the call is running.
    """

    step: int
    group: str
    number: int
    what: str
    began: float
    ended: float = 0.0


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(LastCall).decode


class CallBoard:
    """Shared memory in which each process records its latest communication call.

    Create it before forking, or back it with a file through ``descriptor``.
    """

    def __init__(self, members: Sequence[int], descriptor: int = -1) -> None:
        self.members = tuple(members)
        self._memory = mmap.mmap(descriptor, PAGE * max(1, len(members)))

    def write(self, member: int, call: LastCall) -> None:
        data = _encode(call)
        assert len(data) <= PAGE - 2
        start = PAGE * self.members.index(member)
        self._memory[start : start + 2 + len(data)] = len(data).to_bytes(2, "little") + data

    def read(self, member: int) -> LastCall | None:
        """Return the latest call of process ``member``, or None if its record is empty or incomplete."""
        start = PAGE * self.members.index(member)
        length = int.from_bytes(self._memory[start : start + 2], "little")
        try:
            return _decode(self._memory[start + 2 : start + 2 + length])
        except msgspec.MsgspecError:
            return None


def recorder(
    group: str, write: Callable[[LastCall], None], step: Callable[[], int]
) -> Callable[[int, object | None], None]:
    """Return a ``Traffic.on_call`` callback that records the calls of ``group`` with ``write``."""
    now = LastCall(0, group, 0, "", 0.0)
    texts: dict[object, str] = {}  # cached, because formatting a call takes longer than recording it

    def on_call(number: int, what: object | None) -> None:
        nonlocal now
        if what is None:
            write(msgspec.structs.replace(now, ended=time.monotonic()))
            return
        if (text := texts.get(what)) is None:
            if len(texts) >= 256:
                texts.clear()
            text = texts[what] = str(what)[:MAX_WHAT].encode("ascii", "replace").decode()
        now = LastCall(step(), group, number, text, time.monotonic())
        write(now)

    return on_call
