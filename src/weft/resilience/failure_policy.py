"""Decides how a run responds when a process fails. The caller carries out the decisions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from weft import errors
from weft.errors import CommError, WeftError
from weft.machine.gpu_memory import GpuMemory
from weft.machine.library_errors import NCCL_TIMEOUT, Cause, classify, is_library_error, look_up
from weft.machine.out_of_memory import Phase, describes_out_of_memory

#: What a run can give up after a repeated fault.
Unit = Literal["gpu", "host", "worker"]


class BrokenCheck(errors.WeftError):
    """Raised by a worker that cannot finish a check in which the others may be waiting for it."""

    def __init__(self, check: str, why: str) -> None:
        super().__init__(f"{check}: {why}")
        self.wire_fields = {"broken_check": str(check), "why_broken": why}


class ChangedLoss(errors.WeftError):
    """Raised by a worker that finds that the micro-batches which Weft has chosen change the loss."""


class OtherLosses(errors.WeftError):
    """Raised by the leader if repeated steps have other losses than before. It has sent them in an event."""


@dataclass(frozen=True)
class Failure:
    """A description of how a process failed.

    Attributes:
        signal: The signal that killed the process, or 0.
        kind: The class name of the exception that the process raised, if any.
        blames: The other processes that this one reported as the cause.
        broken_check: The check that it could not finish, if it raised BrokenCheck.
        why_broken: The reason for that.
        abort_reason: The class and message of the exception in torch's C++ code that has aborted the process.
    """

    member: int
    role: str = "worker"
    code: int = 1
    signal: int = 0
    signal_name: str = ""
    kind: str = ""
    message: str = ""
    traceback: str = ""
    blames: tuple[int, ...] = ()
    broken_check: str = ""
    why_broken: str = ""
    abort_reason: str = ""
    is_frozen: bool = False  # it stayed suspended, so the launcher killed it
    host: str = ""  # its host's name, in a run on several
    lost: str = ""  # why that host no longer counts as reachable, if that is the failure
    gpu: int | None = None  # its GPU on that host
    is_shared: bool = False  # all workers stalled in the same way, so this one is not to blame
    is_oom_kill: bool = False  # the counter of its cgroup attributes the SIGKILL to a lack of memory
    phase: Phase = "passes"  # the last one that it announced
    step: int = 0  # the last one that it reported
    held_bytes: tuple[int, ...] = ()  # its memory after 1, 2, 4, 8, ... steps
    gpu_memory: GpuMemory | None = None  # at the moment when it ran out of that

    def without_resulting_signal(self) -> Failure:
        """Return the failure as a plain exception, if its signal only follows from an error of the task or the setup.

        NCCL's watchdog aborts a process as soon as it sees an error of CUDA, whether or not Python has raised it yet.
        """
        if not self.signal:
            return self
        raised = replace(self, signal=0, signal_name="")
        if (not self.kind or self.is_secondary) and is_library_error(self.abort_reason):
            kind, _, message = self.abort_reason.partition(": ")
            raised = replace(raised, kind=kind, message=message, blames=())
        return raised if raised.kind and not raised.is_infrastructure else self

    @property
    def process_name(self) -> str:
        return f"{self.role} {self.member}" if self.member >= 0 else self.role

    @property
    def _text(self) -> str:
        return f"{self.kind}: {self.message}"

    @property
    def _library_cause(self) -> Cause | None:
        """The cause of an exception that another library has raised. Weft's own errors may only quote one."""
        return None if hasattr(errors, self.kind) else classify(self._text)

    @property
    def is_setup_error(self) -> bool:
        return classify(self._text) == "setup"

    @property
    def is_deterministic(self) -> bool:
        """Whether a restart would fail again, as after a setup error or one of Weft's that is not in communication."""
        if self._library_cause == "setup":
            return True
        kind = ChangedLoss if self.kind == ChangedLoss.__name__ else getattr(errors, self.kind, None)
        return isinstance(kind, type) and issubclass(kind, WeftError) and not issubclass(kind, CommError)

    @property
    def is_device_fault(self) -> bool:
        return self._library_cause == "faulty device"

    @property
    def is_blameless(self) -> bool:
        """Whether the failure says nothing against this process's hardware."""
        return bool(self.lost) or self.is_shared or self._library_cause == "lost peer"

    @property
    def is_infrastructure(self) -> bool:
        """Whether the cause may lie outside the user's code, so that a restart can help."""
        is_connection = self.kind in ("PeerLost", "DeadlineExceeded") or self._library_cause == "lost peer"
        return bool(self.signal) or is_connection or self.is_device_fault

    @property
    def place(self) -> tuple[str, int | None]:
        return self.host, self.gpu

    @property
    def is_secondary(self) -> bool:
        """Whether this is a secondary failure: a communication error caused by another process."""
        if self._library_cause == "lost peer":
            return True
        kind = getattr(errors, self.kind, None)
        return isinstance(kind, type) and issubclass(kind, CommError) and not issubclass(kind, errors.Mismatch)

    @property
    def is_aborted_while_waiting(self) -> bool:
        """Whether NCCL's watchdog has aborted the process because of a timeout or a lost peer."""
        return NCCL_TIMEOUT in self.abort_reason or classify(self.abort_reason) == "lost peer"

    @property
    def is_unexplained(self) -> bool:
        """Whether the root cause lies elsewhere, as with a lost peer, a timeout, or mismatched collective calls."""
        return self.is_secondary or self.kind == "Mismatch"

    @property
    def is_out_of_memory(self) -> bool:
        """Whether a memory allocation failed in Python, NumPy or torch, or the kernel killed it for its memory."""
        return self.is_oom_kill or describes_out_of_memory(self._text)

    @property
    def is_out_of_gpu_memory(self) -> bool:
        return classify(self._text) == "gpu memory"

    def is_isolated(self, is_late: bool = False) -> bool:
        """Return True if the other processes are not expected to fail in the same way.

        This is the case if the process was killed, lost its connection or ran out of memory, but not if its whole host
        was lost. ``is_late`` is True for a process that joined a running job, whose errors are all its own.
        """
        return not self.lost and (is_late or self.is_secondary or not self.kind or self.is_out_of_memory)

    @property
    def where(self) -> str:
        """Words that name the host, unless there is only one or ``cause`` names it."""
        return f" on {self.host}" if self.host and not self.lost else ""

    @property
    def cause(self) -> str:
        if self.kind:
            fallback = "out of memory" if self.is_out_of_memory else ""
            known = look_up(self._text)
            remedy = f"\n{known.remedy}" if known and known.remedy else ""
            return f"{self.kind}: {self.message or fallback}{remedy}"
        if self.lost:
            return f"its host {self.host} was lost ({self.lost})"
        if self.is_frozen:
            return "frozen (its process was suspended), so it was killed"
        if self.is_oom_kill:
            return "killed by SIGKILL (out of memory, according to its cgroup)"
        if self.abort_reason:
            return f"killed by {self.signal_name} after {self.abort_reason.splitlines()[0]}"
        if self.signal:
            hint = " (often: out of memory)" if self.signal_name == "SIGKILL" else ""
            return f"killed by {self.signal_name}{hint}"
        return f"exited with status {self.code}"


