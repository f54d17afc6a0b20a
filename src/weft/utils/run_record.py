"""The record of what a run trains: the task's options, the version of its code, and the run that it started from."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import subprocess
from argparse import Namespace
from collections.abc import Iterable
from enum import Enum
from pathlib import Path
from types import FunctionType, SimpleNamespace
from typing import Any

import msgspec

from weft.utils.digests import hex_digest

GIT_TIMEOUT_S = 10.0
SCHEDULER = "scheduler"  # stands for the scheduler in a list of hyperparameters
OPTION = "task."  # precedes the name of a task option in such a list
UPGRADE = "weft"  # in such a list, an upgrade of Weft that may have changed the loss or the examples
SCORING = "scoring"  # in such a list, a change after which validation scores are not comparable with earlier ones
MAX_ITEMS = 100  # a larger container holds data, not settings
MAX_CHARACTERS = 2000


class CodeVersion(msgspec.Struct, frozen=True, kw_only=True):
    """The version of the user's code. The Git fields are empty if the code is in no repository."""

    file: str = ""
    source_hash: str = ""  # of that file and its local modules
    git_commit: str = ""
    git_branch: str = ""
    git_dirty: bool = False  # a tracked file differs from the commit, or ``file`` is not in it


class RunRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A run's hyperparameters and code version, as of its start or the latest `weft resume`.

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

    @property
    def task_version(self) -> str:
        """A digest that changes when the user changes the task's code or options."""
        return hash_sources([json.dumps([self.code.source_hash, self.task_options], sort_keys=True).encode()])


def plain_value(value: Any, depth: int = 4) -> Any:
    """Return a form of a setting that survives JSON unchanged. Data and other objects become their type's name."""
    if hasattr(type(value), "item") and getattr(value, "shape", None) in ((), (1,)):  # a scalar of torch or NumPy
        value = value.item()
    if dataclasses.is_dataclass(type(value)) or isinstance(value, Namespace | SimpleNamespace):
        value = getattr(value, "__dict__", value)
    if isinstance(value, str | Path | Enum) or type(value).__name__.lower().endswith(("dtype", "device")):
        return str(value)[:MAX_CHARACTERS].encode(errors="replace").decode()
    if value is None or isinstance(value, int | float):
        # JSON removes a subclass, which msgspec would reject. NaN and huge numbers become text.
        return json.loads(json.dumps(value)) if abs(value or 0) < 2**63 else str(value)
    if depth and isinstance(value, dict | list | tuple) and len(value) <= MAX_ITEMS:
        if isinstance(value, dict):
            return {str(key): plain_value(item, depth - 1) for key, item in value.items()}
        items = [plain_value(item, depth - 1) for item in value]
        if len(str(items)) <= MAX_CHARACTERS:
            return items
    return f"<{value.__name__ if isinstance(value, type | FunctionType) else type(value).__name__}>"


def hash_sources(sources: Iterable[bytes]) -> str:
    """Return a digest of the contents of some files, whatever their order and paths."""
    digests = sorted(hashlib.sha256(source).digest() for source in sources)
    return hex_digest(b"".join(digests), 16) if digests else ""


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
