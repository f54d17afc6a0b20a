"""Traces how data flows between a model's blocks, to reject models that cannot run as a pipeline."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.overrides import TorchFunctionMode

from weft.errors import Incompatible, TaskError
from weft.patterns.model_parallel.pipeline.stage_runner import (
    StagedModel,
    describe_output,
    made_of,
    reads_too_early,
    skips_a_block,
)
from weft.patterns.model_parallel.torch_functions import READS_METADATA, READS_VALUES, SHAPE_ONLY_ARGUMENT, tensors_of
from weft.patterns.training.evaluation import evaluating

MADE_AT = "_weft_made_at"  # tensor attribute: the item that computed the tensor from parameters


class DataFlowTracer(TorchFunctionMode):
    """A torch function mode that records which blocks use each parameter and buffer.

    The mode raises TaskError if the model passes data across a block boundary by any means other than the block's
    output, such as a skip connection or an in-place write.
    """

    def __init__(self, staged: StagedModel) -> None:
        super().__init__()
        self.staged = staged
        model = staged.model
        # Keep references. Otherwise a buffer that forward replaces would be freed, and another tensor could reuse its
        # id.
        self._tensors = [*model.named_parameters(), *model.named_buffers()]
        self.names = {id(t): n for n, t in self._tensors}
        self.found: dict[str, set[int]] = {n: set() for n in self.names.values()}
        #: The item that created each storage. It is BEFORE for the batch, and None for parameters and buffers.
        self._born: dict[Memory, int | None] = {}
        self._passed: dict[Memory, int] = {}  # the block that returned each storage

    def begin(self, batch: Any) -> None:
        """Reset the trace for a forward pass over ``batch``."""
        model = self.staged.model
        self._born = {storage_of(t): BEFORE for t in tensors_of(batch)}
        self._born |= {storage_of(t): None for t in (*model.parameters(), *model.buffers())}
        self._passed = {}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        now, learned = self.staged.reached, False
        inputs = tensors_of((args, kwargs or {}))
        for t in (
            inputs
            if func not in SHAPE_ONLY_ARGUMENT
            else tensors_of([t for k, t in enumerate(args) if k != SHAPE_ONLY_ARGUMENT[func]])
        ):
            if id(t) in self.names:
                self.found[self.names[id(t)]].add(now)
                learned |= isinstance(t, nn.Parameter)
            elif (made_at := getattr(t, MADE_AT, None)) is not None and func not in READS_METADATA:
                if made_at < now:
                    raise TaskError(skips_a_block(self.staged, now, func))
                learned = True
        if learned and func in READS_VALUES and now < len(self.staged.names):
            raise TaskError(reads_too_early(self.staged, now + 1, func))
        versions = [version_of(t) for t in inputs]
        result = func(*args, **(kwargs or {}))
        for t, version in zip(inputs, versions, strict=True):
            if version_of(t) != version:
                self._written(storage_of(t), now, func)
        for t in tensors_of(result):
            self._born.setdefault(storage_of(t), now)
        if learned:
            mark(result, now)
        return result

    def passes(self, k: int, output: Any) -> None:
        """Record ``output`` as the output of the block with index ``k``."""
        mark(output, k + 1)
        for t in tensors_of(output):
            self._passed[storage_of(t)] = k

    def _written(self, memory: Memory, now: int, func: Any) -> None:
        names, how = self.staged.names, getattr(func, "__name__", func)
        who, born = f"{type(self.staged.task).__name__}'s model", self._born.get(memory, now)
        if memory in self._passed:
            raise TaskError(
                f"{who} modifies the output of block {names[self._passed[memory]]!r} in place ({how}). A pipeline may "
                f"send that output to another worker and needs it unchanged. {OUT_OF_PLACE}"
            )
        if born == BEFORE:
            raise TaskError(
                f"{who} modifies its batch in place ({how}), but every pipeline stage reads the batch again. "
                f"{OUT_OF_PLACE}"
            )
        if born is not None and born < now:
            raise TaskError(
                f"After block {names[now - 1]!r}, {who} modifies an earlier tensor in place ({how}). That tensor may "
                "belong to a previous pipeline stage on another worker, which would not see the change. "
                f"{OUT_OF_PLACE}"
            )


OUT_OF_PLACE = "Create a new tensor: use x = x + y instead of x += y, and ReLU() instead of ReLU(inplace=True)."


BEFORE = -1  # precedes every item
Memory = StorageWeakRef | None


def version_of(tensor: Tensor) -> int:
    """Return the version counter of ``tensor``, which is used to detect in-place writes.

    Tensors created in inference mode have no version counter, so the result is always 0 for them.
    """
    return 0 if tensor.is_inference() else tensor._version


def storage_of(tensor: Tensor) -> Memory:
    """Return the storage that ``tensor`` shares with its views, or None if it is not strided."""
    return StorageWeakRef(tensor.untyped_storage()) if tensor.layout == torch.strided else None


def mark(output: Any, item: int) -> None:
    """Record on each non-parameter tensor in ``output`` that it belongs to the model part with index ``item``.

    The tracer uses this tag to detect a tensor that bypasses a block, as in a skip connection.
    """
    for t in tensors_of(output):
        if not isinstance(t, nn.Parameter):
            setattr(t, MADE_AT, item)


@contextmanager
def buffers_restored(model: nn.Module) -> Iterator[dict[str, Tensor]]:
    """Save the model's buffers, yield the saved copies by name, and restore the buffers on exit."""
    before = {n: b.clone() for n, b in model.named_buffers()}
    yield before
    for n, b in model.named_buffers():
        b.copy_(before[n])


