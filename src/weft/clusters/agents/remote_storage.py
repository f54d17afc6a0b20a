"""Access to the snapshot slots and the run folder of another host.

The launcher serves its own to the workers, and one agent serves its copy of the run to the launcher.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import threading
from collections.abc import Callable, Hashable, Iterable, Sequence
from pathlib import Path
from typing import Any

from weft.clusters.gateway import Call
from weft.resilience.checkpoint_copies import write_snapshot
from weft.resilience.checkpoint_folder import Saved
from weft.resilience.snapshots import Slot
from weft.storage.atomic import write_atomically
from weft.storage.run_folder import DATA, EVENTS, PLAN, SPANS, RunFolder

CHUNK_BYTES = 1 << 20  # small enough that events do not wait long behind it
WHOLE_FILES = (PLAN, DATA)
GROWING_FILES = re.compile(rf"{re.escape(EVENTS)}|{SPANS}/\w[\w.-]*", re.ASCII)


class StorageServer:
    """Answers the calls of ``RemoteSlot`` and ``send_file``. Each client has at most one slot open."""

    def __init__(self, slots: Sequence[str], folder: RunFolder) -> None:
        self.slots, self.folder = slots, folder
        self._open: dict[Hashable, Slot] = {}
        self._lock = threading.Lock()

    def close(self) -> None:
        """Release every client's slot, so that late calls of a failed attempt cannot change anything."""
        with self._lock:
            while self._open:
                self._open.popitem()[1].close()

    def handle(self, client: Hashable, op: str, args: dict[str, Any]) -> Any:
        if op == "put":
            return self._put(args["name"], args["data"], args["offset"])
        with self._lock:
            if op in ("open", "close"):
                if client in self._open:
                    self._open.pop(client).close()
                if op == "open":
                    self._open[client] = Slot(self.slots[args["index"]])
                return None
            if (slot := self._open.get(client)) is None:
                raise OSError(errno.EBADF, "this attempt has ended")
            match op:
                case "lock":
                    return slot.lock(args["exclusive"])
                case "read":
                    return slot.read(args["count"], args["offset"])
                case "write":
                    return slot.write(args["offset"], [args["data"]])
            snapshot = slot.record()
            assert op == "publish"
            assert snapshot is not None
            saved = write_snapshot(slot, snapshot, self.folder.checkpoints, args["keep"])
            return [str(saved.path), saved.bytes, saved.seconds]

    def _put(self, name: str, data: bytes, offset: int) -> None:
        path = self.folder.path / name
        if name in WHOLE_FILES:
            return write_atomically(path, data)
        if not GROWING_FILES.fullmatch(name):
            raise OSError(errno.EACCES, f"{name!r} is not a file of a run")
        path.parent.mkdir(exist_ok=True)
        with path.open("ab") as file:
            file.truncate(offset)
            file.write(data)


def send_file(call: Call, folder: Path, name: str, offset: int = 0) -> int:
    """Send a file of a run, or the part after ``offset`` of one that only grows. Return the new offset."""
    with (folder / name).open("rb") as file:
        file.seek(offset)
        while data := file.read(-1 if name in WHOLE_FILES else CHUNK_BYTES):
            call("put", name=name, data=data, offset=offset)
            offset += len(data)
    return offset


class RemoteSlot(Slot):
    """A handle on slot number ``index`` of a ``StorageServer``. ``on_close`` is called after it has been released."""

    def __init__(self, call: Call, index: int, path: str = "", on_close: Callable[[], None] = lambda: None) -> None:
        self.path, self._call, self._on_close = path, call, on_close
        self._ahead = (0, b"")  # the offset and the data that were read last
        call("open", index=index)

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._call("close")
        self._on_close()

    def try_lock(self, exclusive: bool) -> bool:
        return bool(self._call("lock", exclusive=exclusive))

    def read(self, count: int, offset: int) -> bytes:
        return bytes(self._call("read", count=count, offset=offset))

    def read_into(self, buffer: memoryview, offset: int) -> None:
        while len(buffer):
            if not 0 <= offset - self._ahead[0] < len(self._ahead[1]):
                self._ahead = offset, self.read(CHUNK_BYTES, offset)
            if not (data := memoryview(self._ahead[1])[offset - self._ahead[0] :][: len(buffer)]):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            buffer[: len(data)] = data
            buffer, offset = buffer[len(data) :], offset + len(data)

    def write(self, offset: int, buffers: Iterable[bytes | memoryview]) -> None:
        chunk = bytearray()
        for buffer in buffers:
            for at in range(0, len(buffer), CHUNK_BYTES):
                chunk += buffer[at : at + CHUNK_BYTES]
                if len(chunk) >= CHUNK_BYTES:
                    self._call("write", offset=offset, data=chunk)
                    offset, chunk = offset + len(chunk), bytearray()
        if chunk:
            self._call("write", offset=offset, data=chunk)

    def publish(self, keep: int) -> Saved:
        """Write this slot's snapshot as a checkpoint in the server's run folder."""
        path, nbytes, seconds = self._call("publish", keep=keep)
        return Saved(Path(path), nbytes, seconds)
