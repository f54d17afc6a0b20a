"""Plans a run again with other settings after a worker has run out of memory."""

from __future__ import annotations

import dataclasses
from functools import partial

from msgspec.structs import replace

from weft.clusters.base import Session
from weft.driver.newest_checkpoint import NewestCheckpoint
from weft.driver.planning.fitting.fitter import Fitter, Shortfall
from weft.driver.planning.fitting.policy import growth_per_step
from weft.driver.planning.prepare import Prepared, inspect_and_choose, plan
from weft.driver.restart_limit import RestartLimit
from weft.errors import MemberFailed
from weft.report.exporters import SilentObserver
from weft.report.run_log import RunLog
from weft.resilience.failure_policy import Failure
from weft.storage.run_folder import PLAN

FITTING_STEPS = 2  # the second step is the first that holds the activations and the optimizer state together


class Refitter:
    """Applies the ``Fitter`` during training, and records its changes in the run folder."""

    def __init__(self, prepared: Prepared, session: Session, log: RunLog, limit: RestartLimit) -> None:
        self.session = session
        self.log = log
        self.limit = limit
        self.fitter = Fitter(session)
        self._helpful = prepared  # the run without the changes that have yet to help
        self._point = (-1, "")  # the step and the phase of the latest failure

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
            choices = self.fitter.fit(shortfall_of(prepared, failure), choose, checkpoint)
        except MemberFailed:
            if not self.session.change:
                raise
            return prepared
        if choices is None:
            return None
        fitted = dataclasses.replace(plan(choices, shown={}, notes=[], warnings=[]), changes=prepared.changes)
        self._record(fitted)
        for text in fitted.warnings:
            if text not in prepared.warnings:
                self.log.emit("warning", text=text)
        return fitted

    def give_up(self, prepared: Prepared) -> str:
        """Undo the changes that have not helped, so that they do not slow a resume. Return the diagnosis."""
        if self._helpful is not prepared:
            self._record(self._helpful)
        return self.fitter.explain()

    def _record(self, prepared: Prepared) -> None:
        self.log.folder.write_config(prepared.config)
        self.log.folder.write(PLAN, prepared.plan)


def shortfall_of(prepared: Prepared, failure: Failure) -> Shortfall:
    config = replace(prepared.config, check_equivalence=0, tolerance=None)
    return Shortfall(config, prepared.facts, failure)
