"""``weft.tune``: create or join a study, run its trials, and return the results."""

from __future__ import annotations

import contextlib
import datetime
import hashlib
import os
import secrets
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import optuna

from weft.clusters.interrupts import Interrupts
from weft.config import COMPARISON_SETTINGS
from weft.engine.pattern import Pattern
from weft.errors import ConfigError, DeadlineExceeded, Interrupted, RunFolderError, reject_urls
from weft.job.pattern_references import as_built_in
from weft.job.task_digest import code_of
from weft.machine.resource_limits import usable_cores
from weft.report.audience import progress_console
from weft.report.notebook import in_notebook
from weft.report.trackers import check_installed, parse_trackers
from weft.scripts.launch.trials import is_script
from weft.storage.migrations import equivalent_digests, mixed_scores_warnings
from weft.tools.tuning.database_url import DatabaseURL
from weft.tools.tuning.definition import DEFAULT_PATTERN, Definition, StudyRequest
from weft.tools.tuning.importance import importance
from weft.tools.tuning.preflight import ONLY_BUILT_IN, check_protection, count_gpus, define
from weft.tools.tuning.request import arguments_of, flat_options, name_task, options_for_patterns
from weft.tools.tuning.resources import Resources, gpu_names
from weft.tools.tuning.results import Study
from weft.tools.tuning.runner import Runner
from weft.tools.tuning.script_search import check_takes_seed, define_script
from weft.tools.tuning.search import Search, common_failure
from weft.tools.tuning.space import Dimension, check_none_accepted, parse_dimension
from weft.tools.tuning.storage import JOURNAL, LOCKS, Storage, is_url
from weft.tools.tuning.terminal import ApiStudyDisplay
from weft.tools.tuning.watcher import SearchWatcher
from weft.utils.manual_pages import with_page
from weft.utils.shell_commands import weft_command

if TYPE_CHECKING:
    from weft.task import Task

MAX_TRIALS = 10_000


