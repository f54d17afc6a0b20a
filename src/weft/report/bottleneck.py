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

from weft.report.run_state import MemberTotals
from weft.utils.formatting import format_bytes, format_seconds
from weft.utils.name_lists import counted

MIN_OVERHEAD = 0.2  # an overhead below this fraction of the time is not reported
COMPUTE = 0.6  # compute counts as the bottleneck from this fraction of the time
STRAGGLER_FACTOR = 1.2  # a worker is a straggler if it takes this multiple of the others' median time
NO_DIAGNOSIS = "nothing to report"
USE_AUTO = "--pattern auto looks for a faster layout that gives the same model."
PER_MESSAGE_S = 200e-6  # fixed cost of a message: system calls, headers and Python overhead


@dataclass(frozen=True, kw_only=True)
class RunSetup:
    """The settings and hardware of a run, used to decide which remedies to suggest for its bottleneck."""

    transport: str
    cores: int  # on the machine that all workers share
    threads: int = 1
    uses_gpus: bool = False
    servers: int = 0  # processes other than workers, such as parameter servers
    batch: int = 0
    pattern: str = "allreduce"
    patterns: Collection[str] = ()  # available alternatives
    balance: str = "none"
    can_balance: bool = False  # both the pattern and the partition support balancing
    can_use_loaders: bool = False
    can_use_auto: bool = False  # --pattern auto
    host_names: Sequence[str] = ()  # by rank, unless all workers are on this host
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
    straggler: str = ""  # the worker that computes more slowly than the others


class _StepProfile(NamedTuple):
    """One worker's mean seconds per step by phase, and its mean traffic per step."""

    compute: float
    loading: float
    waiting: float  # waiting for slower workers
    saving: float
    latency: float
    bandwidth: float
    bytes_sent: float

    @property
    def own(self) -> float:
        return self.compute + self.loading


def diagnose(workers: Sequence[MemberTotals], setup: RunSetup) -> Diagnosis:
    """Diagnose the bottleneck from the totals of ``workers``, in rank order.

    The bottleneck is the largest overhead if it is significant, and otherwise compute if that dominates.
    """
    if not workers or any(w.steps == 0 for w in workers):
        return Diagnosis("nothing", f"{NO_DIAGNOSIS}: too few steps were measured.")
    profiles = _step_profiles(workers, setup)
    seconds = {name: sum(getattr(w, name) for w in profiles) for name in _StepProfile._fields if name != "bytes_sent"}
    total_s = sum(seconds.values())
    if total_s <= 0:
        return Diagnosis("nothing", f"{NO_DIAGNOSIS}: no time was measured.")
    shares = {name: seconds[name] / total_s for name in seconds}
    overhead = max((name for name in shares if name != "compute"), key=lambda name: shares[name])
    if shares[overhead] >= MIN_OVERHEAD:
        if setup.transport == "inproc" and overhead != "loading":
            return _threads(shares)
        return _DIAGNOSES[overhead](profiles, setup, shares[overhead])
    if shares["compute"] >= COMPUTE:
        return _compute(len(workers), setup, shares["compute"])
    parts = sorted(shares.items(), key=lambda item: -item[1])
    named = ", ".join(f"{name} {share:.0%}" for name, share in parts if share >= 0.05)
    return Diagnosis("nothing", f"nothing dominates: {named} of the time.")


def _step_profiles(workers: Sequence[MemberTotals], setup: RunSetup) -> list[_StepProfile]:
    busy_seconds = [(w.compute_s + w.data_s) / w.steps for w in workers]
    slowest_s = max(busy_seconds)
    result = []
    for rank, (w, own_s) in enumerate(zip(workers, busy_seconds, strict=True)):
        wait_s = w.wait_s / w.steps
        # Patterns that do not exchange every step do not report skew per step, so estimate it from the totals.
        skew_s = min(max(w.skew_s / w.steps, slowest_s - own_s), wait_s) if len(workers) > 1 else 0.0
        saving_s = min(setup.saving_s / w.steps, wait_s - skew_s) if rank else setup.saving_s / w.steps
        under_way_s = wait_s - skew_s - (saving_s if rank else 0.0)
        busy_s = w.exchange_s / w.steps
        per_message_s = min(busy_s, PER_MESSAGE_S * w.messages / w.steps)
        result.append(
            _StepProfile(
                w.compute_s / w.steps,
                w.data_s / w.steps,
                skew_s,
                saving_s,
                under_way_s + per_message_s,
                busy_s - per_message_s,
                w.bytes_per_step,
            )
        )
    return result


