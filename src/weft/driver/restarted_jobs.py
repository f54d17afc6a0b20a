"""The identity and the command by which a restarted job finds the runs that it may have started."""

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
from collections.abc import Collection, Mapping
from dataclasses import dataclass, is_dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from weft.clusters.fork_server_client import here
from weft.config import Config, TaskRef
from weft.job import validation
from weft.job.task_digest import version_of
from weft.patterns import registry
from weft.storage.bucket_run import holds_run, urls_of, working_folder
from weft.storage.run_folder import RunFolder
from weft.user_code.pinned_sources import read_run_sources
from weft.utils.digests import hex_digest
from weft.utils.known_secrets import hide_known
from weft.utils.redaction import recorded_settings, without_secrets
from weft.utils.run_origin import Launch, Origin, ProcessEnvironment, TaskInstance
from weft.utils.run_record import RunRecord

if TYPE_CHECKING:
    from weft.task import Task

RUNS = Path("runs")
MAX_FINGERPRINTED_BYTES = 16 << 20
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
    return f"{name_prefix(config)}{launch}"


def name_prefix(config: Config) -> str:
    return f"{config.task.name}-{registry.AUTO if config.auto else config.pattern_name}-"


def command_of(request: Mapping[str, str], config: Config) -> dict[str, str]:
    """Return the settings by which a restarted job recognizes the run that it started earlier.

    These are the entries of the fingerprint ``request``, except those that may change across a restart, such as code
    versions. If the task was passed as an instance, the program's command-line arguments are included too.
    """
    command = {name: value for name, value in request.items() if name not in MAY_CHANGE}
    if config.cluster == "torchrun":  # the worker count changes as hosts join and leave
        del command["workers"]
    if not config.task.target:  # a task instance is determined by the program and its arguments
        command["arguments"] = repr(hide_known(without_secrets(sys.argv[1:])))
    return command


