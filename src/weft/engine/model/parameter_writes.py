"""Observation of the writes that a task makes to parameters during training, such as pruning after a warm-up.

A version counter misses ``p.data.mul_(...)`` and ``p.data = ...``, and reports any other write only when the old values
are gone. A function mode would slow down every operation. So Weft wraps ``data`` and the common in-place methods of the
parameters' classes, which costs nothing unless they are called.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch._C import DisableTorchFunction

from weft.engine.inspection.fingerprints import LARGE
from weft.engine.model.self_assignments import GET_DATA, SET_DATA, is_same_view
from weft.user_code.patching import Patches

#: Wraps an access that may write: (tensor, the method's name or one of the next two, the access itself) -> its result.
Hook = Callable[[Tensor, str, Callable[[], Any]], Any]
GETS_DATA = "data"
SETS_DATA = "data ="
METHODS = (
    *("add_", "sub_", "mul_", "div_", "addcmul_", "addcdiv_", "lerp_", "neg_", "abs_", "sign_", "round_", "renorm_"),
    *("clamp_", "clip_", "clamp_min_", "clamp_max_", "copy_", "fill_", "zero_", "masked_fill_", "index_fill_"),
    *("normal_", "uniform_", "__setitem__", "__iadd__", "__isub__", "__imul__", "__itruediv__"),
)
INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}  # by their size

_hooks: dict[int, tuple[Hook, ...]] = {}  # by the ID of a parameter, from the outermost to the innermost


def intercept_writes(cls: type, hook: Hook, patches: Patches) -> None:
    """Send the accesses that may write to a tensor of class ``cls`` through ``hook``."""

    def call(name: str, original: Callable[..., Any], tensor: Tensor, /, *args: Any, **kwargs: Any) -> Any:
        return hook(tensor, name, partial(original, tensor, *args, **kwargs))

    def assign(tensor: Tensor, value: Tensor) -> None:
        if is_same_view(tensor, value):
            data.__set__(tensor, value)
        else:
            call(SETS_DATA, data.__set__, tensor, value)

    for name in METHODS:
        patches.around(cls, name, partial(call, name))
    data = inspect.getattr_static(cls, "data")
    patches.assign(cls, "data", property(partial(call, GETS_DATA, data.__get__), assign))


@functools.cache
def _dispatch_to_hooks(cls: type) -> None:
    def dispatch(tensor: Tensor, access: str, run: Callable[[], Any]) -> Any:
        for hook in reversed(_hooks.get(id(tensor), ())):
            run = partial(hook, tensor, access, run)
        return run()

    intercept_writes(cls, dispatch, Patches())


@contextmanager
def hooking_writes(params: Iterable[Tensor], hook: Hook) -> Iterator[None]:
    """Send the accesses that may write to ``params`` through ``hook``."""
    by_id = {id(p): p for p in params}
    for cls in set(map(type, by_id.values())) - {Tensor}:  # subclasses recognize its methods by their identity
        base: type = torch.nn.Parameter if issubclass(cls, torch.nn.Parameter) else cls
        _dispatch_to_hooks(base)
    _hooks.update({key: (*_hooks.get(key, ()), hook) for key in by_id})
    try:
        yield
    finally:
        for key in by_id:
            hooks = _hooks.pop(key)
            if len(hooks) > 1:
                _hooks[key] = tuple(each for each in hooks if each is not hook)


@contextmanager
def undoing_writes(params: Iterable[Tensor]) -> Iterator[None]:
    """Undo the intercepted writes to unsplit ``params`` on exit. A parameter is copied only if it may be written."""
    originals: dict[Tensor, tuple[Tensor, Tensor]] = {}  # the memory and the values

    def save(p: Tensor, kind: str, run: Callable[[], Any]) -> Any:
        with DisableTorchFunction():
            if p not in originals and (p.requires_grad or p.nbytes <= LARGE):  # a frozen model may fill the memory
                originals[p] = GET_DATA(p), GET_DATA(p).clone()
        return run()

    try:
        with hooking_writes((p for p in params if type(p) is torch.nn.Parameter and p.layout is torch.strided), save):
            yield
    finally:
        for p, (memory, values) in originals.items():
            if memory.untyped_storage().nbytes():  # FSDP frees what it has gathered
                SET_DATA(p, memory.copy_(values))


def count_references(p: Any) -> int:
    """Return the number of references to a parameter inside torch, which rises when an autograd graph uses it."""
    return int(p._use_count())


def digest_of(p: Tensor) -> Tensor | None:
    """Return a checksum that stays on the device, or None if ``p`` is not a dense floating-point tensor."""
    with DisableTorchFunction():
        values = getattr(p, "_local_tensor", p).detach()
        if type(values) is not Tensor or values.layout is not torch.strided or values.is_meta:
            return None
        if not values.is_floating_point() or values.element_size() not in INTEGERS:
            return None
        bits = values.reshape(-1).view(INTEGERS[values.element_size()])
        if bits.dtype is torch.int64:  # an even number of changed signs would cancel out
            bits = bits.contiguous().view(torch.int32)
        return torch.stack([bits.sum(), bits[::3].sum()])  # the second sum notices values that change places


@dataclass
class Access:
    """What a task has done to a parameter since the watcher began."""

    before: Tensor | None  # the digest
    follows_use: bool = False  # whether the autograd graph already had the parameter
    is_assigned: bool = False
    aliases: list[Tensor] = field(default_factory=list)  # the results of ``p.data``, each with a version counter

    @property
    def has_written(self) -> bool:
        """Whether there was a write that the parameter's own version counter has missed."""
        return self.is_assigned or any(alias._version for alias in reversed(self.aliases))


