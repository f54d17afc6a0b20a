"""The preflight's checks. Each one decides whether it concerns the run, and then calls a probe.

To add a check, subclass ``Check`` and put an instance in one of the lists at the end of this module.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from functools import cached_property, partial

from weft.engine.model.parameters import hooked_parameter, max_norm_warning
from weft.engine.preflight.data import probe_source
from weft.engine.preflight.model import probe_state_loading
from weft.engine.preflight.outcome import Cause, Failed, Inconclusive, Outcome, finding_of, shows_coupling
from weft.engine.preflight.phases.state import Trial
from weft.engine.preflight.probes.batch_state import probe_batch_state
from weft.engine.preflight.probes.buffer_averaging import probe_buffer_averaging, probe_microbatch_buffers
from weft.engine.preflight.probes.coupling import probe_single_examples
from weft.engine.preflight.probes.global_batch import probe_gathered_loss
from weft.engine.preflight.probes.gradient_averaging import probe_gradient_averaging
from weft.engine.preflight.probes.loss import MAX_PROBE, LoadBatch, probe_loss_weighting
from weft.engine.preflight.probes.metrics import probe_metrics
from weft.engine.preflight.probes.private_data import ProbeLoader
from weft.engine.preflight.probes.written_parameters import probe_parameter_writes
from weft.engine.preflight.trial_step import probe_repeated_writes

RANDOM_BATCHES = Inconclusive("building a batch samples random numbers")


class Check(ABC):
    """A question about a task that has passed its trial step."""

    def applies(self, trial: Trial, runner: CheckRunner) -> bool:
        """Return True if this run needs the answer."""
        return True

    @abstractmethod
    def run(self, trial: Trial, runner: CheckRunner) -> Outcome:
        """Probe the task."""


class CheckRunner:
    """Runs checks, and holds the inputs that they share.

    Attributes:
        outcomes: The outcome of each check that has run.
        source: Loads training batches, and the number of examples to choose from.
        is_thorough: Whether to run the slow checks that only lead to warnings.
        limit: The most examples that may be trained on at once.
        is_slow: Whether each example takes so long that the probes should use fewer.
        is_split: Whether the run computes the loss on parts of a batch, or on clients, which are weighted likewise.
        chooses_sizes: Whether Weft, and not the user, chooses the sizes of those parts.
        has_random_batches: Whether a batch differs from its parts, whatever the loss is.
    """

    def __init__(self, trial: Trial) -> None:
        workload = trial.pattern.workload
        config = trial.config
        self.trial = trial
        self.outcomes: dict[type[Check], Outcome] = {}
        self.is_grouped = trial.grouping.grouping is not None
        self.is_split = self.is_grouped or workload.splits_batches(config.workers) or workload.is_federated
        self.chooses_sizes = workload.chooses_microbatches(config.workers) or config.balance == "auto"
        if trial.is_private:
            # The privacy guarantee relies on the checks, so a small batch or a slow model does not weaken them.
            self.source = probe_source(trial.data, self.repeatable_loader)
            self.is_thorough = True
            self.limit = MAX_PROBE
            self.is_slow = False
            self.has_random_batches = self.repeatable_loader.is_random()
        else:
            self.source = probe_source(trial.data, trial.batches)
            self.is_thorough = not trial.request.is_checked
            self.limit = trial.microbatch
            self.is_slow = trial.threads.is_slow
            self.has_random_batches = self.is_grouped and trial.loading.is_batch_random

    def run(self, checks: Iterable[Check]) -> list[str]:
        """Run the ``checks`` that apply, in order. Record their outcomes, and return their findings."""
        findings = []
        for check in checks:
            if check.applies(self.trial, self):
                outcome = check.run(self.trial, self)
                self.outcomes[type(check)] = outcome
                if isinstance(outcome, Failed):
                    findings.append(outcome.finding)
        return findings

    @cached_property
    def repeatable_loader(self) -> ProbeLoader:
        """A loader without random augmentations, which would mislead the probes of the loss."""
        trial = self.trial
        return ProbeLoader(trial.data.train, trial.task, trial.device, trial.casting)

    @property
    def loss_source(self) -> tuple[LoadBatch, int]:
        """The ``source`` for the probes of the loss."""
        loading = self.trial.loading
        if self.chooses_sizes or self.is_grouped or loading.saves_state or loading.unsaved:
            return probe_source(self.trial.data, self.repeatable_loader)
        return self.source

    @property
    def probes_split_loss(self) -> bool:
        """Whether to compare the loss of a batch with the losses of its independent parts."""
        is_needed = self.is_thorough or self.chooses_sizes or self.is_grouped
        return is_needed and self.is_split and not self.trial.loss_gathers

    def loss_failure(self) -> Failed | None:
        """Return the most specific failure of the ``LOSS_CHECKS`` so far. One mistake often fails several of them."""
        gradient = self.outcomes.get(GradientAveraging)
        if isinstance(gradient, Failed) and gradient.cause is Cause.ROUTERS:  # the weights may be wrong as well
            about_weights = finding_of(self.outcomes.get(LossWeighting))
            return Failed(f"{gradient.finding} {about_weights}".rstrip(), Cause.ROUTERS)
        for kind in (GatheredLoss, SingleExamples, LossWeighting, GradientAveraging):
            outcome = self.outcomes.get(kind)
            if isinstance(outcome, Failed):
                return outcome
        return None


class GatheredLoss(Check):
    """A loss that calls ``weft.gather`` is the same on several workers as on one."""

    def applies(self, trial: Trial, runner: CheckRunner) -> bool:
        return trial.loss_gathers and runner.is_thorough and trial.num_local_batches > 1

    def run(self, trial: Trial, runner: CheckRunner) -> Outcome:
        return probe_gathered_loss(trial.task, trial.model, *runner.source)


class LossWeighting(Check):
    """A batch's loss is the weighted mean of its parts' losses."""

    def applies(self, trial: Trial, runner: CheckRunner) -> bool:
        return runner.probes_split_loss

    def run(self, trial: Trial, runner: CheckRunner) -> Outcome:
        if runner.has_random_batches:
            return RANDOM_BATCHES
        autocast = trial.pattern.step_options.uses_autocast
        return probe_loss_weighting(
            trial.task, trial.model, *runner.loss_source, trial.data.train, runner.limit, autocast, runner.is_slow
        )


class GradientAveraging(Check):
    """A batch's gradient is the weighted mean of its parts' gradients."""

    def applies(self, trial: Trial, runner: CheckRunner) -> bool:
        return runner.probes_split_loss

    def run(self, trial: Trial, runner: CheckRunner) -> Outcome:
        if runner.has_random_batches:
            return RANDOM_BATCHES
        if trial.step.side_effects.writes_parameter:
            return Inconclusive("the loss writes to a parameter")
        if hooked_parameter(trial.model):
            return Inconclusive("a parameter has a gradient hook")
        return probe_gradient_averaging(
            trial.task, trial.model, *runner.loss_source, trial.step.changed_attributes, runner.limit
        )


class SingleExamples(Check):
    """An example has a loss on its own, so Weft may choose small parts."""

    def applies(self, trial: Trial, runner: CheckRunner) -> bool:
        return runner.probes_split_loss and runner.chooses_sizes and not shows_coupling(runner.loss_failure())

    def run(self, trial: Trial, runner: CheckRunner) -> Outcome:
        if runner.has_random_batches:
            return RANDOM_BATCHES
        return probe_single_examples(trial.task, trial.model, *runner.loss_source)


class MetricSums(Check):
    """The workers' metrics can be combined."""

    def applies(self, trial: Trial, runner: CheckRunner) -> bool:
        return runner.is_thorough and not trial.is_single and not trial.gathers

    def run(self, trial: Trial, runner: CheckRunner) -> Outcome:
        return probe_metrics(trial.task, trial.model, trial.validation, trial.evaluation, runner.limit)


