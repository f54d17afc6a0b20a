"""The preflight's checks. Each one decides whether it concerns the run, and then calls a probe.

To add a check, subclass ``Check`` and put an instance in one of the lists at the end of this module.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial

from msgspec.structs import replace
from torch import nn

from weft.engine.checks.divided_loss import within_free_memory
from weft.engine.checks.trial_pass import passes_for
from weft.engine.model.activation_memory import discarding_activations
from weft.engine.model.parameters import max_norm_warning
from weft.engine.preflight import step_cost
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.division.check import MIN_EXAMPLES, ZERO_LOSS, DivisionCheck
from weft.engine.preflight.division.examples import ExamplePool
from weft.engine.preflight.division.exempt_terms import without_batch_statistics, without_router_losses
from weft.engine.preflight.division.weighting import Checked, find_weighting, follows_mean
from weft.engine.preflight.model import probe_state_loading
from weft.engine.preflight.outcome import (
    PASSED,
    RANDOM_COLLATE,
    Failed,
    Inconclusive,
    Outcome,
    agrees,
    attempt,
    worst_outcome,
)
from weft.engine.preflight.probes.batch_state import probe_batch_state
from weft.engine.preflight.probes.buffer_averaging import probe_buffer_averaging, probe_microbatch_buffers
from weft.engine.preflight.probes.metrics import probe_metrics
from weft.engine.preflight.probes.own_collectives import judge_with_group, judge_without_group, layer_from
from weft.engine.preflight.probes.written_parameters import probe_parameter_writes
from weft.engine.preflight.trial_batches import MAX_PROBE, spread_indices
from weft.engine.preflight.trial_step import probe_repeated_writes
from weft.engine.preflight.tried_task import TriedTask
from weft.engine.step_options import is_division_fitted, validation_batch_size
from weft.errors import Incompatible
from weft.utils.manual_pages import with_page
from weft.utils.run_origin import DivisionFacts, LossWeighting
from weft.utils.start_timeline import mark_start
from weft.verification import ACCEPT_DIVISION
from weft.verification import Check as Name

METRIC_EXAMPLES = 16  # on which the metrics of a large model are compared


class Check(ABC):
    """A question about a task that has passed its trial step."""

    name: Name  # under which the result reports it
    page = "verification"  # of the manual, which its warning names

    def applies(self, trial: TriedTask, runner: CheckRunner) -> bool:
        """Return True if this run needs the answer."""
        return True

    def stops(self, trial: TriedTask) -> bool:
        """Return True if a certain failure means that the run would not train what the task describes."""
        return False

    @abstractmethod
    def run(self, trial: TriedTask, runner: CheckRunner) -> Outcome:
        """Probe the task."""


class CheckRunner:
    """Runs checks, and holds the inputs that they share.

    Attributes:
        outcomes: The outcome of each check that has run.
        new_model: Builds another model like the tried one.
        asking_at_build: The packages that ask whether torch.distributed is initialized while the model is built.
        asking_in_training: Those that ask during the trial step.
        is_thorough: Whether to run the slow checks that do not affect the plan.
        limit: The most examples that may be trained on at once.
        is_split: Whether the run computes the loss on parts of a batch, or on clients, which are weighted likewise.
        chooses_sizes: Whether Weft, and not the user, chooses the sizes of those parts.
        whole_size: The size of the real batch that is compared with its parts, or 0.
        division: What the workers need to repeat that comparison, if they can.
        weighting: How the parts' losses add up.
        exempt: The statistic of each local batch that the comparison has left out, as the subject of a note, or "".
        has_normalized: Whether the comparison has seen a normalization that rejects a single example.
        may_normalize: Whether the loss may have one.
    """

    def __init__(
        self,
        trial: TriedTask,
        is_checked: bool,
        new_model: Callable[[], nn.Module],
        asking_at_build: set[str],
        asking_in_training: set[str],
    ) -> None:
        workload = trial.pattern.workload
        config = trial.config
        self.outcomes: dict[Name, Outcome] = {}
        self.new_model = new_model
        self.asking_at_build = asking_at_build
        self.asking_in_training = asking_in_training
        self.is_split = trial.is_grouped or workload.splits_batches(config.workers) or workload.forms_own_batches
        self.chooses_sizes = workload.chooses_microbatches(config.workers) or config.balance == "auto"
        self.chooses_sizes |= is_division_fitted(config)
        self.whole_size = whole_batch_size(trial, self.chooses_sizes or trial.is_grouped)
        self.division: DivisionFacts | None = None
        self.weighting = LossWeighting()
        self.exempt = ""
        self.has_normalized = False
        self.may_normalize = True
        # The privacy guarantee relies on the checks, so a small batch or an earlier run does not weaken them.
        self.is_thorough = trial.is_private or not is_checked
        self.limit = MAX_PROBE if trial.is_private else trial.microbatch

    def run(self, trial: TriedTask, checks: Iterable[Check]) -> list[str]:
        """Run the ``checks`` that apply, in order. Record their outcomes, and return their warnings.

        Raises:
            Incompatible: If a check shows that dividing a batch changes the result, and the task does not accept that.
        """
        findings = []
        for check in checks:
            if check.applies(trial, self):
                mark_start(f"checking {check.name}")
                with passes_for(check.name):
                    outcome = attempt(partial(check.run, trial, self), trial.is_private)
                self.outcomes[check.name] = outcome
                if not isinstance(outcome, Failed):
                    continue
                if not (outcome.is_certain and check.stops(trial)) or trial.is_private:
                    findings.append(with_page(outcome.finding, check.page))
                elif not trial.accepts_division:
                    raise division_error(trial, outcome.finding, check.page)
        return findings

    def unchecked(self) -> dict[str, str]:
        """Return the reason of each inconclusive check so far."""
        return {name.value: each.sentence for name, each in self.outcomes.items() if isinstance(each, Inconclusive)}

    def saving_memory(self) -> AbstractContextManager[None]:
        """Return a context for forward passes of a few examples, which may be more than a micro-batch."""
        return discarding_activations() if self.limit < MIN_EXAMPLES else nullcontext()


def division_error(trial: TriedTask, finding: str, page: str = "verification") -> Incompatible:
    is_own_choice = is_division_fitted(trial.config)  # which Weft undoes, whatever the task declares
    return Incompatible(with_page(finding if is_own_choice else f"{finding} {ACCEPT_DIVISION}", page))


def whole_batch_size(trial: TriedTask, is_chosen_by_weft: bool) -> int:
    """Return how many examples to compare with their parts. The user's own division gets this only if it is cheap."""
    if trial.is_private or trial.global_batch.is_used or trial.declares_comparison:
        return 0
    if trial.pattern.step_options.micro_tokens and not is_division_fitted(trial.config):
        return 0  # the user's limit applies to the checks too
    if is_chosen_by_weft:
        return trial.local_batch
    size = max(trial.local_batch, min(trial.config.batch, 2 * trial.microbatch))
    return size if is_cheap(trial, size) else 0


