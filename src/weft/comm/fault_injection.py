"""Fault descriptions, and wrappers that inject them into a link or an endpoint.

The launcher passes faults to its workers as plain data, and patterns are unaware of them. Faults in compute and data
loading are injected by ``weft.resilience.task_faults``.
"""

from __future__ import annotations

import dataclasses
import math
import os
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, get_args

from weft.comm.endpoint import Buffer, Endpoint, Sending
from weft.comm.link import Link, T, WrappedLink
from weft.errors import ConfigError, PeerLost

if TYPE_CHECKING:
    from torch import Tensor

FaultKind = Literal[
    "kill",
    "freeze",
    "delay",
    "drop",
    "corrupt",
    "raise_error",
    "skip",
    "throttle",
    "slow",
    "slow_loading",
    "out_of_memory",
]
COMMUNICATION_FAULTS = ("kill", "freeze", "delay", "drop", "corrupt", "raise_error", "skip")


@dataclass(frozen=True)
class Fault:
    """A fault to inject into one rank. Create one with a helper such as ``kill`` or ``delay``.

    Args:
        kind: Name of the fault, which is also the name of its helper.
        rank: Rank to affect.
        step: A communication fault triggers once, at the first exchange in or after this step. "slow" and
            "slow_loading" apply to this step only. None applies the fault throughout the run.
        seconds: Added time, for "delay" and "slow_loading".
        factor: Slowdown factor, for "slow".
        bytes_per_s: Rate limit, for "throttle".

    Raises:
        ConfigError: If ``kind`` is unknown or a value is out of range.

    Example:
        >>> weft.run("digits-mlp", workers=4, faults=[Fault("kill", rank=2, step=5)])
    """

    kind: FaultKind
    rank: int
    step: int | None = None
    seconds: float = 0.0
    factor: float = 1.0
    bytes_per_s: int = 0

    def __post_init__(self) -> None:
        if self.kind not in get_args(FaultKind):
            raise ConfigError(f"Unknown fault {self.kind!r}. Use one of: {', '.join(get_args(FaultKind))}.")
        if not (self.seconds >= 0 and math.isfinite(self.seconds)):
            raise ConfigError(
                f"seconds={self.seconds} is invalid for the {self.kind!r} fault. Use a finite number of 0 or more."
            )
        if not (self.factor >= 1 and math.isfinite(self.factor)):
            raise ConfigError(
                f"factor={self.factor} is invalid for the {self.kind!r} fault. Use 1 (no slowdown) or a larger finite "
                "number."
            )
        if self.kind == "throttle" and not 0 < self.bytes_per_s < 2**31:
            raise ConfigError(
                f"bytes_per_s={self.bytes_per_s} is invalid for a throttle fault. Use an integer from 1 to 2**31 - 1."
            )

    def to_dict(self) -> dict[str, Any]:
        return dataclasses.asdict(self)

    @classmethod
    def from_dict(cls, data: dict[str, Any]) -> Fault:
        return cls(**data)


def kill(rank: int, step: int) -> Fault:
    """Return a fault that kills a process with SIGKILL, so that it cannot clean up or notify its peers.

    Args:
        rank: Rank to kill.
        step: The fault triggers at the rank's first exchange in or after this step.

    Example:
        >>> weft.run("digits-mlp", workers=4, faults=[kill(rank=2, step=5)])
    """
    return Fault("kill", rank, step)


def out_of_memory(rank: int, step: int) -> Fault:
    """Return a fault that makes a forward pass fail as if it had run out of memory.

    Args:
        rank: Rank to affect.
        step: The fault triggers at the rank's first call of the loss in or after this step.

    Example:
        >>> weft.run("digits-mlp", workers=2, faults=[out_of_memory(rank=1, step=5)]).fitted
    """
    return Fault("out_of_memory", rank, step)


def freeze(rank: int, step: int) -> Fault:
    """Return a fault that stops a process with SIGSTOP, so that it stays connected but stops responding.

    Args:
        rank: Rank to stop.
        step: The fault triggers at the rank's first exchange in or after this step.

    Example:
        >>> weft.run("digits-mlp", workers=4, faults=[freeze(rank=2, step=5)])
    """
    return Fault("freeze", rank, step)


