"""Uses repeated steps to tell hardware faults from bad batches, and to verify that a restart lost no state."""

from __future__ import annotations

from collections import Counter
from operator import attrgetter
from typing import Any

from weft.clusters.base import Session
from weft.config import Config
from weft.driver.planning.prepare import Prepared
from weft.driver.restart_limit import RestartLimit
from weft.engine.tolerances import compare_repeated_loss, describe_unclear_loss, least_precise
from weft.events import Event, losses_of
from weft.report.run_log import RunLog
from weft.utils.manual_pages import with_page
from weft.utils.run_record import UPGRADE
from weft.verification import Check, Verifier

KEPT_LOSSES = 100_000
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
        log.listeners.append(self.on_event)

    def begin_attempt(self, prepared: Prepared, is_restart: bool) -> None:
        """Record the steps to skip, and choose the losses that the attempt must reproduce."""
        config = prepared.config
        totals = self.log.totals
        if config.skipped_steps != self.skipped:
            config.skipped_steps[:] = self.skipped
            self.log.folder.write_config(config)

        # Other processors and parallel kernels round differently, and training soon amplifies the difference.
        is_exact = (
            is_restart and self.session.is_local and prepared.facts.machines.device == "cpu" and config.threads == 1
        )
        self.is_exact = is_exact
        dtypes = [prepared.pattern.step_options.autocast_dtype, *(param.dtype for param in prepared.facts.model.params)]
        if prepared.facts.machines.device == "cuda" and "float32" in dtypes:
            dtypes.append("float16")  # TF32 has the same precision
        self.dtype = least_precise(dtypes)
        self.expected = {step: loss for step, loss in totals.logged.items() if is_exact or step <= totals.step + 2}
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
            if totals.step + 1 in self.expected:
                self.verifier.skipped(Check.REPEATED_LOSSES, "The settings have changed, or are not reproducible.")
            self.expected.clear()
        totals.logged.clear()
        self.config = config
        self.can_skip = prepared.pattern.recovery.skips_bad_steps
        self.bad_step = 0  # the non-finite step that ends this attempt

    def on_event(self, event: Event) -> None:
        if event.kind == "bad_step":
            self.bad_step = event.values["step"]
            self.workers = " or ".join(map(self._name, event.values["ranks"]))
        logged = self.log.totals.logged
        for step, loss in losses_of(event):
            logged[step] = loss
            logged.pop(step - KEPT_LOSSES, None)
            if step in self.expected:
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
            self.verifier.mismatch(
                Check.REPEATED_LOSSES,
                f"Step {step} was repeated with a loss of {loss:.10g} instead of {before:.10g}, so the result may "
                "differ from an undisturbed run. Possible causes are state that no checkpoint holds (in a Dataset, an "
                "iterator or a global variable), changed code or data, or faulty hardware.",
            )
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
