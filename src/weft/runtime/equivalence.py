"""The processes of ``--check-equivalence``, which compares the first distributed steps with a single process.

Rank 0 saves each step's gradients as consecutive .npy arrays in one file, and their names and the global loss in a JSON
file. The saved gradients are streamed, so only one of them is in memory at a time.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

from weft.clusters.base import ProcessHandle
from weft.comm.link import SoloLink
from weft.config import TaskRef
from weft.data.partition import Indices
from weft.data.partition import parse as parse_partitioner
from weft.data.sampler import part_of
from weft.data.seeding import key_int
from weft.data.shards import Shards
from weft.driver.planning.equivalence_plan import EquivalenceRequest
from weft.driver.planning.equivalence_result import Equivalence, StepComparison
from weft.patterns import registry
from weft.patterns.context import Context
from weft.patterns.model_parallel.pipeline.stage_runner import StagedModel
from weft.patterns.training.data_feed import make_feed, weighted_batch
from weft.patterns.training.devices import worker_device
from weft.patterns.training.exchange import Exchange, trainable
from weft.patterns.training.optimizers.metric_schedule import make_schedule
from weft.patterns.training.precision import full_precision, use_full_precision
from weft.patterns.training.replica import NULL_CONTEXT, Replica, split_microbatches
from weft.patterns.training.rng_state import (
    host_rng_state,
    optimizer_step_rng,
    preserve_host_rng,
    random_state,
    seed_everything,
    seed_torch,
    set_host_rng_state,
)
from weft.patterns.training.task_device import assign_device, build_model
from weft.patterns.update import Update
from weft.runtime.first_steps import first_steps, groups_of_rank, open_links
from weft.task import Parameters, Task
from weft.task_loading import load_task


class SavedStep(msgspec.Struct, frozen=True):
    """The metadata saved with a distributed step. ``names`` lists the parameters in the order of their gradients."""

    names: list[str]
    loss: float


def load_in_full_precision(ref: TaskRef) -> Task:
    """Load a task whose loss turns reduced precision off again, in case its module or ``model()`` has turned it on."""
    task = load_task(ref)
    loss_of = task.loss

    def loss(model: nn.Module, batch: Any) -> Tensor:
        use_full_precision()
        return loss_of(model, batch)

    task.loss = loss  # type: ignore[method-assign]
    return task


# -- the distributed run


@full_precision()
def take_steps(seat: ProcessHandle) -> None:
    """Run the first steps of the distributed run, and save their gradients on rank 0."""
    order = msgspec.convert(seat.spec.payload, EquivalenceRequest, strict=False)
    rank = seat.spec.member

    def watch(replica: Replica, exchange: Exchange, update: Update) -> None:
        whole = exchange.whole(update)
        if rank == 0:
            report = replica.report
            save_gradients(Path(order.folder), replica.step + 1, whole, sum(report.losses) / sum(report.weights))
        deque(whole, maxlen=0)  # the other ranks must take part in the gathers

    names = [group.name for group in groups_of_rank(order.config, order.facts, rank)]
    with (
        open_links(seat, order.config, names) as links,
        first_steps(seat, links, order.config, order.facts, order.total_steps, watch, load_in_full_precision) as points,
    ):
        deque(islice(points, order.steps), maxlen=0)


def save_gradients(folder: Path, step: int, whole: Iterator[tuple[str, Tensor]], loss: float) -> None:
    names = []
    with (folder / f"{step}.npy").open("wb") as file:
        for name, tensor in whole:
            names.append(name)
            np.save(file, (tensor.float() if tensor.dtype is torch.bfloat16 else tensor).detach().cpu().numpy())
    (folder / f"{step}.json").write_bytes(msgspec.json.encode(SavedStep(names, loss)))


def load_gradients(folder: Path, step: int) -> tuple[SavedStep, Iterator[tuple[str, Tensor]]]:
    about = msgspec.json.decode((folder / f"{step}.json").read_bytes(), type=SavedStep)

    def tensors() -> Iterator[tuple[str, Tensor]]:
        with (folder / f"{step}.npy").open("rb") as file:
            for name in about.names:
                yield name, torch.from_numpy(np.load(file))

    return about, tensors()


# -- the single-process reference


@full_precision()
def compare(seat: ProcessHandle) -> None:
    """Compare the saved steps with a single process, and stop at the first step that exceeds the tolerance.

    After each comparison, the single process applies the distributed gradient instead of its own. This keeps rounding
    errors from accumulating, which matters because AdamW amplifies them for gradients near 0. A bug in the distributed
    optimizer step still shows up in the gradients of the next step.
    """
    order = msgspec.convert(seat.spec.payload, EquivalenceRequest, strict=False)
    torch.set_num_threads(order.config.threads)
    one, folder = ReferenceLoop(order, load_in_full_precision(order.config.task)), Path(order.folder)
    by_shares, agrees, steps = False, False, list[StepComparison]()
    for step in range(1, order.steps + 1):
        one.draw()
        loss = math.nan
        if not by_shares:
            loss, by_shares = one.run_global_batch()
        if by_shares:
            loss = one.run_local_batches()
        steps.append(difference(step, one.gradients(), folder, loss))
        if not steps[-1].difference <= order.tolerance:
            if not by_shares:
                loss = one.run_local_batches()
                agrees = difference(step, one.gradients(), folder, loss).difference <= order.tolerance
            break
        one.apply(load_gradients(folder, step)[1])
        for path in folder.glob(f"{step}.*"):
            path.unlink()
    found = Equivalence(tolerance=order.tolerance, by_shares=by_shares, steps=steps, agrees_by_shares=agrees)
    seat.send({"found": msgspec.to_builtins(found)})


class ReferenceLoop:
    """A plain single-process training loop that serves as the reference. It uses the workers' examples and seeds."""

    def __init__(self, order: EquivalenceRequest, task: Task) -> None:
        config, self.loop, self.task = order.config, order.loop, task
        self.device = worker_device(order.facts, 0)
        assign_device(task, self.device)
        seed_everything(key_int(config.seed, "data"))
        train, _ = task.data()
        seed_everything(key_int(config.seed, "init"))
        self.model = build_model(task, self.device, order.facts.casting)
        self.params = trainable(self.model)
        self.optimizer = task.optimizer(Parameters(self.params))
        self.schedule = make_schedule(task, self.optimizer, order.total_steps, order.facts.schedule_metric)
        self.world = registry.build(config.pattern, config.pattern_options).workload.num_local_batches(config.workers)
        self.step = 0
        self.least = order.facts.least_examples
        self.least_in_piece = 2 if order.facts.running else self.least
        self.pipeline, self.seed, self.step_draws = order.facts.pipeline, config.seed, order.facts.optimizer.is_random
        # If each worker samples only from its own examples, the global batches depend on the partition.
        fixed = isinstance(train, Shards) or parse_partitioner(config.partition).fixed
        places = [(rank, self.world) for rank in range(self.world)] if fixed else [(0, 1)]
        self.feeds = [make_feed(train, self._context(order, *place)) for place in places]
        self.seeds = [key_int(config.seed, "step", rank) >> 1 for rank in range(self.world)]
        self.hosts = []  # the state of Python's and NumPy's generators, by worker
        for rank in range(self.world):
            seed_everything(key_int(config.seed, "worker", rank, 0))
            self.hosts.append(host_rng_state())

    def _context(self, order: EquivalenceRequest, rank: int, world: int) -> Context:
        return Context(
            task=self.task,
            pattern=registry.build("allreduce", {}),  # gives each rank its own local batch
            config=order.config,
            facts=order.facts,
            rank=rank,
            world=world,
            total_steps=order.total_steps,
            device=self.device,
            link=SoloLink(),
            stop_requested=lambda: False,
        )

    def draw(self) -> None:
        """Sample the next global batch, and split it as the workers do."""
        drawn = [feed.next().indices for feed in self.feeds]
        if len(drawn) < self.world:
            (joined,), bounds = drawn, range(self.world + 1)
            drawn = [joined[slice(*part_of(len(joined), bounds, rank))] for rank in range(self.world)]
        self.shares: list[Indices] = drawn
        self.buffers = {name: b.detach().clone() for name, b in self.model.named_buffers()}

    def run_global_batch(self) -> tuple[float, bool]:
        """Compute gradients on the whole global batch, and return the loss and whether random numbers were used.

        A computation that uses random numbers cannot match the workers, because each worker has its own seed.
        """
        self._clear_gradients()
        self._begin(0)
        before = random_state(self.params.values())
        loss, _ = self._backward(np.concatenate(self.shares), weighted=False)
        return loss, random_state(self.params.values()) != before

    def run_local_batches(self) -> float:
        """Compute gradients one local batch at a time, with each worker's seeds and micro-batches. Return the loss."""
        self._clear_gradients()
        losses, weights = 0.0, 0.0
        for rank, share in enumerate(self.shares):
            self._begin(rank)
            for k, piece in enumerate(split_microbatches(share, self.loop.accumulate, self.least_in_piece)):
                if len(piece):
                    loss, weight = self._backward(piece, weighted=True, compute=self._as_stages(rank, k))
                    losses, weights = losses + loss * weight, weights + weight
            self.hosts[rank] = host_rng_state()
        for gradient in self.gradients().values():
            gradient /= weights
        return losses / weights

    def _as_stages(self, rank: int, microbatch: int) -> Callable[[Callable[[], Tensor]], Tensor]:
        """Return a function that computes the loss of one micro-batch with the same random seeds as the workers.

        The returned function takes a callable that computes the loss. For a pipeline, it reseeds the generators before
        each block of the model, as the pipeline stages do. Otherwise, it just calls the callable.
        """
        if self.pipeline is None or self.pipeline.chunks:
            return lambda loss: loss()
        items = self.pipeline.items
        seed = (key_int(self.seed, "step", rank, self.step) >> 1) + microbatch * len(items)

        def compute(loss: Callable[[], Tensor]) -> Tensor:
            staged = StagedModel(self.task, self.model, [item.name for item in items[:-1]])
            staged.on_item = lambda item: seed_everything(seed + item)
            try:
                with preserve_host_rng():
                    made: Tensor = staged.run(loss, 0, len(items), None)
            finally:
                staged.undo()
            return made

        return compute

    def _clear_gradients(self) -> None:
        for p in self.params.values():
            p.grad = None

    def _begin(self, rank: int) -> None:
        """Set the random generators and buffers to their state on worker ``rank`` at the start of this step."""
        seed_torch(self.seeds[rank] + self.step)
        set_host_rng_state(self.hosts[rank])
        with torch.no_grad():
            for name, buffer in self.model.named_buffers():
                buffer.copy_(self.buffers[name])

    def _backward(
        self, indices: Indices, weighted: bool, compute: Callable[[Callable[[], Tensor]], Tensor] = lambda loss: loss()
    ) -> tuple[float, float]:
        """Run forward and backward on ``indices``, and return (loss, weight)."""
        batch, weight = weighted_batch(self.feeds[0], indices, self.task, self.least)
        if weighted and not weight:
            return 0.0, 0.0
        with torch.autocast(self.device.type, torch.bfloat16) if self.loop.autocast else NULL_CONTEXT:
            loss = compute(lambda: self.task.loss(self.model, batch))
        loss.backward(gradient=torch.full_like(loss, weight if weighted else 1.0))
        return loss.item(), weight

    def gradients(self) -> dict[str, Tensor]:
        return {name: p.grad for name, p in self.params.items() if p.grad is not None}

    def apply(self, gradients: Iterator[tuple[str, Tensor]]) -> None:
        """Step the optimizer and the scheduler with the distributed run's ``gradients``, after any clipping.

        Where the reference computed a sparse gradient, that gradient is used instead.
        """
        own = self.gradients()
        self._clear_gradients()
        for name, gradient in gradients:
            mine = own.pop(name, None)
            self.params[name].grad = mine if mine is not None and mine.is_sparse else gradient.to(self.params[name])
        if (largest := self.loop.clip_norm) is not None:
            found = list(self.gradients().values())
            scale = largest / (math.sqrt(sum(squared_norm(g) for g in found)) + 1e-6)  # as in torch's clip_grad_norm_
            for gradient in found if scale < 1 else ():
                gradient *= scale
        with optimizer_step_rng(self.seed, self.step) if self.step_draws else NULL_CONTEXT:
            self.optimizer.step()
        if self.schedule is not None:
            self.schedule.step()
        self.step += 1


