"""The one function that deletes checkpoints, on disk and in buckets, and the reasons that it accepts.

A reason is a claim of the caller. It is checked against what is stored at the moment of the deletion.
"""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import shutil
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from weft.errors import CheckpointError, RunFolderError
from weft.resilience.checkpoint_files import verified_manifest
from weft.resilience.checkpoint_folder import (
    FROZEN,
    LITTER,
    MANIFEST,
    NAME,
    PRUNED,
    is_committed,
    is_frozen,
    list_checkpoints,
    names_in,
    number_of,
    read_encoded_manifest,
    step_of,
)
from weft.resilience.disk import free_bytes
from weft.resilience.inventory import (
    FRAMEWORK_MANIFEST,
    allocated_bytes,
    best_step_of,
    counts,
    current_checkpoints,
    is_copy_of,
    leftovers,
    looks_intact,
    own_files,
    stored_best,
    unused_frozen,
)
from weft.storage.bucket import BucketPath, Location
from weft.storage.run_folder import CONFIG, FINISHED, INITIAL, RESULT, RUN_FOLDER_ENTRIES, RunFolder, finished_steps
from weft.utils.background import in_parallel
from weft.verification import Check, Verifier

logger = logging.getLogger(__name__)

TEMPORARY = (".saving-", "partial-", INITIAL)  # the prefixes of folders that hold only Weft's files, and no commit


class Reason(Protocol):
    def objection(self, path: Location) -> str:
        """Return why this reason does not hold for ``path``, or "" if it does."""


@dataclass(frozen=True)
class Superseded:
    """``root`` has ``keep`` newer intact checkpoints or a later save of the same step, or it has an intact copy."""

    root: Location
    keep: int

    def objection(self, path: Location) -> str:
        step = step_of(path)
        others = [each for each in list_checkpoints(self.root) if each != path and step_of(each) >= step]
        twins = [each for each in others if step_of(each) == step]
        if any(is_copy_of(each, path) for each in twins):
            return ""
        if step in finished_steps(path.parent.parent):
            return "it holds a finished model"
        if self.root == path.parent and any(number_of(each) > number_of(path) and counts(each) for each in twins):
            return ""
        newer = set[int]()
        for each in filter(counts, reversed(others[len(twins) :])):
            if not newer and step > 0 and step == best_step_of(each):
                return "--keep-best keeps it"
            newer.add(step_of(each))
            if len(newer) >= self.keep:
                return ""
        return f"{self.root} has no copy of it, and only {len(newer)} of {self.keep} newer checkpoints are intact"


@dataclass(frozen=True)
class MakesRoom:
    """A checkpoint of ``nbytes``, after which --keep would delete this one, fits only without it."""

    keep: int
    nbytes: int

    def objection(self, path: Location) -> str:
        assert isinstance(path, Path)
        root = path.parent
        if not 0 < self.nbytes - free_bytes(root) <= allocated_bytes(path):
            return "deleting it does not decide whether the next one fits"
        if path == stored_best(root):
            return "--keep-best keeps it"
        newest = current_checkpoints(root)[-1]
        try:
            verified_manifest(newest)
        except CheckpointError:
            return f"{newest} is damaged"
        return Superseded(root, max(1, self.keep - 1)).objection(path)


@dataclass(frozen=True)
class Requested:
    """The user prunes the run, which keeps a newer intact checkpoint."""

    def objection(self, path: Location) -> str:
        newer = [each for each in list_checkpoints(path.parent) if number_of(each) > number_of(path)]
        return "" if any(map(looks_intact, newer)) else "no newer checkpoint is intact"


@dataclass(frozen=True)
class Duplicate:
    """It is in a spare copy of a run, whose original on another host has an intact checkpoint of ``stored_step``."""

    stored_step: int

    def objection(self, path: Location) -> str:
        return "" if step_of(path) <= self.stored_step else "the original run has no intact checkpoint that is as new"


@dataclass(frozen=True)
class Repeated:
    """It belongs to a trial that has never finished, and that starts again."""

    def objection(self, path: Location) -> str:
        return "its run has finished" if _has_finished(path.parent.parent) else ""


def _has_finished(run: Location) -> bool:
    return not {RESULT, FINISHED}.isdisjoint(names_in(run))


@dataclass(frozen=True)
class Incomplete:
    """It was never committed, or its deletion has begun."""

    def objection(self, path: Location) -> str:
        if path.name.startswith((*TEMPORARY, ".removing-")) or not is_committed(path):
            return ""
        return "it is a committed checkpoint"