class FailureRecord:
    """The failures of a running job: fatal ones in ``failures``, and those that training survives in ``tolerated``."""

    def __init__(self) -> None:
        self.failures: list[Failure] = []
        self.tolerated: list[Failure] = []

    def mark_replaced(self, member: int) -> None:
        """Forget the tolerated failure of ``member``, because a replacement has started."""
        self.tolerated = [failure for failure in self.tolerated if failure.member != member]

    def add(self, failure: Failure, is_tolerated: bool) -> bool:
        """Record ``failure``, and return True if training can continue without the failed process.

        Once a fatal failure is recorded, all later ones count as fatal too, because they may reveal the root cause.
        """
        if is_tolerated and not self.failures:
            self.tolerated.append(failure)
            return True
        named = [each for each in self.tolerated if each.member in failure.blames]
        self.tolerated = [each for each in self.tolerated if each not in named]
        self.failures += [*named, failure]
        return False


class RestartBudget:
    """A limit on the restarts of a killed process, which prevents endless crash loops.

    A process is not restarted if it already had ``MOST`` recent restarts. A restart counts as recent if it happened in
    the last ``WITHIN_S`` seconds, or if the run has made no progress since then.
    """

    MOST = 5
    WITHIN_S = 60.0
    TOO_OFTEN = f"was lost {MOST + 1} times within {WITHIN_S:g} s, or without making progress"

    def __init__(self) -> None:
        self._when: dict[int, list[tuple[float, object]]] = {}

    def take(self, member: int, now: float, place: object) -> bool:
        """Count a restart of process ``member`` and return True, or return False if it has reached the limit.

        ``place`` identifies how far the run has progressed, so that repeated failures at the same point are recognized.
        """
        recent = [(when, at) for when, at in self._when.get(member, ()) if now - when < self.WITHIN_S or at == place]
        may = len(recent) < self.MOST
        self._when[member] = [*recent, (now, place)] if may else recent
        return may

    def recent(self, member: int) -> int:
        """Return the number of recent restarts of ``member``."""
        return len(self._when.get(member, ()))


