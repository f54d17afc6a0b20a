"""Standard streams that drop what they cannot write, so that a full disk or a closed terminal does not end a run."""

from __future__ import annotations

import contextlib
import sys
from functools import partial
from io import FileIO


def drop_unwritable_output() -> contextlib.ExitStack:
    """Make stdout and stderr ignore errors until the result is closed. A terminal keeps ignoring them."""
    undo = contextlib.ExitStack()
    for stream in (sys.__stdout__, sys.__stderr__, sys.stdout, sys.stderr):
        # Replace the lowest layer, which all output passes.
        buffer = getattr(stream, "buffer", None)
        raw = getattr(buffer, "raw", buffer)
        if isinstance(raw, FileIO) and not raw.closed and "write" not in vars(raw):
            vars(raw)["write"] = partial(_write_or_drop, raw)
            if not raw.isatty():
                undo.callback(delattr, raw, "write")
    return undo


def _write_or_drop(file: FileIO, data: bytes) -> int:
    try:
        return FileIO.write(file, data) or len(data)  # a full non-blocking pipe gives None
    except BrokenPipeError:
        raise  # `weft run ... | head` saves and stops
    except OSError:
        return len(data)
