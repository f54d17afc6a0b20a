"""Deferred initialization: build a model on the meta device, then materialize it block by block with identical values.

While ``task.model()`` runs, operations on large tensors are recorded. Random operations also run on scratch memory, so
that the generator advances as usual, and the generator state before each one is saved. A tensor is materialized by
replaying the operations that it depends on, apart from those whose result was overwritten. The approach follows
torchdistx's ``deferred_init``, but preserves the order of random numbers.

Reading a tensor from a safetensors file is one more recorded operation. ``from_pretrained`` therefore runs unchanged,
with its renamings and conversions, but reads no large tensor. If the code needs a value, such as the result of
``item()``, only the operations behind that value are replayed.

A loop over the rows of a table records thousands of operations. The work for one of them must therefore be small, and
must not depend on the number of the others.
"""

from __future__ import annotations

import copy
import gc
import inspect
import math
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache, partial
from types import FrameType
from typing import Any, NamedTuple, TypeVar
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.nn.utils.weight_norm import WeightNorm
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

from weft.engine.facts import LARGE_BYTES
from weft.engine.inspection.fingerprints import fingerprint
from weft.engine.inspection.hooks import hooks_of
from weft.engine.model.batch_placement import is_dense
from weft.engine.model.function_mode import FunctionMode
from weft.engine.model.lazy_safetensors import FileTensor, lazy_safetensors
from weft.user_code.patching import wrapped
from weft.utils.tracebacks import is_library, one_line

T = TypeVar("T")

CPU = torch.device("cpu")
META = torch.device("meta")
MAX_EAGER_FRACTION = 0.1  # of the parameters' bytes, in large tensors that were not deferred
MAX_READS = 32  # how often the preflight recomputes one large tensor for code that reads its values
MIN_REDUCTION = 4  # the result of an operation is worth keeping if its inputs are more than this many times larger
#: The operations that set every element of their first argument without reading it.
OVERWRITING = {"aten::copy_", "aten::fill_", "aten::normal_", "aten::uniform_", "aten::zero_"}
#: The operations behind ``weight.data[index]``. They need no record, because a ``TensorSpec`` describes their result.
VIEWS = {
    torch.ops.aten.detach.default,
    torch.ops.aten.select.int,
    torch.ops.aten.slice.Tensor,
    torch.ops.aten.alias.default,
}
#: The random operations whose number of draws does not depend on the values of their inputs.
FIXED_DRAWS = {"bernoulli", "bernoulli_", "normal", "rand_like", "randint_like", "randn_like"}
MIN_COSTLY_OPERATIONS = 1000  # fewer are recorded in a fraction of a second
BYTES_PER_OPERATION = 16 << 10  # an ordinary initialization fills about this much in the time that recording one takes
MAX_GROWTH = 4  # a model that is built in full to save time may be this much larger than its costly part
KEEPS_TENSORS = "it keeps large tensors besides the model's parameters and buffers, such as a teacher or a mask"


class CannotDefer(Exception):
    """Raised when the model cannot be built on the meta device or replayed exactly. The message is for the plan."""

    def __init__(self, reason: str, line: str = "") -> None:
        super().__init__(reason)
        self.line = line  # the user's line that causes it, if the traceback does not show that


@dataclass
class RecordingBudget:
    """The limit at which the preflight stops recording, because an ordinary initialization would be cheaper.

    The rest of the model is unknown at that point. The caller must therefore build it within ``eager_bytes``, and
    record it again without a budget if it is larger.
    """

    room_bytes: float = 0  # what every process can spare for a whole model; 0 means that recording never stops
    eager_bytes: float = 0  # set when recording stops

    def check(self, operations: int, deferred_bytes: int) -> None:
        """Raise CannotDefer if the tensors are small for the number of operations on them, and fit in memory."""
        is_costly = operations > max(MIN_COSTLY_OPERATIONS, deferred_bytes / BYTES_PER_OPERATION)
        if is_costly and deferred_bytes <= self.room_bytes:
            self.eager_bytes = min(self.room_bytes, MAX_GROWTH * operations * BYTES_PER_OPERATION)
            raise CannotDefer("it runs so many small operations that recording them would be slower")


