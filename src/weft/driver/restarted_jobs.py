"""Finds the existing run folder of a job that torchrun has restarted or the scheduler has requeued."""

from __future__ import annotations

import ast
import itertools
import json
import pickle
import sys
from argparse import Namespace
from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass
from pathlib import Path

from weft.config import Config
from weft.job import validation
from weft.patterns import registry
from weft.storage.bucket_run import holds_run, urls_of, working_folder
from weft.storage.run_folder import RunFolder
from weft.utils.digests import hex_digest
from weft.utils.run_origin import Launch, Origin

RUNS = Path("runs")
#: Fingerprint entries that may change while a job waits in the queue.
MAY_CHANGE = ("weft", "torch", "python", "task source")
#: Settings that may change when a run in a bucket continues on other machines.
MACHINES = ("cluster", "hosts", "key", "env", "start_timeout_s")


def command_of(request: Mapping[str, str], config: Config) -> dict[str, str]:
    """Return the settings by which a restarted job recognizes the run that it started earlier.

    These are the entries of the fingerprint ``request``, except those that may change across a restart, such as code
    versions. If the task was passed as an instance, the program's command-line arguments are included too.
    """
    command = {name: value for name, value in request.items() if name not in MAY_CHANGE}
    if config.cluster == "torchrun":  # the worker count changes as hosts join and leave
        del command["workers"]
    if not config.task.target:  # a task instance is determined by the program and its arguments
        command["arguments"] = repr(sys.argv[1:])
    return command


def find_run_folder(
    config: Config, run_dir: str | Path | None, name: str, now: Launch, command: Mapping[str, str]
) -> tuple[Path, Origin | None]:
    """Return the folder to use for a run, and the ``Origin`` of the run to continue there.

    The origin is None unless this job was restarted and had already started a run. ``name`` is the name for a new
    folder in runs/. Raises RunFolderError if ``run_dir`` holds a different run.

    Args:
        now: Identifies this launch.
        command: This launch's command, which is compared with the one that a run has stored.
    """
    if run_dir:
        path = Path(run_dir)
        if RunFolder.holds_run(path):
            origin = RunFolder.open(path).origin()
            if (whose := describe_other_run(path, origin, now, command)) is not None:
                raise RunFolder.occupied_error(path, whose)
            return path, origin
        return path, None
    for path in _by_name(config, name, now):
        if not RunFolder.holds_run(path):
            return path, None
        folder = RunFolder.open(path)
        origin = folder.origin()
        if describe_other_run(path, origin, now, command) is None and folder.writer() is None:
            return path, origin
    raise AssertionError("unreachable: _by_name never ends")


def find_bucket_run(
    config: Config, run_dir: str | Path | None, name: str, command: Mapping[str, str]
) -> tuple[RunFolder, dict[str, str]]:
    """Return the local folder and the command of a run in a bucket. Raise RunFolderError if another run is there."""
    validation.check_copyable(config)
    command = {key: value for key, value in command.items() if key not in (*MACHINES, "run-dir", "faults")}
    if config.task.pickled:  # this process created the pickle, so loading it is safe
        attributes = json.dumps(vars(pickle.loads(config.task.pickled)), skipkeys=True, default=_plain_value)
        command["task attributes"] = hex_digest(attributes, 8)
    if "kernel_launcher" in sys.argv[0]:  # the arguments of Jupyter and Colab name a new file in each session
        command["arguments"] = ""

    for url in urls_of(run_dir, config):
        if holds_run(url):  # before the claim, which would outdate another machine's local folder
            check_same_command(RunFolder.open(str(url)), command)
    return working_folder(run_dir or RUNS / name), command


def _plain_value(value: object) -> object:
    """Return what identifies a task's attribute on any machine. A tensor, for example, may be random."""
    if is_dataclass(type(value)) or isinstance(value, Namespace):
        return value.__getstate__()
    return str(value if isinstance(value, Path) else type(value))


def check_same_command(folder: RunFolder, command: Mapping[str, str]) -> None:
    changed = _changes(folder.origin(), command)
    if changed:
        raise RunFolder.occupied_error(folder.location, f"started by another command ({changed})")


def _by_name(config: Config, name: str, now: Launch) -> Iterator[Path]:
    """Yield an endless sequence of candidate run folders: runs/NAME, runs/NAME-2, and so on.

    For a requeued job, existing runs of the same task and pattern come first, because the job does not know the
    timestamp in the name of its earlier folder.
    """
    if now.requeued:
        yield from (
            p for p in sorted(RUNS.glob(f"{config.task.name}-{config.pattern_name}-*")) if RunFolder.holds_run(p)
        )
    yield RUNS / name
    yield from (RUNS / f"{name}-{number}" for number in itertools.count(2))


def describe_other_run(path: Path, origin: Origin, now: Launch, command: Mapping[str, str]) -> str | None:
    """Describe how the existing run in ``path`` differs from the one that this job wants to start.

    Returns:
        None if this job started that run with the same command, so that it can be resumed. An empty string if another
        job started it. Otherwise, a description of the settings that differ.
    """
    before = origin.begun_by
    if before is None or not now.is_restart_of(before, finished=RunFolder(path).result() is not None):
        return ""
    changed = _changes(origin, command)
    return f"started by another command of this job ({changed})" if changed else None


def _has_same_pattern(before: Mapping[str, str], now: Mapping[str, str]) -> bool:
    """Compare two commands' built-in patterns. An instance lists all of its options, and later versions have more."""
    try:
        name = ast.literal_eval(now["pattern"])
        options = [ast.literal_eval(command["pattern_options"]) for command in (before, now)]
        return name in registry.PATTERNS and registry.build(name, options[0]) == registry.build(name, options[1])
    except (KeyError, SyntaxError, ValueError):
        return False


def _changes(origin: Origin, command: Mapping[str, str]) -> str:
    if _has_same_pattern(origin.command, command):
        command = {**command, "pattern_options": origin.command["pattern_options"]}
    return "; ".join(
        f"{name} {origin.command.get(name, 'nothing')}, here {command.get(name, 'nothing')}"
        for name in sorted(origin.command or command)  # a run of an earlier version lacks the newer settings
        if origin.command.get(name) != command.get(name)
    )
