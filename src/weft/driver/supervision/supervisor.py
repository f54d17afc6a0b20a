"""Supervises a run, and restarts it from the latest snapshot or checkpoint after a failure or a resize."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import time

import msgspec

from weft.clusters.base import Session
from weft.clusters.interrupts import Interrupts
from weft.config import Config
from weft.driver.newest_checkpoint import NewestCheckpoint, check_pattern_switch, resume_notes
from weft.driver.planning.plan_builder import describe_collectives
from weft.driver.planning.prepare import Prepared
from weft.driver.planning.replanning import Replanner
from weft.driver.restart_limit import RestartLimit
from weft.driver.supervision.attempt import Attempt, SupervisedRun
from weft.driver.supervision.background_saver import BackgroundSaver
from weft.driver.supervision.failures import FailedAttempt, error_of, log_failure
from weft.driver.supervision.join_server import EndNotice, open_join_server
from weft.driver.supervision.network_advice import NetworkAdvice
from weft.driver.supervision.next_layout import blame_layout, in_next_layout, may_be_layouts_fault
from weft.driver.supervision.refitting import Refitter, is_caused_by_fit
from weft.driver.supervision.replays import Replays
from weft.driver.supervision.resizing import open_resizer
from weft.driver.supervision.results import result_of
from weft.driver.supervision.switcher import Switcher
from weft.errors import CheckpointError, DataError, Interrupted, LostState, MemberFailed, Paused
from weft.job.result import RunResult
from weft.job.spec import SNAPSHOT
from weft.report.exporters import Observer
from weft.report.logged_losses import LoggedLosses
from weft.report.run_log import RunLog
from weft.report.totals import RunTotals
from weft.resilience.checkpoint_folder import list_checkpoints, read_encoded_manifest, step_of
from weft.resilience.failure_policy import ChangedLoss, Failure, OtherLosses
from weft.resilience.inventory import stored_best
from weft.resilience.scoreboard import Scores
from weft.storage.run_folder import RESULT, RunFolder
from weft.user_code.pinned_sources import read_pattern_sources
from weft.utils.manual_pages import first_sentences, with_page
from weft.verification import Check, Verifier, lost_state_error


def supervise(
    prepared: Prepared,
    folder: RunFolder,
    session: Session,
    observer: Observer,
    interrupts: Interrupts,
    checkpoint: NewestCheckpoint | None,
    previous: Config,
    init_from: str,
    after_trackers: contextlib.ExitStack,
    replanner: Replanner,
) -> RunResult:
    """Start the processes, supervise them to the end, and return the result.

    Args:
        checkpoint: The checkpoint to resume from, if any.
        previous: The settings before the resume.
        init_from: The path of the initial weights, or an empty string.
        after_trackers: The caller closes it once the trackers have ended, which gives the copies their final bookmarks.
        replanner: The one that has planned the run, which knows the hosts that were late or lost until then.

    Raises:
        MemberFailed: A process failed, and the run cannot be restarted.
        LostState: A restore has not given back the run that was saved.
        Interrupted: The user stopped the run.
    """
    config = prepared.config
    started = time.monotonic()
    first_step = checkpoint.step if checkpoint else 0
    lead = prepared.pattern.leader(config.workers)
    totals = RunTotals(prepared.total_steps, lead, prepared.plan.metric_goals, config.eval_every)
    with RunLog(folder, observer, totals) as log:
        log_plan(prepared, log)
        interrupts.training = True
        with (
            open_join_server(prepared) as join_server,
            open_resizer(prepared, folder, session, log, replanner) as resizer,
            BackgroundSaver(prepared, folder, session, log, after_trackers) as saver,
        ):
            limit = RestartLimit(config, prepared.pattern.roles(config.workers))
            pause_at = pause_step(interrupts.pause_at, prepared, first_step)
            run = SupervisedRun(
                prepared=prepared,
                folder=folder,
                session=session,
                interrupts=interrupts,
                log=log,
                limit=limit,
                replays=Replays(log, session, previous),
                refitter=Refitter(prepared, session, log, limit),
                switcher=Switcher(session, log),
                advice=NetworkAdvice(log),
                join_server=join_server,
                saver=saver,
                resizer=resizer,
                revisions=folder.origin().revisions,
                init_from=init_from,
                pause_at=pause_at,
            )
            if checkpoint:
                log_resume(prepared, checkpoint, log)

            # Train, restarting as often as the failure policy allows.
            try:
                run = run_attempts(run, checkpoint)
                signals = interrupts.count
            except BaseException:
                # Save, so that a resume loses as little as a restart would. The first error is the one to report.
                signals = interrupts.count
                if signals < 2:
                    with contextlib.suppress(Exception):
                        saver.flush(should_give_up=lambda: interrupts.count > signals)
                        saver.wait_for_uploads(should_give_up=lambda: interrupts.count > 1)
                raise

            # Wait for the last checkpoint, unless the user interrupts again, and record the result.
            saver.flush(should_give_up=lambda: interrupts.count > signals)
            saver.wait_for_uploads(should_give_up=lambda: interrupts.count > 1)  # the first may announce a preemption
            check_finished(run)
            replace_lost_best(folder, log)
            result = result_of(run.prepared, totals, folder, time.monotonic() - started, first_step, session.host_names)
            folder.write(RESULT, result.as_json())
            log.emit_finished(result.seconds, result.metrics)
            saver.flush()  # the copy gets the result too
            return result


def log_plan(prepared: Prepared, log: RunLog) -> None:
    """Log the plan, measurements, warnings and equivalence result at the start of a run."""
    log.emit("plan", text=f"{prepared.plan.task} x {prepared.plan.pattern}")
    chosen = describe_collectives(prepared.links)
    if chosen:
        log.emit("collective", **chosen)
    if prepared.new_measurements:
        log.emit("measured", **prepared.new_measurements)
    for text in prepared.warnings:
        log.emit("warning", text=text)
    log_preflight_checks(prepared, log)
    if prepared.equal:
        log.emit("equivalence", **prepared.equal.values)


def log_preflight_checks(prepared: Prepared, log: RunLog) -> None:
    verifier = Verifier(log.emit)
    facts = prepared.facts
    if facts.findings.is_divisible and Check.DIVIDED_BATCH not in facts.findings.unchecked:
        verifier.passed(Check.DIVIDED_BATCH)
    elif facts.findings.warns_of_loss:  # the log does not repeat that warning
        verifier.mismatch(Check.DIVIDED_BATCH, facts.findings.about_loss)
    if facts.findings.about_validation:
        verifier.mismatch(Check.VALIDATION_BATCHES, facts.findings.about_validation)
    for name, why in facts.findings.unchecked.items():
        verifier.skipped(Check(name), why)


def log_resume(prepared: Prepared, checkpoint: NewestCheckpoint, log: RunLog) -> None:
    """Restore the run's history up to the checkpoint, and log that the run resumes from it."""
    log.restore_history(checkpoint.step)
    changes = prepared.changes.notes if prepared.changes else []
    if changes:  # repeated steps are then expected to differ
        if checkpoint.step + 1 in log.totals.logged.of_batch:
            Verifier(log.emit).skipped(Check.REPEATED_LOSSES, "The run's length, task or settings have changed.")
        log.totals.logged = LoggedLosses()
    log.emit(
        "resumed",
        path=checkpoint.path,
        step=checkpoint.step,
        pattern=checkpoint.pattern,
        world=checkpoint.world,
        changes=changes,
    )


