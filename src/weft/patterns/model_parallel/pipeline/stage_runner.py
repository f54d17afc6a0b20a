"""Runs part of a model as a pipeline stage, without changes to the task's code.

The model is viewed as a sequence of items, and a stage is a range of them. An item is one block together with the code
that precedes it. The last item is the code after the last block, including the loss.

Every stage calls the task's ``loss``. It replays the earlier items from a tape, computes its own, and exits ``loss``
with an exception after its last block.

A batch may take another path than the traced one. If it skips blocks, the current item lasts until a later block is
called, so a stage may have nothing to compute. If it repeats a block, that call is part of the current item.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.autograd.function import BackwardCFunction

from weft.engine.inspection.rng_state import seed_everything
from weft.engine.model.blocks import kind_of
from weft.engine.model.deferred_init import leaves_of, tensors_of
from weft.engine.model.precision import without_compilation
from weft.engine.model.running_buffers import BufferSlot, buffer_slots, discard_writes
from weft.errors import TaskError, WeftError
from weft.machine.out_of_memory import is_out_of_memory
from weft.patterns.model_parallel.pipeline.stored_tensors import unavailable
from weft.patterns.model_parallel.pipeline.surprises import USE_BLOCKS
from weft.patterns.model_parallel.pipeline.tape import LEARNED, STATE, Boundary, Tape
from weft.patterns.model_parallel.planning.facts import DataFlow, PipelineFacts
from weft.task import PerExample, Task
from weft.utils.tracebacks import one_line

CALLED = "_call_impl"  # the Module method that runs forward with its hooks, which may communicate
WRITES_TO_LEAF = "leaf Variable that requires grad"  # in autograd's error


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
        #: Whether a call may skip blocks, and whether it may repeat them. Otherwise, that raises ``OutOfOrder``.
        self.may_skip = False
        self.may_repeat = False
        #: Collects ``Tape.rewritten``.
        self.rewritten: set[torch.Tensor] = set()
        self._undo = ExitStack()
        self._replay = ExitStack()  # closed when the running stage reaches its own items
        self._stand_ins = ExitStack()  # closed when the running stage ends
        self.follow(self.flow)

    def follow(self, flow: DataFlow) -> None:
        """Intercept the modules as ``flow`` requires, in place of the previous data flow."""
        self.close()
        self.flow = flow
        for name, p in self.model.named_parameters():
            if name not in flow.opened:
                self._set(p, LEARNED, STATE)
        self._intercept("", self.model)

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
        is_untraced = name in self.flow.untraced
        is_open = self.is_open(name) or is_untraced
        if not name:
            self._set(module, CALLED, partial(self._call_model, call))
        elif module in self.blocks:
            self._set(module, CALLED, partial(self._call_block, self.blocks.index(module), is_open, call))
        elif is_untraced:
            self._set(module, CALLED, partial(self._call_untraced, name, call))
        elif not is_open:
            self._set(module, CALLED, partial(self._call_module, name, module, call))
        if is_open or module not in self.blocks:
            for key, child in module.named_children():
                self._intercept(f"{name}.{key}".lstrip("."), child)

    def _call_model(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call the model. If it skips its last blocks, the code after it still runs in the usual item."""
        tape = self.tape
        if tape is None or tape.item > 0:
            return call(*args, **kwargs)
        output = call(*args, **kwargs)
        tape.item_after_model = tape.item
        if 0 < tape.item < self.flow.item_after_model:
            self._skip_to(tape, self.flow.item_after_model, output)
        return output

    def _call_untraced(self, name: str, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a module that may have any side effect. Later stages therefore replay each of its operations."""
        tape = self.tape
        if tape is None or tape.in_module:
            return call(*args, **kwargs)
        tape.module = name
        try:
            with without_compilation():
                return call(*args, **kwargs)
        except Exception as error:
            if tape.is_computing:
                raise
            raise tape.surprised(describe_failed_replay(error), closed=[name]) from error

    def _call_module(self, name: str, module: nn.Module, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        tape = self.tape
        if tape is None or tape.in_module:
            return call(*args, **kwargs)
        is_sent = tape.is_computing and tape.items.stop < self.num_items
        if self.may_repeat and self.flow.stored and not tape.is_computing:
            self._hide_stored(tape, name, module)
        output = tape.call_module(name, module, call, args, kwargs)
        if is_sent and self.may_repeat and not tape.is_complete:
            what = f"a later stage cannot rebuild the {type(output).__name__} that {name} returns"
            raise tape.surprised(what, opened=[kind_of(name)])
        return output

    def _hide_stored(self, tape: Tape, name: str, module: nn.Module) -> None:
        """Replace the tensors that the replayed ``module`` would have stored with ones that raise ``Surprise``."""
        kind = kind_of(name)
        if paths := self.flow.stored.get(kind):
            error = partial(tape.surprised, f"a later stage reads an attribute that {name} sets", opened=[kind])
            self._stand_ins.enter_context(unavailable(module, paths, error))

    def _call_block(self, k: int, is_open: bool, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        tape = self.tape
        if tape is None:  # activation checkpointing runs the block again
            return call(*args, **kwargs)
        if k < tape.item and not self.may_repeat:
            raise self._out_of_order(k, "repeats")
        if k > tape.item:
            self._skip_to(tape, k, (args, kwargs))
        is_repeated = k < tape.item
        tape.module = self.names[k]
        if not is_repeated:
            tape.begin_block(tensors_of((args, kwargs)))

        def compute(*args: Any, **kwargs: Any) -> Any:
            return self.compute(k, call, args, kwargs)

        if is_open:
            with without_compilation():  # the tape must see every operation
                output = compute(*args, **kwargs)
        else:
            output = self._call_module(self.names[k], self.blocks[k], compute, *args, **kwargs)
        if not is_repeated:
            tape.end_item(output)
            self._begin_item(tape)
        return output

    def _skip_to(self, tape: Tape, item: int, values: Any) -> None:
        if not self.may_skip:
            raise self._out_of_order(tape.item, "skips")
        tape.skip_to(item, tensors_of(values))
        self._begin_item(tape)

    def _begin_item(self, tape: Tape) -> None:
        if tape.item >= tape.items.stop:
            raise StageEnded
        if tape.item in tape.items:
            self._replay.close()
        self.on_item(tape.item)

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
        with self._replay, self._stand_ins:
            # A replay may assign meta tensors to the buffers of earlier items.
            earlier = [slot for slot, last in self.running if last < tape.items.start]
            self._mark_buffers()
            self._replay.enter_context(discard_writes(earlier))
            self._mark_buffers()
            if self.may_repeat:  # the dry runs have tried only the traced path
                self._replay.callback(guard_received_gradients, tape)
            self._begin_item(tape)
            try:
                result = self._run_code(tape, code)
            except Exception as error:
                self._explain(tape, error)
                if tape.surprise is None:
                    raise
        if tape.surprise is not None:
            tape.surprise.needs.parameters = self._parameters_around(tape.lacking)
            raise tape.surprise
        return result

    def _mark_buffers(self) -> None:
        for (buffers, key), _ in self.running:
            setattr(buffers[key], LEARNED, STATE)

    def _run_code(self, tape: Tape, code: Callable[[], Any]) -> Any:
        self.tape = tape
        try:
            with nullcontext() if tape.in_module else tape:
                result = code()
            if tape.item < len(self.names):
                self._skip_to(tape, len(self.names), result_tensors(result))
        except StageEnded:
            return tape.boundary()
        finally:
            self.tape = None
            self.rewritten |= tape.rewritten
        if tape.received.calls:
            tape.require("the result", result_tensors(result))
        return result

    def _explain(self, tape: Tape, error: Exception) -> None:
        """Record a surprise if the stages have caused ``error``, and not the task."""
        if not self.may_repeat or isinstance(error, WeftError) or is_out_of_memory(error):
            return
        if tape.item < tape.items.start:  # the same code has worked in an earlier stage
            tape.surprised(describe_failed_replay(error))
        elif tape.received.tensors and not self.flow.writes_in_place and WRITES_TO_LEAF in str(error):
            tape.surprised("a tensor of an earlier stage is modified", writes_in_place=True)

    def _parameters_around(self, tensors: Sequence[torch.Tensor]) -> list[str]:
        """Name the parameters among ``tensors``, and those that the same path is likely to need next."""
        ids = set(map(id, tensors))
        parts = {*self.flow.untraced, *self.names}
        needed: set[nn.Parameter] = set()
        for name, p in self.model.named_parameters():
            if id(p) in ids:
                owner = name.rpartition(".")[0]
                outermost = min((part for part in parts if name.startswith(f"{part}.")), key=len, default="")
                needed.update(self.model.get_submodule(outermost or owner).parameters(recurse=bool(outermost)))
        return [name for name, p in self.model.named_parameters() if p in needed and p.is_meta]

    def _out_of_order(self, k: int, verb: str) -> OutOfOrder:
        return OutOfOrder(
            f"{type(self.task).__name__} {verb} block {self.names[k]!r} in some calls. Leave it out of the task's "
            "blocks(model)."
        )


def result_tensors(result: Any) -> list[torch.Tensor]:
    """Return the tensors in a loss, or in the result of ``Task.evaluate``."""
    return tensors_of([leaf.values if isinstance(leaf, PerExample) else leaf for leaf in leaves_of(result)])


def describe_failed_replay(error: Exception) -> str:
    return f"a later stage cannot pass through the code ({type(error).__name__}: {one_line(error)})"


def guard_received_gradients(tape: Tape) -> None:
    """Fail in the backward pass of a replayed custom autograd function, which has none of its saved tensors."""

    def fail(grads: Any) -> None:
        if any(grad is not None for grad in grads):
            raise TaskError(
                "The task's code took an unexpected path, where a later stage needs the result of a custom autograd "
                f"function or a reentrant checkpoint (at or before module {module!r}). {USE_BLOCKS}, or apply clone() "
                "to that result."
            )

    module = tape.module
    with torch._C.DisableTorchFunction():
        for tensor in tape.received.tensors.values():
            node: Any = tensor.grad_fn
            if isinstance(node, BackwardCFunction):
                node.register_prehook(fail)


@contextmanager
def seeded_as_stages(task: Task, model: nn.Module, facts: PipelineFacts, seed: int) -> Iterator[None]:
    """Reseed the generators during one call of the unsplit ``model``, wherever the stages of a pipeline would."""
    with closing(StagedModel(task, model, [item.name for item in facts.items[:-1]], facts.flow)) as staged:
        staged.may_skip = staged.may_repeat = True
        staged.on_item = lambda item: seed_everything(seed + item)
        staged.tape = Tape({}, range(staged.num_items), staged.device, Boundary([], {}))
        staged.tape.in_module = True
        yield


def call_directly(k: int, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
    return forward(*args, **kwargs)


def ignore(item: int) -> None: ...


def min_microbatch_size(model: nn.Module) -> int:
    """Return the minimum number of examples per micro-batch: 2 if the model uses BatchNorm, and 1 otherwise."""
    return 2 if any(isinstance(module, nn.modules.batchnorm._BatchNorm) for module in model.modules()) else 1
