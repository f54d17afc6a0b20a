"""The record of what a run trains: the task's options, the version of its code, and the run that it started from."""

from __future__ import annotations

import hashlib
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

GIT_TIMEOUT_S = 10.0


class CodeVersion(msgspec.Struct, frozen=True, kw_only=True):
    """The version of the user's code. The Git fields are empty if the code is in no repository."""

    file: str = ""
    source_hash: str = ""  # of that file and its local modules
    git_commit: str = ""
    git_branch: str = ""
    git_dirty: bool = False  # a tracked file differs from the commit, or ``file`` is not in it


class RunRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What a run trains, as of its start or of the latest `weft resume`.

    Attributes:
        task_options: All arguments of the task, including defaults. Secrets are masked.
        task_defaults: The fields of ``Task.defaults``.
        optimizer: The optimizer's class name under "name", and its initial hyperparameters. One that differs between
            parameter groups is a dict by group number.
        scheduler: The scheduler's class name and a digest of its settings, or "".
        steps: The length of the run.
        parent: The checkpoint that ``--init-from`` loaded, within its run's folder or URL.
    """

    task_options: dict[str, Any] = {}
    task_defaults: dict[str, Any] = {}
    optimizer: dict[str, Any] = {}
    scheduler: str = ""
    steps: int = 0
    code: CodeVersion = CodeVersion()
    parent: str = ""


def hash_sources(sources: Iterable[bytes]) -> str:
    """Return a digest of the contents of some files, whatever their order and paths."""
    digests = sorted(hashlib.sha256(source).digest() for source in sources)
    return hashlib.sha256(b"".join(digests)).hexdigest()[:16] if digests else ""


def code_version(path: Path, sources: Iterable[bytes]) -> CodeVersion:
    """Describe the code in ``path``, which is a file, or the working directory of a notebook."""
    path = path.resolve()
    version = CodeVersion(file=str(path), source_hash=hash_sources(sources))

    def git(*args: str) -> list[str]:
        command = ["git", "--no-optional-locks", "-C", str(path if path.is_dir() else path.parent), *args]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=GIT_TIMEOUT_S, check=True)
        return done.stdout.decode(errors="replace").splitlines()

    try:
        commit, branch = git("rev-parse", "HEAD", "--abbrev-ref", "HEAD")
        is_dirty = bool(git("status", "--porcelain", "--untracked-files=no")) or not git("ls-files", "--", str(path))
    except (OSError, subprocess.SubprocessError):
        return version
    return msgspec.structs.replace(version, git_commit=commit, git_branch=branch, git_dirty=is_dirty)
