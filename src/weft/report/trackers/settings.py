"""A run's settings as trackers list them: flat, with the pattern's defaults, and without secrets."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from weft.config import SETTING_NAMES, Config
from weft.patterns import registry
from weft.plan import Plan
from weft.report.redaction import Redaction
from weft.version import __version__


def settings_of(config: Config, plan: Plan | None) -> dict[str, Any]:
    settled = plan.config if plan else {}
    settings = {
        "task": config.task.name,
        "task_options": config.task.options,
        "pattern": config.pattern,
        "pattern_options": registry.options_of(registry.build(config.pattern, config.pattern_options)),
        "cluster": config.cluster,
        **{name: settled.get(name, getattr(config, name)) for name in SETTING_NAMES},
        "weft_version": __version__,
    }
    if plan:
        settings |= {name: getattr(plan, name) or None for name in ("steps", "batch", "dtype", "num_parameters")}
    return dict(_flat(Redaction(msgspec.to_builtins(settings, enc_hook=str)).settings))


def _flat(settings: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in settings.items():
        if isinstance(value, Mapping):
            yield from _flat(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", _typed(value) if prefix.startswith("task_options.") else value


def _typed(value: Any) -> Any:
    """`-t lr=0.1` is text until the task is built; a tracker can sort and plot by it only as a number."""
    try:
        return msgspec.json.decode(value, type=int | float | bool) if isinstance(value, str) else value
    except msgspec.MsgspecError:
        return value
