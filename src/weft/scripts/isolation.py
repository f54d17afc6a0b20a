"""Gives a trial of a script its own copy-on-write view of the files, so that it overwrites nothing.

The trial runs in a mirror of the file system. The mirror starts as symbolic links to the real files and folders. An
audit hook replaces a link with a private copy just before the script changes it. Paths in the script's arguments are
mapped into the mirror. A write to any other absolute path is rejected, except in cache and temporary folders.
"""

from __future__ import annotations

import contextlib
import fcntl
import math
import os
import re
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from multiprocessing import spawn
from pathlib import Path
from typing import Any

from weft.errors import Incompatible
from weft.machine.linux import replace_link
from weft.user_code.file_changes import CHANGES, changed_paths, entry_path, exempt_folders, is_within, watch_files
from weft.user_code.patching import Patches

MIRROR = ".mirror"
#: Small files in the working directory and in output folders are copied up front, which also protects them from
#: subprocesses and native code.
SMALL_BYTES = 1 << 20
MOST_COPIES = 100
MAX_LINKS = 40  # as in Linux
WORD = re.compile(r"""[^\s"';|&<>=()]+""")  # what may be a path in a command line


class Mirror:
    """The mirror of one trial, which all of its processes on a host share. Calling it handles an audit event."""

    def __init__(self, outputs: str) -> None:
        self.trial = os.path.dirname(os.path.realpath(outputs))
        self.root = os.path.join(self.trial, MIRROR)
        self._began = time.time() - 1
        self._shared = exempt_folders()
        self._hidden = os.path.join(os.path.realpath(os.path.expanduser("~")), ".")  # such as ~/.cache and ~/.triton
        self._temporary = os.path.realpath(tempfile.gettempdir())
        self._busy = threading.local()
        os.makedirs(self.trial, exist_ok=True)

    def enter(self, command: Sequence[str]) -> list[str]:
        """Move this process into the mirror, and return ``command`` with its absolute paths mapped."""
        here = os.getcwd()
        with self._locked():
            self._own(self._reach(self.root + here), copies=True)
        os.chdir(self.root + here)
        os.environ["PWD"] = self.root + here
        self._watch()
        return [self._mapped(word) for word in command]

    def _watch(self) -> None:
        sys.dont_write_bytecode = True
        watch_files(self)
        Patches().around(os.path, "realpath", self._realpath)
        # A process that multiprocessing spawns unpickles this data first, which makes it watch its own files.
        Patches().around(spawn, "get_preparation_data", lambda get, name: get(name) | {"weft_mirror": self})

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_busy": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _busy=threading.local())
        self._watch()

    def _mapped(self, word: str) -> str:
        """Map an argument such as "/data/out" or "--out=/data/out"."""
        match = re.fullmatch(r"([-+\w.]+=)?(~?/[^/].*)", word, re.DOTALL)
        if match is None or is_within(path := os.path.expanduser(match[2]), *self._shared):
            return word
        return (match[1] or "") + self.root + path if os.path.exists("/" + path.split("/")[1]) else word

    def _realpath(self, realpath: Callable[..., Any], /, filename: Any, **options: Any) -> Any:
        """Keep the result of ``realpath`` and ``Path.resolve`` in the mirror."""
        real = realpath(filename, **options)
        if getattr(self._busy, "is_set", False) or isinstance(real, bytes):
            return real
        if not is_within(path := entry_path(filename), self.root):
            return real
        with self._locked():
            return self._reach(path)

    def __call__(self, event: str, args: tuple[Any, ...]) -> None:
        if getattr(self._busy, "is_set", False):
            return
        if event in ("sqlite3.connect", "os.truncate") and isinstance(args[0], str | os.PathLike):
            if not str(args[0]).startswith((":memory:", "file:")):
                self._change(entry_path(args[0]), "write")
        elif event == "os.scandir" and isinstance(args[0], str | os.PathLike | None):
            self._scan(os.path.normpath(entry_path(args[0] or ".")))
        elif event in ("os.chdir", "os.chmod", "os.utime"):  # these follow links
            self._prepare(args[:1], most_bytes=math.inf)
        elif event == "os.system":
            self._prepare(WORD.findall(os.fsdecode(args[0])))
        elif event == "subprocess.Popen":
            self._prepare([*args[1], *WORD.findall(" ".join(map(os.fsdecode, args[1])))], args[2] or ".")
        for path, how in changed_paths(event, args):
            self._change(path, how)

    def _change(self, path: str, how: str) -> None:
        """Make ``path`` private before it is changed. ``how`` is "write", "truncate" or the name of an audit event."""
        if is_within(os.path.normpath(path), "/dev", "/proc"):
            return
        with self._locked():
            path = self._reach(path, follows=how not in CHANGES)
            if not is_within(path, self.root):
                self._check_outside(path, how)
            elif how == "os.rename" or (how != "os.remove" and not os.path.isdir(path)):
                self._copy(path, is_empty=how == "truncate")
            elif how != "os.remove":
                self._own(path, copies=how == "os.mkdir")

    def _reach(self, path: str, follows: bool = True) -> str:
        """Resolve ``path`` like ``realpath``, but replace the mirror's links to folders instead of following them."""
        current = "/"
        names = path.split("/")[::-1]
        links = 0
        while names:
            if (name := names.pop()) in ("", "."):
                continue
            self._own(current)
            inner = os.path.normpath(os.path.join(current, name))
            if is_within(current, self.root) and not os.path.lexists(inner) and name != "..":
                original = inner[len(self.root) :]
                if os.path.isdir(original) and not os.access(os.path.dirname(original), os.R_OK):
                    os.symlink(original, inner)  # its parent could not be listed, like /home on some clusters
            if os.path.islink(inner) and not self._is_borrowed(inner) and (names or follows) and links < MAX_LINKS:
                target = os.readlink(inner)
                links = links + 1
                names += target.split("/")[::-1]
                inner = "/" if os.path.isabs(target) else current
            current = inner
        return current

    def _check_outside(self, path: str, how: str) -> None:
        is_shared = is_within(path, self.trial, *self._shared) or path.startswith(self._hidden)
        if is_shared or how == "os.mkdir" or path.endswith(".lock") or "__pycache__" in path:
            return
        if is_within(path, self._temporary):
            is_generated = re.search(r"/(torchinductor_|tmp\w{8}|pymp-|torch-shm-)", path[len(self._temporary) :])
            if is_generated or not os.path.lexists(path) or os.lstat(path).st_ctime >= self._began:
                return
        raise Incompatible(
            f"The script writes to {path}, so its trials would overwrite that file. Weft gives each trial its own "
            "copy only of relative paths and of paths in the script's arguments. Use one of those for this file."
        )

    def _scan(self, folder: str) -> None:
        """Replace the links to subfolders before a scan, because ``os.walk`` and ``rglob`` do not follow links."""
        if is_within(folder, self.root) and os.path.isdir(folder):
            with self._locked():
                if os.path.realpath(folder) != folder:
                    return
                for name in os.listdir(folder):
                    path = os.path.join(folder, name)
                    if not is_within(self.trial, path[len(self.root) :]):
                        self._own(path)

    def _prepare(self, names: Iterable[Any], folder: Any = ".", most_bytes: float = SMALL_BYTES) -> None:
        """Make those of ``names`` private that are folders or small files in the mirror."""
        paths = (os.path.join(entry_path(folder), os.fsdecode(name)) for name in names if not isinstance(name, int))
        for path in (each for each in paths if is_within(each, self.root)):
            with self._locked():
                self._own(path := self._reach(path), copies=True)
                if os.path.isfile(path) and os.path.getsize(path) <= most_bytes and os.access(path, os.R_OK):
                    self._copy(path)

    def _is_borrowed(self, path: str) -> bool:
        return path.startswith(self.root) and os.path.islink(path) and os.readlink(path) == path[len(self.root) :]

    def _own(self, folder: str, copies: bool = False) -> None:
        """If ``folder`` is a link to the original, replace it with a folder of links to the original's entries."""
        is_new = folder == self.root and not os.path.exists(folder)
        if not (is_new or (self._is_borrowed(folder) and os.path.isdir(folder))):
            return
        original = folder[len(self.root) :] or "/"
        staged = os.path.join(self.trial, f"{MIRROR}-staged")
        os.mkdir(staged)
        try:
            entries = list(os.scandir(original))
        except PermissionError:  # a parent that may only be passed through
            entries = []
        budget = MOST_COPIES * copies
        for entry in entries:
            is_small = budget and entry.is_file() and entry.stat().st_size <= SMALL_BYTES
            if entry.is_symlink():
                target = os.readlink(entry.path)
                os.symlink(self.root * os.path.isabs(target) + target, os.path.join(staged, entry.name))
            elif is_small and not entry.name.startswith(".") and os.access(entry.path, os.R_OK):
                shutil.copy2(entry.path, staged)
                budget -= 1
            else:
                os.symlink(entry.path, os.path.join(staged, entry.name))
        replace_link(folder, staged)  # other workers may be reading it

    def _copy(self, path: str, is_empty: bool = False) -> None:
        """Make a file private, or a folder with everything in it."""
        self._own(path)
        if self._is_borrowed(path) and os.path.isfile(path):
            staged = os.path.join(self.trial, f"{MIRROR}-file")
            Path(staged).write_bytes(b"") if is_empty else shutil.copy2(path, staged)
            os.replace(staged, path)
        elif os.path.isdir(path) and not os.path.islink(path):
            for name in os.listdir(path):
                self._copy(os.path.join(path, name))

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        self._busy.is_set = True
        try:
            with open(os.path.join(self.trial, f"{MIRROR}-lock"), "a") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                try:
                    yield
                finally:  # a process that another thread has forked meanwhile keeps the file open
                    fcntl.flock(lock, fcntl.LOCK_UN)
        finally:
            self._busy.is_set = False


def collect_outputs(outputs: Path) -> None:
    """Move the files that a trial has written into ``outputs``, and remove its mirror.

    Files in the working directory keep their relative paths. Other files keep their absolute paths, below ``outputs``.
    """
    root = outputs.parent / MIRROR
    here = Path.cwd()
    for folder, _, names in os.walk(root):
        for path in (Path(folder, name) for name in names):
            original = "/" / path.relative_to(root)
            if path.is_symlink() or (original.is_file() and _stamp(original) == _stamp(path)):
                continue
            target = outputs / original.relative_to(here if original.is_relative_to(here) else "/")
            target.parent.mkdir(parents=True, exist_ok=True)
            path.replace(target)
    for path in outputs.parent.glob(f"{MIRROR}*"):
        shutil.rmtree(path, ignore_errors=True) if path.is_dir() and not path.is_symlink() else path.unlink()


def _stamp(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_size, status.st_mtime_ns
