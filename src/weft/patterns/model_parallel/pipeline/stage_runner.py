"""Runs part of a model as a pipeline stage, without changes to the task's code.

The model is viewed as a sequence of items, and a stage is a range of them. An item is one block together with the code
that precedes it. The last item is the code after the last block, including the loss.

Every stage calls the task's ``loss``. It replays the earlier items from a tape, computes its own, and exits ``loss``
with an exception after its last block.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any

import torch
from torch import nn

from weft.engine.model.blocks import kind_of
from weft.engine.model.deferred_init import tensors_of
from weft.engine.model.precision import without_compilation
from weft.engine.model.running_buffers import BufferSlot, buffer_slots, discard_writes
from weft.errors import TaskError
from weft.patterns.model_parallel.pipeline.tape import LEARNED, STATE, Boundary, Tape
from weft.patterns.model_parallel.planning.facts import DataFlow
from weft.task import Task

REST = "the rest"  # the item after the last block
CALLED = "_call_impl"  # the Module method that runs forward with its hooks, which may communicate


class StageEnded(BaseException):
    """Raised to exit the task's code. It is not an Exception, so that the task's code does not catch it."""


class OutOfOrder(TaskError):
    """Raised if the task's code does not run every block once, in order."""


class StagedModel:
    """A wrapper that can run any consecutive range of a model's blocks as a pipeline stage.

    The wrapper intercepts calls to the model's modules until ``close`` is called.
    """

    def __init__(self, task: Task, model: nn.Module, names: Sequence[str], flow: DataFlow | None = None) -> None:
        self.task = task
        self.model = model
        self.names = list(names)
        self.flow = flow or DataFlow()
        self.blocks = [model.get_submodule(name) for name in names]
        self.num_items = len(names) + 1
        self.device = next((p.device for p in model.parameters() if not p.is_meta), torch.device("cpu"))
        self.tape: Tape | None = None  # set while a stage runs
        #: Runs a block: (index, forward, args, kwargs) -> output.
        self.compute: Callable[[int, Callable[..., Any], Any, Any], Any] = call_directly
        #: Called at the start of every item, including those of other stages.
        self.on_item: Callable[[int], None] = ignore
        #: The buffers that a training step writes to, each with the last item that uses it.
        self.running: list[tuple[BufferSlot, int]] = []
        self._undo = ExitStack()
        for name, p in model.named_parameters():
            if name not in self.flow.opened:
                self._set(p, LEARNED, STATE)
        self._intercept("", model)

    def close(self) -> None:
        self._undo.close()

    def track_buffers(self, written: Collection[str], uses: Mapping[str, Sequence[int]]) -> None:
        slots = buffer_slots(self.model, written)
        self.running = [(slot, max(uses[name])) for name in slots for slot in slots[name]]

    def is_open(self, name: str) -> bool:
        has_blocks = not name or any(block.startswith(f"{name}.") for block in self.names)
        return has_blocks or kind_of(name) in self.flow.opened

    def _set(self, target: object, key: str, value: object) -> None:
        vars(target)[key] = value
        self._undo.callback(vars(target).pop, key)

    def _intercept(self, name: str, module: nn.Module) -> None:
        if CALLED in vars(module) or next(module.parameters(), None) is None:
            return
        call = module._call_impl
        is_open = self.is_open(name)
        if module in self.blocks:
            self._set(module, CALLED, partial(self._call_block, self.blocks.index(module), is_open, call))
        elif not is_open:
            self._set(module, CALLED, partial(self._call_module, name, module, call))
        if is_open or module not in self.blocks:
            for key, child in module.named_children():
                self._intercept(f"{name}.{key}".lstrip("."), child)

    def _call_module(self, name: str, module: nn.Module, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self.tape is None or self.tape.in_module:
            return call(*args, **kwargs)
        return self.tape.call_module(name, module, call, args, kwargs)

    def _call_block(self, k: int, is_open: bool, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        tape = self.tape
        if tape is None:  # activation checkpointing runs the block again
            return call(*args, **kwargs)
        if k != tape.item:
            raise self._out_of_order(min(k, tape.item), "repeats" if k < tape.item else "skips")
        tape.begin_block(tensors_of((args, kwargs)))

        def compute(*args: Any, **kwargs: Any) -> Any:
            return self.compute(k, call, args, kwargs)

        if is_open:
            with without_compilation():  # the tape must see every operation
                output = compute(*args, **kwargs)
        else:
            output = self._call_module(self.names[k], self.blocks[k], compute, *args, **kwargs)
        tape.end_item(output)
        if tape.item == tape.items.stop:
            raise StageEnded
        self.on_item(tape.item)
        return output

    def run(self, code: Callable[[], Any], items: range, received: Boundary | None = None) -> Any:
        """Run ``items`` as one stage, and return its ``Boundary``. The final stage returns the result of ``code``.

        Args:
            code: A function that calls the model, such as the task's loss on a batch.
            received: The boundary of the previous stage.
        """
        calls, tensors = received or ([], {})
        if self.flow.writes_in_place:  # autograd forbids writes to leaves
            tensors = {number: tensor.clone() for number, tensor in tensors.items()}
        tape = Tape(self.flow.live, items, self.device, Boundary(calls, tensors))
        tape.in_module = len(items) == self.num_items and not calls  # the whole model needs no tape
        return self.run_with(tape, code)

    def run_with(self, tape: Tape, code: Callable[[], Any]) -> Any:
        self.on_item(0)
        # A replay may assign meta tensors to the buffers of earlier items.
        with discard_writes([slot for slot, last in self.running if last < tape.items.start]):
            for (buffers, key), _ in self.running:
                setattr(buffers[key], LEARNED, STATE)
            self.tape = tape
            try:
                with nullcontext() if tape.in_module else tape:
                    result = code()
            except StageEnded:
                return tape.boundary()
            finally:
                self.tape = None
        if tape.item < len(self.names):
            raise self._out_of_order(tape.item, "skips")
        return result

    def _out_of_order(self, k: int, verb: str) -> OutOfOrder:
        return OutOfOrder(
            f"{type(self.task).__name__} {verb} block {self.names[k]!r}. A pipeline needs each block to run once per "
            "call, in a fixed order. Leave it out of the task's blocks(model), or use --pattern sharded."
        )


def call_directly(k: int, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
    return forward(*args, **kwargs)


def ignore(item: int) -> None: ...


def min_microbatch_size(model: nn.Module) -> int:
    """Return the minimum number of examples per micro-batch: 2 if the model uses BatchNorm, and 1 otherwise."""
    return 2 if any(isinstance(module, nn.modules.batchnorm._BatchNorm) for module in model.modules()) else 1
