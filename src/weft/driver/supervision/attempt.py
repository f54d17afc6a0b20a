"""One attempt at training a task: logs the processes' events, and replaces those that training can continue without.

``ProcessMonitor`` handles exits, freezes and signals. ``join_server`` admits joining workers.
"""

from __future__ import annotations

import logging
import math
import secrets
import signal
import time
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from weft.clusters.base import (
    NO_TIMEOUT_S,
    Exited,
    ListenAddresses,
    MemberSpec,
    Message,
    Output,
    Session,
)
from weft.clusters.forked_process import LEAVE
from weft.clusters.interrupts import Interrupts
from weft.clusters.process_monitor import GRACE_S, Polled, ProcessMonitor, Stopping
from weft.driver.newest_checkpoint import NewestCheckpoint
from weft.driver.planning.prepare import Prepared
from weft.driver.restart_limit import RestartLimit
from weft.driver.supervision.background_saver import BackgroundSaver
from weft.driver.supervision.distinct_batches import DistinctBatches
from weft.driver.supervision.failures import FailedAttempt, failed_attempt, report_hang
from weft.driver.supervision.join_listener import JoinRequest
from weft.driver.supervision.join_server import JoinedWorker, JoinServer, Swarm, offer_of
from weft.driver.supervision.network_advice import NetworkAdvice
from weft.driver.supervision.process_restarts import ProcessRestarts
from weft.driver.supervision.refitting import Refitter, step_on_trial
from weft.driver.supervision.replays import Replays
from weft.driver.supervision.resizing import Resizer
from weft.driver.supervision.switcher import Switcher
from weft.driver.supervision.watchdog import Watchdog
from weft.engine.pattern import enumerate_processes
from weft.errors import Interrupted, MemberFailed, TaskError
from weft.events import Event
from weft.job.spec import WORK, Job
from weft.report.run_log import RunLog
from weft.resilience.failure_policy import Failure, RestartBudget
from weft.storage.known_peers import known_peers, remember_peers
from weft.storage.run_folder import RunFolder
from weft.utils.manual_pages import with_page
from weft.utils.run_origin import Origin
from weft.utils.shell_commands import weft_command
from weft.utils.start_timeline import finish_timeline, mark_start, record_phase
from weft.verification import Check, Verifier, how_to_accept

logger = logging.getLogger(__name__)

REPLAY_MESSAGE_S = 10.0
RESUMED_ALONE = "The run was resumed without its earlier peers, which may have finished with another model."


@dataclass(frozen=True)
class SupervisedRun:
    """The state shared by all attempts of a run."""

    prepared: Prepared
    folder: RunFolder
    session: Session
    interrupts: Interrupts
    log: RunLog
    limit: RestartLimit
    replays: Replays
    refitter: Refitter
    switcher: Switcher
    advice: NetworkAdvice
    join_server: JoinServer | None  # None unless workers may join
    saver: BackgroundSaver
    resizer: Resizer | None  # None if the pattern or the cluster cannot change size this way
    revisions: list[list[str]]  # see Origin.revisions
    init_from: str  # see Job.init_from
    pause_at: int = 0  # the step to pause at, or 0
    attempt_with_faults: int = 0  # the number of the only attempt that gets the injected faults
    broken_checks: dict[str, str] = field(default_factory=dict)  # why each one is skipped in later attempts

    @property
    def resume_command(self) -> str:
        return weft_command("resume", self.folder.location)

    @property
    def is_over(self) -> bool:
        """Whether training has reached its last step or its pause, has ended early, or was stopped by the user."""
        last_step = self.pause_at or self.prepared.total_steps
        return self.log.totals.step >= last_step or bool(self.log.totals.ended_early or self.interrupts.count)