# -- one diagnosis per kind of bottleneck


def _waiting(profiles: Sequence[_StepProfile], setup: RunSetup, share: float) -> Diagnosis:
    slowest = max(range(len(profiles)), key=lambda r: profiles[r].own)
    others = [w for r, w in enumerate(profiles) if r != slowest]
    slow = profiles[slowest]
    usual = statistics.median(w.own for w in others)
    if slow.own < STRAGGLER_FACTOR * usual:
        return Diagnosis(
            "waiting",
            f"waiting: workers spend {share:.0%} of the time waiting for the slowest one, which varies by step. "
            f"Use {_fewer_exchanges(setup) or 'a dedicated core for each worker'}.",
        )
    if slow.loading - statistics.median(w.loading for w in others) > 0.5 * (slow.own - usual):
        return _slow_loader(profiles, slowest, setup)
    remedy = (
        _balance_remedy(setup, slowest) or f" Stop other work on worker {slowest}'s machine, or remove that worker."
    )
    worker = f"worker {slowest} on {setup.host_names[slowest]}" if setup.host_names else f"worker {slowest}"
    return Diagnosis(
        "waiting",
        f"waiting for {worker}: it computes for {format_seconds(slow.own)} per step and the others for "
        f"{format_seconds(usual)}, so {share:.0%} of the time is spent waiting.{_auto(setup)}{remedy}",
        straggler=worker,
    )


def _slow_loader(profiles: Sequence[_StepProfile], slowest: int, setup: RunSetup) -> Diagnosis:
    usual = statistics.median(w.loading for r, w in enumerate(profiles) if r != slowest)
    return Diagnosis(
        "loading",
        f"loading: worker {slowest} takes {format_seconds(profiles[slowest].loading)} per step to load its "
        f"examples, and the others take {format_seconds(usual)}. Check the storage that it reads from."
        f"{_balance_remedy(setup, slowest)}",
    )


def _loading(profiles: Sequence[_StepProfile], setup: RunSetup, share: float) -> Diagnosis:
    slowest = max(range(len(profiles)), key=lambda r: profiles[r].loading)
    others = [w.loading for r, w in enumerate(profiles) if r != slowest]
    if others and profiles[slowest].loading >= 2 * statistics.median(others):
        return _slow_loader(profiles, slowest, setup)
    each = statistics.mean(w.loading for w in profiles)
    remedy = "Decode them once in data() and keep tensors (a TensorDataset is fastest)"
    if setup.can_use_loaders:
        remedy = "Load them ahead with more --loaders if cores are free or reads wait, or decode them once in data()"
    if setup.is_script:
        remedy = "Give the DataLoader more num_workers, or decode the examples only once"
    return Diagnosis(
        "loading",
        f"loading: fetching examples takes {share:.0%} of the time, {format_seconds(each)} per step. {remedy}.",
    )


def _latency(profiles: Sequence[_StepProfile], setup: RunSetup, share: float) -> Diagnosis:
    if setup.transport == "shm":
        if setup.servers and not setup.is_crowded(len(profiles)):  # the wait is the servers' processing time
            return _exchanges(profiles, setup, share)
        return _cores(len(profiles), setup, share)
    each = statistics.mean(w.latency for w in profiles)
    return Diagnosis(
        "latency",
        f"latency: message latency takes {share:.0%} of the time, {format_seconds(each)} per step over "
        f"{setup.transport}.{_auto(setup)} To exchange less often, use "
        f"{setup.larger_batch}{_or(_fewer_exchanges(setup))}.",
    )


def _cores(num_workers: int, setup: RunSetup, share: float) -> Diagnosis:
    """Report that the workers are competing for CPU cores.

    Shared memory has almost no latency, so a long wait means that another worker was not scheduled.
    """
    waited = f"{share:.0%} of the time is spent waiting for a process that is not scheduled"
    cores = counted(setup.cores, "core")
    if not setup.is_crowded(num_workers):
        fewer = ", or use fewer --workers" if num_workers > 1 else ""
        return Diagnosis(
            "waiting",
            f"waiting for a core: other programs also use the {cores}, and {waited}. Stop those programs{fewer}.",
        )
    processes = f"{counted(num_workers, 'worker')} with {counted(setup.threads, 'thread')}"
    if num_workers > 1:
        processes += " each"
    if setup.servers:
        processes += f" and {counted(setup.servers, 'server')}"
    remedy = _crowding_remedy(num_workers, setup)
    return Diagnosis("waiting", f"waiting for a core: {processes} share {cores}, and {waited}.{remedy}")


