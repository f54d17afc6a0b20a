"""Transfer of a run's small files, such as its events and traces, to another host."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import BinaryIO

from weft.clusters.gateway import Call
from weft.storage.atomic import write_atomically
from weft.storage.run_files import entry_of, is_growing
from weft.storage.run_folder import CONFIG, ORIGIN, RESULT

CHUNK_BYTES = 1 << 20  # small enough that events do not wait long behind it


def receive_file(folder: Path, name: str, data: bytes, offset: int) -> None:
    """Answer a call of ``send_file``."""
    if entry_of(name) in ("", CONFIG, ORIGIN, RESULT):
        raise OSError(errno.EACCES, f"{name!r} is not a file that another host may write")
    path = folder / name
    path.parent.mkdir(parents=True, exist_ok=True)
    if not is_growing(name):
        return write_atomically(path, data)
    with path.open("ab") as file:
        file.truncate(offset)
        file.write(data)


def send_file(call: Call, name: str, file: BinaryIO, offset: int = 0) -> int:
    """Send a file of a run, or the part after ``offset`` of one that only grows. Return the new offset."""
    file.seek(offset)
    while data := file.read(CHUNK_BYTES if is_growing(name) else -1):
        call("put", name=name, data=data, offset=offset)
        offset += len(data)
    return offset