def delay(rank: int, seconds: float, step: int | None = None) -> Fault:
    """Return a fault that delays a rank's sends, to simulate network latency.

    Args:
        rank: Rank to delay.
        seconds: Delay per exchange.
        step: Delay only the first exchange in or after this step. None delays every exchange.

    Raises:
        ConfigError: If ``seconds`` is negative or not finite.

    Example:
        >>> weft.run("digits-mlp", workers=2, faults=[delay(rank=1, seconds=0.01)])
    """
    return Fault("delay", rank, step, seconds)


def drop(rank: int, step: int) -> Fault:
    """Return a fault that breaks a rank's link. That rank raises PeerLost, and the other ranks see it disconnect.

    Args:
        rank: Rank to disconnect.
        step: The fault triggers at the rank's first exchange in or after this step.

    Example:
        >>> weft.run("digits-mlp", workers=4, faults=[drop(rank=2, step=5)])
    """
    return Fault("drop", rank, step)


def corrupt(rank: int, step: int) -> Fault:
    """Return a fault that inverts the middle byte of the first non-empty tensor in an exchange.

    Args:
        rank: Rank whose data is corrupted.
        step: The fault triggers at the rank's first exchange in or after this step.

    Example:
        >>> weft.run("digits-mlp", workers=4, faults=[corrupt(rank=2, step=5)])
    """
    return Fault("corrupt", rank, step)


def raise_error(rank: int, step: int) -> Fault:
    """Return a fault that raises a RuntimeError, to simulate a bug in a rank's code.

    Args:
        rank: Rank that raises.
        step: The fault triggers at the rank's first exchange in or after this step.

    Example:
        >>> weft.run("digits-mlp", workers=4, faults=[raise_error(rank=2, step=5)])
    """
    return Fault("raise_error", rank, step)


def skip(rank: int, step: int) -> Fault:
    """Return a fault that skips one collective, to simulate code that runs on only some ranks.

    Args:
        rank: Rank that skips the collective.
        step: The fault triggers at the rank's first exchange in or after this step.

    Example:
        >>> weft.run("digits-mlp", workers=4, faults=[skip(rank=2, step=5)])
    """
    return Fault("skip", rank, step)


def throttle(rank: int, bytes_per_s: int) -> Fault:
    """Return a fault that limits a rank's sending rate with kernel pacing. It requires the tcp link.

    Args:
        rank: Rank to throttle.
        bytes_per_s: Maximum rate to each peer.

    Raises:
        ConfigError: If ``bytes_per_s`` is not between 1 and 2**31 - 1.

    Example:
        >>> weft.run("digits-mlp", workers=2, link="tcp", faults=[throttle(rank=1, bytes_per_s=1_000_000)])
    """
    return Fault("throttle", rank, bytes_per_s=bytes_per_s)


def slow(rank: int, factor: float, step: int | None = None) -> Fault:
    """Return a fault that slows a rank's compute by sleeping in proportion to the time it took.

    Args:
        rank: Rank to slow down.
        factor: How many times longer the compute takes.
        step: Slow down only this step. None slows down every step.

    Raises:
        ConfigError: If ``factor`` is below 1 or not finite.

    Example:
        >>> weft.run("digits-mlp", workers=2, faults=[slow(rank=1, factor=3)])
    """
    return Fault("slow", rank, step, factor=factor)


def slow_loading(rank: int, seconds: float, step: int | None = None) -> Fault:
    """Return a fault that slows a rank's data loading.

    Args:
        rank: Rank to slow down.
        seconds: Time added to the loading of each batch.
        step: Slow down only this step. None slows down every step.

    Raises:
        ConfigError: If ``seconds`` is negative or not finite.

    Example:
        >>> weft.run("digits-mlp", workers=2, faults=[slow_loading(rank=1, seconds=0.05)])
    """
    return Fault("slow_loading", rank, step, seconds)


