"""Runs one attempt at training: starts all processes and handles their events until they have exited.

Ctrl-C is handled in ``stopping``, failed processes in ``failures`` and ``restarts``, and joining workers in
``join_server``.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

import msgspec

from weft.clusters.base import (
    Exited,
    Frozen,
    ListenAddresses,
    MemberSpec,
    Message,
    Output,
    Session,
    StopRequested,
)
from weft.config import RunFolder
from weft.driver.newest_checkpoint import NewestCheckpoint
from weft.driver.planning.prepare import Prepared
from weft.driver.supervision.background_saver import BackgroundSaver
from weft.driver.supervision.failures import FailedAttempt
from weft.driver.supervision.job import Job
from weft.driver.supervision.join_listener import Hello
from weft.driver.supervision.join_server import JoinedWorker, JoinServer, offer_of
from weft.driver.supervision.processes import SupervisedProcesses
from weft.driver.supervision.resizing import Resizer
from weft.driver.supervision.restarts import ProcessRestarts, RestartLimit
from weft.driver.supervision.run_log import RunLog
from weft.driver.supervision.stopping import Interrupts, StopRequest
from weft.driver.temporary_workers import GRACE_S, failure_of
from weft.errors import Interrupted
from weft.events import Event
from weft.patterns.base import enumerate_processes
from weft.resilience.failure_policy import Failure, RestartBudget
from weft.utils.shell_commands import weft_command


@dataclass(frozen=True)
class Run:
    """The state shared by all attempts of a run."""

    prepared: Prepared
    folder: RunFolder
    session: Session
    interrupts: Interrupts
    log: RunLog
    limit: RestartLimit
    join_server: JoinServer | None  # None unless workers may join
    saver: BackgroundSaver
    resizer: Resizer | None  # None if the pattern or the cluster cannot change size this way
    pause_at: int = 0  # the step to pause at, or 0

    @property
    def resume_command(self) -> str:
        return weft_command("resume", self.folder.path)


class Attempt(SupervisedProcesses):
    """One attempt at training, from starting the processes until they exit. Each restart of the run is a new attempt.

    ``number`` counts the attempts from 0, and ``found`` is the checkpoint to resume from, if any. ``failed_s``
    is the time at which the previous attempt failed, if it did.
    """

    def __init__(self, run: Run, number: int, found: NewestCheckpoint | None, failed_s: float | None = None) -> None:
        prepared, config = run.prepared, run.prepared.config
        roles = prepared.pattern.roles(config.workers)
        self.run, self.found, self.failed_s = run, found, failed_s
        self.job = Job(
            config=config if number == 0 else msgspec.structs.replace(config, faults=[]),
            run_dir=str(run.folder.path),
            facts=prepared.facts,
            total_steps=prepared.total_steps,
            saving=prepared.saving,
            slots=run.saver.slots,
            pause_at=run.pause_at,
            mtbf_s=run.saver.mtbf_s,
            is_spread=run.saver.is_spread,
            resume_from=run.saver.stage(found.path) if found else "",
        )
        payload = msgspec.to_builtins(self.job)
        members = [
            MemberSpec(m, role.name, "weft.runtime.main:work", payload, imports=role.modules, uses_gpu=role.uses_gpu)
            for m, role in enumerate_processes(roles)
        ]
        self.tolerated = {role.name for role in roles if role.tolerated}
        super().__init__(run.session, members, run.log, config.deadline_s)
        self.stop = StopRequest(run.interrupts, run.session, run.log, config.deadline_s)
        self.restarts = ProcessRestarts(run.session, self.job, self.members, run.limit)
        self.lead_ended_s = math.inf  # when the lead worker exited successfully
        self.frozen = set[int]()
        self.stopped_at_once = self.is_restarting = False

    def watch(self) -> FailedAttempt | None:
        """Start all processes and wait for them to exit. Return a ``FailedAttempt`` on failure, and None otherwise."""
        run = self.run
        run.log.begin_attempt(len(self.members), run.prepared.pattern.leader(run.prepared.config.workers))
        self.supervise(run.prepared.links)
        return self.outcome()

    # -- events

    def poll(self) -> Sequence[object]:
        server = self.run.join_server
        return [*super().poll(), *(server.poll() if server is not None else ())]

    def handle(self, event: object) -> None:
        self.run.folder.began = True  # set only now, because the cluster reports its setup errors in the first poll
        match event:
            case Message():
                self.on_message(event)
            case Output():
                self.run.log.on_output(event.member, event.text)
            case Exited():
                self.on_exit(event)
            case Frozen() if self.run.limit.recovers:
                self.frozen.add(event.member)
                self.run.session.kill(event.member)
            case StopRequested():
                self.run.interrupts.count = max(1, self.run.interrupts.count)
            case ListenAddresses():
                self.on_listens(event)
            case (Hello() as hello, JoinedWorker() as joined):
                self.on_join(hello, joined)

    def on_message(self, message: Message) -> None:
        self.heard_s = time.monotonic()
        if "event" in message.data:
            event = msgspec.convert(message.data["event"], Event)
            self.restarts.hear(event)
            self.failures.hear(event, message.member)
            self.run.saver.hear(event)
            if event.kind != "stopped" or not self.is_restarting or self.run.interrupts.count:
                self.run.log.on_event(event)
            if event.kind == "ticks" and self.failed_s is not None:
                self.run.log.tell("recovered", seconds=time.monotonic() - self.failed_s)
                self.failed_s = None

    def on_exit(self, exited: Exited) -> None:
        role, server = self.alive.pop(exited.member, None), self.run.join_server
        if role is None:  # a joined worker that is no longer tracked
            return
        if not exited.failed and exited.member == self.run.log.totals.lead:
            self.lead_ended_s = min(self.lead_ended_s, time.monotonic())
        if exited.failed and not self.killed:
            self.on_failure(replace(failure_of(exited, role), is_frozen=exited.member in self.frozen))
            self.frozen.discard(exited.member)
        elif server is not None and exited.member in server.left:
            self.run.log.tell("left", member=exited.member, cause="it was asked to leave")

    def on_failure(self, failure: Failure) -> None:
        """Record a process failure.

        If training can continue without the process, schedule its restart where allowed.
        """
        log, member = self.run.log, failure.member
        came_later = member >= len(self.members) or member == self.restarts.coming
        if not self.failures.spares(failure, self.can_lose(failure.role) and not failure.lost, came_later):
            return
        log.tell("left", member=member, role=failure.role, cause=failure.cause)
        limit = self.run.limit
        if limit.recovers and failure.signal and not limit.may_return(failure) and self.run.join_server is None:
            # The process cannot enter a running attempt, so the others save and a new attempt starts with all of them.
            if is_replaced := limit.budget.take(member, time.monotonic(), log.totals.step):
                self.stop_to_restart()
        else:
            is_replaced = self.restarts.expect(failure, log.totals.step)
        if not is_replaced:
            text = (
                f"{failure.role.capitalize()} {member} {RestartBudget.TOO_OFTEN}. It is not restarted, and training "
                "continues without it."
            )
            log.tell("warning", text=text)

    def can_lose(self, role: str) -> bool:
        """Return True if the run can continue after a process with this role has failed.

        The role must tolerate failures. In addition, another process with that role must be running or able to join,
        unless training has already finished.
        """
        is_left = any(own == role for member, own in self.alive.items() if member != self.restarts.coming)
        server = self.run.join_server
        may_come = server is not None and server.offer is not None and server.offer.role == role
        return role in self.tolerated and (is_left or may_come or self.lead_ended_s < math.inf)

    def on_listens(self, listens: ListenAddresses) -> None:
        """Start accepting join requests, now that the processes have reported their addresses."""
        server = self.run.join_server
        assert server is not None
        server.open(offer_of(self.job, self.members, listens.addresses, self.found, self.run.folder, self.count))
        self.run.log.tell("open", address=server.address, most=server.most, key=self.job.config.key)

    def count(self, role: str) -> int:
        return sum(each == role for each in self.alive.values())

    def on_join(self, hello: Hello, joined: JoinedWorker) -> None:
        self.alive[joined.member] = joined.role
        self.heard_s = time.monotonic()
        self.run.log.tell("joined", member=joined.member, host=hello.host)

    # -- actions after each poll

    def after_poll(self) -> None:
        if saved := self.run.saver.poll():
            self.restarts.checkpoint = str(saved.path)  # the earlier one may have been pruned
        self.respawn_process()
        self.stop_for_resize()
        self.stop.send_if_wanted()

    def respawn_process(self) -> None:
        """Restart the next killed process, unless the attempt is about to end."""
        ends = self.failures or self.killed or self.run.interrupts.count or self.lead_ended_s < math.inf
        if not ends and (back := self.restarts.start_next()) is not None:
            self.alive[back.member] = back.role

    def stop_for_resize(self) -> None:
        """Ask the workers to save and stop if the run can have another number of them."""
        if (resizer := self.run.resizer) is not None:
            resizer.poll()
            if resizer.is_due(self.job.config.workers) and not self.failures:
                self.stop_to_restart()

    def stop_to_restart(self) -> None:
        if not self.is_restarting:
            self.is_restarting = True
            self.run.session.request_stop()

    def should_kill(self) -> bool:
        """Return True if the user forces a stop, training has finished, or the attempt has failed."""
        self.stopped_at_once = self.stop.is_over(self.heard_s) and not self.is_done
        return self.stopped_at_once or self.is_done or self.failures.is_explained

    def kill(self) -> None:
        super().kill()
        server = self.run.join_server
        for member in [member for member in self.alive if server is not None and member in server.joined]:
            del self.alive[member]  # a remote worker exits when it loses its connections

    @property
    def is_done(self) -> bool:
        """Whether training has finished, and any remaining processes are nonessential and have had time to exit."""
        ended_s = time.monotonic() - self.lead_ended_s
        return not self.failures and set(self.alive.values()) <= self.tolerated and ended_s > GRACE_S

    def outcome(self) -> FailedAttempt | None:
        record, log = self.failures.record, self.run.log
        if self.run.interrupts.count > 1 or (self.stopped_at_once and not record.failures):
            raise Interrupted(
                "Stopped immediately. Progress since the latest checkpoint is lost. Resume with: "
                f"{self.run.resume_command}"
            )
        failures = record.failures
        if not (failures or self.run.interrupts.count or log.totals.ended_early) and log.totals.step < (
            self.run.pause_at or self.run.prepared.total_steps
        ):
            failures = record.tolerated  # the others exited early without an error, so blame the tolerated failures
        return self.failures.summary(failures) if failures else None