class DataFlow(NamedTuple):
    """The result of tracing a model's data flow.

    Attributes:
        uses: For each parameter and buffer, the indices of the items (see ``stage_runner``) that use it.
        written: The names of the buffers that a training step writes to.
        made_of: The output structure of each block.
        loss_aside: Whether ``task.evaluate`` omits the loss, so that validation needs an extra forward pass.
    """

    uses: dict[str, list[int]]
    written: list[str]
    made_of: list[Any]
    loss_aside: bool


def trace_data_flow(staged: StagedModel, batch: Any, held_out: Any) -> DataFlow:
    """Trace ``task.loss`` on the training batch ``batch``, and ``task.evaluate`` on the validation batch ``held_out``.

    Raise Incompatible or TaskError if data passes between blocks other than through their outputs.
    """
    task, model = staged.task, staged.model
    watched = TracedRun(staged)
    with buffers_restored(model) as before:
        output, _ = watched.run(lambda: task.loss(model, batch), batch)
        written = [n for n, b in model.named_buffers() if not torch.equal(b, before[n])]
        with evaluating(model):
            made_then, parts = watched.run(lambda: task.evaluate(model, held_out), held_out)
            if loss_aside := "loss" not in parts:
                watched.run(lambda: task.loss(model, held_out), held_out)
        if differ := [k for k, (a, b) in enumerate(zip(output, made_then, strict=True)) if a != b]:
            raise Incompatible(
                f"Block {staged.names[differ[0]]!r} of {type(task).__name__}'s model returns a different structure in "
                "training than in validation. A pipeline always sends the same number of tensors. Return the same "
                "structure in both modes."
            )
        uses = {n: sorted(at) or [default_item(staged, n)] for n, at in watched.flow.found.items()}
        check_written(staged, written, uses)
    return DataFlow(uses, written, output, loss_aside)


class TracedRun:
    """Runs the task's code under a ``DataFlowTracer``, and records the structure of each block's output."""

    def __init__(self, staged: StagedModel) -> None:
        self.staged, self.flow = staged, DataFlowTracer(staged)
        self._who = type(staged.task).__name__
        self._kinds: list[Any] = []

    def run(self, code: Callable[[], Any], batch: Any) -> tuple[list[Any], Any]:
        """Run ``code``, and return the output structure of each block and the result of ``code``."""
        self._kinds = []
        self.staged.compute = self._compute
        self.flow.begin(batch)
        with self.flow, torch.no_grad():
            returned = self.staged.run(code, 0, self.staged.num_items, None)
        if len(self._kinds) < len(self.staged.blocks):
            raise Incompatible(
                f"{self._who} does not run block {self.staged.names[len(self._kinds)]!r} in every call of loss and "
                "evaluate. Remove it from the task's blocks(model)."
            )
        return list(self._kinds), returned

    def _compute(self, k: int, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        output = forward(*args, **kwargs)
        self._kinds.append(made_of(output))
        if self._kinds[-1] is None:
            raise Incompatible(
                f"Block {self.staged.names[k]!r} of {self._who}'s model returns a {describe_output(output)}, but a "
                "pipeline can send only a tensor or a plain tuple of tensors. Return one of these (a tuple may "
                "contain None), or choose other blocks in the task's blocks(model)."
            )
        self.flow.passes(k, output)
        return output


def check_written(staged: StagedModel, written: list[str], uses: dict[str, list[int]]) -> None:
    """Raise TaskError if a buffer that training updates is used on both sides of a block boundary."""
    for name in written:
        if len(uses[name]) > 1:
            raise TaskError(
                f"{type(staged.task).__name__}'s model writes to buffer {name!r} in a training step, and uses it both "
                f"before and after the end of block {staged.names[uses[name][0]]!r}. A pipeline that splits there "
                "would keep two separate copies. Give each block its own buffer, or merge the blocks that share it "
                "in the task's blocks(model)."
            )


def default_item(staged: StagedModel, name: str) -> int:
    """Return the index of the model part that should hold a parameter or buffer that was not used during tracing.

    Other batches may still need the tensor, so it is assigned to the block that contains it, or to the first part if it
    is outside all blocks.
    """
    return next((k for k, block in enumerate(staged.names) if name.startswith(f"{block}.")), 0)
