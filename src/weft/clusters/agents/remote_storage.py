"""Transfer of a run's small files, such as its events and traces, to another host."""

from __future__ import annotations

import errno
import re
from pathlib import Path

from weft.clusters.gateway import Call
from weft.storage.atomic import write_atomically
from weft.storage.run_folder import DATA, EVENTS, PLAN, SPANS

CHUNK_BYTES = 1 << 20  # small enough that events do not wait long behind it
WHOLE_FILES = (PLAN, DATA)
GROWING_FILES = re.compile(rf"{re.escape(EVENTS)}|{SPANS}/\w[\w.-]*", re.ASCII)


def receive_file(folder: Path, name: str, data: bytes, offset: int) -> None:
    """Answer a call of ``send_file``."""
    path = folder / name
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
