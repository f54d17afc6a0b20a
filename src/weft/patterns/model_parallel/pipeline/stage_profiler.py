"""Finds where a model can be split into pipeline stages, and profiles the time and memory of each part."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import nullcontext
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor, nn

from weft.errors import Incompatible
from weft.machine.child_processes import background_load
from weft.machine.resource_usage import retain_freed_memory
from weft.patterns.facts import ItemFact, PipelineFacts
from weft.patterns.model_parallel.pipeline.backward import as_received, differentiable, full_backward, input_gradient
from weft.patterns.model_parallel.pipeline.data_flow import buffers_restored, trace_data_flow
from weft.patterns.model_parallel.pipeline.stage_dry_run import check_stages
from weft.patterns.model_parallel.pipeline.stage_runner import (
    REST,
    StagedModel,
    T,
    call_directly,
    tensors_of,
)
from weft.patterns.preflight.abridgement import Abridgement
from weft.patterns.training.activation_memory import local_tensor
from weft.patterns.training.blocks import find_blocks
from weft.patterns.training.gpu_clock import synchronized_time
from weft.task import Task

MIN_PASSES, MAX_PASSES, PASSES_S = 2, 10, 10.0  # minimum and maximum profiling passes, and the time budget


def learn(
    task: Task,
    model: nn.Module,
    batch_of: Callable[[int], Any],
    held_out: Any,
    examples: int,
    microbatches: int,
    *,
    parted: Collection[str] = (),
    split: bool = True,
    beside: int = 0,
) -> PipelineFacts:
    """Find where the model can be split and profile each part, leaving the model's gradients unchanged.

    Args:
        batch_of: A function that returns a training batch with the given number of examples.
        held_out: A validation batch.
        examples: The number of examples per micro-batch.
        parted: The blocks after which the model must not be split.
        split: Whether to also time the input and weight gradients separately.
        beside: The number of other workers that compute on this host at the same time.
    """
    batch = batch_of(examples)
    staged = StagedModel(task, model, blocks_in_order(task, model, batch, parted))
    gradients = {n: p.grad for n, p in model.named_parameters()}
    try:
        flow = trace_data_flow(staged, batch, held_out)
        check_stages(staged, flow.uses, flow.written, batch, held_out, flow.loss_aside)
        trained = {n: p for n, p in model.named_parameters() if p.requires_grad}
        weights = [[p for n, p in trained.items() if k in flow.uses[n]] for k in range(staged.num_items)]
        with background_load(beside, lambda: background_forward(staged, batch)):
            items, unsplit = profile(staged, batch, weights, split)
    finally:
        staged.undo()
        for n, p in model.named_parameters():
            p.grad = gradients[n]
    # A skipped block has the costs of the block that stands for it.
    abridgement = Abridgement.of(model)
    measured = {item.name: item for item in items}
    items = [replace(measured[abridgement.source(item.name)], name=item.name) for item in items]
    for used in flow.uses.values():
        if len(used) > 2:  # the blocks share this tensor, and may reach it other than through their arguments
            users = set(abridgement.extend([items[k].name for k in used]))
            used[:] = [k for k, item in enumerate(items) if k in used or item.name in users]
    return PipelineFacts(
        items=items,
        uses=flow.uses,
        made_of=flow.made_of,
        loss_aside=flow.loss_aside,
        examples=examples,
        microbatches=microbatches,
        unsplit=unsplit,
    )


def blocks_in_order(task: Task, model: nn.Module, batch: Any, parted: Collection[str]) -> list[str]:
    """Return the names of the blocks after which the model can be split, in execution order.

    Raise Incompatible if the model has no such block.
    """
    blocks = [name for name in find_blocks(task, model) if name not in parted]
    if not blocks:
        raise Incompatible(
            f"{type(task).__name__}'s model has no blocks that run in sequence, so it cannot be split into stages. "
            "Define blocks(model) on the task, or use --pattern sharded."
        )
    if type(task).blocks is not Task.blocks:
        return blocks
    with buffers_restored(model):
        return execution_order(task, model, batch, blocks)


@torch.no_grad()
def execution_order(task: Task, model: nn.Module, batch: Any, names: Sequence[str]) -> list[str]:
    """Sort the block ``names`` into execution order. Blocks that do not run come last."""
    modules, begun = dict(model.named_modules()), dict[str, None]()
    handles = [modules[n].register_forward_pre_hook(lambda *_, n=n: begun.setdefault(n)) for n in names]
    try:
        task.loss(model, batch)
    finally:
        for handle in handles:
            handle.remove()
    return [*begun, *(n for n in names if n not in begun)]


@torch.no_grad()
def background_forward(staged: StagedModel, batch: Any) -> None:
    """Run a forward pass to simulate the load of another worker. This is called in a forked process."""
    torch.set_num_threads(1)  # only the forking thread survives a fork
    staged.compute = call_directly
    staged.run(lambda: staged.task.loss(staged.model, batch), 0, staged.num_items, None)


def profile(
    staged: StagedModel,
    batch: Any,
    weights: Sequence[Sequence[nn.Parameter]],
    split: bool,
) -> tuple[list[ItemFact], str]:
    """Measure the time and memory that each part of the model needs for one micro-batch.

    If ``split`` is true, the input and weight gradients are timed separately where possible. Otherwise, each is assumed
    to take half of the backward pass.

    Returns:
        The measurements, and an error text that is empty unless PyTorch failed to split the backward pass.
    """
    retain_freed_memory()  # as workers do
    whole: list[TimedPass] = []
    halves: list[TimedPass] = []
    unsplit, begin = "", time.monotonic()
    while len(whole) < MAX_PASSES and (len(whole) < MIN_PASSES or time.monotonic() - begin < PASSES_S):
        if split and not unsplit:
            try:
                halves.append(TimedPass(staged, batch, weights, split=True))
            except CannotSplitBackward as error:
                unsplit, halves = str(error), []
        whole.append(TimedPass(staged, batch, weights, split=False, count=not whole))
    counted = whole.pop(0)
    del halves[:1]
    num = staged.num_items

    # Medians compare items well, but a step also pays for occasional slow items. On a busy machine, the mean pass takes
    # about 10% longer than the sum of the medians, so scale them up.
    usual_s = sum(statistics.median(of.forward_s[k] + of.backward_s[k] for of in whole) for k in range(num))
    longer = statistics.fmean(sum(of.forward_s) + sum(of.backward_s) for of in whole) / usual_s

    def seconds(passes: Sequence[TimedPass], what: str, k: int) -> float:
        value: float = statistics.median(getattr(of, what)[k] for of in passes)
        return longer * value

    items = []
    for k in range(num):
        backward_s = seconds(whole, "backward_s", k)
        input_s = min(seconds(halves, "input_gradient_s", k), backward_s) if halves else backward_s / 2
        weight_s = seconds(halves, "weight_gradient_s", k) if halves else backward_s / 2
        items.append(
            ItemFact(
                name=staged.names[k] if k < num - 1 else REST,
                forward_s=seconds([*whole, *halves], "forward_s", k),
                input_gradient_s=input_s,
                weight_gradient_s=backward_s - input_s,
                split_s=max(0.0, weight_s - (backward_s - input_s)),
                output_bytes=counted.output_bytes[k],
                activation_bytes=counted.saved[k],
            )
        )
    return items, unsplit


class CannotSplitBackward(Exception):
    """Raised when PyTorch cannot compute a block's input gradients separately from its weight gradients."""


