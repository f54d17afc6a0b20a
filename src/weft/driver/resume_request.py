"""Construction of the ``Config`` for a resumed run. Settings that the user does not pass keep their values."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from weft import cost
from weft.clusters import HOSTS, WITH_AGENTS, pick_cluster, under_torchrun
from weft.clusters.base import Cluster
from weft.config import Config, is_reference, short_name
from weft.driver.request import layout, stored_settings, with_elastic_defaults
from weft.engine.pattern import Pattern
from weft.errors import ConfigError, Incompatible
from weft.job import validation
from weft.job.fitted_settings import after_resume, step_options_in
from weft.job.layouts import ALLREDUCE, check_exact, undecided, without_automatic_balance
from weft.job.pattern_references import name_pattern
from weft.job.references import make_task_ref
from weft.patterns import registry
from weft.patterns.user_patterns import full_reference
from weft.report.trackers import check_trackers, parse_trackers
from weft.settings.options import CommandLineOptions, defaults_of

if TYPE_CHECKING:
    from weft.task import Task

#: Settings that require several workers, with their defaults.
MULTI_WORKER_DEFAULTS: dict[str, Any] = {"link": "auto", "port": 0, "collective": cost.AUTO, "balance": "none"}


def cluster_to_resume_on(config: Config, cluster: str | None, hosts: object = None) -> Cluster:
    """Return the cluster on which to resume a run.

    An explicit ``cluster`` takes precedence. Otherwise, the run's original cluster is used, unless the run was started
    or is being resumed under torchrun. In that case, the cluster is detected from the environment.
    """
    if cluster is None and (config.cluster == "torchrun" or under_torchrun() or hosts is not None):
        return pick_cluster("auto", hosts)
    return pick_cluster(cluster or config.cluster, hosts)


def resumed_layout(config: Config, place: Cluster, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the result of ``layout`` for resuming on ``place``. A run that has shrunk grows again."""
    saved = {"hosts": config.hosts, "env": config.env} if place.name == HOSTS else {}
    new_layout = layout(place, settings.get("workers"), {**saved, **settings})
    if place.name not in WITH_AGENTS and "workers" not in settings:
        del new_layout["workers"]
    return new_layout


def resumed_config(
    config: Config,
    cluster: str,
    task: Task | None,
    pattern: Pattern | str | None,
    pattern_options: Mapping[str, Any],
    settings: Mapping[str, Any],
    earlier: Pattern | None = None,
) -> tuple[Config, list[str]]:
    """Return the config for resuming on ``cluster``, and notes for the plan.

    ``settings`` holds the config fields that the user has changed. ``earlier`` stands in for the saved pattern.
    """
    if pattern == registry.AUTO or (pattern is None and config.auto):
        workers = settings.get("workers") or config.available_workers
        config, pattern_options = _with_auto(config, pattern_options, workers, earlier, may_keep=pattern is None)
        settings = {**settings, "workers": config.workers}
        pattern = None
    else:
        config = msgspec.structs.replace(without_automatic_balance(config), auto=None)
    if pattern is None and not pattern_options and settings.get("workers", config.workers) != config.workers:
        pattern_options = registry.pattern_of(config).options_for(settings["workers"])
    config, notes = with_pattern(config, pattern, pattern_options, earlier)
    config = after_resume(config, pattern, pattern_options, settings)
    changed: dict[str, Any] = {**settings, **tracking(config, settings), **stored_settings(settings)}
    has_rounds = registry.pattern_of(config).workload.fixed_updates is not None
    if has_rounds or "steps" in changed or "epochs" in changed:  # a new length replaces the saved one, in any unit
        changed = {"steps": None, "epochs": None, **changed}
    if (
        config.balance == "auto"
        and not registry.class_of(config.pattern).capabilities.supports_balancing
        and "balance" not in changed
    ):
        changed["balance"] = "none"
        notes.append(
            f"balance: local batches are equal from now on, because {config.pattern_name} does not support balancing"
        )
    changed = _reset_inapplicable(changed, config, cluster)
    if task is not None:
        changed["task"] = make_task_ref(task, {})
    config = with_elastic_defaults(msgspec.structs.replace(config, **changed | {"cluster": cluster}))
    validation.check(config)
    check_trackers(config)
    return config, notes


def _with_auto(
    config: Config, options: Mapping[str, Any], workers: int, earlier: Pattern | None, may_keep: bool
) -> tuple[Config, Mapping[str, Any]]:
    """Return the config for resuming with ``--pattern auto``, and the ``options`` that have yet to be applied to it."""
    auto = config.auto
    if auto is None:
        earlier = earlier or registry.pattern_of(config)
        own, _ = with_carried_options(earlier, ALLREDUCE, options)
    else:
        own = changed(auto.options, options)
        with contextlib.suppress(ConfigError):  # the layout rejects a new option
            if may_keep and workers == auto.workers:
                check_exact(own)
                registry.build(config.pattern, changed(config.pattern_options, options))
                auto = msgspec.structs.replace(auto, options=own, step_s=auto.step_s if own == auto.options else 0.0)
                return msgspec.structs.replace(config, auto=auto), options
    if workers == 1:
        config = msgspec.structs.replace(config, **MULTI_WORKER_DEFAULTS)
    return undecided(config, own, workers), {}