class Unused:
    """No checkpoint in ``root`` refers to this frozen file. The manifests are read once, for all files."""

    def __init__(self, root: Location) -> None:
        self._users: dict[str, Location] = {}
        for path in list_checkpoints(root):
            with contextlib.suppress(CheckpointError):
                self._users |= {part.file: path for part in read_encoded_manifest(path).parts}

    def objection(self, path: Location) -> str:
        return f"{self._users[path.name]} uses it" if path.name in self._users else ""


def delete_checkpoint(path: Location, reason: Reason) -> str:
    """Delete a checkpoint or a frozen file if ``reason`` holds. Files that its manifest does not name always stay.

    Returns:
        "" if ``path`` is deleted or missing, and otherwise a message that says why it was kept.
    """
    try:
        objection = reason.objection(path)
    except RunFolderError as error:
        objection = f"its run cannot be checked ({error.message.rstrip('.')})"

    # A worker and the launcher may prune at the same time.
    if objection and path.name in names_in(path.parent):
        return f"Kept {path} instead of deleting it, because {objection}. Delete it yourself if you do not need it."
    logger.debug("Deleting %s (%s)", path, type(reason).__name__)
    with contextlib.suppress(FileNotFoundError):
        if is_frozen(path.name) or (isinstance(path, Path) and os.path.islink(path)):
            path.unlink()
        elif isinstance(path, BucketPath):
            _delete_objects(path)
        elif path.name.startswith(TEMPORARY):
            shutil.rmtree(path, ignore_errors=True)
        else:
            _delete_files(path)
    return ""


def _delete_objects(path: BucketPath) -> None:
    """Delete the manifest first, so that a partial deletion does not look like damage."""
    checkpoint_files = own_files(path)
    (path / MANIFEST).unlink()
    names = path.entries()
    doomed = [name for name in names if name in checkpoint_files or LITTER.fullmatch(name)]
    in_parallel(lambda name: (path / name).unlink(), doomed)
    if len(doomed) == len(names) and not path.fs.async_impl:  # a store with real folders
        path.call("rmdir")


def _delete_files(path: Path) -> None:
    """Rename the folder first, so that a partial deletion does not look like damage. The next save completes it."""
    if NAME.fullmatch(path.name):
        aside = path.with_name(f".removing-{path.name}-{secrets.token_hex(4)}")
        os.rename(path, aside)
        path = aside
    with contextlib.suppress(OSError):
        for name in (*own_files(path), MANIFEST, FRAMEWORK_MANIFEST):  # the manifest tells whose the other files are
            (path / name).unlink(missing_ok=True)
        for folder, _, names in os.walk(path, topdown=False):
            for name in filter(LITTER.fullmatch, names):
                os.unlink(os.path.join(folder, name))
            if not os.listdir(folder):
                os.rmdir(folder)

        # The user's files return to where they were.
        if path.exists():
            (path / PRUNED).touch()
            os.rename(path, path.with_name(path.name.removeprefix(".removing-").rpartition("-")[0]))


def delete_frozen(files: Iterable[Location], root: Location) -> list[str]:
    """Delete ``files`` unless a checkpoint in ``root`` uses them. Return the outcomes of ``delete_checkpoint``."""
    files = list(files)
    if not files:
        return []
    reason = Unused(root)
    return in_parallel(lambda file: delete_checkpoint(file, reason), files)


def delete_all(root: Path, reason: Reason) -> list[str]:
    """Delete the checkpoints in ``root`` for which ``reason`` holds, and return why the others were kept."""
    outcomes = [delete_checkpoint(path, reason) for path in list_checkpoints(root)]
    outcomes += [delete_checkpoint(path, Incomplete()) for path in leftovers(root)]
    outcomes += delete_frozen(unused_frozen(root), root)
    for folder in (root / FROZEN, root):
        with contextlib.suppress(OSError):
            folder.rmdir()
    return list(filter(None, outcomes))


def delete_run(folder: RunFolder, reason: Reason, *entries: str) -> list[str]:
    """Delete Weft's files in a run folder, and ``entries``, unless a checkpoint is kept. Return why any was."""
    kept = delete_all(folder.checkpoints, reason)
    if not kept:
        folder.remove(CONFIG, *entries, *RUN_FOLDER_ENTRIES)
    return kept


def clear_trial(path: Path, *entries: str) -> None:
    """Make room for a trial to start again. If it has ever finished, the earlier run is moved instead of deleted."""
    folder = RunFolder(path)
    if _has_finished(path) or delete_run(folder, Repeated(), *entries):
        logger.warning("Moved the earlier run in %s to %s.", path, folder.set_aside(*names_in(path)))


def report_deletions(verifier: Verifier, outcomes: Iterable[str]) -> None:
    """Add the outcomes of ``delete_checkpoint`` to a run's ``verified`` entry."""
    for kept in outcomes:
        if kept:
            verifier.repaired(Check.DELETIONS, kept)
        else:
            verifier.passed(Check.DELETIONS)
