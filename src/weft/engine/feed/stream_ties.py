"""The state that a stream shares with its task, which neither a new copy nor a replay may disturb."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any

from torch import nn
from torch.utils.data import Dataset

from weft.data.seeding import key_int
from weft.engine.context import Context
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.feed.loading.streams import StreamReader
from weft.engine.inspection.object_parts import PLAIN, assign, children_of
from weft.engine.inspection.reach import Reach
from weft.engine.inspection.rng_state import GENERATORS, generator_state, seed_everything, set_generator_state
from weft.engine.inspection.traversal import ATOMS, Node, Traversal, children
from weft.engine.side_effects import LIMITS, is_users, undoing_side_effects
from weft.task import Task

STATELESS = (*PLAIN, bytes, tuple, frozenset, type, FunctionType, BuiltinFunctionType, MethodType, ModuleType)


def tie_to_task(reader: StreamReader, ctx: Context) -> None:
    """Let ``reader`` create its stream again, and undo what a replay writes to the task."""

    def renew() -> Any:
        stream = new_copy(ctx.task, reader.source.dataset, ctx.config.seed)
        if stream is not None:
            reader.loaders.state.sources["train"] = stream
        return stream

    reader.source.renew = renew
    reader.source.is_independent = lambda: new_copy(ctx.task, reader.source.dataset, ctx.config.seed) is not None
    reader.source.remember = partial(remember_attributes, ctx.task)


def new_copy(task: Task, stream: Any, seed: int) -> Any:
    """Create the training stream again. Return None if the copy could miss changes that training makes."""
    if refers_to(stream, Reach.of_training(task).objects):
        return None
    live = {id(node.value): node.value for node in attributes_of(task)}
    with undoing_side_effects(task, nn.Module()):
        seed_everything(key_int(seed, "data"))
        result, _ = task.data()
        discarded = {id(node.value): node.value for node in attributes_of(task) if id(node.value) not in live}
    return None if refers_to(result, discarded) else result


def refers_to(stream: Any, objects: dict[int, Any]) -> bool:
    values = (node.value for node in DatasetState(train=stream).references().values())
    return any(id(value) in objects and not isinstance(value, STATELESS) for value in values)


def remember_attributes(task: Task) -> Callable[[], None]:
    """Return a function that gives the task's numbers and generators their current values again."""
    undos = []
    for holder, keys, value in attributes_of(task):
        if isinstance(value, int | float):
            undos.append(partial(reset_number, holder, keys[-1], value))
        elif isinstance(value, GENERATORS):
            with suppress(NotImplementedError):  # the operating system's generator has no state
                undos.append(partial(set_generator_state, value, generator_state(value)))

    def undo() -> None:
        for each in undos:
            each()

    return undo


def reset_number(holder: Any, key: Any, value: float) -> None:
    if children_of(holder).get(key) is not value:
        assign(holder, key, value)


def attributes_of(task: Task) -> Iterator[Node]:
    """Yield what the task holds. Like a checkpoint, this does not look inside datasets."""
    traversal = Traversal({"task": task}, LIMITS)
    for node in traversal:
        yield node
        if not isinstance(node.value, (*ATOMS, *GENERATORS, Dataset, type)) and is_users(node.value):
            traversal.enter(node, children(node.value))