@dataclass(frozen=True)
class TensorSpec:
    """The dtype, shape and strides of a recorded meta tensor. ``key`` identifies its underlying storage."""

    key: int
    dtype: torch.dtype
    size: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int

    def within(self, memory: Mapping[int, torch.UntypedStorage]) -> Tensor:
        return torch.empty(0, dtype=self.dtype, device=CPU).set_(memory[self.key], self.offset, self.size, self.stride)

    def zeros(self) -> Tensor:
        """Return a tensor with this layout, but without the rest of the storage."""
        return torch.empty_strided(self.size, self.stride, dtype=self.dtype, device=CPU).zero_()


class RecordedOp(NamedTuple):
    op: Callable[..., Any]
    args: tuple[Any, ...]  # meta tensors as TensorSpec, small tensors as copies
    kwargs: dict[str, Any]
    reads: frozenset[int]  # the keys of the storages whose earlier values matter
    writes: frozenset[int]
    makes: tuple[tuple[int, TensorSpec], ...]  # (output index, spec) of each new tensor
    generator: torch.Generator | None = None  # set for random operations
    began: Tensor | None = None  # the generator's state before the operation
    sources: frozenset[int] = frozenset()  # the indices of the operations that last wrote to ``reads``

    @property
    def name(self) -> str:
        return self.op.__name__.partition(".")[0]

    @property
    def outputs(self) -> frozenset[int]:
        return self.writes | {output.key for _, output in self.makes}

    def run(self, convert: Callable[[TensorSpec], Tensor]) -> Any:
        args, kwargs = map_leaves(TensorSpec, convert, (self.args, self.kwargs))
        return self.op(*args, **kwargs)

    @contextmanager
    def rewinding(self) -> Iterator[None]:
        """Give the generator of a random operation the state that it had then, and restore it afterward."""
        with ExitStack() as restore:
            if self.generator is not None and self.began is not None:
                restore.callback(self.generator.set_state, self.generator.get_state())
                self.generator.set_state(self.began)
            yield


class AppearOnCpu(FunctionMode):
    """A function mode in which deferred tensors report the CPU as their device.

    Libraries take a meta tensor for one without values. For example, peft would neither cast nor load an adapter.
    """

    PROPERTIES: Mapping[str, object] = {"device": CPU, "is_meta": False, "is_cpu": True}
    #: These succeed on the meta device, but lose values without a recorded operation.
    UNRECORDED = ("new_tensor", "untyped_storage", "storage", "__reduce_ex__")

    def __init__(self, is_deferred: Callable[[Tensor], bool]) -> None:
        self.is_deferred = is_deferred
        #: True inside a call in which the meta device can only have been copied from a deferred argument.
        self.meta_means_cpu = False
        self.first_use: str | None = None  # the user's line that first used a deferred tensor
        self.failure: CannotDefer | None = None  # why a call on a deferred tensor failed

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not any(map(self.is_deferred, tensors_of((args, kwargs)))):
            return func(*args, **kwargs)
        if self.first_use is None:
            self.first_use = current_line()
        if func.__name__ == "__get__":
            name = getattr(func.__self__, "__name__", "")
            if name in self.PROPERTIES:
                return self.PROPERTIES[name]
        if func is Tensor.data_ptr:  # code compares addresses to find tied weights, and on the meta device all are 0
            return (args[0].untyped_storage()._cdata << 16) + args[0].storage_offset()
        self.meta_means_cpu = not any(is_device(value, META) for value in leaves_of((args, kwargs)))

        # A move to the CPU must not make a copy, which would break ties.
        if func is Tensor.cpu:
            func = Tensor.to
        if func is Tensor.to:
            args, kwargs = tree_map(lambda value: META if is_device(value, CPU) else value, (args, kwargs))
        if func in (Tensor.__getitem__, Tensor.__setitem__):
            args = (args[0], with_index_tensors(args[1]), *args[2:])
        try:
            if func is torch._weight_norm:  # it compares the devices of a large weight and its small norm
                like = next(filter(self.is_deferred, tensors_of((args, kwargs))))
                args, kwargs = map_leaves(Tensor, partial(deferred_like, like), (args, kwargs))
            if func.__name__ in self.UNRECORDED or torch.is_autocast_enabled("cpu"):
                raise CannotDefer(f"building it needs real tensor values for {func.__name__}")
            return func(*args, **kwargs)
        except Exception as error:
            self.failure = CannotDefer(reason_of(error), current_line())
            raise
        finally:
            self.meta_means_cpu = False


