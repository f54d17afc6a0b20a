"""Finds a run's bottleneck from its timings, and suggests a remedy.

Each step's time is divided into compute, data loading, waiting for slower workers, checkpointing, latency and
bandwidth. Latency is the wait for the first bytes of a message that slower workers and checkpointing do not explain,
plus a fixed cost per message. Bandwidth is the time spent transferring payloads. Both are estimated from the run's own
communication, so no separate benchmark is needed.
"""

from __future__ import annotations

import statistics
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

MIN_OVERHEAD = 0.2  # an overhead below this fraction of the time is not reported
COMPUTE = 0.6  # compute counts as the bottleneck from this fraction of the time
STRAGGLER_FACTOR = 1.2  # a worker is a straggler if it takes this multiple of the others' median time
PER_MESSAGE_S = 200e-6  # fixed cost of a message: system calls, headers and Python overhead


@dataclass
class WorkerTotals:
    """One worker's timings and traffic, summed over its steps.

    Attributes:
        exchange_s: The time spent communicating, excluding ``wait_s``.
        wait_s: The time spent waiting for other workers' messages.
        skew_s: The part of ``wait_s`` during which the slowest worker was still computing.
    """

    steps: int = 0
    compute_s: float = 0.0
    data_s: float = 0.0
    exchange_s: float = 0.0
    wait_s: float = 0.0
    skew_s: float = 0.0
    bytes_sent: int = 0
    messages: int = 0


@dataclass(frozen=True, kw_only=True)
class Setting:
    """The settings and hardware of a run, used to decide which remedies to suggest for its bottleneck."""

    transport: str
    cores: int  # on the machine that all workers share
    threads: int = 1
    servers: int = 0  # processes other than workers, such as parameter servers
    batch: int = 0
    pattern: str = "allreduce"
    patterns: Collection[str] = ()  # available alternatives
    balance: str = "none"
    can_balance: bool = False  # both the pattern and the partition support balancing
    saving_s: float = 0.0  # time that worker 0 spent writing checkpoints while the others waited
    is_script: bool = False  # a script controls its own batch size and data loading

    @property
    def larger_batch(self) -> str:
        return "a larger batch size" if self.is_script else "a larger --batch"

    def is_crowded(self, num_workers: int) -> bool:
        return num_workers * self.threads + self.servers > self.cores


class Diagnosis(NamedTuple):
    kind: str  # compute, loading, waiting, latency, bandwidth, exchanges, saving, nothing
    text: str


class _Worker(NamedTuple):
    """One worker's mean seconds per step, by phase."""

    compute: float
    loading: float
    waiting: float  # waiting for slower workers
    saving: float
    latency: float
    bandwidth: float

    @property
    def own(self) -> float:
        return self.compute + self.loading


def diagnose(workers: Sequence[WorkerTotals], setting: Setting) -> Diagnosis:
    """Diagnose the bottleneck from the totals of ``workers``, in rank order.

    The bottleneck is the largest overhead if it is significant, and otherwise compute if that dominates.
    """
    if not workers or any(w.steps == 0 for w in workers):
        return Diagnosis("nothing", "nothing to report: too few steps were measured.")
    split = _split(workers, setting)
    whole = sum(map(sum, split))
    if whole <= 0:
        return Diagnosis("nothing", "nothing to report: no time was measured.")
    shares = {name: sum(getattr(w, name) for w in split) / whole for name in _Worker._fields}
    lost = max((name for name in shares if name != "compute"), key=lambda name: shares[name])
    if shares[lost] >= MIN_OVERHEAD:
        if setting.transport == "inproc" and lost != "loading":
            return _threads(shares)
        return _DIAGNOSES[lost](split, workers, setting, shares[lost])
    if shares["compute"] >= COMPUTE:
        return _compute(len(workers), setting, shares["compute"])
    parts = sorted(shares.items(), key=lambda item: -item[1])
    named = ", ".join(f"{name} {_percent(share)}" for name, share in parts if share >= 0.05)
    return Diagnosis("nothing", f"nothing dominates: {named} of the time. No single change would help much.")


