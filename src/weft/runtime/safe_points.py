"""Evaluates, saves and stops a run at its safe points, which are the moments between two parameter updates."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import msgspec

from weft.comm.link import Link, all_gather_object
from weft.comm.trace_spans import Spans
from weft.engine.context import LeadershipLost, SafePoint
from weft.errors import CommError
from weft.job.spec import Job
from weft.resilience.scoreboard import Scoreboard, Scores, none_to_nan
from weft.runtime.checkpointing import Saver


def drive(points: Any, saver: Saver, link: Link, board: Scoreboard, spans: Spans | None = None) -> None:
    """Run a role's training loop by iterating ``points``, and evaluate, save or stop between updates as configured."""
    reporter = saver.reporter
    job = saver.job
    span = spans.span if spans is not None else lambda name: contextlib.nullcontext()
    reporter.begin(reporter.step)
    reported = handled = reporter.step  # the last step that was reported, and the last that was fully handled
    for point in points:
        if point.is_follower:
            reporter.leads = False
            reporter.add(point)
            continue
        point.stop |= job.pauses(point.version)
        if point.leads is not None:
            reporter.leads = point.leads
        if point.version > reported:
            reported = point.version
            reporter.add(point)
        is_new = point.version > handled or point.must_save
        ends_early = False
        try:
            if board.counts(point.version):
                ends_early = evaluate_and_score(point, is_new, saver, link, board, span)
            else:
                save_and_evaluate(point, is_new, saver, link, board.scores, span)
            is_last = point.ended or point.stop or ends_early
            if point.snapshot and not is_last:
                reporter.flush()  # a restart does not repeat these steps, so they must be reported now
                reporter.saved_step = point.version
                with span("save"):
                    saver.snapshot(point, link, board.scores)
        except LeadershipLost:
            continue
        except CommError:
            if point.link is None:
                raise
            continue  # the role will notice that its link is broken
        handled = max(handled, point.version)
        is_stopped = point.stop and not point.ended
        if reporter.leads and not ends_early:
            if point.why_ended:
                reporter.send("ended_early", reason=point.why_ended)
            if is_stopped:
                reporter.send("stopped", reason="asked to")
        if is_last and point.on_end is not None:
            point.on_end()
        elif is_stopped or ends_early:
            return


def save_and_evaluate(
    point: SafePoint,
    is_new: bool,
    saver: Saver,
    link: Link,
    scores: Scores,
    span: Callable[[str], contextlib.AbstractContextManager[Any]],
) -> None:
    """Save a checkpoint and evaluate, if either is due at this safe point."""
    link = point.link or link
    reporter = saver.reporter
    job = saver.job
    eval_every = job.config.eval_every
    is_last = point.ended or point.stop
    if is_new and is_save_due(point, job):
        reporter.flush()
        with span("save"):
            saver.save(point, link, scores, is_last=is_last)
    with point.witness() if is_new and is_last else contextlib.nullcontext():
        if point.ended or job.pauses(point.version) or (eval_every and point.version % eval_every == 0):
            reporter.flush()
            with span("evaluate"):
                metrics = point.evaluate()
            if reporter.leads and metrics:
                reporter.send("eval", **metrics)


def is_save_due(point: SafePoint, job: Job) -> bool:
    is_periodic = bool(job.saving.every and point.version % job.saving.every == 0)
    return point.ended or point.stop or point.must_save or is_periodic


def evaluate_and_score(
    point: SafePoint,
    is_new: bool,
    saver: Saver,
    link: Link,
    board: Scoreboard,
    span: Callable[[str], contextlib.AbstractContextManager[Any]],
) -> bool:
    """Evaluate, update the scores, and save a checkpoint if one is needed. Return True if the run stops early.

    This is used when --keep-best, --stop-early or a scheduler depends on the evaluation. The evaluation runs before the
    save, so that the checkpoint includes the new scores and scheduler state.
    """
    link = point.link or link
    before = board.scores
    regroups = point.link is not None
    reporter = saver.reporter
    job = saver.job
    reporter.flush()
    with span("evaluate"):
        own = board.after(point.version, point.evaluate())
        # All ranks use rank 0's scores, because a task's summarise() may return different values on each.
        # The best checkpoint, however, must be one that this process's run folder has.
        gathered = msgspec.convert(all_gather_object(link, (point.lead_rank, own)), list[tuple[int, Scores]])
        bests = {lead: gathered[lead][1].best for lead, _ in gathered}
        scores = msgspec.structs.replace(gathered[0][1], best=bests[point.lead_rank])
    if reporter.leads:
        reporter.send("eval", **none_to_nan(scores.metrics))
    point.scored(scores)
    why_end = board.stop_reason(scores)
    is_best = scores.best is not None and scores.best.step == point.version
    # Servers receive the scores before the checkpoint is saved, so a newly elected leader saves again.
    is_unsaved = before.step < point.version or (is_new and not regroups) or point.must_save
    is_any_best = any(best is not None and best.step == point.version for best in bests.values())
    if is_unsaved and (is_any_best or why_end or is_save_due(point, job)):
        with span("save"):
            is_last = point.ended or point.stop or bool(why_end)
            if not saver.save(point, link, scores, before.best if regroups else None, is_last) and is_best:
                scores, is_best = msgspec.structs.replace(scores, best=before.best), False  # it has no checkpoint
    if regroups:  # peers adopt the new scores only after they are reported and saved
        link.barrier()
    board.scores = scores
    if reporter.leads:
        is_last = point.ended or bool(why_end)
        if scores.best is not None and (is_best or is_last):
            reporter.send("best", **msgspec.to_builtins(scores.best))
        elif board.keep is not None and is_last:
            reporter.send(
                "warning",
                text=f"There is no best checkpoint, because no monitored evaluation gave a finite {board.keep.metric}.",
            )
        if why_end:
            reporter.send("ended_early", reason=why_end)
    if is_unsaved and (point.ended or point.stop or why_end):
        with point.witness():
            pass  # the evaluation came before the save
    return bool(why_end)
