"""Records a script's file changes, so that they can be undone after the equivalence check.

Cache folders are exempt, so that pretrained models are downloaded only once.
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

from weft.user_code.file_changes import CHANGES, changed_paths, exempt_folders, is_within
from weft.utils.manual_pages import with_page

ENTRIES = "journal.jsonl"


class FileGuard:
    """An audit hook that records how to undo each file change before the script makes the change."""

    def __init__(self, journal: Path) -> None:
        self.journal = journal
        self._ignored = exempt_folders(str(journal.parent), "~/.cache")
        self._seen = set[str]()

    def __call__(self, event: str, args: tuple[Any, ...]) -> None:
        paths = [resolve(*change) for change in changed_paths(event, args)]
        if event == "os.rename" and os.path.isdir(paths[0]) and not os.path.islink(paths[0]):
            self.protect(paths[1])
            self._seen.clear()  # the paths within the folder now name other files
            self._record("rename", *paths)
        elif event == "os.link" and not os.path.lexists(paths[0]):
            self._record("remove", paths[0])
            self._seen.discard(paths[0])  # a write through the link changes the original, so it still needs a copy
        else:
            for path in reversed(paths):
                self.protect(path)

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
            if not os.path.exists(os.path.dirname(path)):
                self._seen.discard(path)  # record it again after its parent, so that it is removed first
        elif os.path.isfile(path) and not self._is_ignored(path):
            self._record("copy", path, shutil.copy2(path, str(self.journal / secrets.token_hex(8))))

    def _is_ignored(self, path: str) -> bool:
        return is_within(path, *self._ignored) or "__pycache__" in path

    def _record(self, action: str, path: str, other: str = "") -> None:
        if not self._is_ignored(path):
            with (self.journal / ENTRIES).open("a") as entries:
                entries.write(json.dumps([action, path, other]) + "\n")


def resolve(path: str, how: str) -> str:
    """Return the real path that a change affects. A write follows a final symbolic link, and other changes do not."""
    if how not in CHANGES:
        return os.path.realpath(path)
    entry = Path(path)
    return os.path.normpath(entry.parent.resolve() / entry.name)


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
                text = with_page(f"Could not move {other} back to {path} after the check.", "equivalence")
                print(f"weft: warning: {text}", file=sys.stderr)
