"""Records a script's file changes, so that they can be undone after the equivalence check.

Changes are detected if they go through ``open``, ``os``, ``shutil`` or ``patching.NATIVE_WRITERS``. Cache folders are
exempt, so that pretrained models are downloaded only once.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import sys
from pathlib import Path
from typing import Any

from weft.scripts.patching import CACHE_VARIABLES, entry_path

ENTRIES = "journal.jsonl"


class FileGuard:
    """An audit hook that records how to undo each file change before the script makes the change."""

    def __init__(self, journal: Path) -> None:
        self.journal = journal
        folders = ("/dev", "/proc", "/sys", journal.parent, "~/.cache", *map(os.environ.get, CACHE_VARIABLES))
        self._ignored = tuple(os.path.realpath(os.path.expanduser(each)) + "/" for each in folders if each)
        self._seen = set[str]()

    def __call__(self, event: str, args: tuple[Any, ...]) -> None:
        if event == "open" and args[2] & (os.O_WRONLY | os.O_RDWR) and not isinstance(args[0], int):
            self.protect(os.path.realpath(os.fsdecode(args[0])))
        elif event in ("os.remove", "os.mkdir", "os.rmdir"):
            self.protect(resolve(args[0], args[-1]))
        elif event == "os.symlink":
            self.protect(resolve(args[1], args[2]))
        elif event == "os.rename":
            source, target = resolve(args[0], args[2]), resolve(args[1], args[3])
            self.protect(target)
            if os.path.isdir(source) and not os.path.islink(source):
                self._seen.clear()  # the paths within it now name other files
                self._record("rename", source, target)
            else:
                self.protect(source)

    def protect(self, path: str) -> None:
        if path in self._seen:
            return
        self._seen.add(path)
        if os.path.islink(path):
            self._record("link", path, os.readlink(path))
        elif os.path.isdir(path):
            self._record("mkdir", path)
        elif not os.path.exists(path):
            self._record("remove", path)
        elif os.path.isfile(path) and not self._is_ignored(path):
            self._record("copy", path, shutil.copy2(path, str(self.journal / secrets.token_hex(8))))

    def _is_ignored(self, path: str) -> bool:
        return f"{path}/".startswith(self._ignored) or "__pycache__" in path

    def _record(self, action: str, path: str, other: str = "") -> None:
        if not self._is_ignored(path):
            with (self.journal / ENTRIES).open("a") as entries:
                entries.write(json.dumps([action, path, other]) + "\n")


def resolve(file: Any, dir_fd: int) -> str:
    """Return the absolute path of a directory entry, without following it if it is a symbolic link."""
    path = Path(entry_path(file, dir_fd))
    return os.path.normpath(path.parent.resolve() / path.name)


def undo(journal: Path) -> None:
    """Undo the file changes recorded in ``journal``, newest first.

    Duplicate entries from several workers are allowed.
    """
    lines = (journal / ENTRIES).read_text().splitlines() if (journal / ENTRIES).exists() else []
    for action, path, other in map(json.loads, reversed(lines)):
        if action in ("remove", "link") or (action == "copy" and os.path.islink(path)):
            with contextlib.suppress(OSError):  # it is gone already, or it is a folder with files of other programs
                os.rmdir(path) if os.path.isdir(path) and not os.path.islink(path) else os.remove(path)
        if action != "remove":
            os.makedirs(path if action == "mkdir" else os.path.dirname(path), exist_ok=True)
        if action == "copy":
            shutil.copy2(other, path)
        elif action == "link":
            os.symlink(other, path)
        elif action == "rename" and os.path.isdir(other):
            try:
                os.rename(other, path)
            except OSError:  # the script has made a new folder there, with files that the guard did not see
                print(f"weft: warning: could not move {other} back to {path} after the check", file=sys.stderr)
