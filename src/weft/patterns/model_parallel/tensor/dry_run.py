"""Runs a tensor-parallel model in a single process with simulated peers, to test a plan and measure its cost."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from msgspec.structs import replace
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_flatten

from weft.comm.process_group_backend import process_groups
from weft.engine.checks.trial_pass import trial_pass
from weft.engine.evaluation.metrics import evaluating
from weft.engine.model.activation_memory import SavedBytes
from weft.engine.model.blocks import find_blocks
from weft.engine.model.function_mode import FunctionMode
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.state.model_state import first_names
from weft.engine.step.step_timer import synchronized_time
from weft.errors import CommError, Incompatible
from weft.patterns.model_parallel.planning.facts import TensorFacts
from weft.patterns.model_parallel.simulated_peers import SimulatedPeers
from weft.patterns.model_parallel.tensor.dtensor_patches import ForbidWritesToCopies
from weft.patterns.model_parallel.tensor.parallelize import (
    columns_of,
    parallelize_model,
    replicate_parameters,
    tensor_parallel_context,
)
from weft.patterns.model_parallel.tensor.sequence_parallel import BetweenPairs, is_sharded
from weft.task import Task

REPEAT_S = 0.5  # a shorter step is timed twice


class BufferLost(Exception):
    """Raised when a step updates a copy of a buffer instead of the buffer, as BatchNorm does on sharded channels."""


class ForbidDataAssignment(FunctionMode):
    """A torch function mode that rejects ``a.data = b`` for DTensors, because reading ``a`` could then crash."""

    def __init__(self, task_name: str) -> None:
        super().__init__()
        self.task_name = task_name

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_assigned = getattr(func, "__self__", None) is torch.Tensor.data and func.__name__ == "__set__"
        if is_assigned and any(isinstance(each, DTensor) for each in args):
            raise Incompatible(
                f"{self.task_name}.loss assigns to the .data of a tensor (p.data = ...), which PyTorch does not "
                "support with tensor parallelism. Use --pattern allreduce."
            )
        return func(*args, **(kwargs or {}))


def dry_run(
    task: Task,
    model: nn.Module,
    batch: Any,
    asked: TensorFacts,
    *,
    timed: bool = False,
    running: Sequence[str] = (),
    rank: int = 0,
    held_out: Sequence[Any] = (),
) -> TensorFacts:
    """Run one training step on a split copy of ``model``, and return the plan with its measured traffic and memory.

    Exceptions from the model's code are not caught.

    Args:
        asked: The tensor-parallel plan to test.
        timed: Whether to also time the step and count the gradient collectives that follow the backward pass.
        running: The buffers that a step must update. ``BufferLost`` is raised if one stays unchanged.
        held_out: The validation batches to evaluate after the step.
    """
    peers = SimulatedPeers(asked.degree, rank)
    with process_groups(peers), silence_op_errors():
        trial = TensorParallelTrial(task, model, asked)
        peers.reset_counters()
        abridgement = trial.abridgement
        with abridgement.counting() as block:
            peers.repeats = block.count
            activation_bytes = trial.first_step(batch, block.count)
        within = trial.incomplete_gradients()
        trial.check_buffers(running)
        if timed:
            trial.complete_gradients(peers)
        measured = replace(
            asked,
            styles={name: asked.styles[abridgement.source(name)] for name in abridgement.extend(asked.styles)},
            dims={name: asked.dims[abridgement.source(name)] for name in abridgement.extend(asked.dims)},
            unsharded_reasons={
                name: asked.unsharded_reasons[abridgement.source(name)]
                for name in abridgement.extend(asked.unsharded_reasons)
            },
            parameters=abridgement.extend(trial.parameters),
            within=abridgement.extend(within),
            all_reduce_bytes=peers.reduced,
            gathered=peers.gathered,
            scattered=peers.scattered,
            exchanges=peers.calls,
            compute_s=0.0,
            activation_bytes=activation_bytes,
        )
        # From here on, the model is the same as on a worker.
        replicate_parameters(trial.model, trial.model, within, first_names(trial.model), trial.mesh)
        if timed:
            step_s = trial.timed_step(batch)
            if step_s < REPEAT_S:
                step_s = min(step_s, trial.timed_step(batch))
            measured = replace(measured, compute_s=abridgement.time_ratio * step_s)
        for each in held_out:
            trial.evaluate(each)
    return replace(measured, blocks_with_sharded_output=abridgement.extend(trial.blocks_with_sharded_output))


class TensorParallelTrial:
    """Runs test steps on a copy of ``model`` that is split according to the tensor-parallel plan ``facts``."""

    def __init__(self, task: Task, model: nn.Module, facts: TensorFacts) -> None:
        # The copy shares the memory of the parameters that are not split.
        memo = {id(p): nn.Parameter(p.data, p.requires_grad) for p in model.parameters() if type(p) is nn.Parameter}
        self.model = copy.deepcopy(model, memo)
        self.abridgement = Abridgement.of(self.model)
        facts = replace(
            facts,
            styles={name: style for name, style in facts.styles.items() if self.abridgement.count(name)},
            sequence_sharded_modules=list(filter(self.abridgement.count, facts.sequence_sharded_modules)),
        )
        self.task = task
        self.facts = facts
        device = next(model.parameters()).device.type
        self._buffers = {n: b.clone() for n, b in self.model.named_buffers()}
        self.mesh = init_device_mesh(device, (facts.degree,), mesh_dim_names=("tensor",))
        parallelize_model(self.model, facts, self.mesh)
        self.parameters = [
            n
            for n, p in self.model.named_parameters()
            if isinstance(p, DTensor) and any(at.is_shard() for at in p.placements)
        ]
        self.blocks_with_sharded_output = track_sharded_outputs(find_blocks(task, self.model, disjoint=False))
        self._between_pairs: AbstractContextManager[Any] = nullcontext()
        if facts.entered:
            rows = [*facts.sequence_sharded_modules, *facts.full_sequence_layers]
            columns = [*columns_of(facts), *facts.full_sequence_layers]
            task_name = type(task).__name__
            self._between_pairs = BetweenPairs(task_name, self.model, rows, columns, facts.sequence_gather_blocks)

    def first_step(self, batch: Any, repeats: Callable[[], int]) -> int:
        """Run one step while checking for unsupported operations, and return the bytes saved for the backward pass."""
        saved = SavedBytes(self.model, repeats)
        assigned = ForbidDataAssignment(type(self.task).__name__)
        self._step(batch, self._between_pairs, saved, assigned, ForbidWritesToCopies())  # type: ignore[no-untyped-call]
        return saved.total

    def timed_step(self, batch: Any) -> float:
        begin = synchronized_time()
        self._step(batch)
        return synchronized_time() - begin

    def _step(self, batch: Any, *watchers: AbstractContextManager[Any]) -> None:
        """Run a forward and a backward pass. The context managers in ``watchers`` wrap only the forward pass."""
        self.model.zero_grad(set_to_none=True)
        with tensor_parallel_context(self.facts):
            with ExitStack() as inside:
                for each in watchers:
                    inside.enter_context(each)
                loss = trial_pass(self.task, self.model, batch, undo=False)
            loss = loss.full_tensor() if isinstance(loss, DTensor) else loss
            if loss.dim():
                raise CommError(
                    f"The loss must be a scalar, but it has shape {tuple(loss.shape)} when the model is split."
                )
            loss.backward()

    def evaluate(self, held_out: Any) -> None:
        with evaluating(self.model), tensor_parallel_context(self.facts), self._between_pairs:
            self.task.evaluate(self.model, held_out)

    def incomplete_gradients(self) -> list[str]:
        """Return the names of the parameters that are plain tensors but received DTensor gradients.

        Such gradients may need to be combined across workers after the backward pass.
        """
        params = list(self.model.named_parameters())
        if any(isinstance(p, DTensor) and type(p.grad) is torch.Tensor for _, p in params):
            raise RuntimeError("a custom backward pass returns an unsharded gradient")
        return [n for n, p in params if isinstance(p.grad, DTensor) and not isinstance(p, DTensor)]

    def complete_gradients(self, peers: SimulatedPeers) -> None:
        """Run the collectives that a worker needs after the backward pass, so that ``peers`` counts their traffic.

        Partial gradients are summed, and sharded gradients of unsharded parameters are gathered.
        """
        for name, p in self.model.named_parameters():
            peers.repeats = partial(self.abridgement.count, name)
            if isinstance(p.grad, DTensor) and any(at.is_partial() for at in p.grad.placements):
                peers.all_reduce([p.grad.to_local()])
            elif isinstance(p.grad, DTensor) and not isinstance(p, DTensor):
                p.grad.full_tensor()

    def check_buffers(self, running: Sequence[str]) -> None:
        for name, buffer in self.model.named_buffers():
            if name in running and torch.equal(buffer, self._buffers[name]):
                raise BufferLost(name)


@contextmanager
def silence_op_errors() -> Iterator[None]:
    """Silence PyTorch's log of failed operations, which only repeats the exception."""
    log = logging.getLogger("torch._subclasses.fake_tensor")
    before = log.disabled
    log.disabled = True
    try:
        yield
    finally:
        log.disabled = before


def track_sharded_outputs(blocks: Mapping[str, nn.Module]) -> dict[str, None]:
    """Register hooks that detect blocks with sharded or partial outputs.

    Return a dict that starts out empty. The hooks add the names of such blocks as keys while the model runs.
    """
    sharded: dict[str, None] = {}

    def hook(name: str, module: nn.Module, args: Any, output: Any) -> None:
        if any(isinstance(t, DTensor) and is_sharded(t) for t in tree_flatten(output)[0]):
            sharded[name] = None

    for name, block in blocks.items():
        block.register_forward_hook(partial(hook, name))
    return sharded
