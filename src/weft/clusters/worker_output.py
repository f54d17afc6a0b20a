"""Capture of a process's output as text, with progress bars kept on their own lines.

The pipe uses packet mode, which preserves write boundaries and so shows where a progress bar ends.
"""

from __future__ import annotations

import codecs
import contextlib
import os

AT_ONCE = 256  # maximum number of writes to read in one batch


def output_pipe() -> tuple[int, int]:
    """Return the non-blocking read end and the write end of a new pipe."""
    try:
        read, write = os.pipe2(os.O_CLOEXEC | os.O_DIRECT)
    except OSError:  # without packet mode, a progress bar and later text may share a line
        read, write = os.pipe2(os.O_CLOEXEC)
    os.set_blocking(read, False)
    return read, write


class OutputDecoder:
    def __init__(self) -> None:
        self.ended = False  # all write ends are closed
        self._decode = codecs.getincrementaldecoder("utf-8")("replace").decode  # a character may span two writes
        self._open = ""  # the unfinished line, from its last carriage return

    def read(self, fd: int) -> str:
        """Return the available text, or "". If the pipe has closed, set ``ended`` and return any last text."""
        text = ""
        with contextlib.suppress(BlockingIOError):
            for _ in range(AT_ONCE):
                if not (data := os.read(fd, 1 << 16)):
                    self.ended = True
                    break
                text += self.add(data)
        return text

    def add(self, written: bytes) -> str:
        """Decode the bytes of one write. If ordinary text follows a progress bar, insert a newline between them."""
        text = self._decode(written)
        if self._open.startswith("\r") and self._open.strip() and text[:1] not in ("", "\r", "\n"):
            text = "\n" + text
        line = (self._open + text).rpartition("\n")[2]
        begin = line.rfind("\r")
        self._open = line[begin:] if begin >= 0 else line.strip()[:1]  # for plain text, only note that there is some
        return text

    def end(self) -> str:
        """Return the remaining text after the process has exited, with a newline if the last line is unfinished."""
        text = self._decode(b"", final=True)
        return text + "\n" * bool((self._open + text).strip())
