"""Validation of a run's settings before any worker starts. Each error suggests a valid alternative."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping

from weft.aggregate.combine import ATTACK_NAMES
from weft.comm.tls import context_of
from weft.config import Config
from weft.cost import AUTO, COLLECTIVES, HIERARCHICAL, MESSAGE_TRANSPORTS
from weft.data.partition import parse as parse_partitioner
from weft.errors import ConfigError, Incompatible, UnknownName
from weft.patterns import registry
from weft.patterns.base import Pattern
from weft.resilience.scoreboard import KEEP_BEST, STOP_EARLY, parse_criterion

DTYPES = ("auto", "float32", "float64")
DEVICES = ("auto", "cpu", "cuda")
LINKS = ("auto", "shm", "tcp", "gloo", "nccl", "inproc", "hierarchical")
BALANCES = ("none", "auto")
MAX_PROCESSES = 4096
MANY_THREADS = 16  # threads per worker allowed on any machine, so that a run can resume on a smaller one
MIN_DEADLINE_S = 0.01  # with a shorter timeout, any computation would make a worker late


def check(config: Config) -> None:
    """Validate every setting that can be checked without loading the task."""
    for what, value, choices in (
        ("dtype", config.dtype, DTYPES),
        ("device", config.device, DEVICES),
        ("link", config.link, LINKS),
        ("balance", config.balance, BALANCES),
        ("collective", config.collective, (AUTO, *COLLECTIVES)),
        ("attack", config.attack, ATTACK_NAMES),
    ):
        if value not in choices:
            raise UnknownName.of(what, str(value), choices)
    _check_nesting(config)
    _at_least("workers", config.workers, 1)
    _at_least("batch", config.batch, 0)
    _at_least("threads", config.threads, 1)
    if config.threads > (
        most := max(MANY_THREADS, os.cpu_count() or 1)
    ):  # more than this would take minutes for a step
        raise ConfigError(
            f"threads={config.threads} is not possible on {os.cpu_count()} cores: give {most} at most, or leave it out."
        )
    _at_least("keep", config.keep, 1)
    _at_least("min-workers", config.min_workers, 1)
    _at_least("max-workers", config.max_workers, 0)
    _at_least("restarts", config.restarts or 0, 0)
    _at_least("eval-every", config.eval_every, 0)
    parse_criterion(KEEP_BEST, config.keep_best)
    parse_criterion(STOP_EARLY, config.stop_early)
    _at_least("check-equivalence", config.check_equivalence, 0)
    if config.tolerance is not None:
        _check_tolerance(config.tolerance, config.check_equivalence)
    if config.save_every is not None:
        _at_least("save-every", config.save_every, 0)
    if config.steps is not None and config.epochs is not None:
        raise ConfigError(
            f"steps={config.steps} and epochs={config.epochs} both say how long to train: give one of them."
        )
    if config.steps is not None:
        _at_least("steps", config.steps, 1)
    if config.epochs is not None and not (config.epochs > 0 and math.isfinite(config.epochs)):
        raise ConfigError(f"epochs={config.epochs} is not possible: give a positive number.")
    if not (config.deadline_s >= MIN_DEADLINE_S and math.isfinite(config.deadline_s)):
        raise ConfigError(
            f"deadline={config.deadline_s} is not possible: give seconds, {MIN_DEADLINE_S:g} or more (--deadline)."
        )
    pattern = registry.build(config.pattern, config.pattern_options)
    _check_processes(config, pattern)
    _check_attack(config, pattern)
    if pattern.workload.fixed_updates is not None and (config.steps is not None or config.epochs is not None):
        asked = f"steps={config.steps}" if config.steps is not None else f"epochs={config.epochs}"
        raise ConfigError(
            f"rounds={pattern.workload.fixed_updates} and {asked} both say how long to train: give one of them."
        )
    shares = pattern.workload.num_local_batches(config.workers)
    if 0 < config.batch < shares:
        raise ConfigError(
            f"batch {config.batch} is smaller than the world of {shares}: the global batch is shared by all workers, "
            f"so give --batch {shares} or more, or fewer workers."
            if shares == config.workers
            else f"batch {config.batch} is smaller than the {shares} shares into which {config.pattern} cuts it: give --batch {shares} or more."
        )
    if config.port:
        if not 1 <= config.port <= 65536 - config.workers:
            raise ConfigError(
                f"port={config.port} is not possible: worker r listens on port + r, within 1 to 65535; 0 takes free ports."
            )
        if config.link != "tcp":
            raise Incompatible(
                f"port={config.port} says where workers listen, and link {config.link!r} has no ports: add --link tcp."
            )
    check_collective(config.collective, config.link)
    if not -1 <= config.metrics_port <= 65535:
        raise ConfigError(
            f"metrics_port={config.metrics_port} is not possible: give 1 to 65535, 0 for any free port, -1 for none."
        )
    if config.link == "nccl" and config.device == "cpu":
        raise Incompatible(
            "link 'nccl' moves data between GPUs, and the device is cpu: use --device cuda, or --link gloo or shm."
        )
    if config.device == "cuda" and config.link in ("shm", "tcp", "inproc", HIERARCHICAL):
        raise Incompatible(f"link {config.link!r} moves data in main memory, and the device is cuda: use --link nccl.")
    if config.cluster == "torchrun" and config.restarts:
        raise Incompatible(
            f"restarts={config.restarts}: under torchrun it is torchrun that restarts: start by torchrun --max-restarts {config.restarts} "
            "instead, and the run goes on from its newest checkpoint."
        )
    if config.insecure and config.cluster != "torchrun" and not config.join_at:
        raise Incompatible(
            f"--insecure lets several hosts talk in the clear, and the cluster {config.cluster!r} stays on this one: leave it out."
        )
    _check_room(config)
    if config.workers == 1 and config.link != "auto" and sum(role.count for role in pattern.roles(1)) == 1:
        raise Incompatible(
            f"link {config.link!r} joins workers, and there is only one: leave --link out, or use more workers."
        )
    if config.balance == "auto":
        _check_balance(config)


def _check_processes(config: Config, pattern: Pattern) -> None:
    """Check the total number of processes, including workers that may join later."""
    counts = {f"{role.name}s": role.count for role in pattern.roles(config.workers)}
    if config.max_workers > config.workers:
        counts["workers"], counts["max-workers"] = 0, config.max_workers
    if sum(counts.values()) > MAX_PROCESSES:
        named = " and ".join(f"{name}={count}" for name, count in counts.items() if count)
        raise ConfigError(f"{named} is more than {MAX_PROCESSES} processes, the most that one launcher supervises.")


def _check_room(config: Config) -> None:
    """Validate the settings that let workers join a run."""
    if not config.max_workers:
        for name, value in (("min-workers", config.min_workers > 1), ("join-at", config.join_at), ("key", config.key)):
            if value:
                raise Incompatible(f"--{name} is of a run that workers may join: add --max-workers N, or leave it out.")
        return
    if not registry.PATTERNS[config.pattern].capabilities.is_elastic:
        can = ", ".join(name for name, pattern in registry.PATTERNS.items() if pattern.capabilities.is_elastic)
        raise Incompatible(
            f"max-workers={config.max_workers}: under pattern {config.pattern!r} nobody can join a run: use --pattern {can}, or leave it out."
        )
    if config.cluster != "local":
        raise Incompatible(
            f"max-workers={config.max_workers}: nobody can join the cluster {config.cluster!r}: use --cluster local."
        )
    for name, number in (("min-workers", config.min_workers), ("workers", config.workers)):
        if number > config.max_workers:
            raise ConfigError(
                f"{name}={number} is more than max-workers={config.max_workers}: raise the one or lower the other."
            )
    join_address(config.join_at)
    if config.key and config.insecure:
        raise Incompatible(f"key={config.key!r} encrypts, and --insecure says that nothing shall be: use one of them.")
    if config.key:
        context_of(config.key, server_side=True)


def join_address(text: str) -> tuple[str, int]:
    """Parse "HOST" or "HOST:PORT", with an IPv6 host in brackets. The defaults are the loopback address and port 0."""
    host, port = text, ""
    if text.startswith("["):
        host, _, port = text[1:].partition("]")
        port = port.removeprefix(":")
    elif text.count(":") == 1:
        host, _, port = text.partition(":")
    if port and not (port.isdecimal() and int(port) < 65536):
        raise ConfigError(
            f"{text!r} is no address: give HOST or HOST:PORT, with a port from 0 (any free one) to 65535."
        )
    return host or "127.0.0.1", int(port or 0)


def check_collective(collective: str, transport: str) -> None:
    """Check that ``transport`` supports ``collective``. An "auto" transport is checked again once it is resolved."""
    if collective == AUTO or transport in (AUTO, HIERARCHICAL, *MESSAGE_TRANSPORTS):
        return
    if transport == "none":
        raise Incompatible(
            f"collective {collective!r} joins workers, and there is only one: leave --collective out, or use more workers."
        )
    raise Incompatible(
        f"collective {collective!r} says how messages travel, and link {transport!r} has a way of its own: add --link tcp, or leave "
        "--collective out."
    )


def _check_balance(config: Config) -> None:
    if config.workers == 1:
        raise Incompatible("balance 'auto' shares a batch between workers, and there is only one: leave --balance out.")
    if parse_partitioner(config.partition).fixed:
        raise Incompatible(
            f"balance 'auto' gives quick workers more of each batch, and partition {config.partition!r} lets a worker draw from "
            "its own shard only: use --partition shuffle."
        )
    if not registry.PATTERNS[config.pattern].capabilities.supports_balancing:
        can = ", ".join(name for name, pattern in registry.PATTERNS.items() if pattern.capabilities.supports_balancing)
        raise Incompatible(
            f"balance 'auto' needs every worker's time at each step, which pattern {config.pattern!r} does not "
            f"go by: use --pattern {can}, or leave --balance out."
        )


def _check_tolerance(tolerance: float, steps: int) -> None:
    if not 0 <= tolerance < 1:
        raise ConfigError(
            f"tolerance={tolerance} is not possible: give the largest difference of gradients, relative to their norm, from 0 to below 1."
        )
    if not steps:
        raise Incompatible(
            f"tolerance={tolerance} is that of a comparison which was not asked for: add --check-equivalence."
        )


def _check_attack(config: Config, pattern: Pattern) -> None:
    if (config.attack == "none") != (config.attackers == 0):
        raise ConfigError(
            f"attack={config.attack} and attackers={config.attackers} go together: say how, and how many lie."
        )
    _at_least("attackers", config.attackers, 0)
    if config.attackers and not pattern.capabilities.supports_robust_aggregation:
        able = ", ".join(
            name for name, each in registry.PATTERNS.items() if each.capabilities.supports_robust_aggregation
        )
        raise Incompatible(
            f"attack={config.attack}: nobody can lie under {pattern.name}, which has no rule against it: use {able}."
        )


def _check_nesting(config: Config) -> None:
    if config.pattern not in registry.PATTERNS:
        return  # registry.build reports the unknown pattern
    for option, (allowed, reason) in registry.PATTERNS[config.pattern].nests.items():
        given = config.pattern_options.get(option)
        kind = given.get("kind") if isinstance(given, Mapping) else given
        if kind is not None and kind not in allowed:
            raise Incompatible(
                f"{option}={kind} cannot stand in pattern {config.pattern!r}: {reason}. Possible: {', '.join(allowed)}."
            )


def _at_least(name: str, value: int, least: int) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or value < least:
        raise ConfigError(f"{name}={value} is not possible: give a whole number of {least} or more.")
