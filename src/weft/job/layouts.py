"""The layouts that ``--pattern auto`` and the plan's advice consider, and the ``Config`` of a run in each one."""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from weft.codecs.spec import NONE
from weft.config import AutoLayout, Config
from weft.engine.facts import Facts
from weft.engine.pattern import Pattern
from weft.errors import ConfigError, Incompatible, WeftError
from weft.job import validation
from weft.job.fitted_settings import without_fitted
from weft.patterns import registry
from weft.utils.shell_commands import format_arguments

ALLREDUCE = "allreduce"
ONE_HOST = "allreduce on one host"
OFFLOADED = "sharded, offload=true"
#: The options whose values are numbers of workers.
DEGREES = ("degree", "stages", "replicas", "data", "pipeline", "sharded", "tensor", "experts")


class Layout(NamedTuple):
    """A pattern with the options and the number of workers that a candidate sets.

    Attributes:
        keeps_batches: Whether each call of the loss gets the same examples as under ``allreduce`` on all workers.
        slower_than: A layout that is never slower, but needs more memory.
        idle: The positions of the hosts that get no workers.
    """

    name: str
    pattern: str
    workers: int
    options: Mapping[str, Any] = {}
    keeps_batches: bool = True
    slower_than: str = ""
    idle: tuple[int, ...] = ()


def layouts_for(
    hosts: Sequence[int], speeds: Sequence[float] = (), idle: Collection[int] = (), experts: Collection[int] = ()
) -> list[Layout]:
    """Return the candidates for hosts with these numbers of workers. ``allreduce`` on all active ones comes first.

    Args:
        speeds: Those of the active hosts' workers, unless they are equal.
        idle: The hosts that no candidate may use.
        experts: The number of experts in each sparse layer of the model.
    """
    active = [host for host in range(len(hosts)) if host not in idle]
    remaining = iter(speeds)
    speed_of = {host: min(itertools.islice(remaining, hosts[host]), default=1.0) for host in active}
    by_speed = sorted(active, key=speed_of.__getitem__, reverse=True)

    layouts = _layouts_on(hosts, active, experts)
    if len(active) > 1:
        layouts[1:1] = _layouts_on(hosts, by_speed[:1], experts)

    # Of the ways to leave out the slower hosts, consider the one that is fastest with equal local batches.
    workers = list(itertools.accumulate(hosts[host] for host in by_speed))
    lasts = [k for k in range(1, len(active) - 1) if speed_of[by_speed[k]] > speed_of[by_speed[k + 1]]]
    if lasts:
        last = max(lasts, key=lambda k: workers[k] * speed_of[by_speed[k]])
        layouts += _layouts_on(hosts, by_speed[: last + 1], experts)
    return layouts


def _layouts_on(hosts: Sequence[int], used: Collection[int], experts: Collection[int]) -> list[Layout]:
    idle = tuple(sorted(set(range(len(hosts))).difference(used)))
    sizes = [hosts[host] for host in used]
    workers = sum(sizes)
    if idle and len(used) == 1:
        return [Layout(ONE_HOST, "allreduce", workers, keeps_batches=False, idle=idle)]

    layouts = [Layout(ALLREDUCE, "allreduce", workers), Layout("pipeline", "pipeline", workers, keeps_batches=False)]
    layouts += _sharded("sharded", workers, {})
    if experts and (degree := math.gcd(workers, *experts)) > 1:
        layouts += _sharded(f"sharded, experts={degree}", workers, {"experts": degree})
    if len(sizes) > 1 and len(set(sizes)) == 1 and sizes[0] > 1:
        mesh = {"pipeline": len(sizes), "data": sizes[0], "outermost": "pipeline"}
        layouts.append(Layout("mesh", "mesh", workers, mesh, keeps_batches=False))
        layouts += _sharded("sharded in each host", workers, {"replicas": len(sizes)})
    if not idle:
        return layouts
    where = f" on {len(used)} of {len(hosts)} hosts"
    return [
        each._replace(
            name=each.name + where,
            keeps_batches=False,
            slower_than=each.slower_than and each.slower_than + where,
            idle=idle,
        )
        for each in layouts
    ]


def ranks_in(layout: Layout, config: Config) -> list[int]:
    """Return the ranks that the workers of ``layout`` have under ``config``, which must use all of its hosts."""
    assert config.auto is not None
    idle_now, idle_then = set(config.idle_hosts), set(layout.idle)
    hosts = [host for host, workers in enumerate(config.auto.hosts) if host not in idle_now for _ in range(workers)]
    return [rank for rank, host in enumerate(hosts) if host not in idle_then]


def _sharded(name: str, workers: int, options: Mapping[str, Any]) -> list[Layout]:
    gathered_once = Layout(f"{name}, reshard=false", "sharded", workers, {**options, "reshard": False})
    return [gathered_once, Layout(name, "sharded", workers, options, slower_than=gathered_once.name)]


def last_resort(workers: int) -> Layout:
    """Return the layout that is a candidate only once no other one fits on the GPUs."""
    return Layout(OFFLOADED, "sharded", workers, {"offload": True})


def alternative_layouts(pattern: Pattern, facts: Facts, config: Config) -> list[Layout]:
    """Return the layouts with which the plan compares a run. A single process comes first."""
    alone = Layout(ALLREDUCE, ALLREDUCE, workers=1)
    if config.workers == 1:
        return []
    if not pattern.capabilities.splits_model:
        return [alone, *_fewer_on_one_host(pattern, facts, config)]
    if not pattern.capabilities.is_synchronous:
        return []
    return [alone, *_half_as_many(pattern, config), Layout(ALLREDUCE, ALLREDUCE, config.workers)]


