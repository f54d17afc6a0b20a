"""The copy of a run that one agent keeps, so that the run can be resumed if the first host is lost."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

from weft.clusters.agents.host_store import Copy
from weft.config import Config
from weft.cost import AUTO
from weft.errors import CheckpointError, RunFolderError, WeftError
from weft.resilience.checkpoint_folder import Part, list_checkpoints, path_of, read_encoded_manifest
from weft.resilience.deletion import Duplicate, delete_run
from weft.storage.run_folder import CHECKPOINTS, ORIGIN, RunFolder
from weft.utils.digests import hex_digest

CODE = "code"  # the folder in a copy with the user's source files
KEPT = ".kept-"  # in the name of a copy that was newer than its run, which only the user deletes
#: The settings of a copy. It resumes on its own host, unless the user names others.
ON_ONE_HOST = {"cluster": "local", "hosts": "", "key": "", "insecure": False, "checkpoint_copy": "", "faults": []}
ON_ONE_HOST |= {"link": AUTO, "port": 0, "collective": AUTO, "min_workers": 1, "env": None, "start_timeout_s": None}


def copies_folder() -> Path:
    state = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state")
    return state.absolute() / "weft" / "copies"


def path_of_copy(original: str, run_id: str) -> Path:
    """Return where this host keeps its copy of the run folder ``original``."""
    digest = hex_digest(f"{original} {run_id}".encode(errors="replace"), 8)
    return copies_folder() / f"{Path(original).name[:200]}-{digest}"


def find_copies(parts: Iterable[Part], checkpoints: Iterable[str]) -> dict[str, Copy]:
    """Find the files ``parts`` in ``checkpoints`` and in this host's copies of runs, by their manifest entries."""
    wanted = {part.file: part for part in parts}
    found = {}
    for checkpoint in [*map(Path, checkpoints), *sorted(copies_folder().glob(f"*/{CHECKPOINTS}/step-*"))]:
        with contextlib.suppress(CheckpointError):
            for part in read_encoded_manifest(checkpoint).parts:
                if wanted.get(part.file) == part:
                    found[part.file] = Copy(str(path_of(checkpoint.absolute(), part.file)), part)
    return found


def discard_copy(original: str, run_id: str, stored_step: int) -> None:
    """Delete the copies of a run whose newest intact checkpoint is that of ``stored_step``."""
    _discard(path_of_copy(original, run_id), stored_step)
    for path in sorted(copies_folder().glob("*")):  # an earlier first host may have had the run at another path
        with contextlib.suppress(WeftError):
            if KEPT not in path.name and RunFolder(path).origin().id == run_id:
                _discard(path, stored_step)


def _discard(path: Path, stored_step: int) -> None:
    """Delete a copy, unless the user has resumed it or it has a checkpoint after ``stored_step``."""
    folder = RunFolder(path)
    with contextlib.suppress(WeftError, OSError):
        if path.is_dir() and folder.origin().resumed_by is None:
            with folder.locked():
                delete_run(folder, Duplicate(stored_step), CODE)
            path.parent.rmdir()
            path.parent.parent.rmdir()


class KeptCopy(contextlib.ExitStack):
    """A locked run folder, into which the keeper writes checkpoints. Closing it removes it if it has none."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.folder = RunFolder(path)
        if self.folder.origin().resumed_by is not None:
            raise RunFolderError(f"The run was already resumed from its copy in {str(path)!r}.")
        for each in (self.folder.checkpoints, self.folder.logs):
            each.mkdir(parents=True, exist_ok=True)
        self.callback(lambda: None if list_checkpoints(self.folder.checkpoints) else _discard(path, stored_step=-1))
        self.enter_context(self.folder.locked())

    @classmethod
    def unless_shared(cls, original: str, run_id: str) -> KeptCopy | None:
        """Start a copy of the run folder ``original``, or return None if this host has that very folder."""
        with contextlib.suppress(WeftError):
            folder = RunFolder(Path(original))
            if folder.origin().id == run_id and folder.writer() is not None:  # a duplicate is not locked
                return None
        return cls(path_of_copy(original, run_id))

    def write_settings(self, config: dict[str, Any], origin: dict[str, Any]) -> None:
        self.folder.write(ORIGIN, origin | {"resumed_by": None})  # which from now on refers to the copy itself
        self.folder.write_config(msgspec.convert(config | ON_ONE_HOST, Config, strict=False))