#: The usual arguments of an operation. Recognizing them is several times faster than asking torch's pytree registry.
LEAVES = {Tensor, nn.Parameter, TensorSpec, int, float, bool, slice, torch.dtype, type(None)}


def leaves_of(tree: Any) -> list[Any]:
    if type(tree) in LEAVES or isinstance(tree, Tensor):
        return [tree]
    if type(tree) is dict:
        tree = tuple(tree.values())
    if type(tree) in (tuple, list):
        return [leaf for branch in tree for leaf in leaves_of(branch)]
    return tree_leaves(tree)


def map_leaves(kind: Any, convert: Callable[[Any], Any], tree: Any) -> Any:
    """Return a copy of ``tree`` in which the instances of ``kind`` are converted, as ``tree_map_only`` does."""
    if isinstance(tree, kind):
        return convert(tree)
    if type(tree) in LEAVES:
        return tree
    if type(tree) is dict:
        return {key: map_leaves(kind, convert, branch) for key, branch in tree.items()}
    if type(tree) in (tuple, list):
        return type(tree)([map_leaves(kind, convert, branch) for branch in tree])
    return tree_map_only(kind, convert, tree)


def tensors_of(tree: Any) -> list[Tensor]:
    return [leaf for leaf in leaves_of(tree) if isinstance(leaf, Tensor)]


@cache
def written_arguments(func: Any) -> list[tuple[int, str]]:
    """Return the position and name of each argument that an operation modifies."""
    return [
        (position, argument.name)
        for position, argument in enumerate(func._schema.arguments)
        if (argument.alias_info is not None and argument.alias_info.is_write)
        or argument.name in ("running_mean", "running_var")  # batch_norm's schema omits these writes
    ]


def written_tensors(func: Any, args: Any, kwargs: dict[str, Any]) -> list[Tensor]:
    return tensors_of([args[k] if k < len(args) else kwargs.get(name) for k, name in written_arguments(func)])


def with_index_tensors(index: Any) -> Any:
    """Convert the lists of integers in ``index``, which torch would put on the meta device, to CPU tensors."""
    if isinstance(index, tuple):
        return tuple(map(with_index_tensors, index))
    if isinstance(index, list) and all(type(item) is int for item in index):
        return torch.tensor(index, dtype=torch.int64, device=CPU)
    return index


def deferred_like(like: Tensor, tensor: Tensor) -> Tensor:
    """Return ``tensor`` as a deferred tensor, which ``like`` already is."""
    return tensor if tensor.is_meta else like.new_empty(tensor.shape, dtype=tensor.dtype).copy_(tensor)


def covers_storage(tensor: Tensor) -> bool:
    return tensor.nbytes == tensor.untyped_storage().nbytes() and is_dense(tensor)


def is_device(value: object, device: torch.device) -> bool:
    return isinstance(value, str | torch.device) and str(value) == device.type