def is_cheap(trial: TriedTask, examples: int) -> bool:
    nbytes = Abridgement.of(trial.model).param_bytes + examples * trial.step.activation_bytes / trial.microbatch
    return nbytes <= step_cost.LIGHT_BYTES


class DividedBatch(Check):
    """A batch's loss and gradient are the weighted means of those of its parts. The check also finds the weights."""

    name = Name.DIVIDED_BATCH

    def applies(self, trial: TriedTask, runner: CheckRunner) -> bool:
        if trial.loss_gathers:
            return trial.num_local_batches > 1
        return runner.is_split or bool(trial.batches.validation)  # which is always computed in parts

    def run(self, trial: TriedTask, runner: CheckRunner) -> Outcome:
        if trial.is_private and trial.loader.is_random():
            return RANDOM_COLLATE
        if trial.batches.limits.train == 1 and trial.available > 1:
            try:
                trial.load(spread_indices(trial.available, 2))
            except Exception:  # the run never collates them
                return Inconclusive("the examples do not fit into one batch")
        sources = [trial.batches.data]
        if len(trial.batches.data.sampled) > 1:  # in a sampler's first batch, all examples may have the maximum length
            sources.append(trial.batches.data._replace(sampled=trial.batches.data.sampled[-1:]))
        pools = [ExamplePool(trial, data) for data in sources]
        find = partial(find_weighting, trial, partial(self._check, trial, runner, pools))
        with (
            within_free_memory(trial.config, trial.loader.place.device.type),
            without_router_losses([] if trial.is_private else trial.model.modules()) as router_losses,
        ):
            checked = find()
            if isinstance(checked.outcome, Failed) and runner.has_normalized and not trial.is_private:
                with without_batch_statistics() as uses:
                    checked = find()
                runner.exempt = "BatchNorm" if uses else ""
        if router_losses:
            runner.exempt = "The routers' auxiliary loss"
        runner.weighting = checked.weighting
        return checked.outcome

    def _check(
        self, trial: TriedTask, runner: CheckRunner, pools: list[ExamplePool], weighting: LossWeighting
    ) -> Checked:
        checks = [
            DivisionCheck(trial, pool, weighting, runner.limit, runner.chooses_sizes, whole_size)
            for pool, whole_size in zip(pools, (runner.whole_size, 0), strict=False)
        ]
        checks[-1].passes.share_random_layers(checks[0].passes)
        outcome = worst_outcome(check.run() for check in checks)

        runner.has_normalized = any(check.passes.operations.normalizes for check in checks)
        runner.may_normalize = runner.has_normalized or not agrees(outcome)
        # A worker compares only its own batch, without the rows of the others.
        is_repeatable = (agrees(outcome) or outcome == ZERO_LOSS) and not trial.global_batch.gathers
        runner.division = checks[0].whole.facts(compared=checks[0].size) if is_repeatable else None
        if len({factor for check in checks for factor in check.passes.corrections}) > 1:
            weighting = replace(weighting, is_uneven=True)
        is_undecided = not (checks[0].has_agreed or isinstance(outcome, Failed))
        is_guess = is_undecided and weighting.kind == "labels" and not follows_mean(checks[0].passes.values)
        return Checked(weighting, outcome, is_guess)


