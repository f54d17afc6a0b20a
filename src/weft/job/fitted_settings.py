"""The settings that a run may change to fit in memory, and which of them the user has set."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping
from typing import Any

from msgspec.structs import replace

from weft.config import Config
from weft.engine.pattern import Pattern
from weft.engine.step_options import StepOptions
from weft.patterns import registry

#: The pattern options among them, with their defaults. The others are the fields in ``RUN_SETTINGS``.
OPTIONS = {
    "accumulate": 1,
    "microbatches": 0,
    "schedule": "auto",
    "micro_tokens": None,
    "recompute": False,
    "offload": False,
}
RUN_SETTINGS = ("pattern", "eval_batch")
ISLAND = "within"  # the option that holds them under local SGD


class Default(str):
    """The value of a setting that the user has not chosen."""


DEFAULT_PATTERN: str = Default("allreduce")
DEFAULT_BALANCE: str = Default("none")


def step_options_in(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return ``options`` together with those of an island, so that a step option is found under either spelling."""
    island = options.get(ISLAND)
    if isinstance(island, Pattern):
        island = registry.options_of(island)
    return {**options, **island} if isinstance(island, Mapping) else options


def defaulted_settings(pattern: Pattern | str, options: Mapping[str, Any]) -> list[str]:
    """Return ``Config.defaulted`` for a user's ``pattern`` argument, whose stored options are ``options``."""
    if isinstance(pattern, Default):
        return ["pattern"]
    if not isinstance(pattern, Pattern):
        return []
    defaults = dataclasses.asdict(StepOptions()) | OPTIONS
    return [name for name, value in step_options_in(options).items() if name in defaults and value == defaults[name]]


def is_set_by_user(config: Config, name: str) -> bool:
    has_value = bool(getattr(config, name)) if name in RUN_SETTINGS else name in step_options_in(config.pattern_options)
    return has_value and name not in (*config.defaulted, *config.fitted) and not config.is_from_task(name)


def after_resume(
    config: Config, pattern: Pattern | str | None, options: Mapping[str, Any], settings: Collection[str]
) -> Config:
    """Record what the arguments of a resume set. ``config`` already has the new pattern and its options."""
    kept = {"eval_batch", "balance"} - {*settings}
    if pattern is None:
        kept.add("pattern")
    if not isinstance(pattern, Pattern):  # an instance replaces all options
        kept |= step_options_in(config.pattern_options).keys() - step_options_in(options).keys()
    defaulted = [name for name in config.defaulted if name in kept]
    defaulted += defaulted_settings(pattern or "", config.pattern_options)
    if own := config.task_settings:
        config = replace(
            config, task_settings=replace(own, chosen=[name for name in own.chosen if name not in settings])
        )
    return replace(config, defaulted=defaulted, fitted=[name for name in config.fitted if name in kept])


def as_arguments(pattern: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of ``weft.run`` that set ``values`` in a run with ``pattern``."""
    arguments = {name: value for name, value in values.items() if name in RUN_SETTINGS}
    options = {name: value for name, value in values.items() if name in OPTIONS}
    if options:
        arguments["pattern_options"] = {ISLAND: options} if ISLAND in registry.class_of(pattern).nests else options
    return arguments


def fitted_values(config: Config) -> dict[str, Any]:
    """Return the values that Weft has chosen, by name."""
    options = step_options_in(config.pattern_options)
    return {name: getattr(config, name) if name in RUN_SETTINGS else options[name] for name in config.fitted}


def without_fitted(config: Config) -> Config:
    """Return ``config`` with only the settings that the user has chosen."""

    def users_own(options: Mapping[str, Any]) -> dict[str, Any]:
        kept = {name: value for name, value in options.items() if name not in config.fitted}
        if isinstance(kept.get(ISLAND), Mapping):
            kept[ISLAND] = users_own(kept[ISLAND])
        return kept

    if "eval_batch" in config.fitted:
        config = replace(config, eval_batch=0)
    if "pattern" in config.fitted and not is_set_by_user(config, "offload"):  # the default pattern lacks that option
        config = replace(config, pattern=str(DEFAULT_PATTERN), measured=None)
    return replace(config, pattern_options=users_own(config.pattern_options), fitted=[])
