"""Undoes what the user's code changes while a check runs it, so that the check leaves no trace in the result.

``undoing_side_effects`` searches for everything that a task can reach. The other contexts restore only the state that
they name. They need no search, so they suit the preflight's probes, which call the loss many times.
"""

from __future__ import annotations

import contextlib
import inspect
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset
from torch.utils.hooks import RemovableHandle

from weft.engine.attributes.attribute_state import Location
from weft.engine.attributes.digests import MODULE_INTERNALS
from weft.engine.inspection.fingerprints import LARGE, fingerprint, is_freed
from weft.engine.inspection.hooks import Holder, function_of, hook_tables, hooks_of, is_own
from weft.engine.inspection.object_parts import assign, children_of, refill, remove_child, set_child
from weft.engine.inspection.references import reference_identity, references_of
from weft.engine.inspection.rng_state import GENERATORS, generator_state, preserve_host_rng, set_generator_state
from weft.engine.inspection.traversal import ATOMS, MAX_ITEMS, Limits, Node, Traversal, is_opaque
from weft.engine.model.config_changes import is_config
from weft.engine.model.parameter_writes import undoing_writes
from weft.engine.model.running_buffers import buffer_slots, discard_writes
from weft.internals.integrations import LAZY_HOOKS_FLAG
from weft.task import Task
from weft.utils.tracebacks import is_library

LIMITS = Limits(items=MAX_ITEMS, objects=200_000)
MAX_COPIED_ITEMS = 1_000_000  # of one container
MAX_COPIED_BYTES = 256 << 20  # of all parameters, and of all other tensors and arrays
PARAMETERS = "_parameters"  # FSDP swaps the entries of this attribute of a module

Undo = partial[Any]


@contextlib.contextmanager
def undoing(undos: Sequence[Undo]) -> Iterator[None]:
    """Call each of ``undos`` on exit, in order."""
    try:
        yield
    finally:
        with torch.no_grad():
            for undo in undos:
                undo()


@contextlib.contextmanager
def undoing_side_effects(task: Task, model: nn.Module, *, has_written_parameters: bool = False) -> Iterator[None]:
    """Restore the global generators, and the state that ``task`` and ``model`` can reach, on exit.

    That state includes attributes, buffers, generators, and the closures and globals that the user's code names. It
    excludes iterators, the internals of other libraries, and tensors of over 16 MB.

    Args:
        has_written_parameters: Copy the model's parameters in advance, which also undoes writes through their views.
    """
    undos = list(plan_undos(task, model, has_written_parameters))
    gpus = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []
    with undoing(undos), undoing_writes(model.parameters()), preserve_global_generators(gpus):
        yield


@contextlib.contextmanager
def preserve_global_generators(gpus: Iterable[int]) -> Iterator[None]:
    """Restore the generators of Python and NumPy, and those of torch for the CPU and ``gpus``, on exit."""
    with preserve_host_rng(), torch.random.fork_rng(gpus):
        yield


@contextlib.contextmanager
def preserve_model_state(model: nn.Module) -> Iterator[None]:
    """Restore the model's buffers and the global generators on exit."""
    gpus = {p.device.index for p in model.parameters() if p.is_cuda}
    with discard_buffer_writes(model), preserve_global_generators(gpus):
        yield


def discard_buffer_writes(model: nn.Module) -> contextlib.AbstractContextManager[None]:
    """Return a context in which the model has copies of its buffers, whatever their size."""
    buffers = buffer_slots(model, dict(model.named_buffers()))
    return discard_writes([slot for slots in buffers.values() for slot in slots])


@contextlib.contextmanager
def preserve_attributes(places: Sequence[Location]) -> Iterator[list[Any]]:
    """Yield copies of the attribute values at ``places``, and restore the attributes from them on exit."""
    values = [clone_if_tensor(place.value) for place in places]

    # A list may have changed its length since its items were located, and may do so again.
    lists = {id(place.holder): place.holder for place in places if isinstance(place.holder, list | deque)}
    undos: list[Undo] = [partial(restore_items, each, list(each)) for each in lists.values()]
    for place, value in zip(places, values, strict=True):
        if id(place.holder) not in lists or place.key < len(place.holder):
            undos.append(partial(assign, place.holder, place.key, value))
    with undoing(undos):
        yield values


def preserve_gradients(params: Iterable[nn.Parameter]) -> contextlib.AbstractContextManager[None]:
    """Return a context that restores the current gradients and ``requires_grad`` flags on exit."""
    undos: list[Undo] = []
    for parameter in params:
        undos.append(partial(setattr, parameter, "grad", parameter.grad))
        undos.append(partial(parameter.requires_grad_, parameter.requires_grad))
    return undoing(undos)


def clone_if_tensor(value: Any) -> Any:
    return value.detach().clone() if isinstance(value, Tensor) else value


def own_generators(task: Task, model: nn.Module) -> list[tuple[Any, ...]]:
    """Return each random generator that the user's code can reach, other than the global ones, with its state."""
    return [undo.args for undo in plan_undos(task, model, False) if undo.func is set_generator_state]


def reachable(task: Task, model: nn.Module) -> Iterator[tuple[Node, bool]]:
    """Yield each reference that the user's code can follow, and whether it is the first one to its value."""
    modules = list(model.modules())
    hooks = [hook for module in modules for hook in hooks_of(module)]
    roots = [task, *modules, *hooks, *model.parameters()]
    traversal = Traversal(dict(enumerate(roots)), LIMITS, identity=reference_identity)
    for node in traversal:
        value = node.value
        is_first = not traversal.has_seen(node)
        yield node, is_first
        if is_first and isinstance(value, Tensor | np.ndarray):
            traversal.expand(node)
        elif is_first and is_searched(node):
            children = (
                child for child in references_of(value) if not isinstance(child[1], str) or child[1] != PARAMETERS
            )
            traversal.enter(node, children)


