"""Validates a run's settings before any worker starts."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping

from weft.aggregate.combine import ATTACK_NAMES
from weft.clusters import WITH_AGENTS
from weft.comm.tls import context_of
from weft.config import Config
from weft.cost import AUTO, COLLECTIVES, HIERARCHICAL, MESSAGE_TRANSPORTS
from weft.data.partition import DIVIDED
from weft.data.partition import parse as parse_partitioner
from weft.engine.pattern import Pattern, why_no_loaders
from weft.errors import ConfigError, Incompatible, UnknownName
from weft.patterns import registry
from weft.resilience.scoreboard import KEEP_BEST, STOP_EARLY, parse_criterion

DTYPES = ("auto", "float32", "float64")
DEVICES = ("auto", "cpu", "cuda")
LINKS = ("auto", "shm", "tcp", "gloo", "nccl", "inproc", "hierarchical")
BALANCES = ("none", "auto")
LOOPBACK = ("127.0.0.1", "::1", "localhost")
MAX_PROCESSES = 4096
MAX_LOADERS = 128  # per worker, or the CPU count if that is higher
MANY_THREADS = 16  # threads per worker allowed on any machine, so that a run can resume on a smaller one
MIN_DEADLINE_S = 0.01  # with a shorter timeout, any computation would make a worker late


def check(config: Config) -> None:
    """Validate every setting that can be checked without loading the task."""
    _check_choices(config)
    _check_nesting(config)
    _check_ranges(config)
    _check_length(config)
    _check_timeouts(config)

    # Settings that depend on the pattern.
    pattern = registry.pattern_of(config)
    _check_processes(config, pattern)
    for feature in pattern.torch_features(config.workers):
        feature.check_version()
    _check_attack(config, pattern)
    _check_loading(config, pattern)
    _check_skip_bad_steps(config, pattern)
    _check_init_from(config, pattern)
    if config.checkpoint_copy:
        check_copyable(config)
    _check_rounds(config, pattern)
    _check_batch(config, pattern)

    # Ports and transports.
    _check_port(config)
    check_collective(config.collective, config.link)
    _check_metrics_port(config)
    _check_link_device(config, pattern)

    # Several hosts, and the number of workers.
    _check_host_security(config)
    _check_elastic(config)
    _check_link_has_peers(config, pattern)
    if config.balance == "auto":
        _check_balance(config)


def _check_choices(config: Config) -> None:
    """Check the settings that have a fixed set of values."""
    for what, value, choices in (
        ("dtype", config.dtype, DTYPES),
        ("reduction", config.reduction, (AUTO, "mean", "sum")),
        ("device", config.device, DEVICES),
        ("link", config.link, LINKS),
        ("balance", config.balance, BALANCES),
        ("collective", config.collective, (AUTO, *COLLECTIVES)),
        ("attack", config.attack, ATTACK_NAMES),
    ):
        if value not in choices:
            raise UnknownName.of(what, str(value), choices)


def _check_ranges(config: Config) -> None:
    _at_least("workers", config.workers, 1)
    _at_least("batch", config.batch, 0)
    _at_least("threads", config.threads, 1)
    max_threads = max(MANY_THREADS, os.cpu_count() or 1)
    if config.threads > max_threads:  # with more threads, a step can take minutes
        raise ConfigError(
            f"threads={config.threads} is too many for this machine's CPU count of {os.cpu_count()}. Use at most "
            f"{max_threads}, or omit the option."
        )
    _at_least("loaders", config.loaders or 0, 0)
    if (config.loaders or 0) > max(MAX_LOADERS, os.cpu_count() or 1):
        raise ConfigError(
            f"loaders={config.loaders} would start too many processes per worker. Use at most {MAX_LOADERS}."
        )
    _at_least("keep", config.keep, 1)
    _at_least("min-workers", config.min_workers, 1)
    _at_least("max-workers", config.max_workers, 0)
    _at_least("restarts", config.restarts or 0, 0)
    _at_least("skip-bad-steps", config.skip_bad_steps, 0)
    _at_least("eval-every", config.eval_every, 0)
    _at_least("eval-batch", config.eval_batch, 0)
    parse_criterion(KEEP_BEST, config.keep_best)
    parse_criterion(STOP_EARLY, config.stop_early)
    _at_least("check-equivalence", config.check_equivalence, 0)
    if config.tolerance is not None:
        _check_tolerance(config.tolerance, config.check_equivalence)
    if config.save_every is not None:
        _at_least("save-every", config.save_every, 0)


def _check_length(config: Config) -> None:
    if config.steps is not None and config.epochs is not None:
        raise ConfigError(
            f"steps={config.steps} and epochs={config.epochs} both set the training length. Use only one of them."
        )
    if config.steps is not None:
        _at_least("steps", config.steps, 1)
    if config.epochs is not None and not 0 < config.epochs < math.inf:
        raise ConfigError(f"epochs={config.epochs} is invalid. Use a positive number.")


def _check_timeouts(config: Config) -> None:
    if not MIN_DEADLINE_S <= config.deadline_s < math.inf:
        raise ConfigError(
            f"deadline={config.deadline_s} is invalid. Use {MIN_DEADLINE_S:g} seconds or more (--deadline)."
        )
    if config.start_timeout_s is not None:
        _check_start_timeout(config.start_timeout_s, config.cluster)


def _check_skip_bad_steps(config: Config, pattern: Pattern) -> None:
    if config.skip_bad_steps and (config.restarts == 0 or not pattern.recovery.skips_bad_steps):
        raise Incompatible(
            "--skip-bad-steps restarts all workers to replay a step, so it needs restarts and one of the patterns "
            "allreduce (without a robust rule), sharded, tensor, pipeline or mesh. Change those settings, or use "
            "--skip-bad-steps 0."
        )


def _check_init_from(config: Config, pattern: Pattern) -> None:
    if config.init_matching and not config.init_from:
        raise ConfigError(
            "--init-matching selects among the weights of another run, but no run is given. Add --init-from RUN, or "
            "remove --init-matching."
        )
    if config.init_from and pattern.workload.has_remote_data:
        raise Incompatible("--init-from is not supported between real sites. Load the weights in the task's model().")


def _check_rounds(config: Config, pattern: Pattern) -> None:
    if pattern.workload.fixed_updates is not None and (config.steps is not None or config.epochs is not None):
        asked = f"steps={config.steps}" if config.steps is not None else f"epochs={config.epochs}"
        raise ConfigError(
            f"rounds={pattern.workload.fixed_updates} and {asked} both set the training length. Use only one of them."
        )


def _check_batch(config: Config, pattern: Pattern) -> None:
    local_batches = pattern.workload.num_local_batches(config.workers)
    if 0 < config.batch < local_batches:
        if local_batches == config.workers:
            raise ConfigError(
                f"batch={config.batch} is smaller than the number of workers, {local_batches}. The global batch is "
                f"split across all workers. Use --batch {local_batches} or more, or fewer workers."
            )
        raise ConfigError(
            f"batch={config.batch} is too small, because pattern {config.pattern_name!r} splits the global batch into "
            f"{local_batches} local batches. Use --batch {local_batches} or more."
        )


def _check_port(config: Config) -> None:
    if not config.port:
        return
    if not 1 <= config.port <= 65536 - config.workers:
        raise ConfigError(
            f"port={config.port} is invalid. Each worker listens on this port plus its rank, and ports end at "
            f"65535. Use a port from 1 to {65536 - config.workers}, or 0 to pick free ports."
        )
    if config.link != "tcp":
        raise Incompatible(
            f"port={config.port} is supported only with --link tcp, but the link is {config.link!r}. Add --link "
            "tcp, or remove --port."
        )


def _check_metrics_port(config: Config) -> None:
    if not -1 <= config.metrics_port <= 65535:
        raise ConfigError(
            f"metrics_port={config.metrics_port} is invalid. Use 1 to 65535, 0 for any free port, or -1 for none."
        )


def _check_link_device(config: Config, pattern: Pattern) -> None:
    if config.link == "nccl" and config.device == "cpu":
        raise Incompatible(
            "--link nccl requires GPUs, but the device is cpu. Use --device cuda, or choose --link gloo or --link shm."
        )
    is_cpu_link = config.link in ("shm", "tcp", "inproc", HIERARCHICAL)
    if config.device == "cuda" and is_cpu_link and not pattern.capabilities.sends_from_host:
        raise Incompatible(f"--link {config.link} supports only CPU tensors, but the device is cuda. Use --link nccl.")


def _check_host_security(config: Config) -> None:
    if config.insecure and config.cluster not in WITH_AGENTS and not config.join_at:
        raise Incompatible(
            f"--insecure allows unencrypted traffic between hosts, but the cluster {config.cluster!r} runs on a "
            "single host. Remove the option."
        )
    if config.hosts and not config.task.target and config.task.pickled:
        raise Incompatible(
            "A task instance cannot be used with hosts, because Weft sends no pickles over a network. Pass the task as "
            '"path/to/file.py:MyTask", and its arguments as task_options.'
        )
    if config.key:
        context_of(config.key, server_side=True)


def _check_link_has_peers(config: Config, pattern: Pattern) -> None:
    if config.available_workers == 1 and config.link != "auto" and sum(role.count for role in pattern.roles(1)) == 1:
        raise Incompatible(
            f"--link {config.link} selects how workers communicate, but the run has only one worker. Remove --link, "
            "or use more workers."
        )


def _check_processes(config: Config, pattern: Pattern) -> None:
    """Check the total number of processes, including workers that may join later."""
    counts = {f"{role.name}s": role.count for role in pattern.roles(config.workers)}
    if config.max_workers > config.workers:
        counts["workers"] = 0
        counts["max-workers"] = config.max_workers
    if sum(counts.values()) > MAX_PROCESSES:
        named = " and ".join(f"{name}={count}" for name, count in counts.items() if count)
        raise ConfigError(
            f"The run would have {sum(counts.values())} processes ({named}), but one launcher can start at most "
            f"{MAX_PROCESSES}. Use fewer processes."
        )


def _check_start_timeout(timeout_s: float, cluster: str) -> None:
    if not 0 < timeout_s < math.inf:
        raise ConfigError(f"start-timeout={timeout_s} is invalid. Use a positive number of seconds.")
    if cluster not in WITH_AGENTS:
        raise Incompatible(
            "--start-timeout applies only to a run that waits for other hosts. Use --hosts or a launcher such as srun, "
            "or remove the option."
        )


def _check_elastic(config: Config) -> None:
    """Validate the settings that let workers join a run."""
    is_elastic = registry.class_of(config.pattern).capabilities.is_elastic
    if not config.max_workers:
        can_shrink = config.cluster in WITH_AGENTS or (config.cluster == "local" and not is_elastic)
        has_minimum = config.min_workers > (config.workers if can_shrink else 1)
        for name, value in (("min-workers", has_minimum), ("join-at", config.join_at)):
            if value:
                raise Incompatible(
                    f"--{name} applies only to a run that workers can join. Add --max-workers N, or remove the option."
                )
        return
    if not is_elastic and (config.insecure or join_address(config.join_at)[0] not in LOOPBACK):
        supported = _patterns_with("is_elastic")
        raise Incompatible(
            f"With pattern {config.pattern_name!r}, workers can join only on the run's own host. Remove --join-at and "
            f"--insecure, or use --pattern {supported}."
        )
    if config.cluster != "local":
        raise Incompatible(
            f"max-workers={config.max_workers} is not supported, because workers cannot join the cluster "
            f"{config.cluster!r}. Use --cluster local."
        )
    for name, number in (("min-workers", config.min_workers), ("workers", config.workers)):
        if number > config.max_workers:
            raise ConfigError(
                f"{name}={number} is more than max-workers={config.max_workers}. Lower --{name}, or raise "
                "--max-workers."
            )
    join_address(config.join_at)


def join_address(text: str) -> tuple[str, int]:
    """Parse "HOST" or "HOST:PORT", with an IPv6 host in brackets. The defaults are the loopback address and port 0."""
    host = text
    port = ""
    if text.startswith("["):
        host, _, port = text[1:].partition("]")
        port = port.removeprefix(":")
    elif text.count(":") == 1:
        host, _, port = text.partition(":")
    if port and not (port.isdecimal() and int(port) < 65536):
        raise ConfigError(
            f"{text!r} is not a valid address. Use HOST or HOST:PORT, with a port from 0 (any free port) to 65535."
        )
    return host or "127.0.0.1", int(port or 0)


def check_collective(collective: str, transport: str) -> None:
    """Raise Incompatible if ``transport`` does not support the all-reduce algorithm ``collective``.

    The transport "auto" always passes, so call this again once it has been resolved.
    """
    if collective == AUTO or transport in (AUTO, HIERARCHICAL, *MESSAGE_TRANSPORTS):
        return
    if transport == "none":
        raise Incompatible(
            f"--collective {collective} selects the all-reduce algorithm, but the run has only one worker. Remove "
            "--collective, or use more workers."
        )
    raise Incompatible(
        f"--collective {collective} is not supported with the {transport!r} backend, which has its own all-reduce "
        "algorithm. Use --link tcp, or remove --collective."
    )


def _check_loading(config: Config, pattern: Pattern) -> None:
    why = why_no_loaders(config, pattern)
    if config.loaders and why:
        raise Incompatible(f"--loaders {config.loaders} is not supported, because {why}. Remove --loaders.")
    reads_unevenly = pattern.workload.forms_own_batches or pattern.capabilities.is_elastic
    if config.partition == DIVIDED and (reads_unevenly or config.check_equivalence):
        what = "--check-equivalence" if config.check_equivalence else f"pattern {config.pattern_name!r}"
        raise Incompatible(
            f"--partition {DIVIDED} does not support {what}, because all workers must agree at each step on whether "
            "the epoch has ended. Remove one of them."
        )


def _check_balance(config: Config) -> None:
    if config.workers == 1:
        raise Incompatible(
            "--balance auto splits each batch across workers, but the run has only one worker. Remove --balance."
        )
    if parse_partitioner(config.partition).fixed:
        raise Incompatible(
            f"--balance auto gives faster workers more of each batch, but partition {config.partition!r} restricts "
            "each worker to its own shard. Use --partition shuffle."
        )
    if not registry.class_of(config.pattern).capabilities.supports_balancing:
        supported = _patterns_with("supports_balancing")
        raise Incompatible(
            f"--balance auto is not supported with pattern {config.pattern_name!r}, because balancing needs every "
            f"worker's time for each step. Remove --balance, or use one of these patterns: {supported}."
        )


def _check_tolerance(tolerance: float, steps: int) -> None:
    if not 0 <= tolerance < 1:
        raise ConfigError(
            f"tolerance={tolerance} is invalid. The tolerance is the largest allowed gradient difference, as a "
            "fraction of the gradient norm. Use a number of at least 0 and below 1."
        )
    if not steps:
        raise Incompatible(f"tolerance={tolerance} applies only to the equivalence check. Add --check-equivalence.")


def _check_attack(config: Config, pattern: Pattern) -> None:
    if (config.attack == "none") != (config.attackers == 0):
        raise ConfigError(
            f"attack={config.attack} and attackers={config.attackers} must be set together. Specify both the attack "
            "and the number of attackers."
        )
    _at_least("attackers", config.attackers, 0)
    if config.attackers and not pattern.capabilities.supports_robust_aggregation:
        supported = _patterns_with("supports_robust_aggregation")
        raise Incompatible(
            f"attack={config.attack} is not supported with pattern {pattern.name!r}, which has no Byzantine-robust "
            f"aggregation. Use one of these patterns: {supported}."
        )


def _check_nesting(config: Config) -> None:
    for option, (allowed, reason) in registry.class_of(config.pattern).nests.items():
        given = config.pattern_options.get(option)
        kind = given.get("kind") if isinstance(given, Mapping) else given
        if kind is not None and kind not in allowed:
            raise Incompatible(
                f"{option}={kind} is not supported in pattern {config.pattern_name!r}: {reason}. Choose from: "
                f"{', '.join(allowed)}."
            )


def _patterns_with(capability: str) -> str:
    """List the patterns that set a flag of ``Capabilities``, for an error message."""
    return ", ".join(name for name, pattern in registry.PATTERNS.items() if getattr(pattern.capabilities, capability))


def _at_least(name: str, value: int, minimum: int) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or value < minimum:
        raise ConfigError(f"{name}={value} is invalid. Use an integer of {minimum} or more.")


def check_copyable(config: Config) -> None:
    if registry.pattern_of(config).common_options.privacy:
        raise Incompatible(
            "--checkpoint-copy and --run-dir URL are not supported under differential privacy, because a run resumed "
            "from the copy would not know how much of the budget has been spent since. Use only a local run folder."
        )
