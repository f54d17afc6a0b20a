"""Validates the search space and the goals before a study starts, so that mistakes surface before any training."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress

import msgspec

from weft.clusters.base import ProcessHandle, Session
from weft.clusters.temporary_workers import call
from weft.config import TaskRef, is_reference
from weft.driver.planning.prepare import prepare
from weft.engine.metric_goals import NO_VALIDATION
from weft.errors import ConfigError, DataError, Incompatible, TaskError, UnknownName, WeftError
from weft.job.references import make_task_ref
from weft.job.task_loading import load_class, load_task
from weft.patterns.registry import PATTERNS, build, class_of
from weft.report.exporters import SilentObserver
from weft.settings.options import parse_assignments
from weft.tools.protection import strongest_protection
from weft.tools.tuning.definition import DEFAULT_PATTERN, Definition, StudyRequest
from weft.tools.tuning.goals import BYTES, parse_goals
from weft.tools.tuning.halving import BRACKET
from weft.tools.tuning.space import (
    Dimension,
    Params,
    Value,
    grid,
    option_types,
    short_spelling,
    shown_value,
    with_owner,
)

TRIES = 8  # combinations with other settings to try before a value is rejected

ONLY_BUILT_IN = "A search supports only built-in patterns. To try options of your own, list them in `weft compare`."


def define(request: StudyRequest, space: Sequence[Dimension], task_class: type | None, session: Session) -> Definition:
    """Validate the request, fill in its defaults, and return the definition of the new study.

    Raise ConfigError, TaskError or DataError if the settings, the task or its data fail the checks.

    Args:
        task_class: The task's class, or None to query its options through ``session``.
    """
    patterns = checked_patterns(request, space)
    if task_class is not None:
        of_task = option_types(task_class)
    else:
        of_task = call(
            session, SilentObserver(), f"{__name__}:report_options", {"target": make_task_ref(request.task, {}).target}
        )
    space = sorted((with_owner(each, of_task, patterns) for each in space), key=lambda each: each.name != "pattern")
    check_not_fixed(request, space)
    # With few candidates, halving saves little and may prune the one that would end best.
    halving = grid(space, BRACKET - 1) is None if request.halving is None else request.halving
    settings = {"workers": default_workers(request, space, patterns)} | request.settings
    request = msgspec.structs.replace(
        request, settings=settings, task_options=request.task_options or {}, halving=halving
    )
    definition = Definition(request=request, space=space, cwd=os.getcwd())
    _check_values(definition, task_class, session)
    metrics = _metrics(definition, task_class, session)
    if not metrics:
        raise ConfigError(f"A study ranks its trials by their evaluations, but {NO_VALIDATION}. Return one.")
    goals = parse_goals(request.goal, metrics)
    request = msgspec.structs.replace(request, goal=request.goal or [goal.metric for goal in goals])
    return msgspec.structs.replace(definition, request=request, goals=goals)


def default_workers(request: StudyRequest, space: Sequence[Dimension], patterns: Sequence[str]) -> int:
    """Return 2 if the study concerns communication, and 1 otherwise."""
    exchanges = list(patterns) != [DEFAULT_PATTERN] or request.pattern_options or BYTES in request.goal
    return 2 if exchanges or any(each.owner == "pattern" or each.name == "partition" for each in space) else 1


def checked_patterns(request: StudyRequest, space: Sequence[Dimension]) -> Sequence[str]:
    """Return the patterns that the study uses. Raise UnknownName for an unknown pattern or pattern option."""
    searched = next((each.choices for each in space if each.name == "pattern"), ())
    patterns = searched or [request.settings.get("pattern", DEFAULT_PATTERN)]
    for name in patterns:
        if is_reference(name):
            raise Incompatible(ONLY_BUILT_IN)
        class_of(name)  # raises for an unknown one
    known = {option for name in patterns for option in option_types(PATTERNS[name])}
    for option in request.pattern_options.keys() - known:
        raise UnknownName.of(f"option of {' or '.join(patterns)}:", option, sorted(known))
    return patterns


def check_not_fixed(request: StudyRequest, space: Sequence[Dimension]) -> None:
    of_pattern = {short_spelling(name): value for name, value in request.pattern_options.items()}
    fixed = {"task": request.task_options or {}, "pattern": of_pattern, "run": request.settings}
    searched = {each.option for each in space if each.owner == "pattern"}
    for each in space:
        option = short_spelling(each.option) if each.owner == "pattern" else each.option
        if option != each.option and option in searched:
            raise ConfigError(f"--space {option} and {each.option} are the same option. Remove {each.option}.")
        if option in fixed[each.owner]:
            value = shown_value(option, fixed[each.owner][option])
            raise ConfigError(
                f"{each.option} is both searched and set to the fixed value {value}. Remove it from the search space, "
                "or remove the fixed value."
            )
        if each.owner == "run" and each.option in ("batch", "workers") and str in map(type, each.choices):
            raise ConfigError(f"--space {each.name}={each} is invalid. Use integers.")


def points(space: Sequence[Dimension], fixed: Params) -> Iterator[Params]:
    """Yield a few points of the search space to validate, each containing the values in ``fixed``.

    Every other setting takes one of its choices, or one end of its range.
    """
    for number in range(max(TRIES, len(space[0].choices))):
        point = dict[str, Value]()
        rest = number
        for each in space:
            if each.applies_to(point):
                rest, at = (rest, 0) if each.name in fixed else divmod(rest, len(each.extremes))
                point[each.name] = fixed.get(each.name, each.extremes[at])
        if not rest and fixed.keys() <= point.keys():
            yield point


def _check_values(definition: Definition, task_class: type | None, session: Session) -> None:
    """Check that every choice and both ends of every range in the search space can be used.

    Each value is tried in a few combinations with the other settings. Raise ConfigError if all of them are invalid.
    """
    groups: list[list[TaskRef]] = []
    for dimension in definition.space:
        for value in dimension.extremes:
            tasks = list[TaskRef]()
            errors = list[ConfigError]()
            for point in points(definition.space, {dimension.name: value}):
                try:
                    tasks.append(definition.arguments(point).config(task_class).task)
                except ConfigError as error:
                    errors.append(error)
            if not tasks:
                raise errors[0]
            if dimension.owner == "task" and task_class is None:
                groups.append(tasks)
    call(
        session, SilentObserver(), f"{__name__}:build_tasks", {"groups": msgspec.to_builtins(groups)}, "as it was built"
    )


def check_protection(definition: Definition) -> None:
    """Raise ConfigError if only some trials would be private. The others would expose the data, and usually win."""
    patterns = []
    for dimension in definition.space:
        for value in dimension.extremes:
            for point in points(definition.space, {dimension.name: value}):
                run = definition.arguments(point)
                with suppress(ConfigError):  # such a trial never trains
                    options = parse_assignments(run.pattern_options, "pattern")
                    patterns.append(build(run.settings.get("pattern", DEFAULT_PATTERN), options))
    if len(set(map(strongest_protection, patterns))) > 1:
        raise ConfigError(
            f"Only some trials would have the option {strongest_protection(*patterns)}, so the others would train "
            "without that protection. Remove the patterns and values that lack it from the search space."
        )


def _metrics(definition: Definition, task_class: type | None, session: Session) -> dict[str, str]:
    """Return a dict that maps each of the task's metrics to the direction in which it improves.

    The metrics are found by planning a run with the first combination of hyperparameters that works.
    """
    errors: list[WeftError] = []
    for point in points(definition.space, {}):
        try:
            return prepare(
                definition.arguments(point).config(task_class), session, SilentObserver(), None
            ).plan.metric_goals
        except (ConfigError, TaskError, DataError) as error:
            errors.append(error)
    raise errors[0]


def count_gpus(session: Session) -> int:
    return int(call(session, SilentObserver(), f"{__name__}:report_gpus", {})["gpus"])


# -- These run in temporary workers, because the launcher imports neither torch nor the task.


def report_options(handle: ProcessHandle) -> None:
    handle.send(option_types(load_class(handle.spec.payload["target"])))


def build_tasks(handle: ProcessHandle) -> None:
    """Raise ConfigError if none of the task configurations in one of the payload's groups can be instantiated.

    Each group holds the configurations that are tried for one value in the search space.
    """
    for group in msgspec.convert(handle.spec.payload["groups"], list[list[TaskRef]], strict=False):
        for task in reversed(group):
            try:
                load_task(task)
                break
            except ConfigError:
                if task is group[0]:
                    raise


def report_gpus(handle: ProcessHandle) -> None:
    import torch

    handle.send({"gpus": torch.cuda.device_count() if torch.cuda.is_available() else 0})
