"""Stores what a study searches, and turns a trial's hyperparameters into the arguments of a run."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from weft.config import Config
from weft.driver.request import make_config
from weft.errors import ConfigError
from weft.patterns.registry import PATTERNS
from weft.scripts.launch.launcher import check_script
from weft.scripts.spec import ScriptRequest, ScriptSpec
from weft.settings.options import construct, parse_assignments
from weft.settings.run_settings import DEFAULTS
from weft.storage.secrets_file import SECRETS, require_secrets
from weft.tools.tuning.goals import Objective
from weft.tools.tuning.space import Dimension, Value, as_text, option_types, short_spelling
from weft.utils.redaction import Redaction, with_secrets_of, without_secrets
from weft.utils.shell_commands import weft_command

FORMAT = 1
DEFAULT_PATTERN = "allreduce"
SEED = "{seed}"  # in a script's arguments, it stands for the trial's seed


class StudyRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The user's arguments in command-line form. Empty fields were not specified.

    ``settings`` holds the run settings that all trials share, including the pattern. ``arguments`` is None unless
    ``task`` is a script.
    """

    task: str = ""
    task_options: dict[str, str] | None = None
    pattern_options: dict[str, str] = {}
    settings: dict[str, Any] = {}
    space: dict[str, str] = {}
    goal: list[str] = []
    halving: bool | None = None
    arguments: list[str] | None = None
    metrics: list[str] = []

    @property
    def options(self) -> dict[str, Any]:
        """The fields that may hold secrets."""
        return {"task_options": self.task_options, "arguments": self.arguments}

    def with_options(self, options: Mapping[str, Any]) -> StudyRequest:
        return msgspec.structs.replace(self, **options)

    def check_same(self, saved: StudyRequest, study: str) -> None:
        """Raise ConfigError if this request conflicts with the saved one. Omitted arguments never conflict."""
        asked, had = (
            {**msgspec.structs.asdict(each), "settings": None, **each.settings, **without_secrets(each.options)}
            for each in (self, saved)
        )
        secrets = {(name, had["task_options"][name]) for name in Redaction(saved.task_options).found}
        if asked["task_options"] and asked["task_options"].items() <= secrets:  # they can be passed on their own
            del asked["task_options"]
        had = DEFAULTS | {"pattern": DEFAULT_PATTERN} | had
        if _meaning(self.pattern_options) == _meaning(saved.pattern_options):
            del asked["pattern_options"]
        for name, value in asked.items():
            is_open = value is None or (value in ("", {}, []) and name != "task_options")
            if not is_open and value != had.get(name):
                raise ConfigError(
                    f"The study {study} has {name.replace('_', ' ')} {_describe_value(had.get(name))}, but "
                    f"{_describe_value(value)} was requested. Omit that argument to resume the study, or choose "
                    "another --study."
                )


def _meaning(pattern_options: Mapping[str, str]) -> set[tuple[str, str]]:
    return {(short_spelling(name), value) for name, value in pattern_options.items()}


def _describe_value(value: Any) -> str:
    if isinstance(value, dict | list):
        value = " ".join(_assignments(value)) if isinstance(value, dict) else ",".join(value)
    return "unset" if value in (None, "") else repr(value)


def _assignments(options: Mapping[str, Any]) -> list[str]:
    return [f"{name}={as_text(value)}" for name, value in options.items()]


