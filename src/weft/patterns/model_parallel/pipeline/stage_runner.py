"""Runs part of a model as a pipeline stage, without changes to the task's code.

The model is viewed as a sequence of items, and a stage is a range of them. An item is one block together with the code
that precedes it. The last item is the code after the last block, including the loss.

Every stage calls the task's ``loss``. The code before the stage runs on the meta device, where tensors have shapes but
no values. The last block before the stage returns the received activations, and the stage's own last block exits
``loss`` with an exception. Tensors computed from the batch alone (masks, positions, targets) have values in every
stage. A model therefore only needs blocks that run in sequence. Any other data that crosses a stage boundary, such as a
skip connection, is detected and rejected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar, cast

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_flatten, tree_map_only

from weft.errors import TaskError
from weft.patterns.model_parallel.torch_functions import READS_METADATA, SHAPE_ONLY_ARGUMENT, tensors_of
from weft.patterns.training.activation_memory import local_tensor
from weft.patterns.training.running_buffers import BufferSlot, discard_writes
from weft.task import Task

T = TypeVar("T")

REST = "the rest"  # the item after the last block


CALLED = "_call_impl"  # the Module method that runs forward with its hooks, which may communicate


class StageEnded(BaseException):
    """Raised to exit the task's code after a stage's last block. The ``output`` attribute holds that block's output.

    It derives from ``BaseException``, so that ``except Exception`` in the task's code does not catch it.
    """

    def __init__(self, output: Any) -> None:
        super().__init__()
        self.output = output


class StagedModel:
    """A wrapper that can run any consecutive range of a model's blocks as a pipeline stage.

    The wrapper intercepts calls to the blocks until ``undo`` is called.
    """

    def __init__(self, task: Task, model: nn.Module, names: Sequence[str]) -> None:
        self.task, self.model, self.names = task, model, list(names)
        modules = dict(model.named_modules())
        self.blocks = [modules[name] for name in names]
        self.num_items = len(names) + 1
        self.begin, self.end = 0, self.num_items  # item range of the current stage
        self.device = next((p.device for p in model.parameters() if not p.is_meta), torch.device("cpu"))
        self.inputs: Any = None  # output of the last block before the stage
        self.reached = 0  # number of completed items
        #: Runs a block: (index, forward, args, kwargs) -> output.
        self.compute: Callable[[int, Callable[..., Any], Any, Any], Any] = call_directly
        #: Called at the start of every item, including those of other stages.
        self.on_item: Callable[[int], None] = ignore
        #: The buffers that a training step writes to, each with the last item that uses it.
        self.running: list[tuple[BufferSlot, int]] = []
        self._block_results: dict[Any, Any] = {}  # meta outputs of blocks, cached by input shapes
        self.meta_results: dict[Any, Any] = {}  # the same cache for individual operations
        self.calls: list[Callable[..., Any]] = [block._call_impl for block in self.blocks]
        for k, block in enumerate(self.blocks):
            vars(block)[CALLED] = self._wrap_block(self.calls[k], k)

    def undo(self) -> None:
        for block in self.blocks:
            del vars(block)[CALLED]

    def _wrap_block(self, call: Callable[..., Any], k: int) -> Callable[..., Any]:
        def run(*args: Any, **kwargs: Any) -> Any:
            if torch._C._current_graph_task_id() >= 0:
                raise TaskError(
                    f"The backward pass runs block {self.names[k]!r} again because activation checkpointing wraps it, "
                    "but a pipeline stage does not have all its inputs at that point. Move the checkpoint inside the "
                    "block's forward."
                )
            if k != self.reached:
                raise TaskError(out_of_order(self.task, self.names, k, self.reached))
            if k == self.begin - 1:
                output = self.inputs
            elif k < self.begin - 1:
                output = self._meta_result(k, call, args, kwargs)
            else:
                output = self.compute(k, call, args, kwargs)
            self.reached = k + 1
            if self.reached == self.end:
                raise StageEnded(output)
            self.on_item(self.reached)
            return output

        return run

    def _meta_result(self, k: int, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Return the output of block ``k`` as meta tensors."""
        leaves, spec = tree_flatten((args, kwargs))
        key = (
            k,
            self.model.training,
            spec,
            *((t.shape, t.dtype) if isinstance(t, Tensor) else repr(t) for t in leaves),
        )
        if key not in self._block_results:
            with torch.no_grad():
                self._block_results[key] = tree_map_only(Tensor, local_tensor, call(*args, **kwargs))
        return tree_map_only(Tensor, torch.empty_like, self._block_results[key])

    def run(self, code: Callable[[], Any], begin: int, end: int, inputs: Any) -> Any:
        """Run the items in ``range(begin, end)`` as one pipeline stage.

        Args:
            code: A function that calls the model, such as the task's loss on a batch.
            inputs: The output of the previous stage, or None for the first stage.

        Returns:
            The output of the stage's last block. The final stage returns the result of ``code`` instead.
        """
        self.begin, self.end, self.inputs, self.reached = begin, end, inputs, 0
        self.on_item(0)
        try:
            if begin == 0:
                output = code()
            else:
                # Protect the buffers of earlier items, which another stage on this worker may already have updated.
                with discard_writes([place for place, last in self.running if last < begin]), BeforeStage(self):
                    output = code()
        except StageEnded as ended:
            output = tree_map_only(DTensor, lambda t: t.full_tensor(), ended.output)
        finally:
            self.inputs = None
            self.begin, self.end = 0, self.num_items
        return output


