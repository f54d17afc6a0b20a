"""Plans a run again with other settings after a worker has run out of memory, and undoes those that do harm."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from weft.clusters.base import Session
from weft.driver.newest_checkpoint import NewestCheckpoint
from weft.driver.planning.choices import Choices
from weft.driver.planning.fitting.fitter import Fitter, flags_of
from weft.driver.planning.fitting.policy import Remedy, growth_per_step
from weft.driver.planning.fitting.situation import Fit, Shortfall, with_values
from weft.driver.planning.prepare import Prepared, inspect_and_choose, plan
from weft.driver.planning.replanning import needing_all_hosts
from weft.driver.restart_limit import RestartLimit
from weft.errors import MemberFailed, WeftError
from weft.job.fitted_settings import fitted_values, without_fitted
from weft.patterns.registry import pattern_of
from weft.report.exporters import SilentObserver
from weft.report.run_log import RunLog
from weft.resilience.failure_policy import ChangedLoss, Failure
from weft.storage.run_folder import PLAN
from weft.utils.manual_pages import with_page

FITTING_STEPS = 2  # the second step is the first that holds the activations and the optimizer state together
SUSPECTS: tuple[Remedy, ...] = ("offload", "shard", "recompute", "divide", "eval_batch")  # the most intrusive first


class Refitter:
    """Applies the ``Fitter`` during training, and records its changes in the run folder."""

    def __init__(self, prepared: Prepared, session: Session, log: RunLog, limit: RestartLimit) -> None:
        self.session = session
        self.log = log
        self.limit = limit
        self.fitter = Fitter(session)
        self._helpful = prepared  # the run without the changes that have yet to help
        self._point = (-1, "")  # the step and the phase of the latest failure
        self._repeated: Fit | None = None  # the one that has had a second try

    def has_remedy(self, prepared: Prepared, failure: Failure) -> bool:
        """Return True if other settings may prevent ``failure``, and the run may restart with them."""
        if not failure.is_out_of_memory:
            return False
        step, phase = self._point
        has_advanced = failure.step > step or (failure.step == step and failure.phase != phase)
        is_resized = prepared.config.workers != self._helpful.config.workers
        if is_resized or (has_advanced and not growth_per_step(failure.held_bytes)):
            self.fitter.repeats = 0
            self._helpful = prepared
        self._point = (max(step, failure.step), failure.phase)
        self.fitter.has_trained |= len(failure.held_bytes) >= FITTING_STEPS

        change = self.fitter.propose(shortfall_of(prepared, failure))
        limit = self.limit
        return change is not None and (limit.restarts is None or limit.restarted < limit.restarts)

    def refit(self, prepared: Prepared, failure: Failure, checkpoint: NewestCheckpoint | None) -> Prepared | None:
        """Return the run with settings that need less memory, or None if the preflight accepts none.

        If hosts have come or gone, the run stays as it is, because it must first be resized.
        """
        return self._fit(prepared, shortfall_of(prepared, failure), checkpoint)

    def replace_remedy(
        self, prepared: Prepared, failure: Failure, checkpoint: NewestCheckpoint | None
    ) -> Prepared | None:
        """Reject the remedy that ``is_caused_by_fit`` blames. Return the run with another one, or None.

        An error counts only once it has recurred, so the first one leaves the run as it is.
        """
        assert prepared.fit is not None
        if failure.kind == ChangedLoss.__name__:
            self.fitter.rejected["divide"] = failure.message
        elif self._repeated is not prepared.fit:
            self._repeated = prepared.fit
            return prepared
        else:
            remedy = next(each for each in SUSPECTS if each in prepared.fit.remedies)
            self.fitter.rejected[remedy] = f"The run failed twice with it ({failure.cause.splitlines()[0]})."
        self.fitter.repeats = 0
        return self._fit(prepared, prepared.fit.shortfall, checkpoint)

    def undo_division(
        self, prepared: Prepared, failure: Failure, checkpoint: NewestCheckpoint | None
    ) -> Prepared | None:
        """Return the run without the micro-batches that Weft has chosen, or None if it then does not fit in memory."""
        self.fitter.rejected["divide"] = failure.message
        self.fitter.repeats = 0
        config = replace(without_fitted(prepared.config), check_equivalence=0, tolerance=None)
        if pattern_of(config).workload.chooses_microbatches(config.workers):
            config = replace(with_values(config, {"microbatches": 1}), fitted=[])
        try:
            undone = self._plan(prepared, partial(self.fitter.plan, config, only_plan=False), checkpoint)
        except WeftError as error:
            if not (error.failure and error.failure.is_out_of_memory):
                raise
            return None
        text = f"{failure.message} The run continues without the micro-batches that Weft had chosen."
        self.log.emit("warning", text=with_page(text, "verification"))
        return undone

    def _fit(self, prepared: Prepared, shortfall: Shortfall, checkpoint: NewestCheckpoint | None) -> Prepared | None:
        return self._plan(prepared, partial(self.fitter.fit, shortfall), checkpoint)

    def _plan(
        self, prepared: Prepared, search: Callable[..., Choices | None], checkpoint: NewestCheckpoint | None
    ) -> Prepared | None:
        """Return the run with the settings that ``search``, a method of the fitter, finds."""
        needs_resize = bool(self.session.change)
        if needs_resize:
            return prepared
        choose = partial(
            inspect_and_choose,
            session=self.session,
            observer=SilentObserver(),
            folder=self.log.folder,
            checkpoint=checkpoint,
        )
        try:
            with needing_all_hosts(self.session):
                choices = search(choose, checkpoint)
        except MemberFailed:
            if not self.session.change:
                raise
            return prepared
        if choices is None:
            return None
        fitted = plan(choices, shown={}, notes=[], warnings=[])
        fitted = dataclasses.replace(fitted, changes=prepared.changes, fit=self.fitter.latest)
        self._record(fitted)
        for text in fitted.warnings:
            if text not in prepared.warnings:
                self.log.emit("warning", text=text)
        return fitted

    def give_up(self, prepared: Prepared, failure: Failure) -> str:
        """Undo the changes that have not helped or may have caused ``failure``. Return lines for the error, or ""."""
        config = prepared.config
        if failure.is_out_of_memory:
            if self._helpful is not prepared:
                self._record(self._helpful)
            return self.fitter.explain()
        if not (config.fitted and is_task_error(failure)):
            return ""
        self.log.folder.write_config(without_fitted(config))
        flags = flags_of(config, fitted_values(config))
        text = f"Weft had chosen {flags} to save memory, and has undone that in case it caused this error."
        return f"{text}\n{self.fitter.explain()}" if is_caused_by_fit(prepared, failure) else text

    def _record(self, prepared: Prepared) -> None:
        self.log.folder.write_config(prepared.config)
        self.log.folder.write(PLAN, prepared.plan)


def is_task_error(failure: Failure) -> bool:
    """Return True for an exception that the settings can cause, other than a lack of memory."""
    is_environment = failure.is_setup_error or failure.is_infrastructure or failure.is_secondary
    return bool(failure.kind) and not (failure.is_out_of_memory or is_environment)


def is_caused_by_fit(prepared: Prepared, failure: Failure) -> bool:
    """Return True if new settings have failed before they got past the step for which they were chosen."""
    return prepared.fit is not None and is_task_error(failure) and failure.step <= prepared.fit.step + FITTING_STEPS


def step_on_trial(prepared: Prepared, checkpoint: NewestCheckpoint | None) -> int:
    """Return ``Job.failed_step`` for an attempt that starts from ``checkpoint``."""
    fit = prepared.fit
    if fit is None or "divide" not in fit.remedies:
        return 0
    return fit.step if checkpoint is None or checkpoint.step < fit.step else 0


def shortfall_of(prepared: Prepared, failure: Failure) -> Shortfall:
    config = replace(prepared.config, check_equivalence=0, tolerance=None)
    return Shortfall(config, prepared.facts, failure)