def root_cause(
    failures: Sequence[Failure], stopped: Collection[int] = (), roles: Mapping[int, str] | None = None
) -> Failure:
    """Return the failure that most likely caused the others.

    The first failure that is not a secondary communication error is chosen. If all are secondary, the cause is a
    suspended process, or else the process that the others blame most often. Among blamed processes, those that reported
    nothing come first, because a process that reported a timeout was itself waiting for another.

    Args:
        stopped: The processes that are suspended.
        roles: The role of each process, if the roles differ.
    """
    for failure in failures:
        if not failure.is_secondary:
            return failure
    reported = {f.member for f in failures}
    all_blamed = Counter(rank for f in failures for rank in f.blames)
    quiet = [rank for rank in all_blamed if rank not in reported]
    if blamed := sorted(stopped) or quiet or all_blamed:
        most = max(blamed, key=lambda rank: all_blamed[rank])  # ties go to the one blamed first
        witness = next((f for f in failures if most in f.blames), None)
        role = (roles or {}).get(most, failures[0].role)
        if witness is None:
            return Failure(most, role, kind="DeadlineExceeded", message="its process is stopped")
        return Failure(most, role, kind=witness.kind, message=witness.message, traceback=witness.traceback)
    return failures[0]


@dataclass(frozen=True)
class Decision:
    """What to do after a failure. ``reason`` is empty if there is nothing to report."""

    action: Literal["end", "restart", "shrink"]
    reason: str
    unit: Unit = "worker"  # what to set aside when shrinking


SHRINK_AFTER = 3  # failures of one GPU, host or worker, after which it is set aside
GIVE_UP_AFTER = 6  # failures without progress


def decide(
    failure: Failure,
    *,
    restarts: int | None,
    restarted: int,
    stalled: Sequence[Failure],
    is_automatic: bool,
    can_spare: Collection[Unit] = (),
    crashes: Sequence[Failure] = (),
    set_aside: Failure | None = None,
    is_stopping: bool = False,
) -> Decision:
    """Decide how a run responds to the failure that ended an attempt.

    Args:
        restarts: The user's limit on restarts, or None to restart only after infrastructure faults.
        restarted: The number of restarts so far.
        stalled: The failures since the run last saved any progress, ending with this one.
        is_automatic: Whether an infrastructure fault leads to a restart by default.
        can_spare: Which of the failed process's GPU, host and itself the run could continue without.
        crashes: The recent device faults and crashes in native code, even if the run made progress between them.
        set_aside: The failure in ``stalled`` after which a GPU or a host was set aside, if any.
        is_stopping: Whether the user has asked the run to stop.
    """
    if failure.is_deterministic:
        return Decision("end", f"{failure.kind} would occur again" if restarts else "")
    end = Decision("end", "")
    restart = Decision("restart", f"{failure.process_name}: {failure.cause}")
    if is_stopping:
        return end
    if restarts is not None:
        return restart if restarted < restarts else end

    # Without a limit from the user, restart after infrastructure faults while the run makes progress.
    if not (is_automatic and failure.is_infrastructure):
        return end
    if len(stalled) >= GIVE_UP_AFTER:
        return Decision("end", f"the run failed {len(stalled)} times without making progress")
    if failure.is_blameless:
        return restart

    # Look for faulty hardware.
    if set_aside and _has_recurred_elsewhere(failure, set_aside):
        return Decision("end", "the fault recurred on other hardware, so the task or its data probably causes it")
    return _decide_shrink(failure, stalled, crashes, can_spare) or restart


def _has_recurred_elsewhere(failure: Failure, set_aside: Failure) -> bool:
    is_same_fault = (set_aside.kind, set_aside.signal) == (failure.kind, failure.signal)
    return is_same_fault and (not failure.host or failure.host != set_aside.host)


def _decide_shrink(
    failure: Failure, stalled: Sequence[Failure], crashes: Sequence[Failure], can_spare: Collection[Unit]
) -> Decision | None:
    """Decide to set aside the smallest unit that explains the repeated failures, if there is one."""
    on_host = [each for each in stalled if each.host == failure.host and not each.is_blameless]
    own_crashes = [each for each in crashes if each.place == failure.place]
    if len(own_crashes) >= SHRINK_AFTER:
        on_host = own_crashes
    suspects: list[tuple[Unit, str, int]] = [
        ("gpu", f"GPU {failure.gpu}{failure.where}", sum(each.gpu == failure.gpu for each in on_host)),
        ("host", f"host {failure.host}", len(on_host)),
        ("worker", failure.process_name, sum(each.member == failure.member for each in stalled if each.signal)),
    ]
    for unit, name, count in suspects:
        if unit in can_spare and count >= SHRINK_AFTER:
            return Decision("shrink", f"{name} failed {count} times, and is set aside", unit)
    return None
