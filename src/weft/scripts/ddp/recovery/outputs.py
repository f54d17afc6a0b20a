"""An undo log for the checkpoints and TensorBoard files that a script writes between two of Weft's checkpoints.

A resume repeats those steps. Files that they have left behind would change the names of new checkpoints and their
rotation, and files that they have deleted may be needed again. Backups are hard links, so nothing is copied.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from weft.engine.inspection.fingerprints import short_digest

ENTRIES = "entries.jsonl"


class Entry(msgspec.Struct, frozen=True):
    """The state of ``path`` before its first change. ``size`` is set for an append-only file."""

    path: str
    stamp: str = ""
    backup: str = ""
    size: int | None = None


class Outputs:
    """The outputs of one call. Only worker 0 uses this.

    Attributes:
        written: The checkpoints that the call has written, as absolute paths.
    """

    def __init__(self) -> None:
        self.written: set[str] = set()
        self._folder = Path()
        self._entries: dict[str, Entry] = {}

    def open(self, folder: Path) -> None:
        """Log further changes in ``folder``, which may hold those of an earlier start."""
        self._folder = folder
        self._entries = {}
        folder.mkdir(exist_ok=True)
        (folder / ENTRIES).touch()
        for line in (folder / ENTRIES).read_bytes().splitlines():
            with contextlib.suppress(msgspec.DecodeError):  # a crash interrupted it, before its file was changed
                entry = msgspec.json.decode(line, type=Entry)
                self._entries[entry.path] = entry

    def before_write(self, path: str | os.PathLike[str]) -> None:
        self.before_change(path)
        self.written.add(_absolute(path))

    def before_change(self, path: str | os.PathLike[str]) -> None:
        """Call this before a file or folder is created, replaced or deleted."""
        path = _absolute(path)
        if path in self._entries:
            return
        entry = Entry(path, stamp(path), f"backup-{secrets.token_hex(4)}")
        if entry.stamp:
            with contextlib.suppress(OSError):  # another file system, so only the stamp shows a change
                _clone(path, self._folder / entry.backup, _link)
        self._add(entry)

    def before_append(self, file: Path, size: int) -> None:
        """Log that only the first ``size`` bytes of a file are saved."""
        if _absolute(file) not in self._entries:
            self._add(Entry(_absolute(file), size=size))

    def _add(self, entry: Entry) -> None:
        self._entries[entry.path] = entry
        with (self._folder / ENTRIES).open("ab") as file:
            file.write(b"\n" + msgspec.json.encode(entry))

    def undo(self) -> list[str]:
        """Undo the logged changes, and return the URLs among them, which are left alone."""
        for entry in self._entries.values():
            backup = self._folder / entry.backup
            if entry.size is not None:
                with contextlib.suppress(FileNotFoundError):
                    os.truncate(entry.path, min(entry.size, os.path.getsize(entry.path)))
            elif stamp(entry.path) != entry.stamp and entry.stamp == stamp(backup):
                if os.path.lexists(entry.path) and not backup.is_dir():  # a folder may have gained users' files
                    shutil.move(entry.path, self._folder / f"undone-{secrets.token_hex(4)}")
                if entry.stamp:
                    _clone(backup, entry.path, _link_or_copy)
        return [path for path in self._entries if "://" in path]

    @property
    def has_new_files(self) -> bool:
        return any(entry.backup and not entry.stamp for entry in self._entries.values())

    def state(self) -> dict[str, str]:
        """Return the stamps of the call's checkpoints that exist."""
        stamps = {path: stamp(path) for path in sorted(self.written)}
        return {path: each for path, each in stamps.items() if each}

    def restore(self, stamps: Mapping[str, str], moved: Mapping[str, str]) -> list[str]:
        """Return the checkpoints that differ from ``stamps``. Link the others into their ``moved`` folders."""
        changed = [path for path, each in stamps.items() if stamp(path) != each]
        self.written.update(stamps)
        for old, new in moved.items():
            for path in stamps.keys() - changed:
                if Path(path).is_relative_to(_absolute(old)):
                    target = Path(new, Path(path).relative_to(_absolute(old)))
                    self.written.discard(path)  # the folders may be nested
                    self.written.add(_absolute(target))
                    if not os.path.lexists(target):
                        _clone(path, target, _link_or_copy)
        return changed


def flush_events(writers: Iterable[Any], since: int) -> list[Path]:
    """Flush TensorBoard writers, and return the files that this process has created for them ``since`` that time."""
    files: list[Path] = []
    for writer in writers:
        writer.flush()
        files += Path(writer.get_logdir()).glob(f"events.out.tfevents.*.{os.getpid()}.*")
    return [file for file in files if int(file.name.split(".")[3]) >= since]  # a container may reuse the process ID


def stamp(path: str | Path) -> str:
    """Return a digest of the sizes and times of a file or of a folder's files, or "" if there is no such path."""
    path = Path(path)
    if path.is_symlink():
        return short_digest(os.readlink(path))
    if not path.exists():
        return ""
    files = sorted(filter(Path.is_file, path.rglob("*"))) if path.is_dir() else [path]
    return short_digest([(str(file.relative_to(path)), file.stat().st_size, file.stat().st_mtime_ns) for file in files])


def _absolute(path: str | os.PathLike[str]) -> str:
    return str(path) if "://" in str(path) else os.path.abspath(path)


def _clone(source: str | Path, target: str | Path, copy: Callable[[Any, Any], None]) -> None:
    Path(target).parent.mkdir(parents=True, exist_ok=True)
    if os.path.isdir(source) and not os.path.islink(source):
        shutil.copytree(source, target, symlinks=True, copy_function=copy, dirs_exist_ok=True)
    else:
        copy(source, target)


def _link(source: Any, target: Any) -> None:
    os.link(source, target, follow_symlinks=False)


def _link_or_copy(source: Any, target: Any) -> None:
    try:
        _link(source, target)
    except FileExistsError:
        pass
    except OSError:
        shutil.copy2(source, target, follow_symlinks=False)