def run_attempts(run: SupervisedRun, checkpoint: NewestCheckpoint | None) -> SupervisedRun:
    """Run attempts until one ends without a failure, a resize or a switch. Return the run as it was last planned."""
    if run.resizer is not None:
        run.resizer.hosts.check_all(run.interrupts)
    failed = None
    for number in itertools.count():
        # Plan again if workers have joined or left.
        planned = run.prepared
        if run.resizer is not None:
            run = dataclasses.replace(run, prepared=run.resizer.resized(run.prepared, checkpoint, run.interrupts))
        may_be_lost = checkpoint and checkpoint.path == SNAPSHOT and run.prepared is not planned
        if may_be_lost and checkpoint != find_restart_point(run):  # waiting for hosts and planning can take long
            checkpoint = roll_back(run, "another host was lost with its part of the snapshot")

        # Start the processes, and wait until they have exited.
        if number and checkpoint and run.prepared.facts.findings.unsaved:
            text = f"The restart may change the result. {first_sentences(run.prepared.facts.findings.unsaved, 2)}"
            run.log.emit("warning", text=with_page(text, "resume"))
        run.replays.begin_attempt(run.prepared, is_restart=number > 0)
        run.switcher.begin_attempt(run.prepared)
        attempt = Attempt(run, number, checkpoint, failed_s=failed.at_s if failed else None)
        failed = attempt.supervise()

        # Choose the snapshot or checkpoint for the next attempt, if there is to be one.
        if failed is not None and failed.culprit.broken_check:
            if not abandon_check(run, failed.culprit, first_step=checkpoint.step if checkpoint else 0):
                break
            run.saver.begin_restart()
            checkpoint = roll_back(run, "a check raised an error and is now skipped")
        elif failed is not None and run.saver.skip_damaged(checkpoint, failed.culprit):
            run.saver.begin_restart()
            checkpoint = roll_back(run, "the checkpoint is damaged")
            if run.interrupts.count:
                raise Interrupted(f"Stopped before the first step. Resume with: {run.resume_command}")
            if checkpoint is not None:
                adopt_older_checkpoint(run, checkpoint)
        elif failed is not None:
            run, checkpoint = restart_after(run, failed, checkpoint)
        elif run.switcher.has_stopped and not run.is_over:
            run, checkpoint = switch(run, number)
        elif attempt.is_restarting and not run.is_over:
            checkpoint = find_restart_point(run)
        else:
            break
    return run


