"""Uses repeated steps to tell hardware faults from bad batches, and to verify that a restart lost no state."""

from __future__ import annotations

from collections import Counter
from itertools import takewhile
from operator import attrgetter
from typing import Any

import msgspec

from weft.clusters.base import Session
from weft.config import Config
from weft.driver.planning.prepare import Prepared
from weft.driver.restart_limit import RestartLimit
from weft.engine.tolerances import compare_repeated_loss, describe_unclear_loss, least_precise, rounding_of_repeat
from weft.events import Event, losses_of
from weft.job.spec import RepeatedSteps
from weft.report.logged_losses import KEPT_STEPS, LoggedLosses
from weft.report.run_log import RunLog
from weft.utils.manual_pages import with_page
from weft.utils.run_record import UPGRADE
from weft.verification import Check, Verifier

GUARDED_STEPS = 1000  # every worker is sent their losses
CONFIRMATION = 1000  # the factor by which two repeats must be closer to each other than to the logged loss
MAX_REPLAYS = 5  # from one snapshot, in case every replay fails at another step
#: The settings that may change the losses of repeated steps.
numeric_settings = attrgetter("workers", "pattern", "pattern_options", "device", "save_every", "eval_every")


class Replays:
    """Decides whether to replay or skip a non-finite step, and compares repeated steps with their logged losses.

    ``config`` holds the settings with which the steps in the log were trained.
    """

    def __init__(self, log: RunLog, session: Session, config: Config) -> None:
        self.log = log
        self.session = session
        self.config = config
        self.skipped = list(config.skipped_steps)
        self.suspects: dict[int, str] = {}  # the affected workers of each step whose replay is pending
        self.counts = Counter[int]()  # the replays from each saved step
        self.repeats: RepeatedSteps | None = None  # for the current attempt
        self.other_losses: list[dict[int, float]] = []  # those of each attempt that has differed from the log
        self.is_random = False  # two repeats of a step have differed from each other
        log.listeners.append(self.on_event)

    def begin_attempt(self, prepared: Prepared, is_restart: bool) -> None:
        """Record the steps to skip, and choose the losses that the attempt must reproduce."""
        config = prepared.config
        totals = self.log.totals
        if config.skipped_steps != self.skipped:
            config.skipped_steps[:] = self.skipped
            self.log.folder.write_config(config)

        # Other processors and parallel kernels round differently, and training soon amplifies the difference.
        is_repeatable = self.session.is_local and prepared.facts.machines.device == "cpu" and config.threads == 1
        self.is_exact = is_repeatable and (is_restart or totals.logged.is_disputed)
        dtypes = [prepared.pattern.step_options.autocast_dtype, *(param.dtype for param in prepared.facts.model.params)]
        if prepared.facts.machines.device == "cuda" and "float32" in dtypes:
            dtypes.append("float16")  # TF32 has the same precision
        self.dtype = least_precise(dtypes)
        self.logged = totals.logged.after(totals.step, KEPT_STEPS if self.is_exact else 2)
        totals.logged = LoggedLosses()
        self.first_step = totals.step
        self.verifier = Verifier(self._emit_finding)
        is_upgraded = not is_restart and prepared.changes is not None and UPGRADE in prepared.changes.hyperparameters
        if (
            numeric_settings(config) != numeric_settings(self.config)
            or is_upgraded
            or "auto" in (config.balance, self.config.balance)
            or not prepared.pattern.recovery.is_reproducible  # this includes differential privacy
            or prepared.pattern.workload.has_remote_data
        ):
            if totals.step + 1 in self.logged.of_batch:
                self.verifier.skipped(Check.REPEATED_LOSSES, "The settings have changed, or are not reproducible.")
            self.logged = LoggedLosses()
        if self.is_random:
            self.verifier.skipped(Check.REPEATED_LOSSES, "The loss differs each time that a step is repeated.")
            self.logged = LoggedLosses()
        self.expected = dict(self.logged.of_batch)
        self.repeats = self._guarded_steps(prepared)
        self.config = config
        self.can_skip = prepared.pattern.recovery.skips_bad_steps
        self.bad_step = 0  # the non-finite step that ends this attempt

    def _guarded_steps(self, prepared: Prepared) -> RepeatedSteps | None:
        """Return the losses that the leader compares before it saves, or None if a difference gives only a warning."""
        first = self.first_step + 1
        logged = self.logged.of_leader or self.logged.of_batch
        losses = [logged[step] for step in takewhile(logged.__contains__, range(first, first + GUARDED_STEPS))]
        is_replay = bool(self.suspects or self.skipped)  # faulty hardware may have caused the logged losses
        may_have_lost_worker = prepared.pattern.capabilities.is_elastic  # the logged steps continued without it
        if is_replay or may_have_lost_worker or not (losses and self.first_step and prepared.facts.has_repeatable_loss):
            return None
        return RepeatedSteps(first, losses, rounding_of_repeat(self.is_exact, self.dtype))

    def on_other_losses(self, losses: list[tuple[int, float]]) -> None:
        self.other_losses.append(dict(losses))

    def confirmed_difference(self) -> str:
        """Judge the attempt that has ended with ``OtherLosses``. Return the difference if a second repeat confirms it.

        A loss that is random, or a fault of the hardware, differs from one repeat to the next. Lost state does not.
        """
        self.log.totals.logged = self.logged
        *earlier, losses = self.other_losses
        step = min(losses)
        if not earlier:
            return ""
        first = earlier[-1]
        before = (self.logged.of_leader or self.logged.of_batch)[step]
        is_close = step == min(first) and CONFIRMATION * abs(losses[step] - first[step]) <= abs(losses[step] - before)
        pairs = [(loss, first[each]) for each, loss in losses.items() if each in first]
        if is_close and all(compare_repeated_loss(*pair, False, self.dtype) != "different" for pair in pairs):
            disputed = msgspec.structs.replace(self.logged.after(self.first_step, GUARDED_STEPS), is_disputed=True)
            self.log.emit("lost_state", logged=msgspec.to_builtins(disputed, str_keys=True))
            return describe_difference(step, losses[step], before)
        self.is_random = True
        return ""

    def on_event(self, event: Event) -> None:
        if event.kind == "bad_step":
            self.bad_step = event.values["step"]
            self.workers = " or ".join(map(self._name, event.values["ranks"]))
        # The leader does not report a step that differs until its verdict, but the other workers do.
        is_compared = self.repeats is None or event.kind == "loss" or event.member == self.log.totals.lead
        for step, loss in losses_of(event):
            if is_compared and step in self.expected:
                self._compare(step, loss, self.expected.pop(step))
            self._confirm(step - 1)  # a bad step may be noticed only in the next one
        if event.kind == "saved":
            self._confirm(event.step)

    def _compare(self, step: int, loss: float, before: float) -> None:
        outcome = compare_repeated_loss(loss, before, self.is_exact, self.dtype)
        if outcome == "unclear":
            self.verifier.skipped(Check.REPEATED_LOSSES, describe_unclear_loss(step, loss, before))
        elif outcome == "different":
            self.expected.clear()
            self.verifier.mismatch(Check.REPEATED_LOSSES, describe_difference(step, loss, before))
        else:
            self.verifier.passed(Check.REPEATED_LOSSES)

    def _emit_finding(self, kind: str, **values: Any) -> None:
        """Log a finding at the step that the attempt began with, so that it counts for every later checkpoint."""
        self.log.on_event(Event(kind=kind, role="driver", step=self.first_step, values=values))

    def reason_to_restart(self, limit: RestartLimit, saved_step: int) -> str:
        """Return why the run restarts from ``saved_step`` after a bad step, or "" to leave it to the failure policy."""
        step = self.bad_step
        config = self.config
        may_restart = limit.recovers or config.skip_bad_steps
        if config.restarts is not None:
            may_restart = limit.restarted < config.restarts
        if not (step and may_restart) or self.counts[saved_step] >= MAX_REPLAYS:
            return ""

        if not self.suspects.pop(step, ""):
            self.suspects[step] = self.workers
            self.counts[saved_step] += 1
            if saved_step >= step:  # under ps, another worker may have repeated the batch already
                self._confirm(step)
            return f"replaying step {step}, which was non-finite"
        text = f"Step {step} was non-finite in its replay too."
        if len(self.skipped) >= config.skip_bad_steps:
            if self.can_skip:
                text += f" To skip it, resume with --skip-bad-steps {len(self.skipped) + 1}."
            self.log.emit("warning", text=with_page(text, "bad_steps"))
            return ""
        self.skipped.append(step)
        self.counts.clear()
        warning = f"{text} It is skipped ({len(self.skipped)} of at most {config.skip_bad_steps})."
        self.log.emit("warning", text=with_page(warning, "bad_steps"))
        return f"skipping step {step}"

    def _confirm(self, step: int) -> None:
        """Report a hardware fault if ``step``, which is now known to be finite, was not finite before."""
        if step in self.suspects:
            text = (
                f"Step {step} was finite in its replay, which indicates a probable hardware fault on "
                f"{self.suspects.pop(step)}. Test that hardware if this happens again."
            )
            self.log.emit("warning", text=with_page(text, "bad_steps"))

    def _name(self, rank: int) -> str:
        hosts = self.session.host_names
        return f"worker {rank} on {hosts[rank]}" if hosts else f"worker {rank}"


def describe_difference(step: int, loss: float, before: float) -> str:
    return (
        f"Step {step} was repeated with a loss of {loss:.10g} instead of {before:.10g}, so the result may differ from "
        "an undisturbed run. Possible causes are state that no checkpoint holds (in a Dataset, an iterator or a global "
        "variable), changed code or data, or faulty hardware."
    )
