"""Snapshots of the plain attributes that are reachable from a task, a model, an optimizer and their hooks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum
from functools import lru_cache
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from weft.engine.inspection.fingerprints import fingerprint, is_freed
from weft.engine.inspection.object_parts import COLLECTIONS, PLAIN, children_of, has_state_dict
from weft.engine.inspection.rng_state import GENERATORS, generator_state
from weft.engine.inspection.traversal import ATOMS, ATTRIBUTE_LIMITS, MAX_ITEMS, Node, Traversal, children, is_opaque
from weft.engine.optimizers.combined_optimizer import CombinedOptimizer

# Special values of ``ValueSnapshot.kind``
SAVED = "saved"  # a tensor of the model, which is checkpointed separately
NO_STATE = "no state"
UNSEEN = "unseen"  # exceeds a limit, or raised an error when it was inspected
STATE_DICT = "state_dict"
SHARDED = "sharded"  # a DTensor


class ValueSnapshot(NamedTuple):
    """A comparable summary of a value. Comparing two snapshots shows whether the value changed between them."""

    kind: Any
    content: Any = None
    parts: dict[Any, ValueSnapshot] | None = None


def take_snapshots(
    roots: Mapping[str, Any],
    tensor_names: Mapping[int, str],
    optimizer: Optimizer | None = None,
    schedule: Any = None,
    inspect: Callable[[Node], ValueSnapshot | Mapping[Any, Any] | None] = lambda node: None,
) -> dict[str, ValueSnapshot]:
    """Return a snapshot of each root. An object with several references belongs to the first one, depth first.

    Args:
        tensor_names: The names of the tensors that are checkpointed separately, by their IDs.
        optimizer: The optimizer whose ``param_groups`` are checkpointed separately.
        schedule: The learning rate scheduler, which is checkpointed separately.
        inspect: Returns a value's snapshot or the children to search, or None for the default treatment.
    """
    search = _Search(roots, tensor_names, optimizer, schedule)
    snapshots: dict[str, ValueSnapshot] = {}
    siblings: dict[int, Any] = {0: snapshots}  # by depth, along the current path
    for node in search.traversal:
        try:
            snapshot = search.of_node(node, inspect(node))
        except Exception:  # third-party objects may raise when they are inspected
            if node.depth == 0:
                raise
            snapshot = ValueSnapshot(UNSEEN)
        siblings[node.depth][node.keys[-1]] = snapshot
        siblings[node.depth + 1] = snapshot.parts
    return snapshots


class _Search:
    """Takes the snapshot of one node at a time, and adds the node's children to the traversal."""

    def __init__(
        self, roots: Mapping[str, Any], tensor_names: Mapping[int, str], optimizer: Optimizer | None, schedule: Any
    ) -> None:
        self.tensor_names = tensor_names
        self.traversal = Traversal(roots, ATTRIBUTE_LIMITS, depth_first=True)
        self.traversal.seen.update((id(each), each) for each in (*roots.values(), schedule))
        self.optimizer_ids = {id(optimizer)}
        if isinstance(optimizer, CombinedOptimizer):
            self.optimizer_ids.update(map(id, optimizer.parts))

    def of_object(self, node: Node) -> ValueSnapshot:
        value = node.value
        # The state_dicts of modules and of the run's optimizers omit plain attributes, so those are searched instead.
        is_searched = isinstance(value, nn.Module) or (node.depth == 0 and isinstance(value, Optimizer))
        if has_state_dict(value) and not is_searched:
            self.traversal.expand(node)
            state = type(value).__name__, value.state_dict()
            return ValueSnapshot(STATE_DICT, fingerprint(state, quick=True, default=repr))
        parts = children(value)
        if id(value) in self.optimizer_ids:
            parts = (part for part in parts if part[1] != "param_groups")
        self.traversal.expand(node, parts)
        return ValueSnapshot(type(value), None, {})

    def of_attribute(self, node: Node) -> ValueSnapshot:
        value = node.value
        if id(value) in self.tensor_names:
            return ValueSnapshot(SAVED, self.tensor_names[id(value)])
        if isinstance(value, Enum):
            return ValueSnapshot(type(value), value.name)
        if isinstance(value, ATOMS):
            return _of_atom(value)
        if self.traversal.has_seen(node) or is_opaque(value):
            return ValueSnapshot(NO_STATE)
        if self.traversal.exceeds_limits(node) or _holds_data(value):
            return ValueSnapshot(UNSEEN)
        if isinstance(value, GENERATORS):
            self.traversal.expand(node)
            return ValueSnapshot(type(value), generator_state(value))
        if _is_vocabulary(value):  # visiting each item would give the same snapshot, but far more slowly
            self.traversal.expand(node)
            return ValueSnapshot(type(value), None, {key: _of_word(item) for key, item in children_of(value).items()})
        return self.of_object(node)

    def of_node(self, node: Node, inspected: ValueSnapshot | Mapping[Any, Any] | None) -> ValueSnapshot:
        """Return the snapshot of ``node``, given what the ``inspect`` callback has returned for it."""
        if inspected is None:
            return self.of_attribute(node) if node.depth else self.of_object(node)
        if isinstance(inspected, ValueSnapshot):
            return inspected
        if node.depth and self.traversal.has_seen(node) and not isinstance(node.value, tuple):
            return ValueSnapshot(NO_STATE)
        self.traversal.expand(node, ((node.value, key, part) for key, part in inspected.items()))
        return ValueSnapshot(type(node.value), None, {})


def _of_atom(value: Any) -> ValueSnapshot:
    kind = type(value)
    if isinstance(value, PLAIN):
        return ValueSnapshot(kind, repr(value) if kind is float else value)
    if isinstance(value, Tensor):
        # A tensor in an autograd graph belongs to a single step.
        if value.grad_fn is not None or value.is_meta or value.is_nested or value.is_quantized or is_freed(value):
            return ValueSnapshot(NO_STATE)
        if hasattr(value, "placements"):  # all ranks must see a change, even one whose shard has kept its values
            return ValueSnapshot(SHARDED, (id(value), value._version, fingerprint(value, quick=True)))
        kind = Tensor
    elif value.dtype.kind not in "biufc":
        return ValueSnapshot(NO_STATE)
    return ValueSnapshot(kind, fingerprint(value, quick=True))


def _is_vocabulary(value: Any) -> bool:
    if type(value) not in (dict, list) or len(value) <= MAX_ITEMS:
        return False
    return set(map(type, children_of(value).values())) <= {int, str}


@lru_cache(maxsize=1 << 17)  # new objects would keep the garbage collector busy
def _of_word(value: int | str) -> ValueSnapshot:
    return ValueSnapshot(type(value), value)


def _holds_data(value: Any) -> bool:
    """Return True for a long container, unless it holds plain values."""
    if not isinstance(value, COLLECTIONS) or len(value) <= MAX_ITEMS:
        return False
    first = next(iter(children_of(value).values()))
    return not isinstance(first, PLAIN)