class Write(NamedTuple):
    name: str
    param: Tensor
    raises_version: bool
    access: Access

    def has_changed(self) -> bool:
        """Return False if the parameter is known to have its earlier values. This waits for a GPU."""
        before = self.access.before
        after = digest_of(self.param)
        return before is None or after is None or not torch.equal(before, after)

    def describe(self) -> str:
        how = "through p.data" if self.access.aliases and not self.raises_version else "in place"
        return f"writes to parameter {self.name!r} ({'p.data = ...' if self.access.is_assigned else how})"


class WriteWatcher:
    """Finds the writes to some parameters between ``begin`` and ``end``.

    It misses those through a NumPy array, or through a ``p.data`` from before ``begin``.

    Args:
        prepare: Receives a parameter's name just before the first access that may write to it.

    Attributes:
        expected: The names of the parameters whose digests ``begin`` computes, because a write may not be intercepted.
    """

    def __init__(self, prepare: Callable[[str], None] | None = None) -> None:
        self.expected: set[str] = set()
        self._prepare = prepare
        self._params: Mapping[str, Tensor] = {}
        self._marks: dict[int, tuple[str, int, int]] = {}  # by ID: the name, the version and the number of references
        self._accesses: dict[str, Access] = {}
        self._digests: dict[str, Tensor | None] = {}
        self._hooks = ExitStack()

    def begin(self, params: Mapping[str, Tensor]) -> None:
        self._params = params
        with DisableTorchFunction():
            self._marks = {id(p): (name, p._version, count_references(p)) for name, p in params.items()}
        self._digests = {name: digest_of(params[name]) for name in self.expected & params.keys()}
        self._hooks.enter_context(hooking_writes(params.values(), self._on_access))

    def has_assignments(self) -> bool:
        return any(access.is_assigned for access in self._accesses.values())

    def end(self, hidden: Collection[Tensor] = ()) -> list[Write]:
        """Stop watching, and return the writes. The caller knows of writes to the parameters in ``hidden``."""
        self._hooks.close()
        accesses = self._accesses
        self._accesses = {}
        writes = []
        with DisableTorchFunction():
            for name, version, _ in self._marks.values():
                p = self._params[name]
                raises_version = p._version != version
                if not (raises_version or name in accesses or p in hidden):
                    continue
                access = accesses.get(name) or Access(self._digests.get(name))
                if raises_version or access.has_written or p in hidden:
                    writes.append(Write(name, p, raises_version, access))
                if raises_version or name not in accesses:
                    self.expected.add(name)
        return writes

    def _on_access(self, p: Tensor, kind: str, run: Callable[[], Any]) -> Any:
        name, version, references = self._marks[id(p)]
        with DisableTorchFunction():
            if name not in self._accesses:
                before = digest_of(p) if p._version == version else self._digests.get(name)
                self._accesses[name] = Access(before)
                if self._prepare is not None:
                    self._prepare(name)
            access = self._accesses[name]
            if not access.has_written:
                access.follows_use = count_references(p) > references

        result = run()
        access.is_assigned |= kind == SETS_DATA
        with DisableTorchFunction():
            if kind == GETS_DATA and not result.is_inference():
                access.aliases.append(result)
        return result