def _fewer_on_one_host(pattern: Pattern, facts: Facts, config: Config) -> Iterator[Layout]:
    """Yield the same pattern with one worker per core, and with half, a quarter, ... of the run's workers."""
    machines = facts.machines
    most = machines.on_host(config.workers - 1)
    counts = {int(machines.cores), most, *(config.workers >> k for k in range(config.workers.bit_length()))}
    for workers in sorted(n for n in counts if 1 < n <= min(most, machines.cores)):
        layout = Layout(pattern.name, config.pattern, workers)
        with contextlib.suppress(WeftError):  # islands, graphs or spare workers may require more workers
            fewer = config_for(layout, config)
            validation.check(fewer)
            pattern.check(facts, fewer)
            yield layout


def _half_as_many(pattern: Pattern, config: Config) -> Iterator[Layout]:
    """Yield each way to split the model like ``pattern`` among half as many workers, if those are at least two."""
    if config.workers % 2 or config.workers < 4:
        return
    options = registry.options_of(pattern)
    halved = [{name: n // 2} for name, n in options.items() if name in DEGREES and n and n % 2 == 0]
    for change in [{}, *halved]:
        # Reset the options of an axis that is no longer in use.
        if change.get("tensor") == 1 and options["sequence"]:
            change["sequence"] = False
        if change.get("pipeline") == 1:
            change["trial"] = "auto"
            if options["outermost"] == "pipeline":
                change["outermost"] = "data"
        layout = Layout(pattern.name, config.pattern, config.workers // 2, change)
        with contextlib.suppress(ConfigError):
            registry.pattern_of(config_for(layout, config)).roles(layout.workers)
            yield layout


def config_for(layout: Layout, config: Config) -> Config:
    """Return ``config`` in one of its ``alternative_layouts``."""
    options = config.pattern_options
    if layout.workers == 1 or layout.pattern != config.pattern:
        own = registry.pattern_of(config)
        options = {} if own.capabilities.splits_model else {"accumulate": own.step_options.accumulate}
    return replace(
        config, pattern=layout.pattern, workers=layout.workers, pattern_options={**options, **layout.options}
    )


def in_layout(config: Config, layout: Layout, hosts: Sequence[int], speeds: Sequence[float] = ()) -> Config:
    """Return the config of a run in ``layout``. Raise ConfigError if that conflicts with one of the user's settings.

    ``speeds`` are those of the layout's workers, if they are known.
    """
    assert config.auto is not None
    own = config.auto.options
    if conflicts := sorted(own.keys() & layout.options.keys()):
        raise ConfigError(f"You have set {' and '.join(conflicts)}.")
    if layout.workers < min(config.min_workers, config.available_workers):
        raise ConfigError(f"It has fewer workers than --min-workers {config.min_workers}.")
    auto = replace(config.auto, name=layout.name, hosts=list(hosts), idle=list(layout.idle), speeds=list(speeds))
    config = replace(
        without_automatic_balance(without_fitted(config)),
        pattern=layout.pattern,
        pattern_options={**own, **layout.options},
        workers=layout.workers,
        defaulted=["pattern", *{"balance"}.intersection(config.defaulted)],
        measured=None,
        auto=replace(auto, step_s=0.0),
    )
    validation.check(config)
    return config


def without_automatic_balance(config: Config) -> Config:
    return replace(config, balance="none") if config.is_balanced_by_weft else config


def undecided(config: Config, options: Mapping[str, Any], workers: int) -> Config:
    """Return the config of a run that has yet to choose a layout. Until then, it has the first one that is valid.

    Args:
        options: The pattern options that the user has set.
        workers: The number of workers that all hosts offer.

    Raises:
        ConfigError: If no layout accepts the settings.
    """
    check_exact(options)
    switches = config.auto.switches if config.auto else []
    auto = AutoLayout(options=dict(options), workers=workers, switches=switches)
    config = replace(config, auto=auto)
    errors = []
    for layout in layouts_for([workers]):
        try:
            return in_layout(config, layout, hosts=[])
        except ConfigError as error:
            errors.append(error)
    raise errors[0]


def with_available_workers(config: Config, workers: int) -> Config:
    """Return ``config`` for machines that offer ``workers``. A layout that was chosen for as many is kept."""
    if config.auto is None:
        return replace(config, workers=workers)
    return config if workers == config.auto.workers else undecided(config, config.auto.options, workers)


def check_exact(options: Mapping[str, Any]) -> None:
    for name, exact in (("compress", NONE), ("combine", "mean")):
        if options.get(name, exact) != exact:
            raise Incompatible(
                f"{name}={options[name]} is not supported with --pattern auto, because the result would then depend "
                f"on the layout. Remove {name}, or use --pattern allreduce."
            )


def layout_flags(config: Config) -> str:
    """Return the flags that give a run's layout without ``--pattern auto``, besides the user's own options."""
    assert config.auto is not None
    options = {name: value for name, value in config.pattern_options.items() if name not in config.auto.options}
    workers = {"workers": config.workers} if config.idle_hosts else {}
    if workers and config.task_settings:  # a trainer's batch grows with the workers
        workers["batch"] = config.batch
    balance = {"balance": config.balance} if config.is_balanced_by_weft else {}
    return format_arguments({"pattern": config.pattern, **workers, **balance, "pattern_options": options})


def build_pattern(name: str, options: Mapping[str, Any]) -> Pattern:
    """Like ``registry.build``, but "auto" gives ``allreduce``, whose guarantees all of its layouts have."""
    return registry.build(ALLREDUCE, {}) if name == registry.AUTO else registry.build(name, options)
