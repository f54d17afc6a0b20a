"""A task's model on one worker, with its optimizer and scheduler."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from weft.data.seeding import key_int
from weft.engine.checks.division_recheck import DivisionRecheck
from weft.engine.checks.grouped_recheck import recheck_grouping
from weft.engine.checks.recheck_passes import RecheckPasses
from weft.engine.checks.split_loss import SplitCheck
from weft.engine.context import Context
from weft.engine.evaluation.validation import Validation
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.feed.validation_sets import read_streams
from weft.engine.gradients.byzantine import ByzantineWorkers
from weft.engine.gradients.collected_gradients import assign_gradients, collect_gradients
from weft.engine.gradients.embedding_rows import adding_rows, large_tables
from weft.engine.gradients.loss_scaler import LOSS_SCALE, LOW_SCALE, LossScaler
from weft.engine.inspection.rng_state import optimizer_step_rng, seed_everything, seed_torch
from weft.engine.model.block_forward import wrap_blocks
from weft.engine.model.parameters import ParameterWatcher
from weft.engine.model.precision import autocast_to
from weft.engine.model.task_device import place_modules
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.epoch_schedule import enter_epoch, scheduler_of
from weft.engine.optimizers.metric_schedule import make_schedule
from weft.engine.optimizers.optimizer_state import optimizer_state_by_name
from weft.engine.state.model_state import ModelState, first_names
from weft.engine.state.saved_attributes import SavedAttributes
from weft.engine.state.switch_risks import SwitchRisks
from weft.engine.state.task_hooks import TaskHooks
from weft.engine.state.training_state import TrainingState
from weft.engine.step.exchange import WorkerModel
from weft.engine.step.forward_backward import ForwardBackward, Precision
from weft.engine.step.global_batch.group import BatchGroup
from weft.engine.step.grouped_data import GroupedTrainingData
from weft.engine.step.joint_training_data import JointTrainingData
from weft.engine.step.sliced_data import SlicedTrainingData
from weft.engine.step.step_timer import GpuStepTimer
from weft.engine.step.training_data import TrainingData
from weft.engine.step_options import AUTOCAST_DTYPES, is_division_fitted
from weft.engine.task_setup import adapt_model, begin_setup, call_data, seed_model
from weft.engine.training.hook_access import GradientsOnDemand, guarding_state
from weft.engine.update import Transform, Update, apply_all
from weft.errors import TaskError
from weft.machine.resource_usage import PeakMemory
from weft.task import Parameters, Task
from weft.task_support.progress import set_position
from weft.utils.manual_pages import with_page
from weft.utils.start_timeline import mark_start


class Replica(WorkerModel):
    """One worker's copy of a task's model, with its optimizer and scheduler.

    Args:
        accumulate: The number of micro-batches in a local batch.
        autocast: ``"bf16"`` or ``"fp16"`` for mixed precision, or ``"none"``.
        chain: The transforms, such as clipping, that are applied to the gradients before the optimizer step.
        relabel: Returns the dataset to train on, given the task's. The default simulates label-flipping workers.
        averaged_over: The number of local batches whose gradients are averaged in a step. The default is all of them.
        saves_slices: Whether the ranks divide the writing of the common state, which then contains ``Slice`` objects.

    Attributes:
        data: Samples and loads the training examples.
        datasets: Tracks the generators, counters and other state of the datasets.
        passes: Runs the forward and backward passes.
        validation: Computes the validation metrics.
        hooks: Calls the task's ``after_update``, ``state_dict`` and ``load_state_dict``.
        attributes: Tracks the plain attributes and the hooks that training changes.
        training_state: Saves and restores all of the above.
    """

    #: Whether every worker must run each forward and backward pass, even if it has no examples.
    computes_jointly = False
    #: Why buffers that are first written after step 1 cannot be synchronized. It is empty if they can.
    why_buffers_fixed = ""
    #: Whether the gradients of a repeated sparse row may be summed in another order than that of ``coalesce``.
    sums_rows_in_order = False
    #: Why training must end before the last step. All ranks must set it in the same step.
    why_ended = ""

    def __init__(
        self,
        ctx: Context,
        *,
        accumulate: int = 1,
        autocast: str = "none",
        chain: Sequence[Transform] = (),
        relabel: Callable[[Any], Any] | None = None,
        averaged_over: int | None = None,
        saves_slices: bool = False,
    ) -> None:
        super().__init__(ctx)
        if averaged_over is not None:
            self.averaged_over = averaged_over
        self.saves_slices = saves_slices
        task = ctx.task
        task_name = type(task).__name__
        self.task = task
        self.chain = list(chain)
        self.scaler = LossScaler(ctx.link, enabled=autocast == "fp16")
        self.batch_group = self._make_batch_group()
        self.epoch = 0  # the number of completed epochs
        self._has_rounds = ctx.pattern.workload.has_rounds
        self._local_update = Update()  # its entries alias the parameters' gradients
        if ctx.device.type == "cuda":
            self.timer = GpuStepTimer(ctx.spans, ctx.device, ctx.link)

        # Open the datasets.
        mark_start("loading the data")
        total_epochs = ctx.pattern.workload.total_epochs(ctx.total_steps, ctx.facts.data.train_examples, ctx.config)
        begin_setup(task, ctx.device, total_steps=ctx.total_steps, total_epochs=total_epochs)
        training_set, validation_set = ctx.data or call_data(task, self.seed)
        validation_set = read_streams(validation_set, self.seed)
        self.memory = measure_memory(ctx)

        # Build the model. The optimizer may copy the initial weights, so even a resume loads them first.
        mark_start("building the model")
        seed_model(self.seed)
        precision = precision_for(autocast, ctx.device)
        accumulate = ctx.facts.memory_parts(accumulate)  # checks and evaluations do not group their batches
        self.split_check = SplitCheck(ctx, (training_set, validation_set), accumulate, precision)
        model_state = self._make_model()
        wrap_blocks(task, self.model, ctx.pattern.step_options)
        place_modules(task, self.model, ctx.device)
        self.passes = self._make_passes(precision)
        self._verify_model()
        if ctx.initial_weights is not None:
            model_state.load(ctx.initial_weights, ctx.config.init_matching)
        self._watcher = ParameterWatcher(self.model, self.params, task_name)

        # Build the optimizer.
        mark_start("building the optimizer and the sampler")
        self.optimizer = self._make_optimizer()
        self.switch_risks = SwitchRisks(self)
        self.schedule = self._make_schedule()
        self._step_schedule = self.switch_risks.watch_schedule(self.schedule)
        self.optimizer_state = partial(optimizer_state_by_name, self.optimizer, self.params)
        self._stepped: Mapping[str, nn.Parameter] = self.params
        self.hooks = self._make_hooks()

        # Connect the model with its data.
        if relabel is None:
            attackers = ByzantineWorkers.among_workers(ctx.config)
            relabel = partial(attackers.training_set, member=ctx.rank)
        is_joint = self.batch_group.communicates
        data_class = JointTrainingData if is_joint else TrainingData
        self._tables: list[nn.Embedding] = []
        if ctx.facts.grouping is not None:
            data_class = GroupedTrainingData
            if self.passes.has_local_gradients and not ctx.facts.grouping.computes_gradients:
                self._tables = large_tables(self.model)
        elif ctx.facts.loading.is_batch_random and is_division_fitted(ctx.config):
            data_class = SlicedTrainingData
        self.data = data_class(self, training_set, relabel, accumulate, self.computes_jointly or is_joint)
        self.attributes = SavedAttributes(self, self.hooks, scheduler_of(self.schedule))  # after train_sampler
        self.validation = self._make_validation(validation_set, precision)
        self.datasets = DatasetState.of(task, self.data.dataset, self.validation.dataset)
        self._recheck_passes = RecheckPasses(self.passes, self.data, self.datasets)
        self.division_check = DivisionRecheck(self._recheck_passes)
        self.training_state = TrainingState(
            worker=self,
            model=model_state,
            schedule=self.schedule,
            chain=self.chain,
            hooks=self.hooks,
            attributes=self.attributes,
            data=self.data,
            datasets=self.datasets,
        )

        # Start from the checkpoint, or from rank 0's model.
        mark_start("synchronizing the weights" if ctx.resume is None else "restoring the state")
        first_step = 0 if ctx.resume is None else ctx.resume.step
        seed_everything(key_int(self.seed, "worker", self.data.local_batch, first_step))
        if ctx.resume is None:
            model_state.broadcast()
        else:
            self.step = int(ctx.resume.meta["step"])
            self.epoch = ctx.resume.meta["sampler"]["epoch"]
            self.publish_progress()
            self.training_state.restore(ctx.resume)
        self.buffers.begin()
        mark_start("first step")

    # The parts that a pattern may replace

    def _make_model(self) -> ModelState:
        """Build the model and call ``set_model``."""
        facts = self.ctx.facts
        model = adapt_model(self.task, self.task.model(), self.ctx.device, facts.model.casting, facts.global_batch)
        self.split_check.measure_reference(model)
        self.set_model(model, type(self.task).__name__)
        return ModelState(self, first_names(model))

    def _verify_model(self) -> None:
        """Check that splitting or wrapping has not changed the model."""
        self.split_check.verify(self.passes)

    def _make_batch_group(self) -> BatchGroup:
        return BatchGroup(self.ctx.facts.global_batch, [self.link])

    def _make_hooks(self) -> TaskHooks:
        return TaskHooks(self)

    def _make_optimizer(self) -> torch.optim.Optimizer:
        return build_optimizer(self.task, Parameters(self.params))

    def _make_schedule(self) -> Any:
        ctx = self.ctx
        completed_epochs = None if ctx.pattern.workload.has_rounds else lambda: self.epoch
        return make_schedule(
            self.task, self.optimizer, ctx.total_steps, ctx.facts.task.schedule_metric, completed_epochs
        )

    def _make_passes(self, precision: Precision) -> ForwardBackward:
        return ForwardBackward(self, precision)

    def _make_validation(self, dataset: Any, precision: Precision) -> Validation:
        return Validation(self, dataset, precision, self.data.num_microbatches)

    def shard_optimizer(self, params: Mapping[str, nn.Parameter], state: Callable[[], dict[str, Any]]) -> None:
        """Declare that the optimizer updates only ``params``, and that ``state`` returns its state for a checkpoint."""
        self._stepped = params
        self.optimizer_state = state

    # One step

    def gradients(self) -> Update:
        """Compute the gradients of this worker's next local batch.

        The gradients are scaled by this worker's fraction of the examples in the step, so that summing them over the
        ranks gives the mean gradient. If each rank trains independently, the result is the mean gradient of its local
        batch.
        """
        self.timer.begin(self.step + 1)

        # Sample the local batch, and count the examples that the gradients are averaged over.
        draw = self.data.next()
        self.epoch_ended = draw.last
        self.epoch = draw.epoch + draw.last
        set_position(self.task, self.step, draw.epoch)
        enter_epoch(self.schedule, draw.epoch)
        self.global_examples = draw.total
        if self.averaged_over == 1:
            self.total_examples = float(len(draw.indices))
        else:
            self.total_examples = draw.total * (self.averaged_over / self.data.num_local_batches)

        # Free the previous step's gradients, and compute the new ones.
        self._local_update = Update()
        for parameter in self.params.values():
            parameter.grad = None
        seed_torch(self.data.seed_for(self.step))
        if self.ctx.facts.grouping is not None:
            recheck_grouping(self._recheck_passes, self.ctx.facts.grouping, draw.indices)
        self.division_check.before_step(draw.indices, self.memory)
        with (
            self.switch_risks.watching_writes(self.passes),
            adding_rows(self._tables) if self._tables else nullcontext(),
        ):
            loss = self.passes.run(self.data, draw.indices)
        self.check_task_writes()
        update = Update({}, loss.weight, self.step, self.ctx.rank)
        self._local_update = collect_gradients(self.params, self.sparse, update, self.sums_rows_in_order)

        self.local_weight = loss.weight
        if self.ctx.facts.findings.weighting.kind == "labels" and self.averaged_over == self.data.num_local_batches:
            self.example_share = len(self.data.indices) / draw.total
        self.report.losses = [loss.total]
        self.report.weights = [loss.weight]
        self.report.examples = draw.total
        self.timer.end_gradients(self.report)
        return self._local_update

    def check_task_writes(self) -> None:
        """Check how the task's code changed the model's parameters and buffers in this step.

        Raise TaskError if a parameter was unfrozen or replaced. Buffers that were written for the first time are queued
        for synchronization, or raise TaskError if the pattern cannot add buffers during a run.
        """
        self._watcher.check(self.step + 1)
        late = self.buffers.after_step()
        if not late:
            return
        if self.why_buffers_fixed:
            raise late_buffer_error(late[0], self.step + 1, self.task, self.why_buffers_fixed)
        self.late_buffers = [*self.late_buffers, *late]

    def apply(self, update: Update) -> None:
        """Apply the transforms, such as clipping, and then step the optimizer and the scheduler."""
        with self.timer.phase("optimizer"):
            if self.scaler.has_overflow:
                self._advance_without_update()
            else:
                if self.chain:
                    update = apply_all(self.chain, update)
                if update is not self._local_update or self.sparse:
                    assign_gradients(update, self._stepped)
                self.step_optimizer()
                self.advance()
        self.report.compute_s += self.timer.optimizer_s
        if self.scaler.enabled:
            self.report.logged.add({LOSS_SCALE: (self.scaler.scale, 1.0)})
            self.scaler.update(self.step)
            if self.scaler.has_overflow and self.scaler.scale < 1 and self.ctx.rank == 0:
                self.ctx.emit("warning", text=with_page(LOW_SCALE, "mixed_precision"), once=True)

    def step_optimizer(self) -> None:
        if self.ctx.facts.optimizer.is_random:
            with optimizer_step_rng(self.seed, self.step):
                self.optimizer.step()
        else:
            self.optimizer.step()

    def advance(self) -> None:
        """Move the scheduler and the step count to the next step."""
        self.step += 1
        self.publish_progress()
        self._step_schedule()

    def skip_step(self) -> None:
        draw = self.data.feed.next()
        self.epoch = draw.epoch + draw.last
        self._advance_without_update()

    def _advance_without_update(self) -> None:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
            self.advance()

    def publish_progress(self) -> None:
        set_position(self.task, self.step, self.step if self._has_rounds else self.epoch)

    def rebalance(self, seconds: Sequence[float]) -> None:
        if self.total_examples >= self.ctx.config.batch:  # a short batch's times are not comparable
            self.report.balance = self.data.rebalance(seconds)

    def evaluating(self) -> AbstractContextManager[Any]:
        return self.attributes.registered.ignoring()

    # What after_update sees

    @contextmanager
    def showing_update(self) -> Iterator[None]:
        gradient_of = self._overflowed_gradient if self.scaler.has_overflow else self._applied_gradient
        with self._showing_optimizer(), GradientsOnDemand(self.params, gradient_of):
            yield

    def _applied_gradient(self, name: str) -> Tensor | None:
        """Return the gradient that the optimizer has used, in memory that the next exchange does not overwrite."""
        gradient = self.params[name].grad
        return gradient if gradient is None or gradient._base is None else gradient.clone()

    def _overflowed_gradient(self, name: str) -> Tensor | None:
        """Return NaN on all workers, because their gradients were not exchanged, and only some may have overflowed."""
        p = self.params[name]
        return torch.full_like(p, torch.nan) if p.requires_grad else None

    def _showing_optimizer(self) -> AbstractContextManager[Any]:
        return (
            guarding_state(self.ctx, self.optimizer, self.why_state_hidden) if self.why_state_hidden else nullcontext()
        )

    # Checkpoints

    @property
    def saves_common_state(self) -> bool:
        return self.ctx.rank == 0

    def state(self) -> dict[str, Any]:
        """Return the checkpoint state that rank 0 saves for all workers. All ranks must call this together."""
        return self.training_state.gather(records_digests=self.saves_common_state)

    def meta(self) -> dict[str, Any]:
        return self.training_state.meta()


def precision_for(autocast: str, device: torch.device) -> Precision:
    if autocast in AUTOCAST_DTYPES:
        return partial(autocast_to, AUTOCAST_DTYPES[autocast], device)
    return nullcontext


def measure_memory(ctx: Context) -> PeakMemory | None:
    """Start measuring this worker's memory, unless it is a thread that shares its process with others."""
    if ctx.config.cluster == "inprocess":
        return None
    memory = PeakMemory.of(ctx.device)
    if memory is not None and ctx.resume is not None:
        loaded = {leaf for leaf in tree_leaves(ctx.resume.parts) if isinstance(leaf, Tensor)}
        memory.include(sum(tensor.nbytes for tensor in loaded if not tensor.is_sparse))
    return memory


def late_buffer_error(buffer: str, step: int, task: Task, why_late: str) -> TaskError:
    return TaskError(
        f"Step {step} is the first to write to buffer {buffer!r} of {type(task).__name__}'s model, but {why_late}. "
        "Write to the buffer in every training step, even if its values do not change (buffer.copy_(buffer)), or use "
        "--pattern allreduce."
    )
