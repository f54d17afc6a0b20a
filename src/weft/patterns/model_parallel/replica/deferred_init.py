"""Deferred initialization: build a model on the meta device, then materialize it block by block with identical values.

While ``task.model()`` runs, operations on large tensors are recorded. Random operations also run on scratch memory, so
that the generator advances as usual, and the generator state before each one is saved. A tensor is materialized by
replaying the operations that it depends on, so each random operation runs twice. The approach follows torchdistx's
``deferred_init``, but preserves the order of random numbers.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

from weft.patterns.model_parallel.pipeline.stage_runner import tensors_of

META = torch.device("meta")
LARGE_BYTES = 64 << 10  # smaller tensors are created immediately


class CannotDefer(Exception):
    """Raised when the model cannot be built on the meta device or replayed exactly."""


@dataclass(frozen=True)
class TensorSpec:
    """The dtype, shape and strides of a recorded meta tensor. ``key`` identifies its underlying storage."""

    key: int
    dtype: torch.dtype
    size: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int

    def within(self, memory: Mapping[int, torch.UntypedStorage]) -> Tensor:
        return torch.empty(0, dtype=self.dtype).set_(memory[self.key], self.offset, self.size, self.stride)


class RecordedOp(NamedTuple):
    op: Callable[..., Any]
    args: tuple[Any, ...]  # meta tensors as TensorSpec, small tensors as copies
    kwargs: dict[str, Any]
    reads: frozenset[int]  # storage keys
    writes: frozenset[int]
    makes: tuple[tuple[int, TensorSpec], ...]  # (output index, spec) of each new tensor
    generator: torch.Generator | None  # set for random operations
    began: Tensor | None  # the generator's state before the operation


class DeferredInit(TorchDispatchMode):
    """A dispatch mode that creates large tensors on the meta device and records how to compute them.

    Build the model inside ``with DeferredInit() as deferred``, then call ``deferred.materialize``.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.log: list[RecordedOp] = []
        self._keys: dict[int, int] = {}  # storage address -> key
        self._given: set[int] = set()
        self._storages: list[torch.UntypedStorage] = []  # kept alive, so that addresses are not reused

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        inputs = tensors_of((args, kwargs))
        if not any(t.is_meta for t in inputs):
            if inputs or "device" not in {a.name for a in func._schema.arguments}:
                return func(*args, **kwargs)
            asked = torch.device(kwargs.get("device") or "cpu")
            described = func(*args, **kwargs | {"device": META})
            if asked.type not in ("cpu", "meta") or (asked != META and described.nbytes < LARGE_BYTES):
                return func(*args, **kwargs)
            self._note(func, args, kwargs | {"device": torch.device("cpu")}, described)
            return described
        on_meta = tree_map_only(Tensor, lambda t: t if t.is_meta else t.to(META), (args, kwargs))
        if "device" in kwargs and torch.device(kwargs["device"] or "cpu") != META:
            on_meta[1]["device"] = META
            kwargs = kwargs | {"device": torch.device("cpu")}
        try:
            result = func(*on_meta[0], **on_meta[1])
        except (NotImplementedError, RuntimeError) as error:
            raise CannotDefer(f"{func} cannot run on the meta device") from error
        if any(w and not t.is_meta for t, w in self._with_writes(func, args, kwargs)):
            raise CannotDefer(f"{func} mixes meta tensors with an in-place write to a tensor that is already allocated")
        self._note(func, args, kwargs, result)
        return result

    def _note(self, func: Any, args: Any, kwargs: dict[str, Any], result: Any) -> None:
        reads = {self._known(t) for t in tensors_of((args, kwargs)) if t.is_meta}
        before = len(self._storages)
        writes = {self._key(t) for t, written in self._with_writes(func, args, kwargs) if written}
        results = tensors_of(result)
        makes = tuple((k, self._spec_of(t)) for k, t in enumerate(results) if self._key(t) >= before)
        if not (makes or writes):
            return  # a view
        kept = tree_map_only(Tensor, lambda t: self._spec_of(t) if t.is_meta else self._small(t), (args, kwargs))
        kept[1].update({"device": torch.device("cpu")} if kept[1].get("device") == META else {})
        generator, began = None, None
        if torch.Tag.nondeterministic_seeded in func.tags:
            generator = kwargs.get("generator") or torch.default_generator
            began = generator.get_state()
        done = RecordedOp(func, kept[0], kept[1], frozenset(reads), frozenset(writes), makes, generator, began)
        if generator is not None:
            scratch = {key: torch.UntypedStorage(self._storages[key].nbytes()) for key in reads}
            replay(done, scratch)  # advance the generator as usual
        self.log.append(done)

    def _with_writes(self, func: Any, args: Any, kwargs: Any) -> Iterator[tuple[Tensor, bool]]:
        for k, argument in enumerate(func._schema.arguments):
            value = args[k] if k < len(args) else kwargs.get(argument.name)
            written = argument.alias_info is not None and argument.alias_info.is_write
            yield from ((t, written) for t in tensors_of(value))

    def _small(self, tensor: Tensor) -> Tensor:
        if tensor.nbytes >= LARGE_BYTES:
            raise CannotDefer("a large tensor is created outside PyTorch")
        return tensor.clone()

    def _known(self, tensor: Tensor) -> int:
        if tensor.untyped_storage()._cdata not in self._keys:
            raise CannotDefer("a tensor was already on the meta device")
        return self._key(tensor)

    def _key(self, tensor: Tensor) -> int:
        storage = tensor.untyped_storage()
        if storage._cdata not in self._keys:
            self._keys[storage._cdata] = len(self._storages)
            self._storages.append(storage)
        return self._keys[storage._cdata]

    def _spec_of(self, t: Tensor) -> TensorSpec:
        return TensorSpec(self._key(t), t.dtype, tuple(t.shape), tuple(t.stride()), int(t.storage_offset()))

    def materialize(self, tensors: Iterable[Tensor]) -> None:
        """Materialize meta tensors one at a time and in place, so that references to them stay valid."""
        with torch.no_grad():
            for tensor in {id(t): t for t in tensors if t.is_meta}.values():
                if (key := self._key(tensor)) in self._given:
                    raise CannotDefer("two of the model's tensors share storage")
                self._given.add(key)
                real = self._values(tensor)
                own: Tensor = nn.Parameter(real, tensor.requires_grad) if isinstance(tensor, nn.Parameter) else real
                own.__dict__.update(tensor.__dict__)
                torch.utils.swap_tensors(tensor, own)

    def is_incomplete(self) -> bool:
        """Return True if any of the recorded meta tensors still exists."""
        gc.collect()
        return any(torch._C._storage_Use_Count(storage._cdata) > 1 for storage in self._storages)

    def _memory(self, key: int) -> dict[int, torch.UntypedStorage]:
        """Replay the recorded operations needed to compute the storage with index ``key``.

        Return all storages that the replay created, by index.
        """
        wanted, needed = {key}, []
        for done in reversed(self.log):
            if wanted & (done.writes | {output.key for _, output in done.makes}):
                needed.append(done)
                wanted |= done.reads
        memory: dict[int, torch.UntypedStorage] = {}
        for done in reversed(needed):
            if done.generator is None or done.began is None:
                replay(done, memory)
                continue
            now = done.generator.get_state()
            done.generator.set_state(done.began)
            replay(done, memory)
            done.generator.set_state(now)
        return memory

    def _values(self, tensor: Tensor) -> Tensor:
        """Compute the values that the meta ``tensor`` would have had, and return them as a real tensor."""
        spec = self._spec_of(tensor)
        return spec.within(self._memory(spec.key))


