"""A run's settings for trackers: flattened, with the pattern's defaults filled in and secrets removed."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from weft.clusters import SCRIPT
from weft.config import SETTING_NAMES, Config
from weft.patterns import registry
from weft.plan import Plan
from weft.utils.redaction import Redaction
from weft.utils.run_record import RunRecord
from weft.version import __version__

RECORDED = ("optimizer", "scheduler", "code", "parent")  # the fields of a run's record that are logged if it has them


def settings_of(config: Config, plan: Plan | None, record: RunRecord | None = None) -> dict[str, Any]:
    record = record or RunRecord()
    settled = plan.config if plan else {}
    if config.auto and settled:
        config = replace(config, pattern=settled["pattern"], pattern_options=settled["pattern_options"])
    pattern_options = config.pattern_options
    if config.pattern in registry.PATTERNS:  # a user's pattern is not imported here
        pattern_options = registry.options_of(registry.build(config.pattern, registry.options_with_defaults(config)))
    settings = {
        "task": config.task.name,
        "task_options": given_options(config) | record.task_options,
        "pattern": config.pattern_name,
        "pattern_options": pattern_options,
        "cluster": config.cluster,
        **{name: settled.get(name, getattr(config, name)) for name in SETTING_NAMES},
        **{name: getattr(record, name) for name in RECORDED if getattr(record, name) != getattr(RunRecord(), name)},
        "weft_version": __version__,
    }
    if plan:
        settings |= {name: getattr(plan, name) or None for name in ("steps", "batch", "dtype", "num_parameters")}
    flat = _flat(Redaction(msgspec.to_builtins(settings, enc_hook=str)).settings)
    # Weft does not know a script's epochs or gradient clipping, and None would suggest that they are unset.
    return {name: value for name, value in flat if value is not None or config.cluster != SCRIPT}


def given_options(config: Config) -> dict[str, Any]:
    """Return the options that the user has passed to a task or a script."""
    options = config.task.options
    return _script_options(options.get("args", "")) | options if config.cluster == SCRIPT else options


def _script_options(args: str) -> dict[str, Any]:
    """Parse a script's arguments: "--lr 0.1 --amp --seed=3" -> {"lr": "0.1", "amp": True, "seed": "3"}."""
    words = shlex.split(args)
    options = dict[str, Any]()
    for word, following in zip(words, [*words[1:], "--"]):
        if option := re.fullmatch(r"--(\w[\w-]*)(=.*)?", word, re.DOTALL):
            value: str | bool
            if option[2]:
                value = option[2][1:]
            elif following.startswith("--"):
                value = True
            else:
                value = following
            options[option[1].replace("-", "_")] = value
    return options


def _flat(settings: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in settings.items():
        if isinstance(value, Mapping):
            yield from _flat(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", _typed(value) if prefix.startswith("task_options.") else value


def _typed(value: Any) -> Any:
    """Convert a string option such as `-t lr=0.1` to a number or bool, so that trackers can sort and plot by it."""
    try:
        return msgspec.json.decode(value, type=int | float | bool) if isinstance(value, str) else value
    except msgspec.MsgspecError:
        return value
