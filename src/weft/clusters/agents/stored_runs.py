"""The runs that a host has on its disk: copies, and the folders from a time when it was the first host."""

from __future__ import annotations

import contextlib
import errno
import glob
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from weft.clusters.agents.kept_copy import KEPT, copies_folder
from weft.errors import WeftError
from weft.resilience.checkpoint_files import folder_store
from weft.resilience.checkpoint_folder import check_name, list_checkpoints, read_encoded_manifest, step_of
from weft.resilience.inventory import counts
from weft.storage.atomic import write_atomically
from weft.storage.run_files import entry_of, list_files
from weft.storage.run_folder import CONFIG, STORED_ENTRIES, RunFolder
from weft.storage.stores import FileStore
from weft.utils.run_origin import Origin


class StoredRun(msgspec.Struct, frozen=True, kw_only=True):
    path: str
    origin: Origin
    checkpoints: list[str]  # the names of the complete ones, oldest first
    is_copy: bool
    is_finished: bool
    is_active: bool

    @property
    def step(self) -> int:
        return step_of(Path(self.checkpoints[-1])) if self.checkpoints else 0

    @property
    def is_detached(self) -> bool:
        """Whether this is a copy that the user has resumed, so that it no longer belongs to the job."""
        return self.is_copy and self.origin.resumed_by is not None


class StoredRuns:
    """Answers the launcher's calls about stored runs. Only the runs that ``find`` has reported can be read."""

    METHODS = ("find", "files", "manifest", "read", "keep_aside")

    def __init__(self) -> None:
        self._folders: dict[str, RunFolder] = {}

    def __call__(self, method: str, args: dict[str, Any]) -> Any:
        assert method in self.METHODS
        return getattr(self, method)(**args)

    def find(self, patterns: Sequence[str], task: str) -> Any:
        """Describe the runs of ``task`` among the copies, and among the folders that match the glob ``patterns``."""
        paths = [Path(name).absolute() for pattern in patterns for name in glob.glob(pattern)]
        runs = []
        for folder in map(RunFolder, dict.fromkeys([*paths, *sorted(copies_folder().glob("*"))])):
            with contextlib.suppress(OSError, WeftError):
                if folder.config().task.name == task:
                    runs.append(describe(folder))
                    self._folders[str(folder.path)] = folder
        return msgspec.to_builtins(runs)

    def files(self, path: str) -> list[str]:
        """List a run's files besides its checkpoints."""
        return [name for entry in STORED_ENTRIES for name in list_files(self._folders[path].path, entry)]

    def manifest(self, path: str, checkpoint: str) -> bytes:
        return msgspec.json.encode(read_encoded_manifest(self._checkpoint(path, checkpoint)))

    def read(self, path: str, checkpoint: str, name: str, offset: int, count: int) -> bytes:
        """Read from a file of ``checkpoint``, or from one of ``files`` if that is empty."""
        if checkpoint:
            check_name(name)
            return bytes(folder_store(self._checkpoint(path, checkpoint)).get(name, offset, count))
        if not entry_of(name):
            raise OSError(errno.EACCES, f"{name!r} is not a file that another host may read")
        return bytes(FileStore(self._folders[path].path.joinpath).get(name, offset, count))

    def keep_aside(self, path: str) -> str:
        """Rename a copy, so that its run neither updates nor deletes it. Return its new path."""
        copy = self._folders[path].path
        if copy.parent != copies_folder() or KEPT in copy.name:
            return path
        aside = copy.rename(tempfile.mkdtemp(prefix=f"{copy.name}{KEPT}", dir=copy.parent))
        config = (aside / CONFIG).read_text().replace(path, str(aside))  # it may refer to the code in the copy
        write_atomically(aside / CONFIG, config.encode())
        return str(aside)

    def _checkpoint(self, path: str, name: str) -> Path:
        check_name(name)
        return self._folders[path].checkpoints / name


def describe(folder: RunFolder) -> StoredRun:
    return StoredRun(
        path=str(folder.path),
        origin=msgspec.structs.replace(folder.origin(), initial_values={}, samples=[], probes=None),  # which are large
        checkpoints=[path.name for path in list_checkpoints(folder.checkpoints) if counts(path)],
        is_copy=folder.path.parent == copies_folder(),
        is_finished=folder.result() is not None,
        is_active=folder.writer() is not None,
    )