def replay(done: RecordedOp, memory: dict[int, torch.UntypedStorage]) -> None:

    args, kwargs = tree_map_only(TensorSpec, lambda spec: spec.within(memory), (done.args, done.kwargs))
    results = tensors_of(done.op(*args, **kwargs))
    for index, output in done.makes:
        result = results[index]
        if result.stride() != output.stride or result.storage_offset() != output.offset:
            raise CannotDefer(f"{done.op} returns a different memory layout than on the meta device")
        memory[output.key] = result.untyped_storage()


def why_not(make: Callable[[], nn.Module], model: nn.Module) -> str:
    """Check that calling ``make`` with deferred initialization reproduces ``model`` exactly.

    Return an empty string if it does, and the reason otherwise. The random generators must be in the same state as when
    ``model`` was built.
    """
    try:
        with DeferredInit() as deferred:
            other = make()
        names, mine = dict(all_tensors(other)), dict(all_tensors(model))
        if names.keys() != mine.keys():
            return "the model has different tensors each time it is built"
        for name, tensor in names.items():
            waited = tensor.is_meta
            deferred.materialize([tensor])
            equal = tensor.dtype == mine[name].dtype and same(tensor, mine[name])
            if waited:
                tensor.untyped_storage().resize_(0)  # free each tensor before materializing the next
            if not equal:
                return (
                    f"{name} gets different values with deferred initialization (as with from_pretrained, or with "
                    "orthogonal_ and trunc_normal_, which inspect the tensor they fill)"
                )
        if deferred.is_incomplete():  # torch computes with meta operands in some operations, and returns garbage
            return "it keeps large tensors besides the model's parameters and buffers, such as a teacher or a mask"
    except Exception as error:
        return (
            f"building it needs real tensor values or addresses ({type(error).__name__}: "
            f"{str(error).partition(chr(10))[0]})"
        )
    return ""


def all_tensors(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    yield from module.named_parameters()
    yield from module.named_buffers()


def same(a: Tensor, b: Tensor) -> bool:
    return a.shape == b.shape and torch.allclose(a, b, rtol=0, atol=0, equal_nan=True)