def is_searched(node: Node) -> bool:
    return not isinstance(node.value, (*ATOMS, *GENERATORS)) and (node.depth == 0 or is_users(node.value))


def plan_undos(task: Task, model: nn.Module, has_written_parameters: bool) -> Iterator[Undo]:
    params = list(model.parameters())
    skipped = set() if has_written_parameters else set(map(id, params))
    copied_bytes = Counter[bool]()  # a teacher's parameters must not use up the room for other tensors
    for parameter in params:
        yield partial(setattr, parameter, "requires_grad", parameter.requires_grad)
    yield partial(remove_hooks_since, next_hook_id(), model)  # a flag that says they are registered is undone too
    for node, is_first in reachable(task, model):
        value = node.value
        if isinstance(node.holder, type | FunctionType) or node.is_global:
            yield partial(rebind, node)
        if not is_first:
            continue
        if isinstance(value, Tensor | np.ndarray):
            array = None if id(value) in skipped else writable_part(value)
            is_parameter = isinstance(value, nn.Parameter)
            if array is not None and array.nbytes <= min(LARGE, MAX_COPIED_BYTES - copied_bytes[is_parameter]):
                copied_bytes[is_parameter] += array.nbytes
                yield partial(restore_values, array, copy_values(array))
        elif isinstance(value, GENERATORS):
            with contextlib.suppress(NotImplementedError):  # the operating system's generator has no state
                yield partial(set_generator_state, value, generator_state(value))
        elif is_searched(node):
            yield from undos_of_object(value)


def next_hook_id() -> int:
    return RemovableHandle.next_id


def remove_hooks_since(first_id: int, model: nn.Module, *others: Holder) -> Callable[[], None]:
    """Remove the hooks of the user's code whose IDs are at least ``first_id``. Return a function that adds them again.

    Hooks stay if nothing undoes the record of them: in a library, or in an attribute that ``children_of`` skips.
    """
    removed = []
    holders: list[Holder] = []
    if next_hook_id() > first_id and not any(map(has_record_of_hooks, model.modules())):
        holders = [*model.modules(), *model.parameters(), *others]
    for table in (table for holder in holders for table in hook_tables(holder)):
        for key, hook in list(table.items()):
            if isinstance(key, int) and key >= first_id and is_own(hook) and not is_library(file_of(hook)):
                removed.append((table, key, table.pop(key)))

    def add_again() -> None:
        for table, key, hook in removed:
            table[key] = hook

    return add_again


def has_record_of_hooks(module: nn.Module) -> bool:
    return any("_hooks" in name for name in vars(module).keys() - MODULE_INTERNALS - {LAZY_HOOKS_FLAG})


def file_of(hook: Any) -> str:
    return getattr(inspect.getmodule(function_of(hook)), "__file__", None) or ""


def is_users(value: Any) -> bool:
    """Return False for a library's object, whose attributes may have to agree with a file, a socket or a thread."""
    if isinstance(value, nn.Module | Dataset | Task | type | FunctionType | MethodType | partial):
        return True
    if isinstance(value, dict | list | tuple | set | deque | SimpleNamespace):
        return True
    if is_config(value):  # a forward pass may write to it
        return True
    module = inspect.getmodule(type(value))
    return not is_opaque(value) and not is_library(getattr(module, "__file__", None) or "")


def rebind(node: Node) -> None:
    """Restore a class attribute, a closure variable or a global."""
    holder = node.holder
    key = node.keys[-1]
    if isinstance(holder, type):
        if vars(holder).get(key) is not node.value:
            setattr(holder, key, node.value)
    elif children_of(holder).get(key) is not node.value:
        set_child(holder, key, node.value)


def undos_of_object(value: Any) -> Iterator[Undo]:
    if isinstance(value, list | deque | set):
        if len(value) <= MAX_COPIED_ITEMS:
            yield partial(restore_items, value, list(value))
    elif isinstance(value, dict):
        if len(value) <= MAX_COPIED_ITEMS:
            yield partial(restore_children, value, dict(children_of(value)))
    elif not isinstance(value, tuple | type | FunctionType | MethodType | partial):
        yield partial(restore_children, value, dict(children_of(value)))


def restore_items(container: Any, items: list[Any]) -> None:
    if list(map(id, container)) != list(map(id, items)):
        refill(container, items)


def restore_children(holder: Any, children: dict[Any, Any]) -> None:
    now = dict(children_of(holder))
    for key in now.keys() - children.keys():
        remove_child(holder, key)
    for key, child in children.items():
        if key not in now or now[key] is not child:
            set_child(holder, key, child)


def writable_part(value: Any) -> Any:
    """Return the memory that holds a tensor's or an array's values in this process, or None if it cannot be written."""
    if isinstance(value, np.ndarray):
        return value if value.flags.writeable and value.dtype.kind in "biufc" else None
    if value.grad_fn is not None or value.is_inference() or is_freed(value):
        return None
    tensor = value.data  # writes to it do not count as writes of the task
    if hasattr(tensor, "to_local"):
        tensor = tensor.to_local()
    if type(tensor) is not Tensor or tensor.is_meta or tensor.is_quantized or tensor.is_nested:
        return None
    return tensor if tensor.layout is torch.strided else None


def copy_values(array: Any) -> Any:
    return array.copy() if isinstance(array, np.ndarray) else array.to("cpu", copy=True)


def restore_values(array: Any, values: Any) -> None:
    if isinstance(array, np.ndarray):
        if not np.array_equal(array, values, equal_nan=True):
            array[...] = values
    elif not is_freed(array) and fingerprint(array) != fingerprint(values):  # other processes may be reading it
        array.copy_(values)