class MetricSums(Check):
    """The workers' metrics can be combined."""

    name = Name.METRIC_SUMS
    page = "metrics"

    def stops(self, trial: TriedTask) -> bool:
        return trial.num_local_batches > 1

    def applies(self, trial: TriedTask, runner: CheckRunner) -> bool:
        return runner.is_thorough and not trial.is_single and not trial.global_batch.gathers

    def run(self, trial: TriedTask, runner: CheckRunner) -> Outcome:
        size = validation_batch_size(trial.config.eval_batch, runner.limit)
        if not is_cheap(trial, min(size, MAX_PROBE)):
            size = min(size, METRIC_EXAMPLES)
        return probe_metrics(trial.task, trial.model, trial.batches, trial.evaluation, size)


class BatchState(Check):
    """No plain attribute carries batch statistics between steps."""

    name = Name.BATCH_STATE

    def stops(self, trial: TriedTask) -> bool:
        return trial.pattern.workload.trains_one_model

    def applies(self, trial: TriedTask, runner: CheckRunner) -> bool:
        return trial.num_local_batches > 1 and not trial.loss_gathers

    def run(self, trial: TriedTask, runner: CheckRunner) -> Outcome:
        with runner.saving_memory():
            return probe_batch_state(
                trial.task, trial.model, trial.load, trial.available, trial.step.changed_attributes, runner.limit
            )


class BufferAveraging(Check):
    """The mean of the workers' buffers is the buffer of a single process."""

    name = Name.BUFFER_AVERAGING

    def stops(self, trial: TriedTask) -> bool:
        return True

    def run(self, trial: TriedTask, runner: CheckRunner) -> Outcome:
        buffers = trial.written_buffers
        workers = trial.config.workers
        in_training = layer_from(runner.asking_in_training, trial.model, buffers)
        if in_training and trial.pattern.capabilities.splits_model and workers > 1:
            return judge_with_group(in_training, shares_batches=trial.num_local_batches < workers)
        if trial.num_local_batches == 1 or trial.loss_gathers:
            return PASSED
        with runner.saving_memory():
            outcome = probe_buffer_averaging(
                trial.task, trial.model, trial.load, trial.available, buffers, runner.limit
            )
        layer = in_training or layer_from(runner.asking_at_build, trial.model, buffers)
        return judge_without_group(layer, outcome, bool(in_training)) if layer else outcome


class MicrobatchBuffers(Check):
    """No buffer depends on the number of micro-batches."""

    name = Name.MICROBATCH_BUFFERS

    def stops(self, trial: TriedTask) -> bool:
        return trial.pattern.workload.trains_one_model

    def run(self, trial: TriedTask, runner: CheckRunner) -> Outcome:
        with runner.saving_memory():
            return probe_microbatch_buffers(
                trial.task, trial.model, trial.load, trial.available, trial.written_buffers, runner.limit
            )


class RepeatedWrites(Check):
    """No attribute changes on every call of the loss."""

    name = Name.REPEATED_WRITES

    def applies(self, trial: TriedTask, runner: CheckRunner) -> bool:
        return bool(trial.step.loss_writes)

    def run(self, trial: TriedTask, runner: CheckRunner) -> Outcome:
        return probe_repeated_writes(
            trial.task, trial.model, partial(trial.batches.of_size, trial.microbatch, from_end=True)
        )


class ParameterWrites(Check):
    """What the loss writes to a parameter is the same on all workers."""

    name = Name.PARAMETER_WRITES

    def stops(self, trial: TriedTask) -> bool:
        return trial.pattern.workload.trains_one_model

    def applies(self, trial: TriedTask, runner: CheckRunner) -> bool:
        if not trial.step.side_effects.changes_parameter or trial.num_local_batches == 1:
            return False
        return not max_norm_warning(trial.model, trial.name, trial.num_local_batches)

    def run(self, trial: TriedTask, runner: CheckRunner) -> Outcome:
        other_batch = trial.batches.of_size(trial.microbatch, from_end=True)
        return probe_parameter_writes(trial.task, runner.new_model, trial.batch, other_batch)


class StateLoading(Check):
    """The model can load its own state."""

    name = Name.STATE_LOADING
    page = "resume"

    def run(self, trial: TriedTask, runner: CheckRunner) -> Outcome:
        return probe_state_loading(trial.model, trial.name, trial.loader.place.device)


#: Whether dividing a batch among workers changes anything besides the loss.
WORKER_CHECKS = (MetricSums(), BatchState(), BufferAveraging())
#: These run if the pattern decides to use micro-batches.
MICROBATCH_CHECKS = (MicrobatchBuffers(), RepeatedWrites())
#: These come last, because they may change the model, or create new ones that the task may store.
DESTRUCTIVE_CHECKS = (ParameterWrites(), StateLoading())
