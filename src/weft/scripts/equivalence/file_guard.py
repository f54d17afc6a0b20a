"""Runs a script so that its changes to files can be undone: ``python -m ...file_guard JOURNAL [-m] SCRIPT ARGS``.

It sees what goes through Python's ``open``, ``os`` and ``shutil``, and ``torch.save``. New files that the script writes
before it trains are kept, because they are usually downloads.
"""

from __future__ import annotations

import contextlib
import json
import os
import runpy
import secrets
import shutil
import sys
from pathlib import Path
from typing import Any

TRAINING_BEGINS = "weft.training"  # an audit event
ENTRIES = "journal.jsonl"
IGNORED = ("/dev/", "/proc/", "/sys/")


class FileGuard:
    """An audit hook that backs up each file before the script first changes it."""

    def __init__(self, journal: Path) -> None:
        self.journal, self.is_training = journal, False
        self._seen = set[str]()

    def __call__(self, event: str, args: tuple[Any, ...]) -> None:
        if event == TRAINING_BEGINS:
            self.is_training = True
        elif event == "open" and args[2] & (os.O_WRONLY | os.O_RDWR):
            self.protect(args[0])
        elif event == "os.rename":
            self.protect(args[0], args[2])
            self.protect(args[1], args[3])
        elif event in ("os.remove", "os.mkdir"):
            self.protect(args[0], args[-1], is_folder=event == "os.mkdir")

    def protect(self, file: Any, dir_fd: int = -1, is_folder: bool = False) -> None:
        if isinstance(file, int):
            return
        folder = os.readlink(f"/proc/self/fd/{dir_fd}") if dir_fd >= 0 else os.getcwd()
        path = os.path.realpath(os.path.join(folder, os.fsdecode(file)))
        if path in self._seen or path.startswith((*IGNORED, str(self.journal.parent))) or "__pycache__" in path:
            return
        self._seen.add(path)
        backup = None
        if os.path.isfile(path):
            backup = shutil.copy2(path, str(self.journal / secrets.token_hex(8)))
        elif os.path.exists(path) or not (self.is_training or is_folder):
            return
        with (self.journal / ENTRIES).open("a") as entries:
            entries.write(json.dumps([path, backup]) + "\n")


def undo(journal: Path) -> list[str]:
    """Restore the files that a guarded script changed and remove those it created. Return the restored paths."""
    lines = (journal / ENTRIES).read_text().splitlines() if (journal / ENTRIES).exists() else []
    first_backups = dict(json.loads(line) for line in reversed(lines))  # several workers may have changed one file
    restored = []
    for path, backup in sorted(first_backups.items(), reverse=True):  # a folder comes after its files
        if backup is not None:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            restored.append(shutil.copy2(backup, path))
            continue
        with contextlib.suppress(OSError):  # it is gone already, or it is a folder that holds downloads
            os.rmdir(path) if os.path.isdir(path) else os.remove(path)
    return restored


def main() -> None:
    import torch

    guard, save = FileGuard(Path(sys.argv[1]).resolve()), torch.save

    def guarded_save(obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
        if isinstance(f, str | os.PathLike):  # torch opens the file in C++, which raises no audit event
            guard.protect(f)
        save(obj, f, *args, **kwargs)

    torch.save = guarded_save
    sys.addaudithook(guard)
    if sys.argv[2] == "-m":
        sys.argv = sys.argv[3:]
        sys.path.insert(0, os.getcwd())
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = sys.argv[2:]
        sys.path.insert(0, os.path.dirname(os.path.realpath(sys.argv[0])))
        runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
