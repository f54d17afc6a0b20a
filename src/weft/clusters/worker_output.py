"""Capture of a process's output, either as text with progress bars on their own lines, or unchanged.

The pipe for text uses packet mode, which preserves write boundaries and so shows where a progress bar ends.
"""

from __future__ import annotations

import codecs
import contextlib
import os
import termios
import tty
from typing import Any

from weft.clusters.base import Streams
from weft.machine.linux import packet_pipe

AT_ONCE = 256  # maximum number of writes to read in one batch


def output_pipe() -> tuple[int, int]:
    """Return the non-blocking read end and the write end of a new pipe."""
    read, write = packet_pipe()  # without packet mode, a progress bar and later text may share a line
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
        if (self._open + text).strip():
            text += "\n"
        return text


class TextCapture:
    """A pipe that takes the place of a child's stdout and stderr.

    Attributes:
        fd: The parent's end.
        child_fd: The child's end, which replaces the descriptors in ``streams``.
    """

    def __init__(self) -> None:
        self.fd, self.child_fd = output_pipe()
        self.streams = [1, 2]
        self._decoder = OutputDecoder()

    @property
    def ended(self) -> bool:
        return self._decoder.ended

    def read(self) -> dict[str, Any] | None:
        """Return an event with the available output, or None if there is none."""
        return {"event": "output", "text": text} if (text := self._decoder.read(self.fd)) else None

    def end(self) -> dict[str, Any] | None:
        return {"event": "output", "text": text} if (text := self._decoder.end()) else None


class RawCapture:
    """Like ``TextCapture``, but it passes bytes on unchanged. With a ``size``, it is a pseudo-terminal."""

    def __init__(self, streams: list[int], size: tuple[int, int] | None) -> None:
        self.streams = streams
        self.ended = False
        self.fd, self.child_fd = os.openpty() if size else os.pipe()
        os.set_blocking(self.fd, False)
        if size:
            termios.tcsetwinsize(self.child_fd, size)
            tty.setraw(self.child_fd)
            mode = termios.tcgetattr(self.child_fd)
            mode[tty.CC][termios.VMIN] = 0  # a read returns end-of-file instead of blocking
            termios.tcsetattr(self.child_fd, termios.TCSANOW, mode)

    def read(self) -> dict[str, Any] | None:
        try:
            data = os.read(self.fd, 1 << 16)
        except BlockingIOError:
            return None
        except OSError:  # how a pseudo-terminal reports that it was closed
            data = b""
        self.ended = not data
        return {"event": "printed", "stream": self.streams[-1], "data": data} if data else None

    def end(self) -> None:
        return None


Capture = TextCapture | RawCapture


def open_captures(streams: Streams | None, has_stdin: bool) -> list[Capture]:
    """Return the captures for a new child. Unless it ``has_stdin``, it may get an empty terminal as its stdin."""
    if streams is None:
        return [TextCapture()]
    groups = [[1, 2]] if streams.is_merged else [[1], [2]]
    if streams.terminals[0] and not has_stdin:  # progress bars query the size of stdin too
        groups.append([0])
    return [RawCapture(group, streams.size if streams.terminals[group[0]] else None) for group in groups]