def tune(
    task: Task | type[Task] | str | None = None,
    space: Mapping[str, Any] | None = None,
    *,
    args: Sequence[str] | None = None,
    metric: str | Sequence[str] = (),
    trials: int | None = None,
    goal: str | Sequence[str] = (),
    halving: bool | None = None,
    seeds: int | None = None,
    parallel: int = 0,
    study: str | Path | None = None,
    run_dir: str | Path | None = None,
    show: bool = False,
    pattern: Pattern | str | None = None,
    task_options: Mapping[str, Any] | None = None,
    pattern_options: Mapping[str, Any] | None = None,
    workers: int | None = None,
    steps: int | None = None,
    epochs: float | None = None,
    batch: int | None = None,
    seed: int | None = None,
    dtype: str | None = None,
    device: str | None = None,
    partition: str | None = None,
    threads: int | None = None,
    loaders: int | str | None = None,
    deadline_s: float | None = None,
    track: str | Sequence[str] | None = None,
    accept_lost_state: bool | None = None,
    quiet: bool = False,
    watcher: SearchWatcher | None = None,
    interrupts: Interrupts | None = None,
) -> Study:
    """Search ``space`` for the settings that optimize ``goal``.

    This is the Python equivalent of `weft tune`. Arguments that are not listed here have the same meaning as in
    ``weft.run``.

    Args:
        task: A task name, a ``Task`` class, an instance that stores its constructor arguments as attributes, or
            the path of a script.
        space: The values to search, keyed by a task option, a pattern option, "pattern", "batch", "workers" or
            "partition". Each value is a list of choices, a range ``(low, high)`` or ``(low, high, "log")``, or a string
            in the syntax of `--space`.
        args: The arguments of a script. Each searched value replaces ``{name}``, or is appended as ``--name VALUE``.
        metric: The metrics to read from a script's output, in the syntax of ``--metric``.
        trials: The total number of trials in the study. Defaults to 20.
        goal: One or more of the task's metrics, "seconds" and "bytes". Defaults to the task's main metric.
        halving: Whether to prune poor trials early. Defaults to True if the space has at least 8 points.
        seeds: The number of seeds to train each finalist with.
        parallel: The number of concurrent trials. 0 runs as many as the cores and GPUs allow.
        study: A folder or a database URL. An existing study is joined, and omitted arguments keep their saved values.
        run_dir: The folder for the trials of a study that is stored in a database.
        show: Whether to only load the study, without training.
        track: The trackers that each trial logs to. The study remembers them, and "none" turns tracking off.
        accept_lost_state: Whether a resumed trial continues although it has lost state. The study remembers this.
        quiet: Whether to hide the progress, which is otherwise shown in a terminal or a notebook.
        watcher: Receives progress callbacks, in place of that display.
        interrupts: The signal handler to use instead of a new one.

    Returns:
        A ``Study`` with all trials, the best trial and the importance of each setting.

    Raises:
        ConfigError: If an argument or the search space is invalid.
        TaskError: If the task fails the checks before the first trial.
        DataError: If the task's data fails those checks.
        MemberFailed: If all trials fail.
        LostState: If a resumed trial computes something else or reads other data. All trials are saved.
        Interrupted: If the search is stopped with Ctrl-C.

    Example:
        >>> study = weft.tune("digits", {"lr": (1e-4, 1.0, "log"), "width": [8, 16]}, trials=16)
        >>> print(study.best.params, study.best.metrics["accuracy"])
        >>> print(study.command(study.best))
    """
    settings = _given_settings(locals())
    reject_urls(task=task, run_dir=run_dir)
    console = progress_console(quiet or show or watcher is not None)
    display = ApiStudyDisplay(console) if console else None
    watcher = watcher or display or SearchWatcher()

    # Validate the arguments, and convert them to a form that a study can store.
    changes: dict[str, Any] = _checked_counts(trials, seeds, parallel, show)
    if track is not None:
        changes["track"] = _checked_trackers(track, show)
    if accept_lost_state is not None:
        changes["accept_lost_state"] = accept_lost_state
    pattern, pattern_options = _name_pattern(pattern, pattern_options or {})
    metrics = [metric] if isinstance(metric, str) else list(metric)
    program = _name_program(task, task_options or {}, args, metrics)
    space = space or {}
    dimensions = [parse_dimension(name, values) for name, values in space.items()]
    searched = next((each.choices for each in dimensions if each.name == "pattern"), ())
    request = StudyRequest(
        task=program.name,
        task_options=program.options,
        pattern_options=options_for_patterns(pattern_options, searched or [pattern or DEFAULT_PATTERN]),
        settings=settings | ({"pattern": pattern} if pattern else {}),
        space={each.name: str(each) for each in dimensions},
        goal=_goal_names(goal),
        halving=halving,
        arguments=program.arguments,
        metrics=metrics,
    )

    # Open the study, and run its remaining trials.
    with (
        display or contextlib.nullcontext(),
        _quiet_optuna(),
        interrupts or Interrupts() as signals,
        _runners() as runners,
    ):
        storage, definition = _open(request, str(study or ""), run_dir, show, watcher, signals)
        if not show:
            launcher = _Launcher(request, program.task_class, storage, runners, watcher, signals)
            _check_changes(changes, request, definition)
            if definition is None:
                definition = launcher.create(dimensions, space, run_dir)
            else:
                check_protection(definition)
            definition = _join(storage, definition, request, changes)
            launcher.run_trials(definition, parallel)
        assert definition is not None  # only an existing study can be shown
        result = _load_study(storage, definition, needs_best=not show)
    _report(result, storage, watcher, display)
    return result


class _Program(NamedTuple):
    """The task or script of a study. The first three fields are those that ``name_task`` returns."""

    name: str
    options: dict[str, str] | None
    task_class: type | None = None
    arguments: list[str] | None = None  # None for a task


@dataclass
class _Launcher:
    """This process's part in a study, which other processes may work on too."""

    request: StudyRequest
    task_class: type | None
    storage: Storage
    runners: list[Runner]
    watcher: SearchWatcher
    signals: Interrupts

    def create(self, dimensions: list[Dimension], space: Mapping[str, Any], run_dir: str | Path | None) -> Definition:
        """Check the task or script, and define a new study. ``dimensions`` is the parsed ``space``."""
        if self.request.arguments is not None:
            definition = define_script(self.request, dimensions, self.watcher, self.signals)
        else:
            definition = self.runners[0].submit(partial(define, self.request, dimensions, self.task_class)).result()
            check_none_accepted(definition.space, space)
        check_protection(definition)
        if self.storage.url and (saved := self.storage.reserve(definition)):
            _find_trials(self.storage, saved, run_dir)
        return definition

    def run_trials(self, definition: Definition, parallel: int) -> None:
        with contextlib.chdir(definition.cwd if os.path.isdir(definition.cwd) else "."):
            gpus = gpu_names(self.runners[0].submit(count_gpus).result())
            resources = Resources(max(1, int(usable_cores())), gpus, parallel)
            _work(Search(self.storage, self.task_class, resources, self.runners, self.watcher), self.signals)


