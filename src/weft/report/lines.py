"""Reassembles complete lines from the interleaved output of several processes."""

from __future__ import annotations

MAX_LINE_LENGTH = 1 << 16  # an unterminated line is flushed beyond this many characters


class LineBuffer:
    def __init__(self) -> None:
        self._open: dict[int, str] = {}

    def add(self, member: int, text: str) -> list[str]:
        """Buffer ``text`` that process number ``member`` has printed, and return the lines that are now complete."""
        *complete, rest = (self._open.pop(member, "") + text).split("\n")
        if len(rest) > MAX_LINE_LENGTH and "\r" not in rest:
            complete = [*complete, rest]
            rest = ""
        if rest := rest[rest.rstrip("\r").rfind("\r") + 1 :]:  # a carriage return overwrites the text before it
            self._open[member] = rest
        return [shown(line) for line in complete]

    @property
    def unfinished(self) -> dict[int, str]:
        """The current unterminated line of each process, which is usually a progress bar."""
        return {member: text for member, line in sorted(self._open.items()) if (text := shown(line)).strip()}

    def finish(self) -> dict[int, str]:
        unfinished = self.unfinished
        self._open = {}
        return unfinished


def shown(line: str) -> str:
    """Return the text after the last carriage return, which is what remains visible in a terminal."""
    return line.rstrip("\r").rpartition("\r")[2]