class BatchState(Check):
    """No plain attribute carries batch statistics between steps."""

    def applies(self, trial: Trial, runner: CheckRunner) -> bool:
        return trial.num_local_batches > 1 and not trial.loss_gathers

    def run(self, trial: Trial, runner: CheckRunner) -> Outcome:
        return probe_batch_state(trial.task, trial.model, *runner.source, trial.step.changed_attributes, runner.limit)


class BufferAveraging(Check):
    """The mean of the workers' buffers is the buffer of a single process."""

    def applies(self, trial: Trial, runner: CheckRunner) -> bool:
        return trial.num_local_batches > 1 and not trial.loss_gathers

    def run(self, trial: Trial, runner: CheckRunner) -> Outcome:
        return probe_buffer_averaging(trial.task, trial.model, *runner.source, trial.written_buffers, runner.limit)


class MicrobatchBuffers(Check):
    """No buffer depends on the number of micro-batches."""

    def run(self, trial: Trial, runner: CheckRunner) -> Outcome:
        return probe_microbatch_buffers(trial.task, trial.model, *runner.source, trial.written_buffers, runner.limit)


class RepeatedWrites(Check):
    """No attribute changes on every call of the loss."""

    def applies(self, trial: Trial, runner: CheckRunner) -> bool:
        return bool(trial.step.loss_writes)

    def run(self, trial: Trial, runner: CheckRunner) -> Outcome:
        return probe_repeated_writes(trial.task, trial.model, partial(trial.batch_of, trial.microbatch, from_end=True))


class ParameterWrites(Check):
    """What the loss writes to a parameter is the same on all workers."""

    def applies(self, trial: Trial, runner: CheckRunner) -> bool:
        if not trial.step.side_effects.changes_parameter or trial.num_local_batches == 1:
            return False
        return not max_norm_warning(trial.model, trial.name, trial.num_local_batches)

    def run(self, trial: Trial, runner: CheckRunner) -> Outcome:
        assert trial.other_batch is not None
        new_model = partial(trial.builder.rebuild, trial.task, trial.device, trial.casting)
        return probe_parameter_writes(trial.task, new_model, trial.batch, trial.other_batch())


class StateLoading(Check):
    """The model can load its own state."""

    def run(self, trial: Trial, runner: CheckRunner) -> Outcome:
        return probe_state_loading(trial.model, trial.name, trial.device)


#: Whether dividing a batch changes the loss. Together, these give at most one warning.
LOSS_CHECKS = (GatheredLoss(), LossWeighting(), GradientAveraging(), SingleExamples())
#: Whether dividing a batch among workers changes anything else.
WORKER_CHECKS = (MetricSums(), BatchState(), BufferAveraging())
#: These run if the pattern decides to use micro-batches.
MICROBATCH_CHECKS = (MicrobatchBuffers(), RepeatedWrites())
#: These come last, because they may change the model, or create new ones that the task may store.
DESTRUCTIVE_CHECKS = (ParameterWrites(), StateLoading())