def _given_settings(arguments: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in arguments.items() if name in COMPARISON_SETTINGS and value is not None}


def _name_pattern(pattern: Pattern | str | None, options: Mapping[str, Any]) -> tuple[str | None, Mapping[str, Any]]:
    """Return the pattern's name and options. ``options`` overrides the arguments of an instance."""
    if not isinstance(pattern, Pattern):
        return pattern, options
    pattern = as_built_in(pattern, ONLY_BUILT_IN)
    return pattern.name, {**arguments_of(pattern), **options}


def _name_program(
    task: Task | type[Task] | str | None, options: Mapping[str, Any], args: Sequence[str] | None, metrics: list[str]
) -> _Program:
    if task is not None and is_script(task, args):
        return _Program(
            name=os.path.abspath(str(task)),
            options=flat_options(options) or None,
            arguments=[str(word) for word in args or ()],
        )
    if metrics and task is not None:
        raise ConfigError("--metric applies only to scripts. For a task, choose the metric with --goal.")
    return _Program(*name_task(task, options))


def _goal_names(goal: str | Sequence[str]) -> list[str]:
    names = goal.split(",") if isinstance(goal, str) else goal
    return [name.strip() for name in names]


def _checked_trackers(track: str | Sequence[str], show: bool) -> str:
    if show:
        raise ConfigError("--track has no effect with --show, which does not train. Remove one of them.")
    return ",".join(parse_trackers(track))


def _checked_counts(trials: int | None, seeds: int | None, parallel: int, show: bool) -> dict[str, int]:
    """Validate the numeric arguments. Return ``trials`` and ``seeds`` in a dict, leaving out any that is None."""
    counts = {name: value for name, value in (("trials", trials), ("seeds", seeds)) if value is not None}
    for name, value in (counts | ({"parallel": parallel} if parallel else {})).items():
        if not 1 <= value <= MAX_TRIALS:
            raise ConfigError(f"{name}={value} is invalid. Use an integer from 1 to {MAX_TRIALS}.")
        if show:
            raise ConfigError(f"{name}={value} has no effect with --show, which does not train. Remove one of them.")
    return counts


def _check_changes(changes: Mapping[str, Any], request: StudyRequest, saved: Definition | None) -> None:
    """Check that the study's trackers are installed, and that it can train with the requested number of seeds."""
    trackers = changes.get("track", saved.track if saved else "")
    check_installed(parse_trackers(trackers))
    if changes.get("seeds", 1) > 1:
        check_takes_seed(saved.request if saved else request, "--seeds")


def _open(
    request: StudyRequest,
    study: str,
    run_dir: str | Path | None,
    show: bool,
    watcher: SearchWatcher,
    signals: Interrupts,
) -> tuple[Storage, Definition | None]:
    """Return the study's storage and its saved definition, which is None for a new study."""
    if is_url(study):
        url = DatabaseURL(study)  # hash the URL without its password, or the folder name would let others test guesses
        default = Path("runs") / f"tune-{hashlib.blake2b((url.shown + url.name).encode(), digest_size=4).hexdigest()}"
        storage = Storage(Path(run_dir or default).absolute(), study, watcher.on_warning, signals)
    elif study and run_dir:
        raise ConfigError(
            f"--run-dir applies only to a study in a database. --study {study} already sets the folder for the "
            "trials, so remove --run-dir."
        )
    else:
        reject_urls(study=study)
        when = f"{datetime.datetime.now():%Y%m%d-%H%M%S}-{secrets.token_hex(2)}"
        path = Path(study or run_dir or f"runs/tune-{Path(request.task.rpartition(':')[2]).stem}-{when}").absolute()
        storage = Storage(path.parent if path.name == JOURNAL else path)
    if (definition := storage.definition()) is not None:
        request.check_same(definition.request, storage.shown)
        if storage.url:
            _find_trials(storage, definition, run_dir)
    elif show or not (request.task and request.space):
        none = f"The study {storage.shown} does not exist" if study else "No --study was given"
        raise ConfigError(
            f"{none}. To start a new study, specify a task and a search space, as in: weft tune digits --space "
            "lr=1e-4..1:log"
        )
    elif storage.folder.is_file() or (any(storage.folder.glob("*")) and not (storage.folder / LOCKS).exists()):
        raise RunFolderError(f"{str(storage.folder)!r} is neither a study nor an empty folder. Choose another folder.")
    return storage, definition