def switch(run: SupervisedRun, number: int) -> tuple[SupervisedRun, NewestCheckpoint | None]:
    """Return the run and the checkpoint for another attempt, after attempt ``number`` has stopped for a switch."""
    step = run.log.totals.step
    checkpoint = find_restart_point(run)
    if checkpoint is not None and checkpoint.step == step:
        run = with_plan(run, run.switcher.switched(checkpoint))
        log_preflight_checks(run.prepared, run.log)
        checkpoint = find_restart_point(run)  # a preflight can take long
    if checkpoint is None or checkpoint.step < step:
        checkpoint = roll_back(run, "a host was lost with its part of the snapshot")
    if run.interrupts.count:
        raise Interrupted(f"Stopped at step {step} during a switch. Resume with: {run.resume_command}")
    if number == run.attempt_with_faults:  # the injected faults are still to come
        run = dataclasses.replace(run, attempt_with_faults=number + 1)
    return run, checkpoint


def restart_after(
    run: SupervisedRun, failed: FailedAttempt, checkpoint: NewestCheckpoint | None
) -> tuple[SupervisedRun, NewestCheckpoint | None]:
    """Return the run and the checkpoint for another attempt, after one that began at ``checkpoint`` has failed."""
    failure = failed.culprit
    if failure.kind == OtherLosses.__name__:
        return run, repeat_again(run)
    if not (run.interrupts.count or run.replays.bad_step) and run.switcher.blames_switch(failure):
        checkpoint = find_restart_point(run)
        prepared = run.switcher.undone(checkpoint.step if checkpoint else 0)
        return restart_with_plan(run, prepared, f"{failure.process_name} failed after a switch")
    may_give_way = is_new_layout(run, checkpoint)
    if may_give_way and may_be_layouts_fault(run.prepared.config, failure):
        return restart_in_next_layout(run, failure)
    if failure.kind == LostState.__name__:
        raise lost_state_error(failure.message, run.resume_command)
    log_failure(failed, run.log)
    if fitted := restart_fitted(run, failed):
        return fitted
    if may_give_way and failure.is_out_of_memory:
        return restart_in_next_layout(run, failure)
    return run, prepare_restart(run, failed)


def repeat_again(run: SupervisedRun) -> NewestCheckpoint | None:
    """Restart after repeated steps had other losses. Raise LostState if that has happened twice in the same way."""
    if difference := run.replays.confirmed_difference():
        raise lost_state_error(difference, run.resume_command)
    if run.interrupts.count:
        raise Interrupted(f"Stopped without a new checkpoint. Resume with: {run.resume_command}")
    run.saver.begin_restart()
    reason = "the loss is random" if run.replays.is_random else "checking why a repeated step had another loss"
    return roll_back(run, reason)


def is_new_layout(run: SupervisedRun, checkpoint: NewestCheckpoint | None) -> bool:
    """Return True if the run has chosen its layout in this launch, and has not completed a step in it."""
    has_trained = run.log.totals.step > (checkpoint.step if checkpoint else 0)
    is_saved = checkpoint is not None and checkpoint.pattern == run.prepared.config.pattern
    may_restart = not (run.interrupts.count or run.session.change)
    return run.prepared.plan.decision is not None and may_restart and not (has_trained or is_saved)