def squared_norm(tensor: Tensor) -> float:
    """Return the squared L2 norm, computed in float64."""
    return (
        float(torch.linalg.vector_norm(tensor.coalesce().values() if tensor.is_sparse else tensor, dtype=torch.float64))
        ** 2
    )


def difference(step: int, gradients: Mapping[str, Tensor], folder: Path, loss: float) -> StepComparison:
    """Compare a saved distributed step with the reference ``gradients``. A missing gradient counts as zeros."""
    about, theirs = load_gradients(folder, step)
    squares = {name: squared_norm(gradient) for name, gradient in gradients.items()}
    shapes = {name: tuple(gradient.shape) for name, gradient in gradients.items()}
    squared_errors = dict(squares)  # the value for gradients that the distributed step lacks
    for name, gradient in theirs:
        mine, gradient = gradients.get(name), gradient.double()
        squared_errors[name] = squared_norm(gradient if mine is None else gradient - mine.to_dense().cpu())
        shapes[name] = tuple(gradient.shape)
    norm = math.sqrt(sum(squares.values()))
    worst = max(
        squared_errors, key=lambda name: squared_errors[name] if math.isfinite(squared_errors[name]) else math.inf
    )
    return StepComparison(
        step=step,
        difference=ratio(math.sqrt(sum(squared_errors.values())), norm),
        loss=loss,
        loss_difference=abs(about.loss - loss),
        name=worst,
        shape=shapes[worst],
        worst=ratio(math.sqrt(squared_errors[worst]), norm),
        own=ratio(math.sqrt(squared_errors[worst]), math.sqrt(squares.get(worst, 0.0))),
    )


def ratio(a: float, b: float) -> float:
    return a / b if b else (math.inf if a else 0.0)
