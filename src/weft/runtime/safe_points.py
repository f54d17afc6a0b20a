"""Evaluates, saves and stops a run at its safe points, which are the moments between two parameter updates."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Any

import msgspec

from weft.comm.link import Link, all_gather_object
from weft.comm.trace_spans import Spans
from weft.engine.context import LeadershipLost, SafePoint
from weft.errors import CommError
from weft.job.spec import Job
from weft.machine.out_of_memory import in_phase
from weft.resilience.scoreboard import Scoreboard, Scores, none_to_nan
from weft.runtime.checkpointing import Saver
from weft.runtime.repeated_losses import RepeatedLosses
from weft.utils.manual_pages import with_page


def drive(
    points: Iterable[SafePoint],
    saver: Saver,
    repeats: RepeatedLosses,
    link: Link,
    board: Scoreboard,
    spans: Spans | None = None,
) -> None:
    """Run a role's training loop, and evaluate, save or stop between its updates as configured.

    Args:
        points: The training loop, which yields after each update.
        repeats: Compares the first losses with those of an earlier attempt.
        link: Connects the processes that save and evaluate together, unless a safe point has its own link.
        board: The scores of the evaluations so far.
        spans: Records the duration of saves and evaluations, if the run is traced.
    """
    reporter = saver.reporter
    reporter.begin(reporter.step)
    handler = SafePointHandler(saver, link, board, spans)
    for point in points:
        if point.is_follower:
            reporter.leads = False
            reporter.add(point)
            continue
        point.stop |= saver.job.pauses(point.version)
        if repeats.holds_back(point, is_last=handler.has_work(point)):
            continue
        handler.report_step(point)

        try:
            ends_early = handler.handle(point)
        except LeadershipLost:
            continue
        except CommError:
            if point.link is None:
                raise
            continue  # the role will notice that its link is broken

        # End or stop the run, if this was its last step.
        is_last = point.ended or point.stop or ends_early
        is_stopped = point.stop and not point.ended
        if reporter.leads and not ends_early:
            if point.why_ended:
                reporter.send("ended_early", reason=point.why_ended)
            if is_stopped:
                reporter.send("stopped", reason="asked to")
        if is_last and point.on_end is not None:
            point.on_end()
        elif is_stopped or ends_early or (not is_last and handler.stops_for_switch(point)):
            return


class SafePointHandler:
    """Reports, evaluates and saves at the safe points of one process. A role may yield the same step several times."""

    def __init__(self, saver: Saver, link: Link, board: Scoreboard, spans: Spans | None) -> None:
        self.saver = saver
        self.reporter = saver.reporter
        self.job = saver.job
        self.link = link
        self.board = board
        self.spans = spans
        self.reported_step = self.reporter.step
        self.handled_step = self.reporter.step  # the last step whose evaluation and save were not interrupted

    def report_step(self, point: SafePoint) -> None:
        if point.leads is not None:
            self.reporter.leads = point.leads
        if point.version > self.reported_step:
            self.reported_step = point.version
            self.reporter.add(point)

    def has_work(self, point: SafePoint) -> bool:
        """Return True if the processes may save or evaluate at ``point``."""
        is_due = is_save_due(point, self.job) or is_evaluation_due(point, self.job) or self.board.counts(point.version)
        return is_due or point.snapshot or point.switch is not None

    def handle(self, point: SafePoint) -> bool:
        """Evaluate, save a checkpoint and take a snapshot, if they are due. Return True if the scores end the run."""
        is_new = point.version > self.handled_step or point.must_save
        ends_early = False
        if self.board.counts(point.version):
            ends_early = self._evaluate_then_save(point, is_new)
        elif is_save_due(point, self.job) or is_evaluation_due(point, self.job):
            self._save_then_evaluate(point, is_new)

        is_last = point.ended or point.stop or ends_early
        if point.snapshot and not (is_last or point.switch):
            self.reporter.flush()  # a restart does not repeat these steps, so they must be reported now
            with self._span("save"):
                self.saver.snapshot(point, self.link, self.board.scores)
        if point.snapshot or is_save_due(point, self.job) or self.board.counts(point.version):
            self.reporter.saved_step = point.version
        self.handled_step = max(self.handled_step, point.version)
        return ends_early

    def stops_for_switch(self, point: SafePoint) -> bool:
        """Answer a request for a switch. Return True if the state is saved, so that the processes can exit."""
        if point.switch is None:
            return False
        self.reporter.handle.is_switch_requested = False
        self.reporter.flush()
        refusal, why_same_layout = point.switch()
        if not refusal:
            with self._span("save"):
                is_saved = self.saver.save_for_switch(point, self.link, self.board.scores)
            refusal = "" if is_saved else "its state could not be saved."
        if self.reporter.leads:
            self.reporter.send("switching", refusal=refusal, why_same_layout=why_same_layout)
        if refusal:
            return False
        with point.witness():
            return True

    def _save_then_evaluate(self, point: SafePoint, is_new: bool) -> None:
        """Save a checkpoint and evaluate, if either is due. This is the usual order."""
        is_last = point.ended or point.stop
        if is_new and is_save_due(point, self.job):
            self.reporter.flush()
            with self._span("save"):
                self.saver.save(point, point.link or self.link, self.board.scores, is_last=is_last)

        with point.witness() if is_new and is_last else contextlib.nullcontext():
            if is_evaluation_due(point, self.job):
                self.reporter.flush()
                with self._span("evaluate"), in_phase("validation"):
                    metrics = point.evaluate()
                if self.reporter.leads and metrics:
                    self.reporter.send("eval", **metrics)

    def _evaluate_then_save(self, point: SafePoint, is_new: bool) -> bool:
        """Evaluate, update the scores, and save a checkpoint if one is needed. Return True if the run stops early.

        This order is used when --keep-best, --stop-early or a scheduler depends on the evaluation, so that the
        checkpoint includes the new scores and scheduler state. At the last step or a stop, a provisional checkpoint
        comes first, from which a resume repeats only the evaluation.
        """
        link = point.link or self.link
        regroups = point.link is not None
        previous = self.board.scores

        # A snapshot would not do, because it is lost if the whole job is killed during the evaluation.
        if is_new and (point.ended or point.stop) and previous.step < point.version:
            self.reporter.flush()
            with self._span("save"):
                self.saver.save(point, link, previous, is_last=True, is_provisional=True)

        scores, is_any_best = self._score(point, link)
        point.scored(scores)
        why_end = self.board.stop_reason(scores)
        is_best = scores.best is not None and scores.best.step == point.version
        is_last = point.ended or point.stop or bool(why_end)

        # Servers receive the scores before the checkpoint is saved, so a newly elected leader saves again.
        is_unsaved = previous.step < point.version or (is_new and not regroups) or point.must_save
        if is_unsaved and (is_any_best or why_end or is_save_due(point, self.job)):
            also_kept = previous.best if regroups else None
            with self._span("save"):
                is_saved = self.saver.save(point, link, scores, also_kept, is_last)
            if is_best and not is_saved:  # the best step must have a checkpoint
                scores = msgspec.structs.replace(scores, best=previous.best)
                is_best = False

        if regroups:  # peers adopt the new scores only after they are reported and saved
            link.barrier()
        self.board.scores = scores
        if self.reporter.leads:
            self._report_outcome(point, scores, is_best, why_end)
        if is_unsaved and is_last:
            with point.witness():
                pass  # the evaluation came before the save
        return bool(why_end)

    def _score(self, point: SafePoint, link: Link) -> tuple[Scores, bool]:
        """Evaluate and report the metrics. Return the new scores, and whether this step is any run folder's best."""
        self.reporter.flush()
        with self._span("evaluate"), in_phase("validation"):
            local_scores = self.board.after(point.version, point.evaluate())
            # All ranks use rank 0's scores, because a task's summarise() may return different values on each.
            # The best checkpoint, however, must be one that this process's run folder has.
            messages = all_gather_object(link, (point.lead_rank, local_scores))
            gathered = msgspec.convert(messages, list[tuple[int, Scores]])
            bests = {lead: gathered[lead][1].best for lead, _ in gathered}
            scores = msgspec.structs.replace(gathered[0][1], best=bests[point.lead_rank])
        if self.reporter.leads:
            self.reporter.send("eval", **none_to_nan(scores.metrics))
        is_any_best = any(best is not None and best.step == point.version for best in bests.values())
        return scores, is_any_best

    def _report_outcome(self, point: SafePoint, scores: Scores, is_best: bool, why_end: str) -> None:
        """Report the best step if it is new or final, and the reason for an early end."""
        is_final = point.ended or bool(why_end)
        keep = self.board.keep
        if scores.best is not None and (is_best or is_final):
            self.reporter.send("best", **msgspec.to_builtins(scores.best))
        elif keep is not None and is_final:
            text = f"There is no best checkpoint, because no monitored evaluation gave a finite {keep.metric}."
            self.reporter.send("warning", text=with_page(text, "best_and_early"))
        if why_end:
            self.reporter.send("ended_early", reason=why_end)

    def _span(self, name: str) -> contextlib.AbstractContextManager[Any]:
        return contextlib.nullcontext() if self.spans is None else self.spans.span(name)


def is_save_due(point: SafePoint, job: Job) -> bool:
    is_periodic = bool(job.saving.every and point.version % job.saving.every == 0)
    return point.ended or point.stop or point.must_save or is_periodic


def is_evaluation_due(point: SafePoint, job: Job) -> bool:
    is_periodic = bool(job.config.eval_every and point.version % job.config.eval_every == 0)
    return point.ended or job.pauses(point.version) or is_periodic
