"""Runs a task's code on fake tensors, which have shapes and dtypes but no memory."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import DynamicOutputShapeException, FakeTensor, FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode

from weft.engine.model.deferred_init import map_leaves, tensors_of, users_line, written_tensors

aten = torch.ops.aten

MAX_FLOAT_BYTES = 1 << 20  # of a real result, such as a table of rotations
MAX_INTEGER_BYTES = 32 << 20  # token IDs, labels and masks are more likely to decide what the code does
MAX_READS = 1000  # in one pass. A loop that waits for a value might never end.
SETTING_FLAGS = (aten._conj.default, aten._neg_view.default)  # a TensorLayout does not describe their result

Observer = Callable[[Any, Any, dict[str, Any], Any], None]  # gets an operator, its arguments and its result


class NeedsValues(Exception):
    """Raised if the shapes depend on values. The message is a clause that says how."""


class StandIns(NamedTuple):
    """What ``item()`` returns for a tensor without values."""

    flag: bool
    integer: int
    number: float


#: If a pass allocates the same tensors with both of these, its shapes are taken not to depend on what it reads.
STAND_INS = (StandIns(False, 1, 1e-3), StandIns(True, 3, 10.0))


@dataclass(frozen=True)
class TensorLayout:
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int
    dtype: torch.dtype


def layout_of(tensor: Tensor) -> TensorLayout:
    if tensor.layout != torch.strided:
        return TensorLayout(tuple(tensor.shape), (), 0, tensor.dtype)
    return TensorLayout(tuple(tensor.shape), tensor.stride(), int(tensor.storage_offset()), tensor.dtype)


class SharedFakeMode(FakeTensorMode):
    """A mode that the deep copy of a model shares with the original."""

    def __deepcopy__(self, memo: dict[int, Any]) -> SharedFakeMode:
        return self


class ShapeMode(TorchDispatchMode):
    """A mode that computes only the results that are small and follow from real tensors, such as the batch.

    Under ``FakeTensorMode`` alone, a mask would have no values either. transformers would then take another path than
    in training, with a dense mask for each attention layer.

    Attributes:
        observer: A callback that runs after each operator.
        reads: The user's line behind each call of ``item()`` that returned one of the ``stand_ins``.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.observer: Observer | None = None
        self.stand_ins = STAND_INS[0]
        self.reads: list[str] = []
        self._fake_mode = SharedFakeMode()
        self._stale = WeakSet[torch.UntypedStorage]()  # real storages to which unknown values were written
        self._results: dict[Any, Any] = {}  # by operator and arguments. It is much faster than torch's own cache.

    def fake_like(self, tensor: Tensor) -> Tensor:
        if isinstance(tensor, FakeTensor):
            return tensor
        if tensor.layout != torch.strided:
            return self._fake_mode.from_tensor(tensor)
        return self._new_fake(None, layout_of(tensor))

    def has_values(self, tensor: Tensor) -> bool:
        if isinstance(tensor, FakeTensor) or tensor.is_meta:
            return False
        return tensor.layout != torch.strided or tensor.untyped_storage() not in self._stale

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.prim.device.default:
            return args[0].fake_device
        kwargs = kwargs or {}
        result = self._run(func, args, kwargs)
        if self.observer is not None:
            self.observer(func, args, kwargs, result)
        return result

    def _run(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        inputs = tensors_of((args, kwargs))
        if returns_view(func) and not isinstance(args[0], FakeTensor):
            return func(*args, **kwargs)
        if all(map(self.has_values, inputs)):
            return self._run_if_small(func, args, kwargs)
        if torch.Tag.data_dependent_output in func.tags:
            return self._read(func, inputs[0])

        written = written_tensors(func, args, kwargs)
        real = [each for each in written if not isinstance(each, FakeTensor)]
        self._stale.update(each.untyped_storage() for each in real)
        result = self._run_fake(func, args, kwargs)
        return real[0] if real and isinstance(result, Tensor) and len(written) == 1 else result

    def _run_if_small(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        if func._schema.is_mutable or torch.Tag.data_dependent_output in func.tags:
            return func(*args, **kwargs)
        try:
            result = self._run_fake(func, args, kwargs)
        except Exception:  # its shape depends on values, or it has no meta kernel
            return func(*args, **kwargs)
        return func(*args, **kwargs) if all(map(is_small, dense_tensors(result))) else result

    def _run_fake(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        if func is aten.index.Tensor:
            args = (args[0], [part for index in args[1] for part in self._as_positions(index)])
        key = (func, repr(map_leaves(Tensor, layout_of, (args, kwargs))))
        if key in self._results:
            viewed = args[0] if returns_view(func) else None
            return map_leaves(TensorLayout, partial(self._new_fake, viewed), self._results[key])

        args, kwargs = map_leaves(Tensor, self.fake_like, (args, kwargs))
        try:
            with self._fake_mode:
                result = SHAPE_FUNCTIONS.get(func.overloadpacket, func)(*args, **kwargs)
        except DynamicOutputShapeException as error:
            raise NeedsValues(f"the shape of the result of {func.overloadpacket} depends on values") from error
        is_dense = all(each.layout == torch.strided for each in tensors_of((args, kwargs, result)))
        if is_dense and not (func._schema.is_mutable or func in SETTING_FLAGS):
            self._results[key] = map_leaves(Tensor, layout_of, result)
        return result

    def _new_fake(self, viewed: Tensor | None, layout: TensorLayout) -> Tensor:
        meta = torch.empty_strided(layout.shape, layout.stride, dtype=layout.dtype, device="meta")
        if viewed is not None:
            meta.set_(viewed.untyped_storage(), layout.offset, layout.shape, layout.stride)
        return FakeTensor(self._fake_mode, meta, torch.device("cpu"))

    def _as_positions(self, index: Tensor | None) -> tuple[Tensor | None, ...]:
        """Convert a real mask, such as ``labels != -100``, to indices, whose number is part of their shape."""
        if index is not None and index.dtype == torch.bool and index.dim() and self.has_values(index):
            return index.nonzero(as_tuple=True)
        return (index,)

    def _read(self, func: Any, tensor: Tensor) -> bool | int | float:
        self.reads.append(users_line(traceback.walk_stack(inspect.currentframe())))
        if len(self.reads) > MAX_READS:
            raise NeedsValues(f"it reads more than {MAX_READS:,} values")
        if func is not aten._local_scalar_dense.default or tensor.dtype == torch.bool:
            return self.stand_ins.flag
        return self.stand_ins.number if tensor.is_floating_point() else self.stand_ins.integer


def returns_view(func: Any) -> bool:
    return func.is_view or func is aten._unsafe_view.default


def dense_tensors(tree: Any) -> list[Tensor]:
    """Return the dense tensors in ``tree``. Sparse tensors have no storage of their own."""
    return [each for each in tensors_of(tree) if each.layout == torch.strided]


def key_of(tensor: Tensor) -> int:
    """Identify the storage of ``tensor``. A fake one has no address."""
    key: int = tensor.untyped_storage()._cdata
    return key


def storages_of(tensors: Iterable[Tensor]) -> dict[int, int]:
    """Return the bytes of each storage behind ``tensors``, by its key."""
    return {key_of(each): each.untyped_storage().nbytes() for each in dense_tensors(list(tensors))}


def is_small(tensor: Tensor) -> bool:
    return tensor.nbytes <= (MAX_FLOAT_BYTES if tensor.is_floating_point() else MAX_INTEGER_BYTES)


def grouped_product(left: Tensor, right: Tensor, offsets: Tensor | None = None, *_: Any, **__: Any) -> Tensor:
    """Return an empty result of ``_grouped_mm``. Unlike its kernels, torch's shape function accepts only bfloat16."""
    groups: tuple[int, ...] = ()
    if left.dim() == right.dim():
        groups = (len(left if offsets is None else offsets),)
    return left.new_empty(*groups, left.shape[-2], right.shape[-1])


def ctc_loss(log_probabilities: Tensor, targets: Tensor, *_: Any, **__: Any) -> tuple[Tensor, Tensor]:
    """Return the losses and the table of alignments, for the longest targets that the shapes allow."""
    steps, examples, _classes = log_probabilities.shape
    longest = min(steps, targets.shape[-1])
    return log_probabilities.new_empty(examples), log_probabilities.new_empty(examples, steps, 2 * longest + 1)


#: These replace torch's shape functions, by operator.
SHAPE_FUNCTIONS: dict[Any, Callable[..., Any]] = {
    aten._grouped_mm: grouped_product,
    aten._ctc_loss: ctc_loss,
    aten._ctc_loss_backward: lambda gradient, log_probabilities, *_, **__: torch.empty_like(log_probabilities),
}