class TimedPass:
    """Runs one forward and backward pass, and times each part of the model separately.

    Each block's output is detached, so that the backward pass can run one part at a time. If ``count`` is true, the
    bytes saved for the backward pass are also counted, which inflates the times slightly.
    """

    def __init__(
        self,
        staged: StagedModel,
        batch: Any,
        weights: Sequence[Sequence[nn.Parameter]],
        split: bool,
        count: bool = False,
    ) -> None:
        num = staged.num_items
        model = staged.model
        self.staged, self.split = staged, split
        self.inputs: list[list[Tensor]] = [[]]
        self.output: list[list[Tensor]] = []
        self.forward_s, self.saved = [0.0] * num, [0] * num
        self.input_gradient_s, self.weight_gradient_s, self.backward_s = [0.0] * num, [0.0] * num, [0.0] * num
        self._seen = {local_tensor(t).untyped_storage().data_ptr() for t in (*model.parameters(), *model.buffers())}
        staged.compute = self._compute
        self._begun = synchronized_time()
        with torch.autograd.graph.saved_tensors_hooks(self._save, lambda t: t) if count else nullcontext():
            loss = staged.run(lambda: staged.task.loss(staged.model, batch), 0, num, None)
        self.forward_s[-1] = synchronized_time() - self._begun
        self.output.append([loss])
        grads = [torch.ones_like(loss)]
        self._later: list[tuple[int, Callable[[], None]]] = []
        for k in reversed(range(num)):
            waiting, self._later = self._later, []
            grads = self._backward(k, grads, weights[k])
            self._catch_up(waiting)
        self._catch_up(self._later)
        self._later.clear()
        self.output_bytes = [sum(t.numel() * t.element_size() for t in output) for output in self.output[:-1]] + [0]
        self.output.clear()
        self.inputs.clear()

    def _catch_up(self, waiting: Sequence[tuple[int, Callable[[], None]]]) -> None:
        """Compute and time the deferred weight gradients in ``waiting``.

        The caller delays them by one block, so that their inputs are no longer in the CPU cache. This makes the timing
        realistic for zero-bubble schedules, which also delay the weight gradients.
        """
        for k, later in waiting:
            begin = synchronized_time()
            self._try(k, later)
            self.weight_gradient_s[k] = synchronized_time() - begin

    def _compute(self, k: int, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        output = forward(*args, **kwargs)
        self.forward_s[k] = synchronized_time() - self._begun
        inputs = as_received(output)
        self.output.append(tensors_of(output))
        self.inputs.append([t for t in tensors_of(inputs) if t.requires_grad])
        self._begun = synchronized_time()
        return inputs

    def _save(self, tensor: Tensor) -> Tensor:
        mine = local_tensor(tensor)
        if mine.layout == torch.strided and (key := mine.untyped_storage().data_ptr()) not in self._seen:
            self._seen.add(key)
            self.saved[self.staged.reached] += mine.untyped_storage().nbytes()
        return tensor

    def _backward(self, k: int, grads: Sequence[Tensor], weights: Sequence[nn.Parameter]) -> list[Tensor]:
        inputs, floats = self.inputs[k], [t for t in self.output[k] if t.is_floating_point()]
        output, grads = differentiable(zip(floats, grads, strict=True))
        begin = synchronized_time()
        if not output or not self.split:
            back = full_backward(output, grads, inputs)
            self.backward_s[k] = self.input_gradient_s[k] = synchronized_time() - begin
            return back
        back, later = self._try(k, lambda: input_gradient(output, grads, inputs, weights))
        self.input_gradient_s[k] = synchronized_time() - begin
        self._later.append((k, later))
        return back

    def _try(self, k: int, half: Callable[[], T]) -> T:
        try:
            return half()
        except RuntimeError as error:
            name = self.staged.names[k] if k < len(self.staged.names) else REST
            raise CannotSplitBackward(f"in {name}: {''.join(str(error).strip().splitlines()[:1])}") from error