def restart_in_next_layout(run: SupervisedRun, failure: Failure) -> tuple[SupervisedRun, NewestCheckpoint | None]:
    prepared = in_next_layout(run, failure, find_restart_point(run))
    run.broken_checks.clear()
    run, checkpoint = restart_with_plan(run, prepared, "the chosen layout failed before its first step")

    # The injected faults are still to come, unless one was due in the step that has failed.
    failed_step = checkpoint.step + 1 if checkpoint else 1
    if all(fault.get("step") != failed_step for fault in run.prepared.config.faults):
        run = dataclasses.replace(run, attempt_with_faults=run.attempt_with_faults + 1)
    return run, checkpoint


def abandon_check(run: SupervisedRun, failure: Failure, first_step: int) -> bool:
    """Record the check that has ended an attempt as not checked. Return True if the run needs another attempt."""
    check = failure.broken_check
    why = failure.why_broken
    run.broken_checks[check] = why
    Verifier(run.log.emit).skipped(Check(check), why)

    # An attempt records its witness after its last checkpoint and evaluation.
    totals = run.log.totals
    if check == Check.WITNESS_LOSS and totals.step > first_step and run.is_over:
        if totals.step < run.prepared.total_steps and not totals.ended_early:
            run.log.emit("stopped", reason="asked to")
        return False
    if run.interrupts.count:
        raise Interrupted(f"Stopped without a new checkpoint. Resume with: {run.resume_command}")
    return True


def adopt_older_checkpoint(run: SupervisedRun, checkpoint: NewestCheckpoint) -> None:
    """Repeat the part of the plan that depends on the pattern and the size that saved the checkpoint."""
    check_pattern_switch(checkpoint, run.prepared.pattern)
    run.session.sources = {**read_pattern_sources(checkpoint.pattern), **run.session.sources}
    for note in resume_notes(checkpoint, run.prepared.config):
        run.log.emit("warning", text=with_page(note, "resume"))


def restart_fitted(run: SupervisedRun, failed: FailedAttempt) -> tuple[SupervisedRun, NewestCheckpoint | None] | None:
    """Prepare a restart with settings that need less memory. Return None to leave it to the failure policy."""
    failure = failed.culprit
    if run.interrupts.count:
        return None
    if is_caused_by_fit(run.prepared, failure) and not run.replays.bad_step:
        prepared = run.refitter.replace_remedy(run.prepared, failure, find_restart_point(run))
        if prepared is None:
            return None
        reason = f"{failure.process_name} failed with the settings that were chosen to save memory"
    elif failure.kind == ChangedLoss.__name__:
        prepared = run.refitter.undo_division(run.prepared, failure, find_restart_point(run))
        if prepared is None:
            return None
        reason = "the micro-batches that Weft had chosen changed the loss"
    elif run.refitter.has_remedy(run.prepared, failure):
        prepared = run.refitter.refit(run.prepared, failure, find_restart_point(run))
        if prepared is None and not run.prepared.pattern.capabilities.is_elastic:
            return None  # an elastic run would otherwise have continued without the worker
        run.limit.restarted += 1
        reason = f"{failure.process_name} ran out of memory"
    else:
        return None

    if prepared is not None:
        run.broken_checks.pop(Check.DIVIDED_BATCH, None)  # it may have met the same lack of memory
    return restart_with_plan(run, prepared, reason)


def restart_with_plan(
    run: SupervisedRun, prepared: Prepared | None, reason: str
) -> tuple[SupervisedRun, NewestCheckpoint | None]:
    """Adopt the new plan, if there is one, and roll back. Return the run and the checkpoint for the next attempt."""
    if prepared is not None:
        run = with_plan(run, prepared)
    run.saver.begin_restart()  # a host may have been lost during planning, which can take long
    checkpoint = roll_back(run, reason)
    log_preflight_checks(run.prepared, run.log)
    return run, checkpoint


def with_plan(run: SupervisedRun, prepared: Prepared) -> SupervisedRun:
    if run.resizer is not None:
        run.resizer.adopt(prepared)
    return dataclasses.replace(run, prepared=prepared)


