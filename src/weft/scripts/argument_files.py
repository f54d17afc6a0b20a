"""The files that a script's arguments name, which ``--recover`` compares between the starts of the script.

An argument does not say whether it is an input or an output, so each worker watches how the script opens the file.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from weft.user_code.file_changes import CHANGES, changed_paths, is_within
from weft.utils.digests import hex_digest

MAX_BYTES = 16 << 20  # a larger file is compared by evenly spaced blocks
BLOCKS = 64
BLOCK_BYTES = 1 << 16
#: For each file, its digests at the start of the script and after the script has rewritten it.
Digests = dict[str, list[str]]


def possible_paths(arguments: Iterable[str]) -> Iterator[str]:
    """Yield each part of the arguments that may be a path, as in ``--config=a``, ``-ca``, ``@a`` or ``key=[a,b]``."""
    for argument in arguments:
        parts = [argument, argument.partition("=")[2], *re.split(r"""[=,@\[\]'"\s]""", argument)]
        if re.match(r"-\w", argument):
            parts.append(argument[2:])
        yield from (part for part in parts if part and not part.startswith("-"))


def file_digest(path: str) -> str:
    """Return a digest of a regular file, or "" for anything else. Reading a pipe would take the script's input."""
    if not os.path.isfile(path):
        return ""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        size = os.path.getsize(path)
        if size <= MAX_BYTES:
            blocks = [file.read()]
        else:
            blocks = [os.pread(file.fileno(), BLOCK_BYTES, start) for start in range(0, size, size // BLOCKS)]
        return hex_digest(b"".join([b"%d " % size, *blocks]), 16)
    return ""


def _entry(path: str) -> str:
    """Resolve all but the last part of a path, because deleting or replacing a link does not change its target."""
    folder, name = os.path.split(path)
    return os.path.join(os.path.realpath(folder), name)


class ArgumentFiles:
    """One worker's view of the files. Create it before the script runs, and pass ``on_event`` to ``watch_files``.

    Attributes:
        read: The names of the files that Python has opened for reading. Native code may read others.
    """

    def __init__(self, arguments: Iterable[str] = (), is_lead: bool = True) -> None:
        self.read: set[str] = set()
        self._paths = {name: _entry(os.path.expanduser(name)) for name in possible_paths(arguments)}
        self._targets = {name: os.path.realpath(path) for name, path in self._paths.items()}
        self._basenames = {os.path.basename(each) for each in (*self._paths, *self._targets.values())}
        self._at_start = {name: file_digest(path) for name, path in self._paths.items() if is_lead}
        self._replaced: set[str] = set()  # before training, like the next one
        self._appended: set[str] = set()
        self._outputs: set[str] = set()
        self._folder: Path | None = None

    def on_event(self, event: str, args: tuple[Any, ...]) -> None:
        if event != "open" and event not in CHANGES:
            return
        with contextlib.suppress(Exception):  # an error here would fail the script's own call
            if event == "open" and not isinstance(args[0], int) and not args[2] & (os.O_WRONLY | os.O_TRUNC):
                path = os.fsdecode(args[0])
                if os.path.basename(path) in self._basenames:
                    self.read.update(self._names_at(os.path.realpath(path)))
            for path, change in changed_paths(event, args):
                if change not in ("os.mkdir", "os.rmdir"):
                    changed = os.path.realpath(path) if event == "open" else _entry(path)
                    self._on_change(self._names_at(changed), change)

    def _names_at(self, path: str) -> set[str]:
        return {name for name, each in (*self._paths.items(), *self._targets.items()) if is_within(each, path)}

    def _on_change(self, names: set[str], change: str) -> None:
        if self._folder is not None:
            self._mark_outputs(names)
        elif change == "write":
            self._appended |= names
        else:
            self._replaced |= names

    def begin_training(self, folder: Path) -> None:
        """Record the script's outputs in ``folder`` from now on, where other workers and later starts find them."""
        self._folder = folder
        # A file that the script both reads and replaces during its setup, such as a completed config, is an input.
        self._mark_outputs(self._appended | (self._replaced - self.read))

    def _mark_outputs(self, names: set[str]) -> None:
        self._outputs |= names
        for marker in map(self._marker, names):
            marker.parent.mkdir(parents=True, exist_ok=True)
            marker.write_text("")

    def record_outputs(self) -> None:
        """Store the digests of what this worker has written, so that a later edit is noticed. Call this at exit."""
        for name in self._outputs & self.read:
            with contextlib.suppress(OSError):
                self._marker(name).write_text(file_digest(self._paths[name]))

    def _marker(self, name: str) -> Path:
        assert self._folder is not None
        return self._folder / f"output-{hex_digest(os.fsencode(name), 16)}"

    def is_output(self, name: str) -> bool:
        """Return True if the script writes the file, unless it has read a version that it has not left itself."""
        marker = self._marker(name)
        if not marker.exists():
            return False
        return name not in self.read or marker.read_text() in ("", self._at_start.get(name))

    def digests(self) -> Digests:
        digests = {}
        for name, at_start in self._at_start.items():
            versions = [at_start]
            if name in self.read and (name in self._replaced or not at_start):
                versions.append(file_digest(self._paths[name]))
            if any(versions):
                digests[name] = list(filter(None, versions))
        return digests

    def differing(self, now: Digests, before: Digests) -> list[str]:
        """Return the names of the files that differ. A new file counts only if the script has read it."""
        names = before.keys() | (now.keys() & self.read)
        return sorted(name for name in names if set(now.get(name, ())).isdisjoint(before.get(name, ())))