class Attempt:
    """One attempt at training, from starting the processes until they exit. Each restart of the run is a new attempt.

    ``number`` counts the attempts from 0, and ``checkpoint`` is the one to resume from, if any. ``failed_s``
    is the time at which the previous attempt failed, if it did.
    """

    def __init__(
        self, run: SupervisedRun, number: int, checkpoint: NewestCheckpoint | None, failed_s: float | None = None
    ) -> None:
        prepared = run.prepared
        config = run.prepared.config
        roles = prepared.pattern.roles(config.workers)
        self.run = run
        self.checkpoint = checkpoint
        self.failed_s = failed_s
        if number == 0 and known_peers(run.folder):
            run.broken_checks[Check.ONE_MODEL.value] = RESUMED_ALONE
            Verifier(run.log.emit).skipped(Check.ONE_MODEL, RESUMED_ALONE)
        facts = prepared.facts.with_unchecked(run.broken_checks)
        if Check.DIVIDED_BATCH in run.broken_checks:
            facts = facts.with_findings(division=None)
        self.job = Job(
            config=config if number == run.attempt_with_faults else msgspec.structs.replace(config, faults=[]),
            run_dir=str(run.folder.path),
            facts=facts,
            total_steps=prepared.total_steps,
            saving=prepared.saving,
            pause_at=run.pause_at,
            failed_step=step_on_trial(prepared, checkpoint),
            mtbf_s=run.saver.mtbf_s,
            takes_faults=run.session.takes_faults,
            is_spread=not run.session.is_local,
            hosts=() if run.session.is_local else run.session.hosts,
            resume_from=checkpoint.path if checkpoint else "",
            init_from=run.init_from,
            revisions=run.revisions,
            task_version=prepared.changes.record.task_version if prepared.changes else "",
            witness=run.log.totals.witness_at(checkpoint.step) if checkpoint else None,
            repeats=run.replays.repeats,
        )
        payload = msgspec.to_builtins(self.job)
        self.members = [
            MemberSpec(
                member=member,
                role=role.name,
                entry=WORK,
                payload=payload,
                imports=role.modules,
                uses_gpu=role.uses_gpu,
            )
            for member, role in enumerate_processes(roles)
        ]
        self.monitor = ProcessMonitor(
            run.session,
            self.members,
            self.handle,
            interrupts=run.interrupts,
            deadline_s=config.deadline_s,
            kills_frozen=run.limit.recovers or bool(config.restarts),
            tolerates=self.tolerates,
        )
        self.token = secrets.token_hex(16)
        self.is_swarm = prepared.pattern.capabilities.has_peer_collectives
        self.log = run.log
        self.restarts = ProcessRestarts(run.session, self.job, self.members, run.limit)
        self.expendable_roles = {role.name for role in roles if role.tolerated}
        self.finished_at = math.inf  # when the lead worker exited successfully
        self.is_restarting = False
        self.halt_text = ""  # the difference from a single process that ends the run
        self.is_leaving = False  # the gossip peers of other machines continue without this one
        self.replay_shown_at = -math.inf
        self.watchdog = Watchdog(
            self.monitor,
            warn=lambda hang: report_hang(
                hang, run.log, f"{hang.missing.message.removesuffix('.')}, but is still active, so Weft waits. "
            ),
            setup_s=run.session.setup_s,
            is_elastic=any(link.frames for link in prepared.links),
        )
        self.is_watched = config.cluster != "inprocess"  # threads cannot be killed
        parts = prepared.pattern.workload.num_local_batches(config.workers)
        self.batches = DistinctBatches(Verifier(self.emit), parts, config.batch, facts.loading)

    def supervise(self) -> FailedAttempt | None:
        """Start all processes and wait for them to exit. Return a ``FailedAttempt`` on failure, and None otherwise.

        Raises TaskError if a check has halted the run.
        """
        run = self.run
        leader = run.prepared.pattern.leader(self.job.config.workers)
        self.log.begin_attempt(len(self.members), leader)
        links = [replace(link, token=self.token, reconnects=self.is_swarm) for link in run.prepared.links]
        if self.is_watched and not self.watchdog.is_elastic:
            links = [replace(link, deadline_s=NO_TIMEOUT_S, nccl_s=self.watchdog.nccl_s) for link in links]
        mark_start("")
        record_phase("worker 0", "starting")
        failure = self.monitor.run(links)
        if run.interrupts.count > 1 or (self.monitor.timed_out and failure is None):
            raise Interrupted(
                f"Stopped immediately. Progress since the latest checkpoint is lost. Resume with: {run.resume_command}"
            )
        if self.halt_text:
            raise TaskError(f"{self.halt_text} The run keeps its checkpoints. Resume with: {run.resume_command}")
        if failure is None and run.is_over:
            self.batches.finish()
        if failure is None and not run.is_over:
            # The other processes exited early without an error, so blame the tolerated failures.
            self.monitor.record.failures = self.monitor.record.tolerated
        if failure is None and self.watchdog.stall is not None:
            return self.watchdog.stall
        return failed_attempt(self.monitor)

    def handle(self, event: object) -> None:
        """Handle an event that the ``ProcessMonitor`` passes on.

        Only a tolerated ``Failure`` arrives here. Any other ends the attempt, and ``supervise`` returns it.
        """
        if not isinstance(event, Polled | Stopping):  # until a process reports, the cluster may still fail to start it
            self.run.folder.began = True
        match event:
            case Message(data={"event": values}):
                self.on_event(msgspec.convert(values, Event))
            case Message(member, {"activity": activity, "nccl": pending}):
                self.watchdog.on_heartbeat(member, activity, pending)
            case Output(member, text):
                self.log.on_output(member, text)
            case Exited():
                self.on_exit(event)
            case Failure():
                self.replace_process(event)
            case ListenAddresses(addresses):
                self.admit_joiners(addresses)
            case (JoinRequest() as hello, JoinedWorker() as joined):
                self.monitor.add(joined.member, joined.role)
                self.log.emit("joined", member=joined.member, host=hello.host)
            case Stopping():
                text = "Stopping at the next safe step and saving a checkpoint."
                if not self.run.interrupts.once:
                    text += " Press Ctrl-C again to stop immediately."
                if self.run.interrupts.signal not in (0, signal.SIGINT) and self.release_other_machines():
                    self.run.session.signal(LEAVE)  # only this machine is being shut down or preempted
                    text = f"Saving a checkpoint and leaving. {self.how_to_return}"
                self.log.emit("warning", text=with_page(text, "resume"))
            case Polled():
                self.after_poll()

    def on_event(self, event: Event) -> None:
        """Pass a process's event to the log and the other listeners. A "ticks" event reports completed steps."""
        self.watchdog.on_progress()
        if self.run.switcher.on_event(event):
            return
        if event.kind == "batch":
            self.batches.on_event(event)
            return
        if event.kind == "halt":
            self.halt(**event.values)
            return
        if event.kind == "other_losses":
            self.run.replays.on_other_losses(event.values["losses"])
            return
        if self.run.join_server is not None:
            self.run.join_server.on_event(event)
        if event.kind == "roster":
            remember_peers(self.run.folder, event.values["join_at"])
            return
        if event.kind == "replaying":
            self.watchdog.on_heartbeat(event.member, "transferring")  # so that elastic processes keep waiting
            if time.monotonic() < self.replay_shown_at + REPLAY_MESSAGE_S:
                return
            self.replay_shown_at = time.monotonic()
        if event.kind == "ticks":
            self.watchdog.setup_s = 0.0
            finish_timeline()
        if event.kind == "back":
            self.monitor.record.mark_replaced(event.member)
        self.restarts.on_event(event)
        self.run.saver.on_event(event)
        if event.kind == "stopped" and (self.is_restarting or self.halt_text) and not self.run.interrupts.count:
            return  # the run itself continues or fails
        self.log.on_event(event)
        if event.kind == "ticks":
            self.run.advice.on_steps(self.run.prepared, self.run.session.host_names)
        if event.kind == "ticks" and self.failed_s is not None:
            self.log.emit("recovered", seconds=time.monotonic() - self.failed_s)
            self.failed_s = None

    def emit(self, kind: str, **values: Any) -> None:
        """Handle an outcome of the launcher's own check."""
        if kind == "halt":
            self.halt(**values)
        else:
            self.log.emit(kind, **values)

    def halt(self, check: str, text: str, declaration: str) -> None:
        """Let the workers save and stop at their next safe point, unless the task accepts the difference."""
        if declaration in self.run.prepared.facts.task.declarations:
            Verifier(self.log.emit).skipped(Check(check), f"The run accepts a difference under {declaration}.")
        elif not self.halt_text:
            self.halt_text = f"{text} {how_to_accept(declaration)}"
            self.run.session.request_stop()

    def on_exit(self, exited: Exited) -> None:
        if exited.failed:
            return
        if exited.member == self.log.totals.lead and not self.is_leaving:
            self.finished_at = min(self.finished_at, time.monotonic())
        server = self.run.join_server
        if server is not None and exited.member in server.left:
            self.log.emit("left", member=exited.member, cause="it was asked to leave")

    def tolerates(self, failure: Failure) -> bool:
        """Return True if training can continue without the failed process."""
        if failure.role not in self.expendable_roles:
            return False
        is_late = failure.member >= len(self.members) or failure.member == self.restarts.starting
        if not failure.is_isolated(is_late):
            return False
        if self.finished_at < math.inf:
            return True
        prepared = self.run.prepared
        if failure.role == "worker" and prepared.pattern.recovery.needs_every_worker(prepared.facts, self.job.config):
            return False
        has_joiners = not self.monitor.alive.keys() <= self.monitor.roles.keys()  # a restart would discard their work
        if not (is_late or has_joiners) and self.run.refitter.has_remedy(self.run.prepared, failure):
            return False

        # Another process with that role must be running or able to join.
        roles = {role for member, role in self.monitor.alive.items() if member != self.restarts.starting}
        server = self.run.join_server
        if server is not None and server.offer is not None:
            roles.add(server.offer.role)
        return failure.role in roles

    def replace_process(self, failure: Failure) -> None:
        """Schedule the restart of a process that training continues without, where that is allowed."""
        self.log.emit("left", member=failure.member, role=failure.role, cause=failure.cause)
        limit = self.run.limit
        step = self.log.totals.step
        if limit.recovers and failure.signal and not limit.can_respawn(failure) and self.run.join_server is None:
            # The process cannot enter a running attempt, so the others save and a new attempt starts with all of them.
            is_replaced = limit.budget.take(failure.member, time.monotonic(), step)
            if is_replaced:
                self.stop_to_restart(f"{failure.role} {failure.member} must be replaced")
        else:
            is_replaced = self.restarts.schedule(failure, step)
        if not is_replaced:
            text = (
                f"{failure.role.capitalize()} {failure.member} {RestartBudget.TOO_OFTEN}. It is not restarted, and "
                "training continues without it."
            )
            self.log.emit("warning", text=with_page(text, "faults"))

    def admit_joiners(self, addresses: dict[int, tuple[str, int]]) -> None:
        """Start accepting join requests, now that the processes have reported their addresses."""
        server = self.run.join_server
        assert server is not None
        offer = offer_of(self.job, self.members, addresses, self.checkpoint, self.run.folder, self.count)
        offer = replace(offer, token=self.token)
        if self.is_swarm:
            origin = self.run.folder.origin().with_job_of(Origin())
            offer = replace(offer, swarm=Swarm(self.run.prepared.plan, origin, self.log.totals.step))
        server.open(offer)
        self.log.emit("open", address=server.address, most=server.most, key=self.job.config.key)

    def count(self, role: str) -> int:
        return list(self.monitor.alive.values()).count(role)

    def after_poll(self) -> None:
        run = self.run
        monitor = self.monitor

        # Serve the other sources of events.
        if run.join_server is not None:
            for event in run.join_server.poll():
                monitor.dispatch(event)
        if run.resizer is not None:
            run.resizer.poll()
        saved = run.saver.poll()
        if saved:
            self.restarts.checkpoint = str(saved.path)  # the earlier one may have been pruned
        self.log.on_idle()
        if monitor.record.failures or monitor.killed:
            return
        if self.is_watched:
            self.watchdog.poll()

        # Replace lost processes, and follow the number of available workers.
        if not (run.interrupts.count or monitor.killed) and self.finished_at == math.inf:
            respawned = self.restarts.start_next()
            if respawned is not None:
                monitor.add(respawned.member, respawned.role)
            elif not self.restarts.is_pending and monitor.alive.keys().isdisjoint(monitor.roles):
                self.fail_alone()
        if run.resizer is not None and run.resizer.is_due(self.job.config.available_workers):
            self.stop_to_restart("the available workers have changed")

        # After training, wait only briefly for processes that the result does not depend on.
        is_overdue = time.monotonic() - self.finished_at > GRACE_S
        if is_overdue and self.expendable_roles.issuperset(monitor.alive.values()):
            monitor.kill("training has finished")

    def release_other_machines(self) -> bool:
        """Let the gossip peers of other machines continue without this launcher. Return False if there are none."""
        server = self.run.join_server
        if server is not None and server.has_training_peers:
            server.withdraw()
            self.monitor.forget_joined()
            self.is_leaving = True
        return self.is_leaving

    @property
    def how_to_return(self) -> str:
        if not self.run.folder.url:
            return f"The other machines continue. To rejoin them, use: {self.run.resume_command}"
        command = weft_command("join", "ADDRESS", "--run-dir", self.run.folder.path)
        return f"The other machines continue. To return, use an address that one of them has printed: {command}"

    def fail_alone(self) -> None:
        """Raise MemberFailed if gossip peers continue elsewhere, whose training a restart here would discard."""
        failures = [each for each in self.monitor.record.tolerated if each.member in self.monitor.roles]
        if failures and self.release_other_machines():
            last = failures[-1]
            text = f"All peers on this machine have failed. The last one: {last.cause}\n{self.how_to_return}"
            raise MemberFailed(text, member=last.member, cause=last.cause)

    def stop_to_restart(self, reason: str) -> None:
        if not self.is_restarting:
            logger.debug("Saving and restarting, because %s", reason)
            self.is_restarting = True
            self.run.session.request_stop()