class DeferredInit(TorchDispatchMode):
    """A dispatch mode that creates large tensors on the meta device and records how to compute them.

    Build the model inside ``with DeferredInit() as deferred``, then call ``deferred.materialize``. Tensors that the
    model's code itself puts on the meta device are not deferred: they have no values and consume no random numbers.

    Args:
        is_exact: Whether random values must equal those of an ordinary initialization. If not, they only have the same
            distribution, and recording them takes no time.
        limits_reads: Whether to give up on code that keeps reading values. Workers follow the preflight's decision.
        budget: When to give up on code that runs many small operations. The default is never.
    """

    def __init__(
        self, is_exact: bool = True, limits_reads: bool = False, budget: RecordingBudget | None = None
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.is_exact = is_exact
        self.limits_reads = limits_reads
        self.budget = budget or RecordingBudget()
        self.log: list[RecordedOp] = []
        self._operations = 0  # recorded or replayed
        self._deferred_bytes = 0
        self._last_writes: dict[int, int] = {}  # key -> index in the log
        self._keys: dict[int, int] = {}  # storage address -> key
        self._storages: list[torch.UntypedStorage] = []  # kept alive, so that addresses are not reused
        self._lines: dict[int, str] = {}  # key -> the user's line that last wrote to the storage
        self._eager_line = ""  # the user's line that added the first large parameter with values
        self._reads = Counter[int]()  # by key
        self._kept_bytes = 0
        self._loaded_elements = 0  # in the small tensors of files, which are read at once
        self._owners = WeakValueDictionary[int, nn.Module]()  # the modules with parameters
        self._thread = threading.get_ident()
        self._skipped: set[int] = set()
        self._appearance = AppearOnCpu(self.is_deferred)
        self._contexts = ExitStack()

    def __enter__(self) -> DeferredInit:
        self._contexts.enter_context(lazy_safetensors(self._load))
        self._contexts.enter_context(self._appearance)
        self._contexts.enter_context(wrapped(nn.init, "_no_grad_trunc_normal_", self._fill_randomly))
        self._contexts.enter_context(nn.modules.module.register_module_parameter_registration_hook(self._on_parameter))
        super().__enter__()  # type: ignore[no-untyped-call]
        return self

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)  # type: ignore[no-untyped-call]
        self._contexts.close()
        for module in self._owners.values():
            for _, _, weight in normalized_weights(module):
                if self.is_deferred(weight):
                    weight.detach_()  # its graph would keep the parameters from being materialized in place
        if self._appearance.failure and error[0] is None:  # the model's code caught it, and took another path
            raise self._appearance.failure

    def _on_parameter(self, module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        self._owners[id(module)] = module
        with torch._C.DisableTorchFunction():
            if not parameter.is_meta and parameter.numel() * parameter.itemsize >= LARGE_BYTES:
                self._eager_line = self._eager_line or current_line()

    def line_of(self, tensor: Tensor) -> str:
        """Return the user's line that last wrote to a deferred tensor, or ""."""
        return self._lines.get(self._key(tensor), "") if self.is_deferred(tensor) else ""

    def is_deferred(self, tensor: Tensor) -> bool:
        """Return True if ``tensor`` was recorded and has not been materialized."""
        with torch._C.DisableTorchFunction():
            return tensor.is_meta and tensor.untyped_storage()._cdata in self._keys

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with torch._C.DisableTorchFunction():
            return self._dispatch(func, args, dict(kwargs or {}))

    def _dispatch(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        if kwargs.get("device") == META:
            if not self._appearance.meta_means_cpu:
                return func(*args, **kwargs)
            kwargs["device"] = CPU
        inputs = tensors_of((args, kwargs))
        if not any(map(self.is_deferred, inputs)):
            return self._create(func, args, kwargs, inputs)
        if func in VIEWS:
            return func(*args, **kwargs)

        # Some operations need values now. transformers compares tied weights if a file contains both.
        written = written_tensors(func, args, kwargs)
        if func is torch.ops.aten.equal.default or (written and not any(map(self.is_deferred, written))):
            args, kwargs = map_leaves(Tensor, self.values, (args, kwargs))
            return func(*args, **kwargs)
        if not all(map(self.is_deferred, written)):
            raise CannotDefer(f"{func} mixes meta tensors with an in-place write to a tensor that is already allocated")
        if any(t.is_meta and not self.is_deferred(t) for t in inputs):
            raise CannotDefer("a large tensor is indexed with a nested list, or combined with a meta tensor")

        # These have no shapes to check, and some of their meta kernels take a millisecond.
        if func._schema.name in OVERWRITING and all(t.shape == args[0].shape for t in inputs):
            self._note(func, args, kwargs, result=None)
            return args[0]

        meta_args, meta_kwargs = map_leaves(Tensor, lambda t: t if t.is_meta else t.to(META), (args, kwargs))
        if "device" in kwargs:
            meta_kwargs["device"] = META
            kwargs["device"] = CPU
        try:
            result = func(*meta_args, **meta_kwargs)
        except (NotImplementedError, RuntimeError) as error:  # the result or its shape depends on values
            if not written:
                args, kwargs = map_leaves(Tensor, self._read, (args, kwargs))
                result = func(*args, **kwargs)
                if all(t.layout == torch.strided and t.nbytes < LARGE_BYTES for t in tensors_of(result)):
                    return result
            raise CannotDefer(f"building it needs real tensor values for {func}") from error
        self._note(func, args, kwargs, result)
        return result

    def _read(self, tensor: Tensor) -> Tensor:
        """Compute ``tensor`` while the model is being built.

        The reductions behind it run one at a time, and are replaced with their results. A norm of the whole model
        then holds one weight at a time, and ``resize_token_embeddings`` computes its covariance only once.
        """
        if not self.is_deferred(tensor):
            return tensor
        largest_bytes = max(storage.nbytes() for storage in self._storages)
        for index in self._needed_for(self._last_writes[self._key(tensor)]):
            done = self.log[index]
            made = sorted(done.outputs - done.reads)
            nbytes = self._bytes_of(made)
            if nbytes >= LARGE_BYTES:
                self._reads[made[0]] += 1
                if self.limits_reads and self._reads[made[0]] > MAX_READS:
                    raise CannotDefer(f"it reads the values of a large tensor more than {MAX_READS} times")
            is_reduction = not done.writes and MIN_REDUCTION * nbytes < self._bytes_of(done.reads)
            if is_reduction and self._kept_bytes + nbytes <= largest_bytes:
                memory = self._memory(made, index)
                specs = [spec for _, spec in done.makes]
                results = [spec.within(memory) for spec in specs]
                self.log[index] = done._replace(
                    op=copy.deepcopy,
                    args=(results,),
                    kwargs={},
                    reads=frozenset(),
                    makes=tuple(enumerate(specs)),
                    sources=frozenset(),
                )
                self._kept_bytes += nbytes
        return self.values(tensor)

    def _bytes_of(self, keys: Iterable[int]) -> int:
        return sum(self._storages[key].nbytes() for key in keys)

    def _fill_randomly(self, fill: Callable[..., Tensor], tensor: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        """Record a rejection sampler as one operation, because the length of its loop depends on the values."""
        if threading.get_ident() != self._thread or not self.is_deferred(tensor):
            return fill(tensor, *args, **kwargs)
        with torch._C.DisableTorchFunction(), _disable_current_modes():
            spec = self._spec_of(tensor)
            keys = frozenset({spec.key})
            args = map_leaves(Tensor, lambda each: self._read(each).clone(), args)
            self._append(RecordedOp(fill, (spec, *args), kwargs, reads=keys, writes=keys, makes=()), is_random=True)
        return tensor

    def _create(self, func: Any, args: Any, kwargs: dict[str, Any], inputs: list[Tensor]) -> Any:
        """Run an operation without deferred inputs, or defer it if it creates a large CPU tensor."""
        device = kwargs.get("device") or (inputs[0].device if inputs else CPU)
        is_factory = all(t.is_meta for t in inputs) and any(a.name == "device" for a in func._schema.arguments)
        size = next((value for value in args if isinstance(value, list)), [LARGE_BYTES])
        may_be_large = math.prod(size) * torch.complex128.itemsize >= LARGE_BYTES  # the meta kernel would be slow
        if is_factory and device.type == "cpu" and may_be_large:
            described = func(*args, **kwargs | {"device": META})
            if described.nbytes >= LARGE_BYTES:
                # The default dtype may be different by the time of the replay.
                self._note(func, args, kwargs | {"device": CPU, "dtype": described.dtype}, described)
                return described
        elif func is torch.ops.aten.mm.default and all(t.is_cpu and t.nbytes < LARGE_BYTES for t in inputs):
            described = func(*(t.to(META) for t in inputs))  # such as a low-rank adapter that is being merged
            if described.nbytes >= LARGE_BYTES:
                self._note(func, args, kwargs, described)
                return described
        return func(*args, **kwargs)

    def _load(self, stored: FileTensor) -> Tensor:
        """Read a small tensor from its file, or record how to read a large one."""
        with torch._C.DisableTorchFunction(), _disable_current_modes():
            described = stored.empty("meta")
            if max(described.nbytes, described.numel() * 4) < LARGE_BYTES:  # a conversion to float32 may follow
                self._loaded_elements += described.numel()
                return stored.read()
            makes = ((0, self._spec_of(described)),)
        self._append(RecordedOp(FileTensor.read, (stored,), {}, reads=frozenset(), writes=frozenset(), makes=makes))
        return described

    def _note(self, func: Any, args: Any, kwargs: dict[str, Any], result: Any) -> None:
        inputs = tensors_of((args, kwargs))
        if func._schema.name in OVERWRITING and covers_storage(inputs[0]):
            inputs = inputs[1:]
        reads = {self._key(t) for t in inputs if self.is_deferred(t)}
        before = len(self._storages)
        writes = {self._key(t) for t in written_tensors(func, args, kwargs)}
        results = tensors_of(result)
        makes = tuple((k, self._spec_of(t)) for k, t in enumerate(results) if self._key(t) >= before)
        if not (makes or writes):
            return  # a view
        kept = map_leaves(Tensor, self._recorded_input, (args, kwargs))
        done = RecordedOp(func, kept[0], kept[1], frozenset(reads), frozenset(writes), makes)
        self._append(done, is_random=torch.Tag.nondeterministic_seeded in func.tags)

    def _append(self, done: RecordedOp, is_random: bool = False) -> None:
        self._operations += 1
        self.budget.check(self._operations, self._deferred_bytes)
        done = done._replace(sources=frozenset(self._last_writes[key] for key in done.reads))
        self._lines.update(dict.fromkeys(done.outputs, current_line()))
        if is_random:
            generator = done.kwargs.get("generator") or torch.default_generator
            done = done._replace(generator=generator, began=generator.get_state())
            if self.is_exact:
                self._advance_generator(done, generator)
            else:
                generator.manual_seed(int(torch.randint(1 << 62, (), generator=generator, device=CPU)))
        self._last_writes.update(dict.fromkeys(done.outputs, len(self.log)))
        self.log.append(done)

    def _advance_generator(self, done: RecordedOp, generator: torch.Generator) -> None:
        """Leave ``generator`` in the state in which the random operation would leave it."""

        def scratch(spec: TensorSpec) -> Tensor:
            needs_values = spec.key not in done.writes and done.name not in FIXED_DRAWS  # such as Poisson rates
            return self._compute(spec) if needs_values else spec.zeros()

        done.run(scratch)

    def _recorded_input(self, tensor: Tensor) -> Tensor | TensorSpec:
        if self.is_deferred(tensor):
            return self._spec_of(tensor)
        if tensor.nbytes >= LARGE_BYTES and not tensor.is_meta:
            raise CannotDefer("a large tensor is created outside PyTorch")
        return tensor.clone()

    def _key(self, tensor: Tensor) -> int:
        storage = tensor.untyped_storage()
        if storage._cdata not in self._keys:
            self._keys[storage._cdata] = len(self._storages)
            self._storages.append(storage)
            self._deferred_bytes += storage.nbytes()
        return self._keys[storage._cdata]

    def _spec_of(self, t: Tensor) -> TensorSpec:
        if t.is_conj() or t.is_neg():
            raise CannotDefer("it uses a conjugate view of a large tensor")
        return TensorSpec(self._key(t), t.dtype, tuple(t.shape), tuple(t.stride()), int(t.storage_offset()))

    def recipe(self, tensors: Iterable[Tensor]) -> str:
        """Return a digest that is equal in two processes only if they give ``tensors`` the same deferred values."""

        def describe(value: Any) -> str:
            if isinstance(value, torch.Generator):  # its state is recorded
                return "generator"
            return value.__qualname__ if inspect.isfunction(value) else repr(value)

        operations = [(done.op, done.args, done.kwargs, done.makes, done.began) for done in self.log]
        operations = map_leaves(Tensor, lambda t: repr(t) if t.is_meta else t, operations)
        specs = [self._spec_of(t) if self.is_deferred(t) else None for t in tensors]
        rounding = (torch.__version__, torch.backends.cpu.get_cpu_capability(), torch.get_num_threads())
        return fingerprint([operations, specs, rounding], default=describe)

    def skip_values(self, tensors: Iterable[Tensor]) -> None:
        """Leave ``tensors`` uninitialized when they are materialized, because they will be overwritten."""
        self._skipped.update(self._key(t) for t in tensors if self.is_deferred(t))

    def materialize(self, tensors: Iterable[Tensor]) -> None:
        """Materialize meta tensors one at a time and in place, so that references to them stay valid."""
        with torch.no_grad():
            for tensor in {id(t): t for t in tensors if self.is_deferred(t)}.values():
                key = self._key(tensor)
                real = torch.empty_like(tensor, device=CPU) if key in self._skipped else self.values(tensor)
                try:
                    swap_values(tensor, real)
                except RuntimeError as error:
                    raise CannotDefer(reason_of(error), self.line_of(tensor)) from error

    def materialize_model(self, model: nn.Module, skip: Collection[str] = ()) -> None:
        """Materialize all tensors of ``model``, except for those that are named in ``skip``."""
        self.materialize(tensor for name, tensor in all_tensors(model) if name not in skip)
        self.materialize(weight for _, _, weight in normalized_weights(model))

    def materialize_leftovers(self) -> None:
        """Materialize the tensors of an abandoned model that the task has cached."""
        with suppress(Exception):
            self.materialize(each for each in gc.get_objects() if issubclass(type(each), Tensor))

    def try_building(self, make: Callable[[], T]) -> T:
        """Record ``make`` for the first time, and raise CannotDefer if it does what recording would miss."""

        def reject_save(*args: Any, **kwargs: Any) -> None:
            # Failing inside torch.save would leave a damaged file, which the next attempt may load.
            raise CannotDefer("it calls torch.save")

        with self, self.forbidding_threads(), wrapped(torch, "save", reject_save):
            return build_model(make)

    def check_unshared(self, model: nn.Module) -> None:
        """Raise CannotDefer if different tensors of ``model`` share a deferred storage."""
        owners: dict[int, tuple[str, Tensor]] = {}
        for name, tensor in all_tensors(model):
            if self.is_deferred(tensor):
                first_name, first = owners.setdefault(self._key(tensor), (name, tensor))
                if first is not tensor:
                    raise CannotDefer(f"{first_name} and {name} share storage", self.line_of(tensor))

    def check_source(self, model: nn.Module) -> None:
        """Raise CannotDefer if many of the large parameters of ``model`` were not deferred, or share storage."""
        self.check_unshared(model)
        eager = [p for p in model.parameters() if not p.is_meta and p.nbytes >= LARGE_BYTES]
        if sum(p.nbytes for p in eager) <= MAX_EAGER_FRACTION * sum(p.nbytes for p in model.parameters()):
            return
        if sum(p.numel() for p in eager) <= self._loaded_elements:  # as transformers stacks tiny experts
            raise CannotDefer("its weights are assembled from tensors that are too small to defer")
        raise CannotDefer(
            "its weights come from a source that cannot be deferred, such as torch.load or a model that already "
            "exists. Load them from safetensors files inside model()",
            self._eager_line,
        )

    def check_complete(self) -> None:
        """Raise CannotDefer if a recorded meta tensor still exists. Some operations would compute garbage from it."""
        for storage in self.live_storages():
            raise CannotDefer(KEEPS_TENSORS, self._lines.get(self._keys[storage._cdata], ""))

    def live_storages(self) -> list[torch.UntypedStorage]:
        """Return the recorded storages that some tensor still uses."""
        gc.collect()
        return [storage for storage in self._storages if torch._C._storage_Use_Count(storage._cdata) > 1]

    def storages_of(self, models: Iterable[nn.Module]) -> set[int]:
        """Return the keys of the recorded storages that the tensors of ``models`` use."""
        return {self._key(tensor) for model in models for _, tensor in all_tensors(model) if self.is_deferred(tensor)}

    @contextmanager
    def forbidding_threads(self) -> Iterator[None]:
        """Raise CannotDefer on exit if a new thread has used a deferred tensor, because its writes are not recorded."""
        watcher = AppearOnCpu(self.is_deferred)

        def run_watched(run: Callable[[], None]) -> None:
            with watcher:
                run()

        def start_watched(start: Callable[[threading.Thread], None], thread: threading.Thread) -> None:
            vars(thread)["run"] = partial(run_watched, thread.run)
            start(thread)

        with wrapped(threading.Thread, "start", start_watched):
            yield
        if watcher.first_use is not None:
            raise CannotDefer("it is initialized by several threads", watcher.first_use)

    def _needed_for(self, last: int) -> list[int]:
        """Return, in order, the indices of the operations on which operation ``last`` depends, and ``last`` itself."""
        needed = {last}
        pending = [last]
        while pending:
            sources = self.log[pending.pop()].sources - needed
            needed |= sources
            pending += sources
        return sorted(needed)

    def _memory(self, keys: Collection[int], last: int) -> dict[int, torch.UntypedStorage]:
        """Compute the storages ``keys``, which are outputs of operation ``last``. Free others after their last use."""
        needed = [self.log[index] for index in self._needed_for(last)]
        self._operations += len(needed)
        last_use = {key: done for done in needed for key in done.reads | done.outputs}
        memory: dict[int, torch.UntypedStorage] = {}
        for done in needed:
            with done.rewinding():
                self._replay(done, memory)
            for key in done.reads | done.outputs:
                if last_use[key] is done and key not in keys:
                    del memory[key]
        return memory

    def values(self, tensor: Tensor) -> Tensor:
        """Compute the values that the meta ``tensor`` would have had, and return them as a real tensor."""
        if not self.is_deferred(tensor):
            return tensor
        return self._compute(self._spec_of(tensor))

    def _compute(self, spec: TensorSpec) -> Tensor:
        return spec.within(self._memory({spec.key}, self._last_writes[spec.key]))

    def _replay(self, done: RecordedOp, memory: dict[int, torch.UntypedStorage]) -> None:
        for key in done.writes.difference(memory):
            memory[key] = torch.UntypedStorage(self._storages[key].nbytes())
        results = tensors_of(done.run(lambda spec: spec.within(memory)))
        for index, output in done.makes:
            result = results[index]
            if (result.dtype, result.stride(), result.storage_offset()) != (output.dtype, output.stride, output.offset):
                raise CannotDefer(
                    f"{done.op} returns a different dtype or memory layout than on the meta device",
                    self._lines[output.key],
                )
            memory[output.key] = result.untyped_storage()


def why_not(make: Callable[[], nn.Module], model: nn.Module, definition: str = "") -> str:
    """Check that calling ``make`` with deferred initialization reproduces ``model`` exactly.

    Return an empty string if it does, and the reason otherwise. The random generators must be in the same state as when
    ``model`` was built. See ``describe_failure`` for ``definition``.
    """
    try:
        with DeferredInit(limits_reads=True, budget=RecordingBudget(math.inf)) as deferred:
            other = build_model(make)
        names = dict(all_tensors(other))
        mine = dict(all_tensors(model))
        if names.keys() != mine.keys():
            raise CannotDefer("the model has different tensors each time it is built")
        deferred.check_source(other)
        for name, tensor in names.items():
            waited = tensor.is_meta
            line = deferred.line_of(tensor)
            deferred.materialize([tensor])
            equal = tensor.dtype == mine[name].dtype and same(tensor, mine[name])
            if waited:
                tensor.data = tensor.new_empty(0)  # free each tensor before materializing the next
            if not equal:
                raise CannotDefer(f"{name} gets different values with deferred initialization", line)
        deferred.materialize(weight for _, _, weight in normalized_weights(other))
        deferred.check_complete()
    except Exception as error:
        return describe_failure(error, definition)
    return ""


def build_model(make: Callable[[], T]) -> T:
    """Call ``make``. This frame separates the code that builds the model from the code that started the run."""
    return make()


def current_line() -> str:
    return users_line(traceback.walk_stack(inspect.currentframe()))


def users_line(frames: Iterable[tuple[FrameType, int]]) -> str:
    """Return "file:line" for the first of ``frames``, from the inside out, that is in the user's code, or ""."""
    for frame, line in frames:
        if frame.f_code is build_model.__code__:
            break
        if not is_library(frame.f_code.co_filename):
            return f"{frame.f_code.co_filename}:{line}"
    return ""


def describe_failure(error: Exception, definition: str) -> str:
    """Return the reason for the plan, with the user's line. ``definition`` is the line to name if none is known."""
    line = error.line if isinstance(error, CannotDefer) else ""
    line = line or users_line(reversed(list(traceback.walk_tb(error.__traceback__)))) or definition
    return f"at {line}, {reason_of(error)}" if line else reason_of(error)


def reason_of(error: Exception) -> str:
    if isinstance(error, CannotDefer):
        return str(error)
    return f"building it needs real tensor values or addresses ({type(error).__name__}: {one_line(error)})"


def swap_values(tensor: Tensor, values: Tensor) -> None:
    """Give ``tensor`` other values, on any device, and keep its identity, type and attributes."""
    if not tensor.is_meta:
        tensor.data = values
        return
    if isinstance(tensor, nn.Parameter):
        values = nn.Parameter(values, tensor.requires_grad)
    values.__dict__.update(tensor.__dict__)
    torch.utils.swap_tensors(tensor, values)


def all_tensors(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    yield from module.named_parameters()
    yield from module.named_buffers()


def normalized_weights(model: nn.Module) -> Iterator[tuple[str, nn.Module, Tensor]]:
    """Yield each weight that ``nn.utils.weight_norm`` keeps in a plain attribute, with its module's name and module."""
    for name, module in model.named_modules():
        for hook in hooks_of(module):
            if isinstance(hook, WeightNorm) and hook.name in vars(module):
                yield name, module, vars(module)[hook.name]


def same(a: Tensor, b: Tensor) -> bool:
    return a.shape == b.shape and torch.allclose(a.cpu(), b.cpu(), rtol=0, atol=0, equal_nan=True)