@dataclass(frozen=True)
class RepeatedCommand:
    """A command that starts a run, and that its job may have executed before.

    Attributes:
        name: The name for a new folder in runs/, which is used without ``run_dir``.
        command: The result of ``command_of``, which is compared with the one that a run has stored.
        root: The folder to use in place of runs/.
    """

    config: Config
    run_dir: str | Path | None
    name: str
    launch: Launch
    command: Mapping[str, str]
    root: Path = RUNS

    @cached_property
    def origin(self) -> Origin:
        """The origin that a new run of this command would have, without what only its preflight finds."""
        sources = read_run_sources(self.config)
        return Origin(
            begun_by=self.launch,
            command=dict(self.command),
            surroundings=ProcessEnvironment(folder=here()),
            sources={path: hex_digest(source) for path, source in sources.items()},
            task_instance=self.task_instance,
            record=RunRecord(code=version_of(self.config.task, sources)),
        )

    @cached_property
    def task_instance(self) -> TaskInstance | None:
        can_restart = self.launch.has_identity or self.launch.agents
        if not (self.config.task.pickled and can_restart) or self.is_private:  # its attributes may hold examples
            return None
        return describe_instance(self.config.task)

    def local_folders(self) -> tuple[list[Path], Path]:
        """Return this machine's folders that may hold a run of the command, and the folder for a new run."""
        if self.run_dir:
            path = Path(self.run_dir)
            return [path] if RunFolder.holds_run(path) else [], path

        # A job that may be a restart does not know the timestamp in the name of its earlier folder.
        earlier = self.root.glob(f"{self._prefix}*") if self._may_have_other_name else ()
        taken = sorted(filter(RunFolder.holds_run, earlier))
        path = self.root / self.name
        numbers = itertools.count(2)
        while RunFolder.holds_run(path):
            taken.append(path)
            path = self.root / f"{self.name}-{next(numbers)}"
        return list(dict.fromkeys(taken)), path

    def has_started(self, origin: Origin, is_finished: bool) -> bool:
        """Return True if a run has this job's identity, whatever its command.

        People also reuse an ID or a Slurm allocation for new runs. Unless the scheduler shows that this is a restart,
        the job must therefore name the run's folder and have the same code.
        """
        if origin.begun_by is not None and self.launch.is_restart_of(origin.begun_by, is_finished):
            return True
        return bool(self.run_dir) and (self.repeats(origin) or self.has_started_later(origin, is_finished))

    def has_started_later(self, origin: Origin, is_finished: bool) -> bool:
        """Return True if a run has this job's identity, but came later in its program.

        That happens if the restarted program skips the runs whose results it has stored.
        """
        before = origin.begun_by
        if before is None or before.number <= self.launch.number:
            return False
        return replace(self.launch, number=before.number).is_restart_of(before, is_finished)

    def repeats(self, origin: Origin) -> bool:
        """Return True if a run has this job's ID, code and task instance."""
        if not self._has_id_of(origin) or sorted(origin.sources.values()) != sorted(self.origin.sources.values()):
            return False
        instances = [each.task_instance for each in (origin, self.origin)]
        return len({each.fingerprint for each in instances if each is not None}) <= 1

    def differences(self, origin: Origin, ignored: Collection[str] = ()) -> str:
        """Describe how a run's command differs from this one, apart from the settings in ``ignored``."""
        kept = {name: value for name, value in origin.command.items() if name in ignored}
        return command_changes(origin, {**self.command, **kept})

    def describe_other(self, origin: Origin, is_finished: bool) -> str:
        """Say who has started a run that is no candidate for this command, or return "" if that was another job."""
        if self.has_started(origin, is_finished):
            return f"started by another command of this job ({self.differences(origin)})"
        return "started by this job with other code or another task instance" if self._has_id_of(origin) else ""

    @property
    def patterns(self) -> list[str]:
        """Glob patterns for the folders in which an earlier first host may have kept the run."""
        if self.run_dir:
            return [glob.escape(str(self.run_dir))]
        return [f"{glob.escape(str(self.root / (self._prefix if self._may_have_other_name else self.name)))}*"]

    @property
    def is_private(self) -> bool:
        return registry.pattern_of(self.config).workload.has_private_data

    @property
    def _prefix(self) -> str:
        return name_prefix(self.config)

    @property
    def _may_have_other_name(self) -> bool:
        return bool(self.launch.requeued or (self.launch.rendezvous and not self.is_private))

    def _has_id_of(self, origin: Origin) -> bool:
        return origin.begun_by is not None and self.launch.has_identity_of(origin.begun_by) and not self.is_private


def describe_instance(ref: TaskRef) -> TaskInstance:
    """Describe a task instance. This process has created its pickle, so loading it is safe."""
    from weft.engine.inspection.fingerprints import pickled_fingerprint  # it imports torch
    from weft.job.task_loading import task_options

    task = pickle.loads(ref.pickled)
    options = task_options(task, ref, {})
    attributes = {name: value for name, value in vars(task).items() if name not in options}
    fingerprint = ""
    if len(ref.pickled) <= MAX_FINGERPRINTED_BYTES:
        with contextlib.suppress(Exception):  # for example, attributes that refer to each other
            fingerprint = pickled_fingerprint(vars(task))
    return TaskInstance(
        options=recorded_settings(options),
        attributes=recorded_settings(attributes),
        fingerprint=fingerprint or hex_digest(ref.pickled),
    )


def stage_of(launch: Launch, settings: Mapping[str, Any], task: Task | None, **changes: Any) -> str:
    """Return a digest of a `weft resume` that sets the run's length, or "" for any other. See ``Origin.stage``."""
    if not ({"steps", "epochs"} & settings.keys() or "rounds" in changes["pattern_options"]):
        return ""
    job = [launch.rendezvous or launch.batch_job, launch.job_id]
    settings = {
        name: value for name, value in settings.items() if name not in (*MACHINES, "workers", "accept_lost_state")
    }
    attributes = recorded_settings(vars(task)) if task is not None else {}
    return hex_digest(repr([job, settings, changes, attributes]), 16)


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
