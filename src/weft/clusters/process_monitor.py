"""The event loop over child processes. Tasks, scripts, trials, temporary workers and `weft join` all use it."""

from __future__ import annotations

import logging
import math
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from weft.clusters.base import Exited, Frozen, LinkSpec, MemberSpec, Message, ProcessSnapshot, Session, StopRequested
from weft.clusters.debugger import OUTPUT_S, Prompts
from weft.clusters.interrupts import Interrupts
from weft.errors import Interrupted
from weft.machine.gpu_memory import GpuMemory
from weft.resilience.failure_policy import Failure, FailureRecord, root_cause
from weft.utils.start_timeline import record_phase

logger = logging.getLogger(__name__)

POLL_S = 0.1
MANY = 32  # the work after each poll grows with the processes, so the events of this many are handled in batches
GRACE_S = 1.0  # how long to wait for the root cause after secondary failures
SCRIPT_GRACE_S = 3.0  # how long a script's processes may take to exit after one has failed
STOP_S = 30.0  # how long a script may take to stop, and how long a task may stay silent beyond its timeout


class Polled:
    """The event that follows each poll, about ten times per second, for the handler's periodic work."""


class Stopping:
    """The event that reports that the user's first signal has been passed on to the processes."""


class ProcessMonitor:
    """Starts a group of processes, and handles their exits, freezes and stop signals until all have exited.

    Args:
        handle: Receives the processes' messages, output and ``Exited`` events, each ``Failure`` that the group
            survives, and the events ``Stopping`` and ``Polled``.
        interrupts: The user's signals. Without it, a signal to another rank raises Interrupted.
        deadline_s: The timeout of the processes' own communication.
        silence_s: The time without any message after which the processes are killed.
        kills_frozen: Whether to kill a process that stays suspended, which then counts as a failure. Trials are
            unattended, so theirs are always killed.
        tolerates: Decides whether the other processes can continue after a failure.

    Attributes:
        alive: The role of each running process.
        exits: How each of the other processes has ended.
        snapshots: The state and stack of each process, if no error explains a failure.
        last_events: The time and step of each process's last event.
        failed_at: When the first fatal failure was detected, on the monotonic clock.
        stalled: The failure for which a watchdog has killed the processes, if it has.
        timed_out: Whether the processes were killed because they stayed silent or did not stop.
    """

    def __init__(
        self,
        session: Session,
        members: Sequence[MemberSpec],
        handle: Callable[[object], None],
        *,
        interrupts: Interrupts | None = None,
        deadline_s: float = 0.0,
        silence_s: float = math.inf,
        kills_frozen: bool = True,
        tolerates: Callable[[Failure], bool] = lambda failure: False,
    ) -> None:
        self.session = session
        self.members = members
        self.handle = handle
        self.interrupts = interrupts
        self.deadline_s = deadline_s
        self.silence_s = silence_s
        self.kills_frozen = kills_frozen or session.runs_trials
        self.tolerates = tolerates

        self.roles = {spec.member: spec.role for spec in members}
        self.alive = dict(self.roles)
        self.exits: dict[int, Exited] = {}
        self.record = FailureRecord()
        self.snapshots: dict[int, ProcessSnapshot] = {}
        self.last_events: dict[int, tuple[float, int]] = {}
        self.failed_at = math.inf
        self.stalled: Failure | None = None
        self.is_stopping = False
        self.killed = False
        self.timed_out = False

        self._is_script = members[0].streams is not None
        self._frozen: set[int] = set()
        self._raised_first: set[int] = set()  # the processes that raised an exception before any fatal failure
        self._memory: dict[int, dict[str, Any]] = {}  # what each process has reported about its memory
        self._has_requested_stacks = False
        self._last_message_at = time.monotonic()
        self._kill_at = math.inf
        self._prompts = Prompts(session, members)

    def run(self, links: Sequence[LinkSpec] = ()) -> Failure | None:
        """Start the processes and wait for them to exit. Return the root cause if they have failed.

        Raises Interrupted or ConfigError if a debugger has ended them.
        """
        logger.debug("Starting %d process(es) at %s", len(self.members), self.members[0].entry)
        self.session.start(self.members, links)
        while self.alive or self._awaits_stacks:
            if len(self.members) >= MANY:
                time.sleep(POLL_S * min(1.0, len(self.members) / 1024))
            self._poll(POLL_S)
            if self._prompts.waiting and self._prompts.quitter is None and not self.killed:
                self._serve_prompts()
            self.handle(Polled())
            if not self.killed:
                self._handle_signals()
                self._handle_failures()
                self._handle_timeouts()
        if self._prompts.quitter is not None:
            raise self._prompts.quit_error()
        return self.root_cause

    def _poll(self, timeout_s: float) -> None:
        for event in self.session.poll(timeout_s):
            if not self._prompts.consume(event):
                self.dispatch(event)

    def _serve_prompts(self) -> None:
        """Suspend supervision while processes are stopped in a debugger."""
        self._poll(OUTPUT_S)
        interrupts = self.interrupts or Interrupts()
        signals = interrupts.count
        begun = time.monotonic()
        events = self._prompts.serve(should_stop=lambda: interrupts.count > signals)
        paused_s = time.monotonic() - begun
        self._last_message_at += paused_s
        self._kill_at += paused_s

        if interrupts.count > signals:
            self.timed_out = True
            self.kill("a process at a prompt cannot reach a safe point")
        elif self._prompts.quitter is not None and self._is_script:
            self.kill_after(SCRIPT_GRACE_S)  # time for its cleanup
        elif self._prompts.quitter is not None:
            self.kill("a debugger has quit")
        for event in events:
            self.dispatch(event)

    def dispatch(self, event: object) -> None:
        """Process an event of the session, or of a process that another launcher has started."""
        match event:
            case Exited():
                self._on_exit(event)
            case Frozen(member) if self.kills_frozen:
                logger.debug("Killing process %d, because it is frozen", member)
                self._frozen.add(member)
                self.session.kill(member)
            case Frozen(member):
                logger.debug("Waiting for the frozen process %d, because it would not be restarted", member)
            case ProcessSnapshot(member):
                self.snapshots[member] = event
            case StopRequested(rank):
                if self.interrupts is None:
                    raise Interrupted(
                        f"Stopped before training started (by a signal to rank {rank}). Nothing was lost."
                    )
                self.interrupts.count = max(1, self.interrupts.count)
            case Message():
                self._on_message(event)
            case _:
                self.handle(event)

    def _on_message(self, message: Message) -> None:
        member = message.member
        match message.data:
            case {"activity": "advancing", "step": step}:
                self._last_message_at = time.monotonic()
                if member in self.last_events and step > self.last_events[member][1]:  # a large run reports rarely
                    self.last_events[member] = (self._last_message_at, step)
                self.handle(message)
            case {"activity": "busy" | "waiting" | "idle"}:
                self.handle(message)
            case {"memory_phase": _} | {"held_bytes": _} | {"gpu_memory": _}:
                self._memory.setdefault(member, {}).update(message.data)
            case {"has_raised": _}:
                if not self.record.failures:
                    self._raised_first.add(member)
            case {"start_phase": phase}:
                record_phase(self._name_of(member), phase)
            case data:
                self._last_message_at = time.monotonic()
                if "event" in data:
                    self.last_events[member] = (self._last_message_at, data["event"]["step"])
                self.handle(message)

    def _name_of(self, member: int) -> str:
        return Failure(member, self.roles.get(member, "worker")).process_name

    def add(self, member: int, role: str) -> None:
        """Supervise a process that has been respawned or has joined."""
        self.alive[member] = role
        self.exits.pop(member, None)
        self._frozen.discard(member)
        self._raised_first.discard(member)
        self._last_message_at = time.monotonic()

    # Failures

    def _on_exit(self, exited: Exited) -> None:
        record_phase(self._name_of(exited.member), "")
        role = self.alive.pop(exited.member, None)
        if role is not None:
            logger.debug("Process %d exited with status %d and signal %d", exited.member, exited.code, exited.signal)
            self.record_exit(exited, role)
            self.handle(exited)

    def record_exit(self, exited: Exited, role: str) -> None:
        """Record how a process ends. A script reports its error before it exits, and only the first report counts."""
        if exited.member in self.exits:
            return
        self.exits[exited.member] = exited
        # A script's process may die of the forwarded signal while the others are still saving.
        is_expected = self.killed or (self._is_script and self.is_stopping)
        _, step = self.last_events.get(exited.member, (0.0, 0))
        memory = self._memory.pop(exited.member, {})
        failure = replace(
            failure_of(exited, role, is_frozen=exited.member in self._frozen),
            phase=memory.get("memory_phase", "passes"),
            step=step,
            held_bytes=tuple(memory.get("held_bytes", ())),
            gpu_memory=GpuMemory(*memory["gpu_memory"]) if "gpu_memory" in memory else None,
        )
        if self._precedes_root_cause(failure):
            self.record.failures.insert(0, failure)
            return
        if self.killed and self._explains_root_cause(failure):
            self.record.add(replace(failure, signal=0, signal_name=""), is_tolerated=False)
        if is_expected or not exited.failed:
            return
        if self.record.add(failure, is_tolerated=self.tolerates(failure)):
            logger.debug("Continuing without %s %d: %s", role, failure.member, failure.cause)
            self.handle(failure)
        else:
            self.failed_at = min(self.failed_at, time.monotonic())

    def _precedes_root_cause(self, failure: Failure) -> bool:
        """Return True if ``failure`` is an earlier error than the abort or the lost link that was noticed first."""
        cause = self.root_cause
        if cause is None or not failure.kind or failure.is_secondary:
            return False
        if failure.member in self._raised_first:
            return cause.is_secondary or cause.signal == signal.SIGABRT
        has_own_abort = bool(failure.abort_reason) and not failure.is_aborted_while_waiting
        return has_own_abort and cause.is_aborted_while_waiting

    def _explains_root_cause(self, failure: Failure) -> bool:
        """Return True if ``failure`` is an exception of the process that is blamed for a hang or a lost link.

        A process may take seconds to release its GPU, so the errors that it causes can arrive long before its own.
        """
        if not failure.kind or failure.is_secondary:
            return False
        cause = self.root_cause or self.stalled
        return cause is not None and cause.is_secondary and cause.member == failure.member

    @property
    def root_cause(self) -> Failure | None:
        """The fatal failure that caused the others, or None if there is none."""
        if not self.record.failures:
            return None
        stopped = [member for member, snapshot in self.snapshots.items() if snapshot.is_stopped]
        return root_cause(self.record.failures, stopped, self.roles)

    @property
    def _awaits_stacks(self) -> bool:
        cause = self.root_cause
        if cause is None or self.killed or time.monotonic() - self.failed_at > GRACE_S:
            return False
        return cause.is_unexplained and len(self.snapshots) < len(self.roles)

    def _handle_failures(self) -> None:
        cause = self.root_cause
        if cause is None:
            return
        if cause.is_unexplained and not self._has_requested_stacks:
            logger.debug("Requesting stack traces, because %s does not explain the failure", cause.kind)
            self._has_requested_stacks = True
            self.session.request_stacks()

        if self._is_script:
            grace_s = math.inf if self.is_stopping else SCRIPT_GRACE_S
        elif cause.is_secondary or self._awaits_stacks:
            grace_s = GRACE_S
        else:
            grace_s = 0.0
        if time.monotonic() - self.failed_at >= grace_s:
            self.kill(f"{cause.role} {cause.member} failed: {cause.cause}")

    # Stopping

    def _handle_signals(self) -> None:
        if self.interrupts is None or not self.interrupts.count:
            return
        if not self.is_stopping:
            logger.debug("Stopping the processes after signal %d", self.interrupts.signal)
            self.is_stopping = True
            self.handle(Stopping())
            if self._is_script:  # it has no safe points, so it receives the signal itself
                self.session.signal(self.interrupts.signal or signal.SIGKILL)
                self.kill_after(STOP_S)
            else:
                self.session.request_stop()
                self._last_message_at = time.monotonic()
                self.silence_s = self.deadline_s + STOP_S
        if self.interrupts.count > 1:
            self.kill("a second signal arrived")

    def _handle_timeouts(self) -> None:
        if self.alive and time.monotonic() > min(self._kill_at, self._last_message_at + self.silence_s):
            self.timed_out = True
            self.kill("they timed out")

    def kill_after(self, timeout_s: float) -> None:
        """Kill the processes unless they exit within ``timeout_s``."""
        self._kill_at = min(self._kill_at, time.monotonic() + timeout_s)

    def kill(self, reason: str) -> None:
        """Kill the remaining processes. Their exits do not count as failures."""
        if self.alive and not self.killed:
            logger.debug("Killing processes %s, because %s", sorted(self.alive), reason)
            self.killed = True
            self.session.kill()
            self.forget_joined()

    def forget_joined(self) -> None:
        """Stop waiting for the workers that belong to other launchers."""
        self.alive = {member: role for member, role in self.alive.items() if member in self.roles}


def failure_of(exited: Exited, role: str, is_frozen: bool = False) -> Failure:
    error = exited.error or {}
    if error.get("traceback"):
        logger.debug("%s %d raised:\n%s", role, exited.member, error["traceback"])
    failure = Failure(
        member=exited.member,
        role=role,
        code=exited.code,
        signal=exited.signal,
        signal_name=signal.Signals(exited.signal).name if exited.signal else "",
        kind=error.get("kind", ""),
        message=error.get("message", ""),
        traceback=error.get("traceback", exited.stack),
        blames=tuple(error.get("ranks", ())),
        broken_check=error.get("broken_check", ""),
        why_broken=error.get("why_broken", ""),
        is_frozen=is_frozen,
        host=exited.host,
        lost=exited.lost,
        is_oom_kill=exited.is_oom_kill,
        abort_reason=exited.abort_reason,
    )
    return failure.without_resulting_signal()