class RunArguments(NamedTuple):
    """The `weft run` or `weft launch` arguments of one trial.

    The trial's config and the command that is shown to the user are both built from these, so the two always match.
    """

    task: str
    task_options: list[str]
    pattern_options: list[str]
    settings: dict[str, Any]
    request: StudyRequest = StudyRequest()

    def script(self, track: str = "") -> ScriptSpec:
        """Return the settings of a script's trial.

        Each searched value replaces ``{name}`` in the script's arguments. Otherwise it is appended as ``--name VALUE``.
        """
        words = list(self.request.arguments or ())
        settings = self.settings
        for name, _, value in (each.partition("=") for each in self.task_options):
            if any(f"{{{name}}}" in word for word in words):
                words = [word.replace(f"{{{name}}}", value) for word in words]
            else:
                flag = name if name.startswith("-") else f"--{name}"
                words += [f"{flag}={value}"] if value.startswith("-") else [flag, value]
        options = dict(parse_assignments(self.pattern_options, "pattern"))
        return ScriptSpec(
            command=[self.task, *(word.replace(SEED, str(settings.get("seed", 0))) for word in words)],
            request=ScriptRequest(
                pattern=settings.get("pattern", DEFAULT_PATTERN),
                options=options,
                track=track or None,
                deadline_s=settings.get("deadline_s"),
            ),
            threads=settings["threads"],
            metrics=self.request.metrics,
        ).with_workers(settings["workers"])

    def command(self) -> str:
        if self.request.arguments is not None:
            script = self.script()
            path = min(self.task, os.path.relpath(self.task), key=len)
            return msgspec.structs.replace(script, command=[path, *script.command[1:]]).launch_command()
        words = [("-t", each) for each in self.task_options]
        words += [(f"--{name.removesuffix('_s')}", str(value)) for name, value in self.settings.items()]
        words += [("-o", each) for each in self.pattern_options]
        task = self.task.replace("__main__:", "YOUR_FILE.py:")  # a notebook's class must be saved first
        return weft_command("run", task, *(word for pair in words for word in pair))

    def config(self, task_class: type | None) -> Config:
        """Build the trial's config. Raise ConfigError if the settings are incompatible.

        Pass ``task_class`` if the user gave the task as a class or an instance, and None if the user gave its name.
        """
        if self.request.arguments is not None:
            script = self.script()
            return msgspec.structs.replace(check_script(script), threads=self.settings["threads"])
        task: Any = self.task
        options = parse_assignments(self.task_options, "task")
        if task_class is not None:
            task = construct(task_class, options, f"task {task_class.__name__!r}")
            options = {}
        settings: dict[str, Any] = {"partition": "shuffle", "batch": None, "workers": 1, **self.settings}
        settings["restarts"] = 0  # the study resumes a killed trial itself, and never with fewer workers
        pattern = settings.pop("pattern", DEFAULT_PATTERN)
        return make_config(
            task, pattern, "local", options, parse_assignments(self.pattern_options, "pattern"), **settings
        )


class Definition(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The description of a study, saved with it so that other launchers can join or resume the search.

    Attributes:
        request: The user's arguments, with defaults filled in.
        code: A digest of the task's source.
        cwd: The directory that the task's relative paths are resolved against.
        folder: The folder that holds the trials.
        track: The trackers that the trials log to, separated by commas.
        accept_lost_state: That setting of every trial. Unlike those in ``request``, it may change during the study.
    """

    request: StudyRequest
    space: list[Dimension]
    goals: list[Objective] = []
    trials: int = 20
    seeds: int = 1
    code: str = ""
    cwd: str = ""
    folder: str = ""
    track: str = ""
    accept_lost_state: bool = False
    format: int = FORMAT

    @property
    def seed(self) -> int:
        return int(self.request.settings.get("seed", 0))

    @property
    def searched_secrets(self) -> list[str]:
        """The names of the hyperparameters whose choices include secrets."""
        return list(Redaction({each.name: list(each.choices) for each in self.space}).found)

    def with_options(self, options: Mapping[str, Any]) -> Definition:
        return msgspec.structs.replace(self, request=self.request.with_options(options))

    def with_secrets_of(self, request: StudyRequest) -> Definition:
        return self.with_options(with_secrets_of(self.request.options, request.options))

    def require_secrets(self, study: str) -> None:
        """Raise ConfigError if the trials would get a placeholder instead of a secret."""
        require_secrets(self.request.task_options or {}, {}, weft_command("tune", "--study", study))
        if Redaction(self.request.arguments).missing:
            raise ConfigError(
                f"The script's arguments in the study {study} lack a secret. Weft keeps secrets only in {SECRETS}, "
                "which other users cannot read. Repeat the study's command with the script and all of its arguments."
            )

    def arguments(self, params: Mapping[str, Value], repeat: int = 0) -> RunArguments:
        """Return the arguments of a run with the hyperparameters ``params``.

        ``repeat`` is added to the study's seed, so that a trial can be repeated with different seeds.
        """
        request = self.request

        def drawn(owner: str) -> dict[str, Any]:
            return {d.option: params[d.name] for d in self.space if d.owner == owner and d.name in params}

        settings = request.settings | drawn("run") | ({"seed": self.seed + repeat} if repeat else {})
        accepted = option_types(PATTERNS[settings.get("pattern", DEFAULT_PATTERN)])
        fixed = {name: value for name, value in request.pattern_options.items() if name in accepted}
        return RunArguments(
            request.task,
            _assignments((request.task_options or {}) | drawn("task")),
            _assignments(fixed | drawn("pattern")),
            settings,
            request,
        )
