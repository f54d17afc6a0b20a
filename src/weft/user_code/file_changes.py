"""Detection of the files that a script is about to change.

Concurrent trials redirect these changes to private copies (``isolation``). The equivalence check lets them happen, at
any path, and undoes them afterward (``file_guard``). ``--recover`` tells outputs from inputs (``argument_files``).
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

from weft.user_code.import_watch import when_imported
from weft.user_code.patching import Patches

CACHE_VARIABLES = (
    *("XDG_CACHE_HOME", "XDG_CONFIG_HOME", "HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TORCH_HOME"),
    *("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "TORCH_EXTENSIONS_DIR", "MPLCONFIGDIR", "NUMBA_CACHE_DIR"),
)
#: Functions that open a file in native code: module, function, and the position and keyword of the path.
NATIVE_WRITERS = (
    ("torch", "save", 1, "f"),
    ("torch", "jit.save", 1, "f"),
    ("torch", "jit.ScriptModule.save", 1, "f"),
    ("torch", "jit.RecursiveScriptModule.save", 1, "f"),
    ("safetensors", "serialize_file", 1, "filename"),
    ("pyarrow.parquet", "ParquetWriter.__init__", 1, "where"),
    ("cv2", "imwrite", 0, "filename"),
)
#: For each audit event that changes a directory entry, the positions of its paths and their directory descriptors.
CHANGES = {
    "os.remove": [(0, 1)],
    "os.rmdir": [(0, 1)],
    "os.mkdir": [(0, 2)],
    "os.rename": [(0, 2), (1, 3)],
    "os.symlink": [(1, 2)],
    "os.link": [(1, 3)],
    "shutil.rmtree": [(0, 1)],
}


def watch_files(hook: Callable[[str, tuple[Any, ...]], None]) -> None:
    """Install an audit hook that also receives an "open" event from each of the ``NATIVE_WRITERS``."""

    def patch(function: str, position: int, keyword: str, module: ModuleType) -> None:
        def announce(*args: Any, **kwargs: Any) -> None:
            if isinstance(path := args[position] if len(args) > position else kwargs.get(keyword), str | os.PathLike):
                hook("open", (path, "w", os.O_WRONLY | os.O_CREAT | os.O_TRUNC))

        if hasattr(module, function.partition(".")[0]):
            Patches().before(module, function, announce)

    for name, function, position, keyword in NATIVE_WRITERS:
        when_imported(name, functools.partial(patch, function, position, keyword))
    sys.addaudithook(hook)


def entry_path(file: Any, dir_fd: int | None = None) -> str:
    """Return the absolute path of a file in an audit event, without resolving symbolic links."""
    folder = os.getcwd() if dir_fd is None or dir_fd < 0 else os.readlink(f"/proc/self/fd/{dir_fd}")
    return os.path.join(folder, os.fsdecode(file))


def changed_paths(event: str, args: tuple[Any, ...]) -> Iterator[tuple[str, str]]:
    """Yield each path that an audit event is about to change, with "write", "truncate" or a key of ``CHANGES``."""
    if event == "open" and args[2] & (os.O_WRONLY | os.O_RDWR) and not isinstance(args[0], int):
        if not os.path.isdir(args[0]):  # tempfile passes its folder first, and then the file
            yield entry_path(args[0]), "truncate" if args[2] & os.O_TRUNC else "write"
    for path, dir_fd in CHANGES.get(event, ()):
        yield entry_path(args[path], args[dir_fd]), event


def exempt_folders(*others: str) -> list[str]:
    """Return the real paths of the folders that a trial may change freely: devices, caches and ``others``."""
    folders = ("/dev", "/proc", "/sys", *others, *map(os.environ.get, CACHE_VARIABLES))
    return [os.path.realpath(os.path.expanduser(each)) for each in folders if each]


def is_within(path: str, *folders: str) -> bool:
    return f"{path}/".startswith(tuple(f"{folder.rstrip('/')}/" for folder in folders))
