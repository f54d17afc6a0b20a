"""Construction of a validated ``Config`` from the user's arguments, without importing the task."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from weft.clusters import HOSTS, PRELOAD, WITH_AGENTS, pick_cluster
from weft.clusters.base import Cluster, Session
from weft.clusters.host_list import format_hosts, parse_env, parse_hosts
from weft.codecs.spec import AUTO
from weft.config import GRAIN_BYTES, Config, TaskRef, is_reference
from weft.data.partition import parse as parse_partitioner
from weft.engine.pattern import Pattern
from weft.errors import ConfigError
from weft.job import validation
from weft.job.fitted_settings import DEFAULT_BALANCE, Default, defaulted_settings
from weft.job.layouts import ALLREDUCE, undecided
from weft.job.pattern_references import name_pattern
from weft.job.references import make_task_ref
from weft.patterns import registry
from weft.patterns.user_patterns import forget_edited_files
from weft.report.trackers import check_trackers, parse_trackers
from weft.storage.bucket import absolute
from weft.user_code.importing import check_not_imported

if TYPE_CHECKING:
    from weft.task import Task

#: The settings that a task may choose, with the values by which the user leaves them open.
UNSET: dict[str, tuple[Any, ...]] = {
    **dict.fromkeys(("seed", "save_every", "eval_every", "keep", "keep_best", "stop_early"), (None,)),
    "eval_batch": (None, 0),
    "device": (None, AUTO),
    "track": (None, ""),
}


def make_config(
    task: Task | str,
    pattern: Pattern | str,
    cluster: Cluster | str,
    task_options: Mapping[str, Any],
    pattern_options: Mapping[str, Any],
    batch: int | None,
    workers: int | None,
    **settings: Any,
) -> Config:
    """Build a ``Config``, and validate everything that can be checked without loading the task.

    Extra keyword arguments are passed to ``Config``.
    """
    check_not_imported()
    forget_edited_files()

    # Convert the arguments to the form in which Config stores them.
    is_auto = pattern == registry.AUTO
    name, options = (ALLREDUCE, {}) if is_auto else name_pattern(pattern, pattern_options)
    parse_partitioner(settings["partition"])
    if batch is not None and batch < 1:
        raise ConfigError(f"batch={batch} is invalid. Use an integer of 1 or more.")
    unset = [name for name, values in UNSET.items() if settings.get(name) in values]
    settings = {name: value for name, value in settings.items() if value is not None or name not in UNSET}
    settings |= stored_settings(settings)
    settings["track"] = ",".join(parse_trackers(settings.get("track") or ""))
    defaulted = defaulted_settings(pattern, options)
    if isinstance(settings.get("balance"), Default | None):
        settings["balance"] = str(DEFAULT_BALANCE)
        defaulted.append("balance")
    place = pick_cluster(cluster, settings.get("hosts"))
    settings |= layout(place, workers, settings)
    config = Config(
        task=make_task_ref(task, task_options),
        batch=batch or 0,
        pattern=str(name),
        pattern_options=options,
        defaulted=defaulted,
        unset=unset,
        cluster=place.name,
        grain_bytes=GRAIN_BYTES,
        **settings,
    )

    # Fill in the pattern options that follow from other settings, and validate the result.
    if is_auto:
        config = undecided(config, pattern_options, config.workers)
    config = with_elastic_defaults(with_server_hosts(config))
    validation.check(config)
    check_trackers(config)
    return config


def layout(place: Cluster, workers: int | None, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings ``workers``, ``hosts`` and ``env``, as ``Config`` stores them."""
    env = parse_env(settings.get("env"), place.name == HOSTS)
    if place.name != HOSTS:
        return {"workers": place.world(workers), "hosts": "", "env": env}
    slots = parse_hosts(settings.get("hosts") or "", workers)
    return {"workers": sum(slots.values()), "hosts": format_hosts(slots), "env": env}


def with_server_hosts(config: Config) -> Config:
    """Return ``config`` with one server for each host that has no workers, unless the user has set ``servers``."""
    if not config.hosts:
        return config
    count = list(parse_hosts(config.hosts).values()).count(0)
    if not count or not hasattr(registry.class_of(config.pattern), "servers"):
        return config
    options = {"servers": count, **config.pattern_options}
    return msgspec.structs.replace(config, pattern_options=options)


def stored_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the paths and the values of "auto" in ``settings`` to what ``Config`` stores."""
    result: dict[str, Any] = {}
    for name, unit in (("save_every", "steps"), ("loaders", "processes")):
        value = settings.get(name)
        if value == AUTO:
            result[name] = None
        elif isinstance(value, str):
            if not value.removeprefix("-").isdecimal():
                raise ConfigError(f"--{name.replace('_', '-')} {value!r} is invalid. Use a number of {unit}, or auto.")
            result[name] = int(value)
    for name in ("checkpoint_copy", "init_from"):
        if settings.get(name):
            result[name] = absolute(os.path.expanduser(settings[name]))
    return result


def with_elastic_defaults(config: Config) -> Config:
    """Return ``config`` with the pattern's defaults for an elastic run filled in, if ``max_workers`` is set.

    By default, each global batch is split into ``max_workers`` local batches, so that the result does not depend on how
    many workers are present.
    """
    if not config.max_workers:
        return config
    required = config.pattern_options if is_reference(config.pattern) else {}  # a built-in one has defaults for all
    pattern = registry.build(config.pattern, required)
    defaults = pattern.recovery.elastic_options(max(config.workers, config.max_workers))
    chosen = {name: value for name, value in config.pattern_options.items() if value}
    return msgspec.structs.replace(config, pattern_options={**config.pattern_options, **defaults, **chosen})


def make_probe_config(
    task: str | None,
    cluster: Cluster,
    task_options: Mapping[str, Any],
    workers: int | None,
    **settings: Any,
) -> Config:
    """Build the config for `weft probe`, which times an all-reduce of the task's gradients.

    Without a task, 25 MB of data is used instead. The number of workers defaults to 2, except on several hosts.
    """
    if workers is None and cluster.name not in WITH_AGENTS:
        workers = 2
    if task is None and task_options:
        raise ConfigError(
            f"Task options {sorted(task_options)} were given without a task. Write weft probe TASK -t key=value."
        )
    config = Config(
        task=make_task_ref(task, task_options) if task else TaskRef(name="25 MB"),
        pattern="allreduce",
        pattern_options={"compress": AUTO},
        cluster=cluster.name,
        **settings | layout(cluster, workers, settings),
    )
    validation.check(config)
    return config


def open_cluster(config: Config, cluster: Cluster | str = "") -> Session:
    return pick_cluster(cluster or config.cluster, config.hosts).open(PRELOAD)