def _split(workers: Sequence[WorkerTotals], setting: Setting) -> list[_Worker]:
    own = [(w.compute_s + w.data_s) / w.steps for w in workers]
    result = []
    for rank, (w, own_s) in enumerate(zip(workers, own, strict=True)):
        wait_s = w.wait_s / w.steps
        # Patterns that do not exchange every step do not report skew per step, so estimate it from the totals.
        skew_s = min(max(w.skew_s / w.steps, max(own) - own_s), wait_s) if len(workers) > 1 else 0.0
        saving_s = min(setting.saving_s / w.steps, wait_s - skew_s) if rank else setting.saving_s / w.steps
        under_way_s = wait_s - skew_s - (saving_s if rank else 0.0)
        busy_s = w.exchange_s / w.steps
        per_message_s = min(busy_s, PER_MESSAGE_S * w.messages / w.steps)
        result.append(
            _Worker(
                w.compute_s / w.steps,
                w.data_s / w.steps,
                skew_s,
                saving_s,
                under_way_s + per_message_s,
                busy_s - per_message_s,
            )
        )
    return result


# -- one diagnosis per kind of bottleneck


def _waiting(split: Sequence[_Worker], workers: Sequence[WorkerTotals], setting: Setting, share: float) -> Diagnosis:
    who = max(range(len(split)), key=lambda r: split[r].own)
    others = [w for r, w in enumerate(split) if r != who]
    slow, usual = split[who], statistics.median(w.own for w in others)
    if slow.own < STRAGGLER_FACTOR * usual:
        return Diagnosis(
            "waiting",
            f"waiting: workers spend {_percent(share)} of the time waiting for the slowest one, which varies by step. "
            f"Use {_fewer_exchanges(setting) or 'a dedicated core for each worker'}.",
        )
    if slow.loading - statistics.median(w.loading for w in others) > 0.5 * (slow.own - usual):
        return _slow_loader(split, who, setting)
    cure = _balance_remedy(setting, who) or f" Stop other work on worker {who}'s machine, or remove that worker."
    return Diagnosis(
        "waiting",
        f"waiting for worker {who}: it computes for {_ms(slow.own)} per step and the others for {_ms(usual)}, so "
        f"{_percent(share)} of the time is spent waiting.{cure}",
    )


def _slow_loader(split: Sequence[_Worker], who: int, setting: Setting) -> Diagnosis:
    usual = statistics.median(w.loading for r, w in enumerate(split) if r != who)
    return Diagnosis(
        "loading",
        f"loading: worker {who} takes {_ms(split[who].loading)} per step to load its examples, and the others take "
        f"{_ms(usual)}. Check the storage that it reads from.{_balance_remedy(setting, who)}",
    )


def _loading(split: Sequence[_Worker], workers: Sequence[WorkerTotals], setting: Setting, share: float) -> Diagnosis:
    who = max(range(len(split)), key=lambda r: split[r].loading)
    others = [w.loading for r, w in enumerate(split) if r != who]
    if others and split[who].loading >= 2 * statistics.median(others):
        return _slow_loader(split, who, setting)
    each = statistics.mean(w.loading for w in split)
    cure = "Decode them once in data() and keep tensors (a TensorDataset is fastest)"
    if setting.is_script:
        cure = "Give the DataLoader more num_workers, or decode the examples only once"
    return Diagnosis(
        "loading",
        f"loading: fetching examples takes {_percent(share)} of the time, {_ms(each)} per step. {cure}.",
    )


def _latency(split: Sequence[_Worker], workers: Sequence[WorkerTotals], setting: Setting, share: float) -> Diagnosis:
    if setting.transport == "shm":
        if setting.servers and not setting.is_crowded(len(workers)):  # the wait is the servers' processing time
            return _exchanges(workers, setting, share)
        return _cores(len(workers), setting, share)
    each = statistics.mean(w.latency for w in split)
    return Diagnosis(
        "latency",
        f"latency: message latency takes {_percent(share)} of the time, {_ms(each)} per step over "
        f"{setting.transport}. To exchange less often, use {setting.larger_batch}{_or(_fewer_exchanges(setting))}.",
    )


