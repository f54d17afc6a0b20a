"""The second copy that ``--checkpoint-copy`` keeps. It is a run folder of its own, so every command can use it."""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path

import msgspec

from weft.config import Config
from weft.errors import CheckpointError, ConfigError, DamagedCheckpoint, RunFolderError
from weft.resilience.checkpoint_copies import copy_checkpoint
from weft.resilience.checkpoint_folder import list_checkpoints, read_encoded_manifest, step_of
from weft.resilience.disk import check_writable, writing
from weft.storage.atomic import write_atomically
from weft.storage.run_folder import CONFIG, DATA, ORIGIN, PLAN, RESULT, RunFolder


def check_copy(config: Config, folder: RunFolder, resumes: bool) -> None:
    """Raise an error unless the folder for the copy is writable and holds no other run.

    If it holds this run, the two folders are reconciled.
    """
    copy = RunFolder(Path(config.checkpoint_copy))
    if copy.path.resolve() == folder.path.resolve():
        raise ConfigError("--checkpoint-copy is the run folder itself. Choose a folder on another disk.")
    if RunFolder.holds_run(copy.path):
        if not (resumes and copy.origin().id == folder.origin().id):
            raise RunFolderError(f"{str(copy.path)!r} already contains another run. Choose another --checkpoint-copy.")
        if copy.writer() is not None or copy.result() not in (None, folder.result()):
            raise RunFolderError(f"The run was already resumed from its copy. Continue with {str(copy.path)!r}.")
    check_writable(copy.checkpoints, 0)
    if RunFolder.holds_run(copy.path):
        with writing(copy.path):
            _copy_files(folder, copy, folder.events.name)  # updates only append, so both must start out equal
        _restore_best(folder, copy)


def _restore_best(folder: RunFolder, copy: RunFolder) -> None:
    """Copy the checkpoint of --keep-best back if the run has lost it. Otherwise, the copy would prune it too."""
    paths = {step_of(path): path for path in list_checkpoints(copy.checkpoints)}
    own, best_steps = {*map(step_of, list_checkpoints(folder.checkpoints))}, set[int]()
    for path in paths.values():
        with contextlib.suppress(CheckpointError):
            best_steps.add(read_encoded_manifest(path).best_step)
    if (step := max(best_steps, default=0)) in paths.keys() - own:
        with contextlib.suppress(DamagedCheckpoint):
            copy_checkpoint(paths[step], folder.checkpoints, keep=len(own) + 1, spare=own)


def update_copy(folder: RunFolder, copy: RunFolder) -> None:
    """Copy the run's settings, events and new checkpoints. Raise CheckpointError if that fails."""
    with writing(copy.path):
        config = folder.config()
        copy.logs.mkdir(parents=True, exist_ok=True)
        own = msgspec.structs.replace(config, checkpoint_copy="")
        write_atomically(copy.path / CONFIG, msgspec.json.format(msgspec.json.encode(own, enc_hook=str), indent=2))
        _copy_files(folder, copy, ORIGIN, PLAN, DATA)
        with folder.events.open("rb") as source, copy.events.open("ab") as target:
            source.seek(target.tell())
            shutil.copyfileobj(source, target)
        copied, paths = {path.name for path in list_checkpoints(copy.checkpoints)}, list_checkpoints(folder.checkpoints)
    for path in paths:
        if path.name not in copied:
            try:
                copy_checkpoint(path, copy.checkpoints, config.keep, spare=[*map(step_of, paths)])
            except CheckpointError:
                if path == paths[-1] and os.path.exists(
                    path
                ):  # an older one may be damaged, or have been pruned meanwhile
                    raise
    with writing(copy.path):
        _copy_files(folder, copy, RESULT)  # last, because it marks the copy as finished


def _copy_files(folder: RunFolder, copy: RunFolder, *names: str) -> None:
    for name in names:
        if (folder.path / name).exists():
            write_atomically(copy.path / name, (folder.path / name).read_bytes())
