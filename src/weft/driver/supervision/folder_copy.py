"""The copy in the folder of ``--checkpoint-copy``. It is a run folder of its own, so every command can use it."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import BinaryIO

import msgspec

from weft.config import Config
from weft.driver.supervision.copier import Destination, Transfer
from weft.errors import CheckpointError, ConfigError, DamagedCheckpoint, RunFolderError
from weft.resilience.checkpoint_copies import copy_checkpoint
from weft.resilience.checkpoint_folder import list_checkpoints, read_encoded_manifest, step_of
from weft.resilience.disk import check_writable, writing
from weft.resilience.inventory import current_checkpoints, is_copy_of, looks_intact
from weft.storage.atomic import write_atomically
from weft.storage.run_files import is_growing
from weft.storage.run_folder import CONFIG, RunFolder


class FolderCopy(Destination):
    """A run folder on another disk, which gets every checkpoint.

    Attributes:
        rescue: Writes the newest snapshot to the copy. It is set while the run's own disk fails.
    """

    warning = "{} Earlier checkpoints are intact, and Weft keeps trying."

    def __init__(self, folder: RunFolder, config: Config) -> None:
        super().__init__(folder)
        self.config = config
        self.copy = RunFolder(Path(config.copy_folder))
        self.rescue: Callable[[], object] | None = None

    def plan(self, stack: contextlib.ExitStack, is_retry: bool) -> list[Transfer]:
        if self.rescue:
            stack.callback(self.rescue)  # also runs if the run folder cannot be read
        with writing(self.copy.path):
            self.copy.logs.mkdir(parents=True, exist_ok=True)
            stored = current_checkpoints(self.copy.checkpoints)

        def is_stored(path: Path) -> bool:
            if any(is_copy_of(each, path) for each in stored):
                return True
            return step_of(path) in map(step_of, stored) and not looks_intact(path)  # only the original is damaged

        return self.missing_checkpoints(is_stored, self._send)

    def _send(self, path: Path, spare: list[int]) -> Sequence[str]:
        return copy_checkpoint(path, self.copy.checkpoints, self.config.keep, spare).deletions

    def put(self, name: str, file: BinaryIO) -> None:
        path = self.copy.path / name
        with writing(path):
            path.parent.mkdir(parents=True, exist_ok=True)
            if name == CONFIG:
                self.copy.write_config(msgspec.structs.replace(self.folder.config(), checkpoint_copy=""))
            # A file from an earlier launch is replaced, because the copy may have been resumed since.
            elif is_growing(name) and (name in self.synced or not path.is_file()):
                with path.open("ab") as target:
                    file.seek(target.tell())
                    shutil.copyfileobj(file, target)
            else:
                write_atomically(path, file.read())

    def forget_lost(self) -> None:
        self.synced = {name: version for name, version in self.synced.items() if (self.copy.path / name).exists()}

    def stall(self, busy_s: float) -> str:
        if busy_s < self.config.deadline_s:
            return ""
        return f"The copy in {str(self.copy.path)!r} was not written within {self.config.deadline_s:g} s."


def check_copy(config: Config, folder: RunFolder, resumes: bool) -> None:
    """Raise an error unless the folder for the copy is writable and holds no other run."""
    copy = RunFolder(Path(config.checkpoint_copy))
    if copy.path.resolve() == folder.path.resolve():
        raise ConfigError("--checkpoint-copy is the run folder itself. Choose a folder on another disk.")
    if RunFolder.holds_run(copy.path):
        if not (resumes and copy.origin().id == folder.origin().id):
            raise RunFolderError(f"{str(copy.path)!r} already contains another run. Choose another --checkpoint-copy.")
        if copy.writer() is not None or copy.result() not in (None, folder.result()):
            raise RunFolderError(f"The run was already resumed from its copy. Continue with {str(copy.path)!r}.")
        _restore_best(folder, copy)
    check_writable(copy.checkpoints, 0)


def _restore_best(folder: RunFolder, copy: RunFolder) -> None:
    """Copy the checkpoint of --keep-best back if the run has lost it. Otherwise, the copy would prune it too."""
    paths = {step_of(path): path for path in list_checkpoints(copy.checkpoints)}
    local_steps = {*map(step_of, list_checkpoints(folder.checkpoints))}
    best = 0
    for path in paths.values():
        with contextlib.suppress(CheckpointError):
            best = max(best, read_encoded_manifest(path).best_step)
    if best in paths.keys() - local_steps:
        with contextlib.suppress(DamagedCheckpoint):
            copy_checkpoint(paths[best], folder.checkpoints, keep=len(local_steps) + 1, spare=local_steps)