def _crowding_remedy(num_workers: int, setup: RunSetup) -> str:
    free = setup.cores - setup.servers
    if free >= num_workers:
        return f" Use --threads {free // num_workers} on this machine."
    most = max(1, free // setup.threads)
    return f" Use at most --workers {most} on this machine." if most < num_workers else ""


def _bandwidth(profiles: Sequence[_StepProfile], setup: RunSetup, share: float) -> Diagnosis:
    if setup.transport == "shm":
        if setup.is_crowded(len(profiles)):
            return _cores(len(profiles), setup, share)
        return _exchanges(profiles, setup, share)
    seconds = sum(w.bandwidth for w in profiles)
    num_bytes = sum(w.bytes_sent for w in profiles)
    accumulate = " (and -o accumulate=2 if memory is short)" if setup.pattern == "allreduce" else ""
    if setup.is_script:
        accumulate = ", --compress"
    return Diagnosis(
        "bandwidth",
        f"bandwidth: sending {format_bytes(num_bytes / len(profiles))} per step takes {share:.0%} of the time, at "
        f"{format_bytes(num_bytes / seconds)}/s over {setup.transport}.{_auto(setup)} To send less per example, use "
        f"{setup.larger_batch}{accumulate}{_or(_fewer_exchanges(setup))}.",
    )


def _exchanges(profiles: Sequence[_StepProfile], setup: RunSetup, share: float) -> Diagnosis:
    """Report that communication dominates even though it already uses shared memory, the fastest transport."""
    each = statistics.mean(w.bytes_sent for w in profiles)
    peers = "the servers" if setup.servers else "each other"
    return Diagnosis(
        "exchanges",
        f"exchanges: workers spend {share:.0%} of the time sending {peers} {format_bytes(each)} per step through "
        "shared memory, which is the fastest transport. To exchange less often, use "
        f"{setup.larger_batch}{_or(_fewer_exchanges(setup))}.",
    )


def _saving(profiles: Sequence[_StepProfile], setup: RunSetup, share: float) -> Diagnosis:
    return Diagnosis(
        "saving",
        f"saving: workers wait {share:.0%} of the time while worker 0 writes checkpoints. Use a larger --save-every.",
    )


_DIAGNOSES = {"waiting": _waiting, "loading": _loading, "latency": _latency, "bandwidth": _bandwidth, "saving": _saving}


def _threads(shares: dict[str, float]) -> Diagnosis:
    return Diagnosis(
        "waiting",
        f"waiting: threads in one process compute one at a time, so {1 - shares['compute']:.0%} of their time "
        "is not spent computing. Use --cluster local to run workers in parallel.",
    )


def _compute(num_workers: int, setup: RunSetup, share: float) -> Diagnosis:
    idle = setup.cores - num_workers * setup.threads - setup.servers
    remedy = ""
    if idle >= setup.threads and not setup.uses_gpus:
        verb = "is" if idle == 1 else "are"
        remedy = f" {idle} of {setup.cores} cores {verb} idle, so use more --workers or more --threads."
    return Diagnosis(
        "compute",
        f"compute: the {'script' if setup.is_script else 'task'}'s own computation takes {share:.0%} of "
        f"the time.{remedy}",
    )


def _balance_remedy(setup: RunSetup, slowest: int) -> str:
    if setup.balance == "auto":
        return f" --balance auto is already on, so worker {slowest} may be too slow to be useful."
    return " Use --balance auto to give it a smaller local batch." if setup.can_balance else ""


def _auto(setup: RunSetup) -> str:
    return f" {USE_AUTO}" if setup.can_use_auto else ""


def _fewer_exchanges(setup: RunSetup) -> str:
    if setup.pattern == "localsgd":
        return "a larger -o every"
    return "--pattern localsgd -o every=20" if "localsgd" in setup.patterns else ""


def _or(remedy: str) -> str:
    return f", or {remedy}" if remedy else ""