def call_directly(k: int, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
    return forward(*args, **kwargs)


class BeforeStage(TorchFunctionMode):
    """A torch function mode that runs the code of earlier stages on the meta device.

    Once the current stage has begun, computing with a meta tensor raises TaskError, because its values were never sent.
    """

    def __init__(self, staged: StagedModel) -> None:
        super().__init__()
        self.staged = staged

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if any_meta(args) or (kwargs and any_meta(kwargs.values())):
            if func == DEVICE:
                return self.staged.device  # report the device that the real tensor would be on
            if func in SHAPE_ONLY_ARGUMENT:
                args = [self._stand_in(t) if k == SHAPE_ONLY_ARGUMENT[func] else t for k, t in enumerate(args)]
                if not any_meta([*args, *kwargs.values()]):
                    return func(*args, **kwargs)
            if self.staged.reached >= self.staged.begin and func not in READS_METADATA:
                raise TaskError(skips_a_block(self.staged, self.staged.begin, func))
            return self._shape(func, args, kwargs)
        return func(*args, **kwargs)

    def _stand_in(self, of: Any) -> Any:
        """Replace a meta tensor with an uninitialized real tensor of the same shape."""
        if not isinstance(of, Tensor) or not of.is_meta:
            return of
        return torch.empty((), dtype=of.dtype, device=self.staged.device).expand(of.shape)

    def _shape(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Run ``func`` on the meta device. Results are cached by input shape, because meta kernels are slow."""
        leaves, spec = tree_flatten((args, kwargs))
        name, known = getattr(func, "__name__", ""), self.staged.meta_results
        # in-place operations cannot be cached
        is_cacheable = all_plain(leaves) and not (name.endswith("_") or "out" in kwargs)
        key = (
            (func, spec, *(layout_of(t) if isinstance(t, Tensor) else repr(t) for t in leaves))
            if is_cacheable
            else None
        )
        if key in known:
            return tree_map_only(MetaTensor, lambda t: t(), known[key])
        args, kwargs = tree_map_only(Tensor, to_meta, (args, kwargs))
        try:
            output = func(*args, **kwargs) if func not in MOVES else moved(func, args, kwargs)
        except RuntimeError as error:
            if "meta" not in str(error):
                raise
            raise TaskError(reads_too_early(self.staged, self.staged.begin, func)) from error
        if (
            is_cacheable
            and len(known) < MAX_CACHED_SHAPES
            and type(output) in (Tensor, tuple, list)
            and all_plain(tree_flatten(output)[0])
        ):
            known[key] = tree_map_only(Tensor, lambda t: MetaTensor(*layout_of(t)), output)
        return output


def to_meta(tensor: Tensor) -> Tensor:
    """Return ``tensor.to("meta")``, in a way that also works for DTensors in inference mode."""
    if tensor.is_meta:
        return tensor
    output: Tensor = torch.ops.aten._to_copy.default(tensor, device=torch.device("meta"))
    return output


@dataclass(frozen=True)
class MetaTensor:
    """A factory for meta tensors with a fixed shape, stride and dtype."""

    shape: torch.Size
    stride: tuple[int, ...]
    dtype: torch.dtype

    def __call__(self) -> Tensor:
        return torch.empty_strided(self.shape, self.stride, dtype=self.dtype, device="meta")


def layout_of(tensor: Tensor) -> tuple[torch.Size, tuple[int, ...], torch.dtype]:
    return tensor.shape, tensor.stride(), tensor.dtype


MAX_CACHED_SHAPES = 10_000


def all_plain(leaves: Iterable[Any]) -> bool:
    """Return whether all tensors in ``leaves`` are plain strided tensors, not DTensors or sparse tensors."""
    return all(type(t) in (Tensor, nn.Parameter) and t.layout == torch.strided for t in leaves if isinstance(t, Tensor))


def any_meta(arguments: Iterable[Any]) -> bool:
    """Return whether ``arguments`` contains a meta tensor, including in nested lists and tuples."""
    for t in arguments:
        if isinstance(t, Tensor):
            if t.is_meta:
                return True
        elif isinstance(t, list | tuple) and any_meta(t):
            return True
    return False


MOVES = {Tensor.to, Tensor.cpu, Tensor.cuda}


def moved(func: Any, args: Sequence[Any], kwargs: Any) -> Tensor:
    """Emulate ``to``, ``cpu`` or ``cuda`` on a meta tensor: apply any dtype change, but stay on the meta device."""
    asked = [*args[1:], *kwargs.values()] if func == Tensor.to else []
    for each in asked:
        if isinstance(each, torch.dtype | Tensor):
            return cast(Tensor, args[0].to(each))
    return cast(Tensor, args[0])


DEVICE = Tensor.device.__get__


def reads_too_early(staged: StagedModel, end: int, func: Any) -> str:
    """Return the error message for model code that reads tensor values, as with ``item()``, before the last block.

    ``end`` is the index of the first item of a stage that would have to run this code on the meta device.
    """
    return (
        f"{type(staged.task).__name__}'s code reads values that its model computed "
        f"({getattr(func, '__name__', func)}) before the end of block {staged.names[end - 1]!r}. Later pipeline "
        "stages also run that code, but without values. Read them after the last block, or read only values from the "
        "batch."
    )


def out_of_order(task: Task, names: Sequence[str], now: int, reached: int) -> str:
    who = type(task).__name__
    if now < reached:
        return (
            f"{who}'s model runs block {names[now]!r} twice in one call of loss or evaluate, but a pipeline needs "
            "each block to run once. Compute everything from one call of the model, or merge the repeated part into "
            "one block."
        )
    return (
        f"{who}'s model runs block {names[now]!r} before {names[reached]!r}, but a pipeline needs the blocks to run "
        "in the order of blocks(model)."
    )


def min_microbatch_size(model: nn.Module) -> int:
    """Return the minimum number of examples per micro-batch: 2 if the model uses BatchNorm, and 1 otherwise."""
    return 2 if any(isinstance(module, nn.modules.batchnorm._BatchNorm) for module in model.modules()) else 1


# Tensors that cross a stage boundary


def rebuild_output(made_of: Any, tensors: Sequence[Tensor]) -> Any:
    """Rebuild a block's output from a flat list of ``tensors`` and the output structure ``made_of``."""
    left = iter(tensors)

    def build(of: Any) -> Any:
        if isinstance(of, list):
            return tuple(build(each) for each in of)
        return next(left) if of == TENSOR else None

    return build(made_of)


TENSOR, NOTHING = 0, -1


def made_of(output: Any) -> Any:
    """Return a serializable description of the structure of a block's output, for use with ``rebuild_output``.

    A tensor is described by ``TENSOR``, and a plain tuple by a list with one description per element (``NOTHING`` for
    an element that is None). Return None for any other output, which a pipeline cannot send.
    """
    if isinstance(output, Tensor):
        return TENSOR
    if type(output) is not tuple or not tensors_of(output):
        return None
    parts = [NOTHING if each is None else made_of(each) for each in output]
    return None if None in parts else parts


def describe_output(output: Any) -> str:
    """Describe a block's output for an error message, such as "tensor" or "tuple of 2 (Tensor, tuple)"."""
    if isinstance(output, tuple | list):
        return f"{type(output).__name__} of {len(output)} ({', '.join(type(each).__name__ for each in output)})"
    return "tensor" if isinstance(output, Tensor) else type(output).__name__


def ignore(item: int) -> None: ...


def skips_a_block(staged: StagedModel, item: int, func: Any) -> str:
    return (
        f"After block {staged.names[item - 1]!r}, {type(staged.task).__name__}'s model uses an earlier tensor that is "
        f"not that block's output ({getattr(func, '__name__', func)}). A pipeline sends only the outputs of blocks. "
        "Return that tensor from the blocks too, or merge the blocks that it skips in the task's blocks(model)."
    )