def _cores(num_workers: int, setting: Setting, share: float) -> Diagnosis:
    """Report that the workers are competing for CPU cores.

    Shared memory has almost no latency, so a long wait means that another worker was not scheduled.
    """
    waited = f"workers spend {_percent(share)} of the time waiting for one that is not scheduled"
    if setting.is_crowded(num_workers):
        threads = f"{setting.threads} thread{'s' * (setting.threads > 1)} each"
        if setting.servers:
            threads += f" and {setting.servers} server{'s' * (setting.servers > 1)}"
        return Diagnosis(
            "waiting",
            f"waiting for a core: {num_workers} workers with {threads} share {setting.cores} cores, and {waited}. Use "
            f"at most --workers {max(1, (setting.cores - setting.servers) // setting.threads)} on this machine.",
        )
    return Diagnosis(
        "waiting",
        f"waiting for a core: other programs also use the {setting.cores} cores, and {waited}. Stop those programs, "
        "or use fewer --workers.",
    )


def _bandwidth(split: Sequence[_Worker], workers: Sequence[WorkerTotals], setting: Setting, share: float) -> Diagnosis:
    if setting.transport == "shm":
        if setting.is_crowded(len(workers)):
            return _cores(len(workers), setting, share)
        return _exchanges(workers, setting, share)
    seconds = sum(w.bandwidth for w in split)
    num_bytes = sum(w.bytes_sent / w.steps for w in workers)
    accumulate = " (and -o accumulate=2 if memory is short)" if setting.pattern == "allreduce" else ""
    if setting.is_script:
        accumulate = ", --compress"
    return Diagnosis(
        "bandwidth",
        f"bandwidth: sending {_megabytes(num_bytes / len(workers))} per step takes {_percent(share)} of the time, at "
        f"{_megabytes(num_bytes / seconds)}/s over {setting.transport}. To send less per example, use "
        f"{setting.larger_batch}{accumulate}{_or(_fewer_exchanges(setting))}.",
    )


def _exchanges(workers: Sequence[WorkerTotals], setting: Setting, share: float) -> Diagnosis:
    """Report that communication dominates even though it already uses shared memory, the fastest transport."""
    each = statistics.mean(w.bytes_sent / w.steps for w in workers)
    whom = "the servers" if setting.servers else "each other"
    return Diagnosis(
        "exchanges",
        f"exchanges: workers spend {_percent(share)} of the time sending {whom} {_megabytes(each)} per step through "
        "shared memory, which is the fastest transport. To exchange less often, use "
        f"{setting.larger_batch}{_or(_fewer_exchanges(setting))}.",
    )


def _saving(split: Sequence[_Worker], workers: Sequence[WorkerTotals], setting: Setting, share: float) -> Diagnosis:
    return Diagnosis(
        "saving",
        f"saving: workers wait {_percent(share)} of the time while worker 0 writes checkpoints. Use a larger "
        "--save-every.",
    )


_DIAGNOSES = {"waiting": _waiting, "loading": _loading, "latency": _latency, "bandwidth": _bandwidth, "saving": _saving}


def _threads(shares: dict[str, float]) -> Diagnosis:
    return Diagnosis(
        "waiting",
        f"waiting: threads in one process compute one at a time, so {_percent(1 - shares['compute'])} of their time "
        "is not spent computing. Use --cluster local to run workers in parallel.",
    )


def _compute(num_workers: int, setting: Setting, share: float) -> Diagnosis:
    idle = setting.cores - num_workers * setting.threads
    if idle >= setting.threads:
        cure = f"{idle} of {setting.cores} cores are idle, so use more --workers or more --threads."
    else:
        cure = (
            f"More workers will not help, because all {setting.cores} cores are used by {num_workers} "
            f"worker{'s' if num_workers > 1 else ''}. Use a faster machine or a GPU."
        )
    return Diagnosis(
        "compute",
        f"compute: the {'script' if setting.is_script else 'task'}'s own computation takes {_percent(share)} of "
        f"the time. {cure}",
    )


def _balance_remedy(setting: Setting, who: int) -> str:
    if setting.balance == "auto":
        return f" --balance auto is already on, so worker {who} may be too slow to be useful."
    return " Use --balance auto to give it a smaller local batch." if setting.can_balance else ""


def _fewer_exchanges(setting: Setting) -> str:
    if setting.pattern == "localsgd":
        return "a larger -o every"
    return "--pattern localsgd -o every=20" if "localsgd" in setting.patterns else ""


def _or(cure: str) -> str:
    return f", or {cure}" if cure else ""


def _percent(share: float) -> str:
    return f"{100 * share:.0f}%"


def _ms(seconds: float) -> str:
    return f"{1e3 * seconds:.3g} ms"


def _megabytes(num_bytes: float) -> str:
    return f"{num_bytes / 1e6:.3g} MB"