def prepare_restart(run: SupervisedRun, failed: FailedAttempt) -> NewestCheckpoint | None:
    """Prepare a restart after a failed attempt, and return the snapshot or checkpoint to resume from.

    Raises MemberFailed if the run cannot be restarted.
    """
    totals = run.log.totals
    resizer = run.resizer
    workers = run.prepared.config.available_workers
    run.saver.begin_restart()

    # Replay or skip a non-finite step.
    reason = run.replays.reason_to_restart(run.limit, run.saver.newest_step())
    if reason and not run.interrupts.count:
        run.limit.restarted += 1
        return roll_back(run, reason)

    # Missing data on another host is a mistake in the setup, which a restart cannot fix.
    first = failed.culprit
    if first.host and first.kind in ("DataError", "FileNotFoundError") and not (totals.step or run.saver.newest_step()):
        run.folder.began = False  # as if the preflight, which runs on only one host, had failed
        raise DataError(
            f"On host {first.host}: {first.message.rstrip('.')}. Weft copies only the code, so every host needs "
            "the data at the same path."
        )

    # Ask the failure policy whether to restart, shrink or end the run.
    decision = run.limit.decide(
        failed.culprit,
        step=run.saver.newest_step(),
        session=run.session,
        uses_gpus=run.prepared.facts.machines.device == "cuda",
        fits=lambda most: resizer is not None and resizer.largest(most),
        is_stopping=run.interrupts.count > 0,
    )
    if decision.action == "end":
        with contextlib.suppress(CheckpointError):
            run.saver.flush()  # before the error, which names the latest checkpoint
        diagnosis = "" if run.replays.bad_step else run.refitter.give_up(run.prepared, first)
        diagnosis = "\n".join(filter(None, [diagnosis, blame_layout(run.prepared.config, first)]))
        raise error_of(failed, decision.reason, run.folder, totals.step, diagnosis)
    if resizer is not None and decision.action == "shrink" and decision.unit == "worker":
        resizer.lose_worker(workers, decision.reason)

    run.saver.failures += 1
    return roll_back(run, decision.reason)


def find_restart_point(run: SupervisedRun) -> NewestCheckpoint | None:
    """Begin a restart, and return the newest snapshot or checkpoint that has not been lost with a host."""
    run.saver.begin_restart()
    return run.saver.newest()


def roll_back(run: SupervisedRun, reason: str) -> NewestCheckpoint | None:
    """Return the newest snapshot or checkpoint, and report that the run restarts from it."""
    totals = run.log.totals
    checkpoint = run.saver.newest()
    step = checkpoint.step if checkpoint else 0
    if run.join_server is not None:
        run.join_server.withdraw(EndNotice(f"the run is restarting from step {step}", again=True))
    lost = max(0, totals.step - step)
    totals.rewind(step)
    run.log.emit("restarted", attempt=run.limit.restarted, from_step=step, lost_steps=lost, reason=reason)
    return checkpoint


def replace_lost_best(folder: RunFolder, log: RunLog) -> None:
    """Warn if the best model never reached the disk, and report the best one that did."""
    step = log.totals.latest_values.get("best", {}).get("step")
    if not step or folder.claims or step in map(step_of, list_checkpoints(folder.checkpoints)):
        return
    text = f"The best model, of step {step}, is lost: the run folder has no checkpoint of it."
    log.emit("warning", text=with_page(text, "best_and_early"))
    path = stored_best(folder.checkpoints)
    if path is not None:
        log.emit("best", **msgspec.to_builtins(Scores.saved_in(read_encoded_manifest(path).meta).best))


def check_finished(run: SupervisedRun) -> None:
    """Raise an error if the run ended before its last step for a reason other than early stopping.

    The error is Paused for a planned pause, Interrupted if the user stopped the run, and MemberFailed otherwise.
    """
    step = run.log.totals.step
    total = run.prepared.total_steps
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


def pause_step(part: float | None, prepared: Prepared, done: int) -> int:
    """Return the step at which to pause the run, or 0 if it should not pause.

    The requested point is rounded to a step at which the pattern can pause without affecting training.

    Args:
        part: The fraction of the run after which to pause, or None for no pause.
        done: The number of steps already completed. The pause always comes after this step.
    """
    every = prepared.pattern.recovery.pause_period(prepared.facts, prepared.config) or prepared.saving.every
    if part is None or not every:
        return 0
    step = every * max(round(part * prepared.total_steps / every), done // every + 1)
    return step if step < prepared.total_steps else 0
