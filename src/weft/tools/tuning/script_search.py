"""Hyperparameter search for scripts. Sampled values are passed as arguments, and every trial runs to the end."""

from __future__ import annotations

import math
import os
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path

import msgspec

from weft.clusters.interrupts import Interrupts
from weft.errors import ConfigError, Incompatible
from weft.events import number, read_events
from weft.report.exporters import Observer, SilentObserver
from weft.report.summary import Curve
from weft.scripts.launch.launcher import check_script
from weft.scripts.launch.supervisor import open_session
from weft.scripts.launch.trials import HOW_TO_LOG, logged_names, read_script_trial, reject_task_settings, run_trial
from weft.scripts.metrics import direction_of, main_metric, parse_metric
from weft.scripts.request import SUPPORTED_OPTIONS
from weft.scripts.spec import ScriptSpec
from weft.storage.run_folder import RunFolder
from weft.tools.tuning.definition import SEED, Definition, StudyRequest
from weft.tools.tuning.goals import BYTES, SECONDS, parse_goals
from weft.tools.tuning.preflight import check_not_fixed, checked_patterns, default_workers, points
from weft.tools.tuning.resources import VISIBLE
from weft.tools.tuning.results import Result
from weft.tools.tuning.runner import CURVE_POINTS, Outcome
from weft.tools.tuning.space import Dimension, with_owner
from weft.tools.tuning.watcher import SearchWatcher
from weft.utils.manual_pages import with_page

SETTINGS = ("pattern", "workers", "threads", "deadline_s", "seed")


def define_script(
    request: StudyRequest, space: Sequence[Dimension], watcher: SearchWatcher, interrupts: Interrupts
) -> Definition:
    """Validate the request, fill in its defaults, and return the definition of a new study of a script."""
    reject_task_settings(request.settings | {"task_options": request.task_options}, SETTINGS)
    if request.halving:
        raise Incompatible("--halving needs to pause trials, which Weft cannot do with a script. Remove the option.")
    patterns = checked_patterns(request, space)
    space = sorted((_with_owner(each, patterns) for each in space), key=lambda each: each.name != "pattern")
    check_not_fixed(request, space)
    _check_arguments(request, space)
    settings = {"workers": default_workers(request, space, patterns), "threads": 1} | request.settings
    request = msgspec.structs.replace(request, settings=settings, task_options={}, halving=False)
    definition = Definition(request=request, space=space, cwd=os.getcwd())
    for each in space:
        for value in each.extremes:
            _first_valid(definition, {each.name: value})
    known = {each.name: each.direction for each in map(parse_metric, request.metrics)}
    if not (texts := request.goal or list(known)[:1]):
        text = "Running the script once to find its metrics. To skip this, name one with --goal."
        watcher.on_warning(with_page(text, "tuning"))
        texts = [_find_metric(definition, interrupts)]
    named = {name: direction_of(name) for name in (text.partition(":")[0] for text in texts)}
    goals = parse_goals(texts, named | known)
    return msgspec.structs.replace(definition, request=msgspec.structs.replace(request, goal=texts), goals=goals)


def _with_owner(dimension: Dimension, patterns: Sequence[str]) -> Dimension:
    """Assign a dimension to the script, unless it is "pattern", "workers" or a supported pattern option."""
    name = dimension.name.removeprefix("pattern.")
    options = {option for pattern in patterns for option in SUPPORTED_OPTIONS.get(pattern, ())}
    if name in ("pattern", "workers") or name.partition(".")[0] in options:
        return with_owner(dimension, {}, patterns)
    if not re.fullmatch(r"-{0,2}[^\W\d][\w.-]*", option := dimension.name.removeprefix("task.")):
        raise ConfigError(f"--space {dimension.name} is not the name of an option. Write, for example, lr=1e-4..1:log.")
    qualified = with_owner(msgspec.structs.replace(dimension, name=f"task.{option}"), {option: "Any"}, patterns)
    return msgspec.structs.replace(qualified, name=dimension.name)


def _check_arguments(request: StudyRequest, space: Sequence[Dimension]) -> None:
    words = request.arguments or []
    for option in (each.option for each in space if each.owner == "task"):
        flags = {f"--{option.lstrip('-')}", option}
        is_placed = any(f"{{{option}}}" in word for word in words)
        if not is_placed and any(word.partition("=")[0] in flags and word != option.lstrip("-") for word in words):
            raise ConfigError(
                f"{option} is both searched and set in the script's arguments. Remove it from the arguments, or write "
                f"{{{option}}} in place of its value."
            )
    if "seed" in request.settings:
        check_takes_seed(request, "--seed")


def check_takes_seed(request: StudyRequest, option: str) -> None:
    if request.arguments is not None and not any(SEED in word for word in request.arguments):
        raise Incompatible(
            f"{option} has no effect, because a script sets its own seed. Pass the seed to the script, as in "
            f"`-- --seed {SEED}`."
        )


def _first_valid(definition: Definition, fixed: dict[str, object]) -> ScriptSpec:
    """Return the script's settings at the first point with the ``fixed`` values that Weft accepts."""
    errors = list[ConfigError]()
    for point in points(definition.space, fixed):
        try:
            check_script(spec := definition.arguments(point).script())
            return spec
        except ConfigError as error:
            errors.append(error)
    raise errors[0]


def _find_metric(definition: Definition, interrupts: Interrupts) -> str:
    spec = _first_valid(definition, {})
    with tempfile.TemporaryDirectory(prefix="weft-tune-") as scratch, open_session(spec, runs_trials=True) as session:
        run_trial(spec, path := Path(scratch, "run"), session, SilentObserver(), interrupts)
        names = logged_names(read_events(RunFolder(path).events))
    if metric := main_metric(names):
        return metric
    remedy = f"Choose one of {', '.join(names)}, as in --goal {names[0]}:max." if names else HOW_TO_LOG
    raise ConfigError(f"The script reports no metric that Weft recognizes as its quality. {remedy}")


def train_script(
    spec: ScriptSpec, goals: Sequence[str], gpus: Sequence[str], path: Path, observer: Observer, interrupts: Interrupts
) -> Outcome:
    """Run one trial to its end. Its result is the last value of each metric.

    Args:
        goals: The names of the metrics that the result must include.
        gpus: The GPUs to make visible to the script. If empty, visibility is unchanged.
        path: The trial's run folder. A finished run in it is read instead of repeated.
    """
    folder = RunFolder(path)
    if folder.result() is None:
        spec = msgspec.structs.replace(spec, environment={VISIBLE: ",".join(gpus)} if gpus else {})
        with open_session(spec, runs_trials=True) as session:
            run_trial(spec, path, session, observer, interrupts)
    events = list(read_events(folder.events))
    measured = read_script_trial(events, (), folder)
    curve = Curve(CURVE_POINTS)
    last = dict[str, float]()
    for values in (event.values for event in events if event.kind == "log"):
        last |= {name: number(value) for name, value in values.items()}
        for loss in [number(values[name]) for name in ("loss", "train_loss") if name in values][:1]:
            curve.add(loss)
    if missing := [name for name in goals if name not in (*last, SECONDS, BYTES)]:
        raise ConfigError(f"The script reported {', '.join(last) or 'no metrics'}, but not {missing[0]}. {HOW_TO_LOG}")
    kept = {name: x for name, x in last.items() if math.isfinite(x) and (name in goals or direction_of(name))}
    metrics = {SECONDS: measured.seconds, BYTES: measured.bytes_per_worker} | kept
    return Outcome(Result(measured.steps, metrics), [float(f"{x:.4g}") for x in curve.points if math.isfinite(x)], True)