class FaultyLink(WrappedLink):
    """A link wrapper that injects faults into exchanges. Each fault that has a step triggers once.

    Args:
        link: Link to wrap.
        faults: Faults to inject. Those of other ranks are ignored.
        step: Function that returns the current step.
        rank: Global rank of this process, if it differs from its rank in ``link``.

    Raises:
        Incompatible: If a throttle fault applies and ``link`` has no sockets.

    Example:
        >>> link = FaultyLink(link, [kill(rank=2, step=5)], step=lambda: step)
    """

    def __init__(self, link: Link, faults: Sequence[Fault], step: Callable[[], int], rank: int | None = None) -> None:
        super().__init__(link)
        self._step = step
        self._faults = _arm(faults, link.rank if rank is None else rank, link)

    def is_pending(self, fault: Fault) -> bool:
        """Return whether a later exchange on this link can still trigger ``fault``."""
        return fault in self._faults

    def _intercept(self, name: str, call: Callable[..., T], *inputs: Tensor, output: Tensor | None = None) -> T | None:
        if not self._faults or name == "receive":
            return call(*inputs)
        due = _pop_due(self._faults, self._step())
        for fault in due:
            if fault.kind == "delay":
                self.traffic.wait_s += fault.seconds  # counted as network time, because the other ranks wait too
            elif fault.kind == "drop" and self.transport == "nccl":  # closing would wait for the other ranks
                self._link.fail(PeerLost(f"Rank {self.rank} dropped its connections.", (self.rank,)))
            elif fault.kind == "drop":
                self._link.close()
            elif fault.kind == "corrupt":
                if name not in ("all_reduce", "broadcast", "mix", "post"):  # the caller still needs its inputs
                    inputs = tuple(tensor.detach().clone() for tensor in inputs)
                _flip_one_byte(inputs)
            _trigger(fault, "Rank", self.rank)
        if any(fault.kind == "skip" for fault in due):
            return None
        return call(*inputs)


def inject_faults(endpoint: Endpoint, faults: Sequence[Fault], step: Callable[[], int]) -> None:
    """Patch ``endpoint`` to inject the faults that target its process.

    A fault triggers at the first frame sent in or after its step. The callback ``step`` returns the current step.
    """
    pending = _arm(faults, endpoint.member, endpoint)
    send = endpoint.isend

    def isend(peer: int, seq: int, meta: bytes, payload: Sequence[Buffer] = ()) -> Sending:
        for fault in _pop_due(pending, step()):
            _trigger(fault, "Process", endpoint.member)
        return send(peer, seq, meta, payload)

    endpoint.isend = isend  # type: ignore[method-assign]


def _arm(faults: Sequence[Fault], rank: int, connection: Link | Endpoint) -> list[Fault]:
    """Apply the throttles of ``rank`` to ``connection``, and return its other communication faults."""
    rank_faults = [fault for fault in faults if fault.rank == rank]
    for fault in rank_faults:
        if fault.kind == "throttle":
            connection.pace(fault.bytes_per_s)
    return [fault for fault in rank_faults if fault.kind in COMMUNICATION_FAULTS]


def _pop_due(pending: list[Fault], step: int) -> list[Fault]:
    """Return the faults that are due at ``step``, and remove those that trigger only once from ``pending``."""
    due = [fault for fault in pending if fault.step is None or fault.step <= step]
    pending[:] = [fault for fault in pending if fault.step is None or fault not in due]
    return due


def _trigger(fault: Fault, noun: str, rank: int) -> None:
    """Cause the effects of a fault that are the same for links and endpoints."""
    match fault.kind:
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "freeze":
            os.kill(os.getpid(), signal.SIGSTOP)
        case "delay":
            time.sleep(fault.seconds)
        case "drop":
            raise PeerLost(f"{noun} {rank} was disconnected from its peers by the injected {fault}.", (rank,))
        case "raise_error":
            raise RuntimeError(f"Raised by the injected {fault}.")


def _flip_one_byte(tensors: Sequence[Tensor]) -> None:
    import torch

    for tensor in tensors:
        if tensor.numel():
            flat = tensor.detach().reshape(-1).contiguous()
            data = flat.view(torch.uint8)
            data[data.numel() // 2] ^= 0xFF
            tensor.detach().copy_(flat.view(tensor.shape))
            return
