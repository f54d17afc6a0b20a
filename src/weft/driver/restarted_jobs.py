"""Finds the existing run folder of a job that repeats its command."""

from __future__ import annotations

import ast
import contextlib
import datetime
import glob
import itertools
import json
import pickle
import secrets
import sys
from argparse import Namespace
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, is_dataclass
from functools import cached_property
from pathlib import Path

from weft.config import Config
from weft.job import validation
from weft.patterns import registry
from weft.storage.bucket_run import holds_run, urls_of, working_folder
from weft.storage.run_folder import RunFolder
from weft.user_code.pinned_sources import read_run_sources
from weft.utils.digests import hex_digest
from weft.utils.run_origin import Launch, Origin

RUNS = Path("runs")
MAX_UNPICKLED_BYTES = 16 << 20
#: Fingerprint entries that may change while a job waits in the queue.
MAY_CHANGE = ("weft", "torch", "python", "task source")
#: Settings that may change when a run in a bucket continues on other machines.
MACHINES = ("cluster", "hosts", "key", "env", "start_timeout_s")


def new_name(config: Config, launch: str) -> str:
    """Return a name for a new run folder.

    The name ends in the launch ID ``launch``, so that a restarted job finds the same folder. Without a launch ID, it
    ends in a timestamp and a random suffix.
    """
    launch = launch or f"{datetime.datetime.now():%Y%m%d-%H%M%S}-{secrets.token_hex(2)}"
    return f"{config.task.name}-{config.pattern_name}-{launch}"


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


@dataclass(frozen=True)
class RepeatedCommand:
    """A command that starts a run, and that its job may have executed before.

    Attributes:
        name: The name for a new folder in runs/, which is used without ``run_dir``.
        command: The result of ``command_of``, which is compared with the one that a run has stored.
    """

    config: Config
    run_dir: str | Path | None
    name: str
    launch: Launch
    command: Mapping[str, str]

    def find_folder(self) -> tuple[Path, Origin | None]:
        """Return the folder to use, and the ``Origin`` of the run that this job has started there, if any.

        Raises RunFolderError if ``run_dir`` holds a different run.
        """
        for path in [Path(self.run_dir)] if self.run_dir else self._by_name():
            if not RunFolder.holds_run(path):
                return path, None
            folder = RunFolder.open(path)
            origin = folder.origin()
            is_own = self.has_started(origin, is_finished=folder.result() is not None)
            if is_own and not self.differences(origin) and (self.run_dir or folder.writer() is None):
                return path, origin
            if self.run_dir:
                raise RunFolder.occupied_error(path, self._describe_other(origin, is_own))
        raise AssertionError("unreachable: _by_name never ends")

    def has_started(self, origin: Origin, is_finished: bool) -> bool:
        """Return True if a run belongs to this job, whatever its command.

        People also reuse an ID or a Slurm allocation for new runs. Unless the scheduler shows that this is a restart,
        the job must therefore name the run's folder and have the same code.
        """
        if origin.begun_by is not None and self.launch.is_restart_of(origin.begun_by, is_finished):
            return True
        return self._may_repeat(origin) and self._code == (sorted(origin.sources.values()), origin.instance)

    def differences(self, origin: Origin) -> str:
        return command_changes(origin, self.command)

    def resembles(self, origin: Origin) -> bool:
        """Return True if a run has this command, except perhaps for its machines."""
        ignored = {name: value for name, value in origin.command.items() if name in (*MACHINES, "workers")}
        return not command_changes(origin, {**self.command, **ignored})

    @property
    def patterns(self) -> list[str]:
        """Glob patterns for the folders in which an earlier first host may have kept the run."""
        if self.run_dir:
            return [glob.escape(str(self.run_dir))]
        return [f"{glob.escape(str(RUNS / (self._prefix if self._may_have_other_name else self.name)))}*"]

    @property
    def is_private(self) -> bool:
        return registry.build(self.config.pattern, self.config.pattern_options).workload.has_private_data

    @cached_property
    def instance(self) -> str:
        """The value for ``Origin.instance``. A private task's attributes may hold examples."""
        pickled = self.config.task.pickled
        return _exact_digest(pickled) if pickled and self.launch.has_identity and not self.is_private else ""

    @cached_property
    def _code(self) -> tuple[list[str], str]:
        sources = read_run_sources(self.config)
        return sorted(map(hex_digest, sources.values())), self.instance

    @property
    def _prefix(self) -> str:
        return f"{self.config.task.name}-{self.config.pattern_name}-"

    @property
    def _may_have_other_name(self) -> bool:
        return bool(self.launch.requeued or (self.launch.rendezvous and not self.is_private))

    def _may_repeat(self, origin: Origin) -> bool:
        has_same_id = origin.begun_by is not None and self.launch.has_identity_of(origin.begun_by)
        return has_same_id and bool(self.run_dir) and not self.is_private

    def _describe_other(self, origin: Origin, is_own: bool) -> str:
        if is_own:
            return f"started by another command of this job ({self.differences(origin)})"
        return "started by this job with other code or another task instance" if self._may_repeat(origin) else ""

    def _by_name(self) -> Iterator[Path]:
        """Yield an endless sequence of candidate run folders: runs/NAME, runs/NAME-2, and so on.

        For a job that may be a restart, existing runs of the same task and pattern come first, because the job does
        not know the timestamp in the name of its earlier folder.
        """
        if self._may_have_other_name:
            yield from filter(RunFolder.holds_run, sorted(RUNS.glob(f"{self._prefix}*")))
        yield RUNS / self.name
        yield from (RUNS / f"{self.name}-{number}" for number in itertools.count(2))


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


def _exact_digest(pickled: bytes) -> str:
    """Return a digest of a task instance's attributes. Equal tasks may differ in it, if they hold sets or tensors."""
    if len(pickled) <= MAX_UNPICKLED_BYTES:
        with contextlib.suppress(Exception):  # the pickle of the whole task would differ for a class in __main__
            pickled = pickle.dumps(vars(pickle.loads(pickled)))
    return hex_digest(pickled, 8)


def _plain_value(value: object) -> object:
    """Return what identifies a task's attribute on any machine. A tensor, for example, may be random."""
    if is_dataclass(type(value)) or isinstance(value, Namespace):
        return value.__getstate__()
    return str(value if isinstance(value, Path) else type(value))


def check_same_command(folder: RunFolder, command: Mapping[str, str]) -> None:
    changed = command_changes(folder.origin(), command)
    if changed:
        raise RunFolder.occupied_error(folder.location, f"started by another command ({changed})")


def _has_same_pattern(before: Mapping[str, str], now: Mapping[str, str]) -> bool:
    """Compare two commands' built-in patterns. An instance lists all of its options, and later versions have more."""
    try:
        name = ast.literal_eval(now["pattern"])
        options = [ast.literal_eval(command["pattern_options"]) for command in (before, now)]
        return name in registry.PATTERNS and registry.build(name, options[0]) == registry.build(name, options[1])
    except (KeyError, SyntaxError, ValueError):
        return False


def command_changes(origin: Origin, command: Mapping[str, str]) -> str:
    if _has_same_pattern(origin.command, command):
        command = {**command, "pattern_options": origin.command["pattern_options"]}
    return "; ".join(
        f"{name} {origin.command.get(name, 'nothing')}, here {command.get(name, 'nothing')}"
        for name in sorted(origin.command or command)  # a run of an earlier version lacks the newer settings
        if origin.command.get(name) != command.get(name)
    )
