"""A task's model on one worker, with its optimizer, scheduler and data."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from weft.config import COMMON_PART, Config
from weft.data.load_balancing import Balancer
from weft.data.partition import Indices
from weft.data.sampler import Draw
from weft.data.seeding import key_int
from weft.data.shards import Shards
from weft.engine.context import Context
from weft.engine.pattern import Pattern
from weft.engine.training.attributes.attribute_state import AttributeState
from weft.engine.training.attributes.extra_state import place_extra_state
from weft.engine.training.attributes.saved_attributes import SavedAttributes
from weft.engine.training.batch_placement import place_model
from weft.engine.training.batches import SPARE_BATCH_SIZE, check_loss, count_examples
from weft.engine.training.block_forward import wrap_blocks
from weft.engine.training.byzantine import ByzantineWorkers
from weft.engine.training.collected_gradients import assign_gradients, collect_gradients
from weft.engine.training.data_feed import (
    as_indexable,
    make_feed,
    read_validation_stream,
    report_once,
    weighted_batch,
)
from weft.engine.training.evaluation import MetricTotals, evaluate_batch, evaluating
from weft.engine.training.exchange import WorkerModel
from weft.engine.training.gpu_clock import GpuClock
from weft.engine.training.huggingface_meta import huggingface_meta
from weft.engine.training.loading.dataset_state import DatasetState
from weft.engine.training.loading.keyed_batches import make_batch_loader
from weft.engine.training.loading.loaders import Loaders
from weft.engine.training.optimizers.combined_optimizer import build_optimizer
from weft.engine.training.optimizers.hyperparameters import adopt_hyperparameters
from weft.engine.training.optimizers.metric_schedule import make_schedule
from weft.engine.training.optimizers.optimizer_state import (
    load_optimizer_state_by_name,
    optimizer_state_by_name,
    options_of,
)
from weft.engine.training.parameters import ParameterWatcher
from weft.engine.training.pictures import emit_picture
from weft.engine.training.precision import bf16_autocast
from weft.engine.training.rng_state import (
    host_rng_state,
    optimizer_step_rng,
    preserve_host_rng,
    seed_everything,
    seed_torch,
    set_host_rng_state,
)
from weft.engine.training.running_buffers import discard_writes
from weft.engine.training.saved_tensors import place_like
from weft.engine.training.task_device import assign_device, place_modules
from weft.engine.update import Transform, Update, apply_all
from weft.errors import CheckpointError, DataError, TaskError
from weft.machine.resource_usage import PeakMemory
from weft.resilience.checkpoint import check_same_model, materialize
from weft.resilience.state_broadcast import all_gather_state
from weft.task import Parameters, Task

NULL_CONTEXT: contextlib.AbstractContextManager[Any] = contextlib.nullcontext()
EVAL_BATCH_FACTOR = 4  # evaluation batches are this many times larger, because they store no activations


class Replica(WorkerModel):
    """One worker's copy of a task's model, with its optimizer, scheduler and position in the data."""

    #: Whether every worker must run each forward and backward pass, even if it has no examples.
    computes_jointly = False
    #: Whether the ranks divide the writing of the common state, which then contains ``Slice`` objects.
    saves_slices = False
    #: Why buffers that are first written after step 1 cannot be synchronized. It is empty if they can.
    why_buffers_fixed = ""
    #: Why training must end before the last step. All ranks must set it in the same step.
    why_ended = ""
    #: The examples of the latest local batch.
    indices: Indices

    def __init__(
        self, ctx: Context, *, accumulate: int = 1, autocast: str = "none", chain: Sequence[Transform] = ()
    ) -> None:
        super().__init__(ctx)
        config, task = ctx.config, ctx.task
        self.task, self.chain = task, list(chain)
        self.accumulate = self.pieces = accumulate  # micro-batches per local batch
        self.data_rank = ctx.pattern.workload.local_batch_of(ctx.rank, ctx.world)
        self.shares = ctx.pattern.workload.num_local_batches(ctx.world)
        assign_device(task, ctx.device)
        seed_everything(key_int(config.seed, "data"))
        train, test = ctx.data or task.data()
        test = read_validation_stream(test, config.seed)
        self.memory = PeakMemory.of(ctx.device) if config.cluster != "inprocess" else None  # threads share a process
        if self.memory is not None and ctx.resume is not None:
            loaded = {leaf for leaf in tree_leaves(ctx.resume.parts) if isinstance(leaf, Tensor)}
            self.memory.include(sum(tensor.nbytes for tensor in loaded if not tensor.is_sparse))
        seed_everything(key_int(config.seed, "init"))
        self.set_model(self._make_model(), type(task).__name__)
        if ctx.initial_weights is not None and ctx.resume is None:  # before the optimizer, which may copy them
            self._load_model(ctx.initial_weights)
        wrap_blocks(task, self.model, ctx.pattern.workload.block_options)
        place_modules(task, self.model, ctx.device)
        self.parameters = ParameterWatcher(self.model, self.params, type(task).__name__)
        self.optimizer = self._make_optimizer()
        self.schedule = self._make_schedule()
        if ctx.pattern.capabilities.saves_attributes:
            self.attributes = SavedAttributes(ctx, AttributeState(task, self.model, self.optimizer, self.schedule))
        #: The parameters that the optimizer updates. An exchange may narrow this to a subset.
        self.stepped: Mapping[str, nn.Parameter] = self.params
        self.optimizer_state = partial(optimizer_state_by_name, self.optimizer, self.params)
        if isinstance(train, Shards) and ctx.pattern.workload.num_clients is not None:
            train = as_indexable(train, ctx.facts.indexes["training"], partial(report_once, ctx)).for_random_access()
        self.train = train
        self.feed = make_feed(train, ctx, self._training_set(train), self._pieces)
        test = as_indexable(test, ctx.facts.indexes.get("held-out"), partial(report_once, ctx))
        self.test_batches = make_batch_loader(test, ctx, "validation")
        self.test_loaders = Loaders(ctx, "validation", validation=test, collate=task.collate)
        self.dataset_state = DatasetState.of(task, train, test)
        self.num_test = len(cast(Any, test))
        self.balancer = make_balancer(config, self.shares, bool(self.running))
        self.step_seed = key_int(config.seed, "step", self.data_rank) >> 1  # leave room to add the step
        self.autocast = autocast == "bf16"
        self.attached = Update()  # the latest local update, whose entries alias the parameters' gradients
        self.spans = ctx.spans
        self.gpu = GpuClock(ctx.device, ctx.link, ctx.spans is not None) if ctx.device.type == "cuda" else None
        seed_everything(key_int(config.seed, "worker", self.data_rank, ctx.resume.step if ctx.resume else 0))
        if ctx.resume is not None:
            adopt_hyperparameters(ctx.resume, self.optimizer, self.schedule)
            state = ctx.resume.parts[COMMON_PART]
            self.load(state, ctx.resume.meta)
            if self.attributes is not None:
                options = options_of(self.optimizer)
                self.attributes.load(ctx.resume)
                if ctx.resume.changed:  # an attribute may refer to a parameter group or to a nested scheduler
                    for group, adopted in zip(self.optimizer.param_groups, options):
                        group.update(adopted)
                    self._load_schedule(state["schedule"])
            restore_host_rng(state, ctx)
        else:
            self._broadcast_model()
        self.buffers.begin()

    def _make_optimizer(self) -> torch.optim.Optimizer:
        return build_optimizer(self.task, Parameters(self.params))

    def _training_set(self, train: Any) -> Any:
        """Return this worker's training set, which has flipped labels if the worker is a label-flipping attacker."""
        return ByzantineWorkers.among_workers(self.ctx.config).training_set(train, self.ctx.rank)

    def _make_schedule(self) -> Any:
        return make_schedule(self.task, self.optimizer, self.ctx.total_steps, self.ctx.facts.schedule_metric)

    def _make_model(self) -> nn.Module:
        model = place_model(self.task.model(), self.ctx.device, self.ctx.facts.casting)
        self.first_names = first_names(model)  # recorded before the model is split
        return model

    def _broadcast_model(self) -> None:
        """Copy rank 0's model to all ranks, in case the task initializes it differently despite the shared seed."""
        self.link.broadcast([t.detach() for t in (*self.model.parameters(), *self.model.buffers())])

    # -- one step ------------------------------------------------------------------------------------------------

    def gradients(self) -> Update:
        """Compute the gradients of this worker's next local batch.

        The gradients are scaled by this worker's fraction of the examples in the step, so that summing them over the
        ranks gives the mean gradient. If each rank trains independently, the result is the mean gradient of its local
        batch.
        """
        start = time.perf_counter()
        if (spans := self.spans) is not None:
            spans.step = self.step + 1
        if (gpu := self.gpu) is not None:
            gpu.lap("between steps")
        draw = self.feed.next()
        self.indices = draw.indices
        self.epoch_ended = draw.last
        is_alone = self.averaged_over == 1
        self.total_examples = float(len(draw.indices)) if is_alone else draw.total * (self.averaged_over / self.shares)
        seed_torch(self.step_seed + self.step)
        self.attached = Update()  # free the previous step's gradients
        for p in self.params.values():
            p.grad = None
        data_s, loss_sum, weight = self._compute(draw)
        self.check_task_writes()
        update = self.attached = collect_gradients(
            self.params, self.sparse, Update({}, weight, self.step, self.ctx.rank)
        )
        self.local_weight = weight
        r = self.report
        r.losses, r.weights, r.examples = [loss_sum], [weight], draw.total
        if gpu is None:
            r.data_s, r.compute_s = data_s, time.perf_counter() - start - data_s
        else:
            gpu.lap("compute")
            laps = gpu.read()
            r.data_s, r.compute_s = laps["data"], laps["compute"]
            self.optimizer_step_s, self.gpu_exchange_s = laps["optimizer"], laps["exchange"]
        return update

    def _compute(self, draw: Draw) -> tuple[float, float, float]:
        """Run forward and backward on a local batch. Return (loading time in seconds, summed loss, total weight)."""
        spans, gpu, data_s, loss_sum, weight = self.spans, self.gpu, 0.0, 0.0, 0.0
        losses: list[tuple[Tensor, float, Indices]] = []
        pieces = self._pieces(draw.indices)
        last = max((k for k, indices in enumerate(pieces) if len(indices)), default=0)
        for k, indices in enumerate(pieces):
            loading = time.perf_counter()
            batch, n = self.load_weighted(indices)
            if gpu is not None:
                gpu.lap("data")
            loaded = time.perf_counter()
            data_s += loaded - loading
            if not n and not self.computes_jointly:
                continue
            with self.precision():
                loss = self._loss(batch) if n else self._uncounted_loss(batch)
            check_loss(loss, self.task)
            losses.append((loss.detach() if gpu is None else gpu.fetch(loss), n, indices))
            share = n / self.total_examples
            if spans is not None:
                spans.add("data", loading, loaded)
                spans.add("forward", loaded, forwarded := time.perf_counter())
            if k == last and self.before_last_backward is not None:
                self.before_last_backward()
            loss.backward(gradient=None if share == 1.0 else torch.full_like(loss, share))
            if gpu is not None:
                gpu.lap("compute")
            if spans is not None:
                spans.add("backward", forwarded, time.perf_counter())
        if gpu is not None:
            gpu.wait()
        for loss, n, indices in losses:
            loss_sum += (value := loss.item()) * n
            weight += n
            if not math.isfinite(value):
                check_inputs(self, value, batch if indices is pieces[-1] else self.load_weighted(indices)[0])
        return data_s, loss_sum, weight

    def load_weighted(self, indices: Indices) -> tuple[Any, float]:
        """Load a batch, and return it with its weight from ``Task.num_examples``.

        If the weight is 0 but this worker must still run the model (``computes_jointly``), return a filler batch with
        weight 0 instead. The loss of the original batch could be NaN.
        """
        least = self.ctx.facts.least_examples
        batch, weight = weighted_batch(self.feed, indices, self.task, least) if len(indices) else (None, 0.0)
        if weight or not self.computes_jointly:
            return batch, weight
        for batch in self.feed.spares():
            if count_examples(self.task, batch):
                break
        return batch, 0.0

    def check_task_writes(self) -> None:
        """Check how the task's code changed the model's parameters and buffers in this step.

        Raise TaskError if a parameter was unfrozen or replaced. Buffers that were written for the first time are queued
        for synchronization, or raise TaskError if the pattern cannot add buffers during a run.
        """
        self.parameters.check(self.step + 1)
        if not (late := self.buffers.after_step()):
            return
        if self.why_buffers_fixed:
            raise late_buffer_error(late[0], self.step + 1, self.task, self.why_buffers_fixed)
        self.late_buffers = [*self.late_buffers, *late]

    def _uncounted_loss(self, batch: Any) -> Tensor:
        """Compute the loss of a filler batch without changing running buffers such as BatchNorm statistics."""
        with discard_writes(self.buffers.running_places):
            return self._loss(batch)

    def _pieces(self, indices: Indices) -> list[Indices]:
        return split_microbatches(indices, self.pieces, least=2 if self.running else self.ctx.facts.least_examples)

    def _loss(self, batch: Any) -> Tensor:
        return self.task.loss(self.model, batch)

    def _evaluate(self, batch: Any) -> Mapping[str, tuple[Tensor, float]]:
        return evaluate_batch(self.task, self.model, batch)

    def apply(self, update: Update) -> None:
        """Apply the transforms, such as clipping, and then step the optimizer and the scheduler."""
        start = time.perf_counter()
        gpu = self.gpu if self.gpu is not None and self.gpu.laps else None  # a subclass may time its own steps
        if gpu is not None:
            gpu.lap("exchange")
        if self.chain:
            update = apply_all(self.chain, update)
        if update is not self.attached or self.sparse:
            assign_gradients(update, self.stepped)
        self.step_optimizer()
        self.advance()
        if gpu is not None:
            gpu.lap("optimizer")
        ended = time.perf_counter()
        if gpu is None:
            self.optimizer_step_s = ended - start
        self.report.compute_s += self.optimizer_step_s
        if self.spans is not None:
            self.spans.add("optimizer", start, ended)

    def advance(self) -> None:
        """Move the scheduler and the step count to the next step."""
        if self.schedule is not None:
            self.schedule.step()
        self.step += 1

    def step_optimizer(self) -> None:
        with optimizer_step_rng(self.seed, self.step) if self.ctx.facts.optimizer.is_random else NULL_CONTEXT:
            self.optimizer.step()

    def rebalance(self, seconds: Sequence[float]) -> None:
        if self.balancer is None or self.total_examples < self.ctx.config.batch:
            return
        self.report.balance = decision = self.balancer.observe(seconds)
        if decision is not None:
            self.feed.cut(decision.shares)

    def precision(self) -> contextlib.AbstractContextManager[Any]:
        return bf16_autocast(self.ctx.device) if self.autocast else NULL_CONTEXT

    # -- evaluation, state ---------------------------------------------------------------------------------------

    @preserve_host_rng()
    def evaluate(self) -> dict[str, float]:
        """Return the validation metrics. All ranks call this together and get the same values."""
        self.link.barrier()  # let rank 0 finish saving before the task's evaluation can raise
        totals = self.evaluate_part(self.data_rank, self.shares)
        totals.join(self.link, self.ctx.device)
        if not self.ctx.pattern.capabilities.splits_model:
            self.draw()
        return totals.summary()

    def check_evaluation(self) -> None:
        """Check that evaluation works if the model is split. All ranks call this after their first step."""

    def draw(self) -> None:
        if self.ctx.rank == 0:
            emit_picture(self.ctx, self.task, self.model)

    def evaluate_part(self, share: int, shares: int) -> MetricTotals:
        """Split the validation set into ``shares`` parts, and return the metric totals of part ``share``."""
        ctx = self.ctx
        size = max(1, EVAL_BATCH_FACTOR * math.ceil(ctx.config.batch / self.shares / self.pieces))
        totals = MetricTotals(self.task, ctx.facts.sums)
        least = ctx.facts.least_examples  # BatchNorm without running statistics has the same minimum in eval mode
        shares = min(shares, max(1, self.num_test // least))
        mine = indices_for_rank(self.num_test, share, shares, neighbours="held-out" in ctx.facts.indexes)
        mine = mine if share < shares else mine[:0]
        longest = math.ceil(self.num_test / shares) if self.computes_jointly else len(mine)
        pieces = np.split(mine, range(size, len(mine) - least + 1, size))
        pieces += [mine[:0]] * (math.ceil(longest / size) - len(pieces)) * self.computes_jointly
        spare = np.arange(min(SPARE_BATCH_SIZE, self.num_test))  # filler for a rank that runs out of examples first
        pieces = pieces if longest else []
        batches = self._validation_batches([indices if len(indices) else spare for indices in pieces])
        with self._evaluation_mode(), contextlib.closing(self.test_loaders):
            for indices, batch in zip(pieces, batches, strict=True):
                with self.precision():
                    parts = self._evaluate(batch)
                if len(indices):
                    totals.add(parts)
        return totals

    def _validation_batches(self, pieces: list[Indices]) -> Iterator[Any]:
        batches = self.test_batches
        if batches.tensors is not None or len(pieces) == 1:
            yield from map(batches, pieces)
            return
        loads = [partial(batches.load, indices) for indices in pieces]

        def upcoming(is_own: Callable[[int], bool]) -> Iterator[tuple[int, Callable[[], Any]]]:
            return ((later, loads[later]) for later in range(number, len(pieces)) if is_own(later))

        self.test_loaders.lanes = len(pieces)
        self.test_loaders.begin_measurement()
        for number, indices in enumerate(pieces):
            self.test_loaders.step()
            yield batches(indices, self.test_loaders.take(number, number, loads[number], upcoming))

    @contextlib.contextmanager
    def _evaluation_mode(self) -> Iterator[None]:
        """Switch to eval mode with the same seed on all ranks, and discard any writes to running buffers."""
        ctx = self.ctx
        seed_torch(key_int(self.seed, "evaluate"))
        optimizer = self.optimizer if ctx.pattern.capabilities.supports_optimizer_modes else None
        with (
            discard_writes(self.buffers.running_places),
            evaluating(self.model, ctx.facts.evaluates_with_gradients, optimizer),
        ):
            yield

    def state(self) -> dict[str, Any]:
        """Return the checkpoint state that rank 0 saves for all workers. All ranks must call this together."""
        own = host_rng_state().to(self.ctx.device)
        state: dict[str, Any] = {
            "host_random": [state.cpu() for state in self.link.all_gather(own)],  # by rank
            "draws": rng_streams(self.ctx.pattern, self.link.world),
        }
        if self.ctx.facts.loading.saves_state:
            gathered = all_gather_state(self.link, self.dataset_state.state_dict(self.ctx.facts.loading.counters))
            state["datasets"] = dict(zip(state["draws"], gathered, strict=True))  # by local batch
        return state | replica_state(self)

    def _model_state(self) -> dict[str, Any]:
        return dict(self.model.state_dict())

    def _load_model(self, state: Mapping[str, Any]) -> None:
        self.model.load_state_dict(place_extra_state(self.model, materialize(state), self.ctx.device))

    def _load_optimizer(self, state: Mapping[str, Any]) -> None:
        load_optimizer_state_by_name(self.optimizer, self.params, state)

    def _load_schedule(self, state: Any) -> None:
        if self.schedule is not None and state is not None:
            self.schedule.load_state_dict(place_like(state, self.schedule.state_dict(), self.ctx.device))

    @cached_property
    def _model_meta(self) -> dict[str, Any]:
        return huggingface_meta(self.model)

    def meta(self) -> dict[str, Any]:
        meta = {"sampler": self.feed.state_dict()} | self._model_meta
        return meta if self.balancer is None else meta | {"balance": self.balancer.state_dict()}

    def load(self, state: Mapping[str, Any], meta: Mapping[str, Any]) -> None:
        """Load a checkpoint saved by any pattern. Raise CheckpointError if it is for a different model."""
        check_same_model(state["model"], self.model)
        self._load_model(state["model"])
        self._load_optimizer(state["optimizer"])
        self._load_schedule(state["schedule"])
        load_chain(self.chain, state["chain"])
        self.feed.load_state_dict(meta["sampler"])
        self.feed.load_stream_state(state.get("stream"))
        if "datasets" in state:
            self.dataset_state.load_state_dict(state["datasets"][self.data_rank % len(state["datasets"])])
        if self.balancer is not None and "balance" in meta:
            self.balancer.load_state_dict(meta["balance"])
            self.feed.cut(self.balancer.shares)
        self.step = int(meta["step"])


def replica_state(replica: Replica) -> dict[str, Any]:
    """Return the replica's state keyed by parameter name, so that any pattern or layout can load it."""
    return {
        "model": retie_weights(replica._model_state(), replica.first_names),
        "schedule": replica.schedule.state_dict() if replica.schedule is not None else None,
        "chain": [[type(t).__name__, kept] for t in replica.chain if (kept := t.state_dict())],
        "stream": replica.feed.stream_state(),
    } | replica.own_state()


def check_inputs(replica: Replica, loss: float, batch: Any) -> None:
    """Raise DataError if a non-finite loss comes from NaN in the latest batch and not from the parameters."""
    if not replica.non_finite_parameters():
        if missing := replica.feed.missing(batch):
            ctx = replica.ctx
            if ctx.pattern.recovery.skips_bad_steps:
                missing += f"\nRank {ctx.rank} had the training examples {replica.indices.tolist()}."
            raise DataError(f"The loss is {loss} at step {replica.step + 1}: {missing}").at_bad_step(
                replica.step + 1, ctx.rank
            )


def make_balancer(config: Config, shares: int, normalises: bool) -> Balancer | None:
    """Create the balancer for ``--balance auto``, or return None without that option.

    Pass ``normalises=True`` if the model has running buffers, such as BatchNorm statistics. The balancer then keeps
    local batches above a minimum size.
    """
    if config.balance != "auto":
        return None
    return Balancer(config.batch, shares, max(2, config.batch // shares // 4) if normalises else 1)


def late_buffer_error(buffer: str, step: int, task: Task, why_late: str) -> TaskError:
    return TaskError(
        f"Step {step} is the first to write to buffer {buffer!r} of {type(task).__name__}'s model, but {why_late}. "
        "Write to the buffer in every training step, even if its values do not change (buffer.copy_(buffer)), or use "
        "--pattern allreduce."
    )


def restore_host_rng(state: Mapping[str, Any], ctx: Context) -> None:
    """Restore the state of Python's and NumPy's global generators from a checkpoint.

    Nothing is restored if the run resumes with a different number of workers, or with different ranks sharing a local
    batch. Ranks that share a local batch must have the same generator state, and the saved states would not guarantee
    that.
    """
    kept = state.get("host_random", [])
    if kept and state.get("draws", [*range(len(kept))]) == rng_streams(ctx.pattern, ctx.world):
        set_host_rng_state(kept[ctx.rank])


def split_microbatches(indices: Indices, pieces: int, least: int) -> list[Indices]:
    """Split ``indices`` evenly into ``pieces`` micro-batches.

    If a micro-batch would have fewer than ``least`` examples, fewer micro-batches are filled and the rest are empty.
    """
    if pieces == 1:
        return [indices]
    filled = min(pieces, max(1, len(indices) // least))
    return [*np.array_split(indices, filled), *[indices[:0]] * (pieces - filled)]


def rng_streams(pattern: Pattern, world: int) -> list[int]:
    """Return a list that identifies, for each rank, which seed its Python and NumPy generators use.

    Ranks that work on the same local batch get the same ID. In federated runs, every rank has its own.
    """
    return [
        rank if pattern.workload.num_clients is not None else pattern.workload.local_batch_of(rank, world)
        for rank in range(world)
    ]


def first_names(model: nn.Module) -> dict[str, str]:
    """Map each parameter and buffer name to its canonical name, which for tied tensors is the first one."""
    first: dict[int, str] = {}
    everything = (*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False))
    return {n: first.setdefault(id(t), n) for n, t in everything}


def retie_weights(state: Mapping[str, Any], first: Mapping[str, str]) -> dict[str, Any]:
    """Return ``state`` with all names of a tied tensor pointing to one object. ``first`` is from ``first_names``."""
    return {name: state[first.get(name, name)] for name in state}


def load_chain(chain: Sequence[Transform], saved: Iterable[Sequence[Any]]) -> None:
    """Load the ``saved`` (class name, state) pairs into the matching transforms of ``chain``.

    Raise CheckpointError if a saved state has no matching transform.
    """
    left = [each for each in saved if each]
    for transform in chain:
        own = next((each for each in left if each[0] == type(transform).__name__), None)
        if own is not None:
            left.remove(own)
            transform.load_state_dict(own[1])
    if left:
        raise CheckpointError(
            f"The checkpoint contains the state of {', '.join(kind for kind, _ in left)}, which the pattern's current "
            "options do not use. Resume with the options that the checkpoint was saved with."
        )


def indices_for_rank(n: int, rank: int, world: int, neighbours: bool) -> np.ndarray[Any, np.dtype[np.int64]]:
    """Return the indices in ``range(n)`` that belong to ``rank``.

    The indices are contiguous if ``neighbours`` is True, and interleaved across ranks otherwise.
    """
    return np.arange(n * rank // world, n * (rank + 1) // world) if neighbours else np.arange(rank, n, world)
