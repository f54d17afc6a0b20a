"""Supervises a run, and restarts it from the latest checkpoint after a failure if a restart is allowed."""

from __future__ import annotations

import itertools
import time

from weft.clusters.base import Session
from weft.config import RESULT, RunFolder
from weft.driver.newest_checkpoint import NewestCheckpoint, find_checkpoint
from weft.driver.planning.plan_builder import describe_collectives
from weft.driver.planning.prepare import Prepared
from weft.driver.supervision.attempt import Attempt, Run
from weft.driver.supervision.failures import FailedAttempt, error_of, log_failure
from weft.driver.supervision.join_server import EndNotice, open_join_server
from weft.driver.supervision.restarts import RestartLimit
from weft.driver.supervision.results import RunResult, Totals, result_of
from weft.driver.supervision.run_log import RunLog
from weft.driver.supervision.stopping import Interrupts, pause_step
from weft.errors import Interrupted, MemberFailed, Paused
from weft.report.exporters import Observer


def supervise(
    prepared: Prepared,
    folder: RunFolder,
    session: Session,
    observer: Observer,
    interrupts: Interrupts,
    found: NewestCheckpoint | None = None,
) -> RunResult:
    """Start the processes, supervise them to the end, and return the result.

    ``found`` is the checkpoint to resume from, if any. Raises MemberFailed if a process fails and the run cannot be
    restarted, and Interrupted if the user stops it.
    """
    config, started = prepared.config, time.monotonic()
    totals = Totals(prepared.total_steps, prepared.pattern.leader(config.workers))
    with RunLog(folder, observer, totals) as log:
        log_plan(prepared, log)
        interrupts.training = True
        with open_join_server(config) as join_server:
            limit = RestartLimit(config.restarts, prepared.pattern.roles(config.workers))
            pause_at = pause_step(interrupts.pause_at, prepared, found.step if found else 0)
            run = Run(prepared, folder, session, interrupts, log, limit, join_server, pause_at)
            if found:
                log.restore_history(found.step)
                log.tell("resumed", path=found.path, step=found.step, pattern=found.pattern, world=found.world)
            train(run, found)
            check_finished(run)
            result = result_of(prepared, totals, folder, time.monotonic() - started, found.step if found else 0)
            folder.write(RESULT, result.as_json())
            log.tell("finished", seconds=result.seconds, metrics=result.metrics)
            return result


def log_plan(prepared: Prepared, log: RunLog) -> None:
    """Log the plan, measurements, warnings and equivalence result at the start of a run."""
    log.tell("plan", text=f"{prepared.plan.task} x {prepared.plan.pattern}")
    if chosen := describe_collectives(prepared.links):
        log.tell("collective", **chosen)
    if prepared.news:
        log.tell("measured", **prepared.news)
    for text in prepared.warnings:
        log.tell("warning", text=text)
    if prepared.equal:
        log.tell("equivalence", **prepared.equal.values)


def train(run: Run, found: NewestCheckpoint | None) -> None:
    """Start the training processes, and restart them after each failure for as long as restarts are allowed."""
    for number in itertools.count():
        failed = Attempt(run, number, found).watch()
        if failed is None:
            return
        found = prepare_restart(run, failed, number)


def prepare_restart(run: Run, failed: FailedAttempt, number: int) -> NewestCheckpoint | None:
    """Prepare a restart after attempt ``number`` has failed, and return the checkpoint to resume from.

    Raises MemberFailed if the run cannot be restarted.
    """
    totals, log = run.log.totals, run.log
    decision = run.limit.decide(failed.culprit, number, failed.checkpoint, stopping=run.interrupts.count > 0)
    log_failure(failed, run.folder, log)
    if not decision.restart:
        raise error_of(failed, decision.reason, run.folder, totals.step)
    found = find_checkpoint(run.session, run.folder, log)
    step = found.step if found else 0
    if run.join_server is not None:
        run.join_server.withdraw(EndNotice(f"the run is restarting from step {step}", again=True))
    lost = max(0, totals.step - step)
    totals.rewind(step)
    log.tell("restarted", attempt=number + 1, from_step=step, lost_steps=lost, reason=decision.reason)
    return found


def check_finished(run: Run) -> None:
    """Raise an error if the run ended before its last step for a reason other than early stopping.

    The error is Paused for a planned pause, Interrupted if the user stopped the run, and MemberFailed otherwise.
    """
    step, total = run.log.totals.step, run.prepared.total_steps
    if step >= total or run.log.totals.ended_early:
        return
    if 0 < run.pause_at <= step:
        raise Paused(f"Paused at step {step} of {total} and saved a checkpoint. Resume with: {run.resume_command}")
    if not run.interrupts.count:
        raise MemberFailed(
            f"All processes exited unexpectedly at step {step} of {total}. Resume from the latest checkpoint with: "
            f"{run.resume_command}",
            member=run.log.totals.lead,
            cause="it exited before the last step",
        )
    raise Interrupted(f"Stopped at step {step} of {total} and saved a checkpoint. Resume with: {run.resume_command}")