def _reset_inapplicable(changed: Mapping[str, Any], config: Config, cluster: str) -> dict[str, Any]:
    """Return ``changed`` with defaults for the saved settings that no longer suit the cluster, device or size."""
    changed = dict(changed)
    if cluster != config.cluster and ("cluster" in changed or HOSTS in (cluster, config.cluster)):
        changed.setdefault("link", "auto")  # the saved transport may not suit the new cluster
    if cluster not in WITH_AGENTS:
        changed.setdefault("start_timeout_s", None)
    if changed.get("device") == "cpu" and config.link == "nccl":
        changed.setdefault("link", "auto")
    if changed.get("workers") == 1:  # reset the settings that require several workers
        changed = MULTI_WORKER_DEFAULTS | changed
    if changed.get("link", "tcp") != "tcp":
        changed.setdefault("port", 0)
    if "link" in changed and changed["link"] not in cost.MESSAGE_TRANSPORTS:
        changed.setdefault("collective", cost.AUTO)
    return changed


def with_task_options(config: Config, options: Mapping[str, Any]) -> Config:
    """Return ``config`` with some task options replaced."""
    if not options:
        return config
    if not config.task.target:
        raise ConfigError("task_options cannot be used with a task instance. Pass the options to its constructor.")
    from_text = config.task.from_text or isinstance(options, CommandLineOptions)
    task = msgspec.structs.replace(config.task, options=changed(config.task.options, options), from_text=from_text)
    return msgspec.structs.replace(config, task=task)


def resized_config(config: Config, workers: int, **settings: Any) -> Config:
    """Return the config for another number of workers. Raise ConfigError if the pattern's layout does not allow it."""
    return resumed_config(config, config.cluster, None, None, {}, {"workers": workers, **settings})[0]


def largest_config(config: Config, most: int) -> Config | None:
    """Return the config with the most workers that the layout and --min-workers allow, up to ``most``."""
    for workers in range(min(most, config.available_workers), config.min_workers - 1, -1):
        with contextlib.suppress(ConfigError):
            return resized_config(config, workers)
    return None


def tracking(config: Config, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``track`` and ``tensorboard`` settings for a resumed run.

    Passing ``track`` replaces the saved list of trackers. Passing ``tensorboard`` only turns TensorBoard on or off.
    """
    names = parse_trackers(settings.get("track", config.track))
    if settings.get("tensorboard") is False and "tensorboard" in names:
        if "track" in settings:
            raise Incompatible("--track tensorboard and --no-tensorboard contradict each other. Remove one of them.")
        names.remove("tensorboard")
    kept = config.tensorboard and "track" not in settings
    return {"track": ",".join(names), "tensorboard": settings.get("tensorboard", kept)}


#: Pattern options that carry over to another pattern because they affect the optimization, with their defaults.
CARRIED_OPTIONS = {"clip_norm": None, "autocast": "none"}


def with_pattern(
    config: Config, pattern: Pattern | str | None, options: Mapping[str, Any], earlier: Pattern | None = None
) -> tuple[Config, list[str]]:
    """Apply a new pattern or new pattern ``options`` to ``config``. Also return notes on options that are dropped.

    If the pattern stays the same, options that are not given keep their values.
    """
    if pattern is None and not options:
        return config, []
    notes: list[str] = []
    if isinstance(pattern, str) and is_reference(pattern):
        pattern = full_reference(pattern)
        if short_name(pattern) == config.pattern_name:
            config, notes = with_edited_class(config, pattern)
    if pattern in (None, config.pattern):
        pattern = config.pattern
        cls = registry.class_of(pattern)
        changes_island = not cls.nests.keys().isdisjoint(options)
        options = changed(config.pattern_options, registry.stored_options(cls, options))
        if changes_island:  # within=sharded replaces all of the island's options, as a new pattern does
            earlier = earlier or registry.build(pattern, config.pattern_options)
            options, _ = with_carried_options(earlier, pattern, options)
    elif isinstance(pattern, str):
        earlier = earlier or registry.pattern_of(config)
        options, notes = with_carried_options(earlier, pattern, options)
    assert pattern is not None
    name, options = name_pattern(pattern, options)
    same_codec = name == config.pattern and options.get("compress") == config.pattern_options.get("compress")
    measured = config.measured if same_codec else None
    return msgspec.structs.replace(config, pattern=name, pattern_options=options, measured=measured), notes


def with_edited_class(config: Config, reference: str) -> tuple[Config, list[str]]:
    """Follow the run's pattern to ``reference``, which may be in a new file and may have lost options."""
    known = defaults_of(registry.class_of(reference))
    kept = {name: value for name, value in config.pattern_options.items() if name in known}
    notes = [
        f"{name}={value} no longer applies, because {config.pattern_name} has no such option."
        for name, value in config.pattern_options.items()
        if name not in known
    ]
    return msgspec.structs.replace(config, pattern=reference, pattern_options=kept), notes


def with_carried_options(old: Pattern, name: str, options: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Carry options such as ``clip_norm`` over from the run's old pattern to the new pattern ``name``.

    Returns ``options`` with the carried options added, and a note for each one that the new pattern does not support.
    """
    new = registry.class_of(name)
    result = dict(options)
    notes = []
    for option, unset in CARRIED_OPTIONS.items():
        value = getattr(old.step_options, option)
        if value == unset or option in step_options_in(options):
            continue
        if hasattr(new, option) or option in registry.step_aliases(new):
            result[option] = value
        else:
            notes.append(f"{option}={value} no longer applies, because {short_name(name)} has no such option.")
    return result, notes


def changed(options: Mapping[str, Any], by: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``options`` updated with the overrides in ``by``.

    Nested options are merged, so ``outer.lr=0.5`` changes only ``lr``. Naming a preset, as in ``outer=slowmo``,
    replaces the whole nested option.
    """
    result = dict(options)
    for name, value in by.items():
        old = result.get(name)
        if isinstance(value, Mapping) and "kind" not in value and old is not None:
            value = changed(old if isinstance(old, Mapping) else {"kind": old}, value)
        result[name] = value
    return result