def _find_trials(storage: Storage, definition: Definition, run_dir: str | Path | None) -> None:
    """Point ``storage`` to the folder of an existing study in a database."""
    storage.folder = storage.folder if run_dir else Path(definition.folder)
    if not (storage.folder / LOCKS).is_dir():
        raise RunFolderError(
            f"The trials of this study are not in {str(storage.folder)!r}. Every `weft tune` process of a "
            "study must use the same shared folder. Set --run-dir to the path of that folder on this host."
        )


def _join(storage: Storage, own: Definition, request: StudyRequest, changes: Mapping[str, Any]) -> Definition:
    """Create the study or join the existing one, and return its saved definition.

    ``own`` is saved only if the study has no definition yet. ``changes`` overrides fields of the saved one. Raise
    ConfigError if the request or the task's code differs from the saved study.
    """
    code = code_of(own.request.task, own.request.arguments is not None)
    with storage.locked():
        saved = storage.definition() or msgspec.structs.replace(own, code=code, folder=str(storage.folder))
        request.check_same(saved.request, storage.shown)
        if saved.code not in equivalent_digests(code):
            raise ConfigError(
                f"The code of {saved.request.task} has changed since the study {storage.shown} began. New trials "
                "would not be comparable with the earlier ones. Restore the code, or choose another --study."
            )
        definition = msgspec.structs.replace(saved, **changes).with_secrets_of(request)
        definition.require_secrets(storage.shown)
        storage.define(definition)
    return definition


def _work(search: Search, interrupts: Interrupts) -> None:
    command = weft_command("tune", "--study", search.storage.shown)
    search.watcher.on_begin(search.definition, command)
    interrupts.training = True  # from here on, signals are counted instead of raising
    try:
        search.run(interrupts)
    except (Interrupted, RunFolderError, ConfigError, DeadlineExceeded) as error:
        raise type(error)(f"{error.message.rstrip('.')}. Resume with: {command}") from error


def _load_study(storage: Storage, definition: Definition, needs_best: bool) -> Study:
    """Read the results. If ``needs_best`` is set and there is no best trial, raise the trials' common failure."""
    study = Study(definition, storage.trials(), {}, storage.folder)
    if study.best is None and needs_best:
        raise common_failure(study.trials, storage.shown, definition.trials)
    study.importance.update(importance(definition.space, study.ranking))
    return study


def _report(study: Study, storage: Storage, watcher: SearchWatcher, display: ApiStudyDisplay | None) -> None:
    """Write the study's page, and print its table."""
    from weft.tools.tuning.page import write_page  # imported late, because jinja2 is slow to load

    for text in mixed_scores_warnings(storage.folder):
        watcher.on_warning(text)
    try:
        with storage.locked():  # several launchers may finish at the same time
            write_page(study)
    except RunFolderError as error:  # still return the result
        watcher.on_warning(with_page(error.message, "tuning"))
    if display and not in_notebook():  # a notebook displays the returned value
        display.show(study, whole=False)


@contextlib.contextmanager
def _runners() -> Iterator[list[Runner]]:
    runners = [Runner()]
    try:
        yield runners
    except BaseException:
        for runner in runners:
            runner.abort()
        raise
    finally:
        for runner in runners:
            runner.close()


@contextlib.contextmanager
def _quiet_optuna() -> Iterator[None]:
    before = optuna.logging.get_verbosity()
    optuna.logging.set_verbosity(optuna.logging.ERROR)
    try:
        yield
    finally:
        optuna.logging.set_verbosity(before)
