"""How a checkpoint holds the attributes of many workers: all of rank 0's, and of the others only what differs."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils._pytree import tree_leaves

from weft.engine.attributes.state_warnings import divided_optimizer_warning
from weft.engine.inspection.fingerprints import fingerprint
from weft.resilience.checkpoint import Slice, StoredTensor
from weft.verification import Check, Verifier

#: The key of rank 0's attributes in the common part, and of another rank's differences in its own part.
ATTRIBUTES = "attributes"
#: In the common part: the ranks that have saved differences.
DIFFERING = "attribute_owners"
INITIAL = "initial values"  # digests of what the changed attributes were after construction
HOOKS = "hooks"  # the root of the entries that count hooks
HELD_BY = " @ "  # in the name of a root, it precedes the only pipeline stage or server that can load the entry

#: The fields of each ``Entry``, by the name of the root that holds the attribute. ``INITIAL`` is no root.
Attributes = dict[str, Any]
Place = tuple[str, Any]  # the name of a root, and a key in it


class Entry(NamedTuple):
    """One attribute in a checkpoint.

    Attributes:
        change: A result of ``ChangeCodec.encode``. Among a worker's differences, None stands for no change.
        step: In a pipeline, the step of the first save that had this value.
        sharded_like: For each sharded tensor in ``change``, the parameter that has the same layout.
    """

    key: Any
    change: Any
    step: int = 0
    sharded_like: Mapping[str, str] = {}


def entries_of(attributes: Attributes) -> dict[Place, Entry]:
    return {(root, each[0]): Entry(*each) for root, saved in attributes.items() if root != INITIAL for each in saved}


def attributes_of(entries: Mapping[Place, Entry]) -> Attributes:
    attributes: Attributes = {}
    for (root, _), entry in entries.items():
        attributes.setdefault(root, []).append([entry.key, entry.change, entry.step, dict(entry.sharded_like)])
    return attributes


def changes_in(entries: Mapping[Place, Entry]) -> Attributes:
    """Return the argument of ``AttributeState.load``."""
    return {root: [each[:2] for each in saved] for root, saved in attributes_of(entries).items()}


def _is_bound(root: str, entry: Entry, optimizers: Collection[str]) -> bool:
    """Return True for what belongs to the parameters that one process holds: hooks, and an optimizer's tensors."""
    leaves = tree_leaves(entry.change) if root in optimizers else ()
    return root == HOOKS or any(isinstance(leaf, Tensor | StoredTensor) and leaf.shape for leaf in leaves)


def bound(attributes: Attributes, holder: str, optimizers: Collection[str]) -> dict[Place, Entry]:
    """Return the entries to save. ``holder`` names this process's part of the model, or is "" for all of it."""
    entries = {}
    for (root, key), entry in entries_of(attributes).items():
        suffix = HELD_BY + holder if holder and _is_bound(root, entry, optimizers) else ""
        entries[root + suffix, key] = entry
    return entries


def unbound(
    saved: Attributes, holder: str, optimizers: Collection[str], verifier: Verifier
) -> tuple[dict[Place, Entry], dict[Place, Entry]]:
    """Return the saved entries that ``holder`` can load, and those that only another part of the model has.

    If the latter include tensors of an optimizer, this function reports them to ``verifier`` as lost.
    """
    own = {}
    foreign = {}
    for (name, key), entry in entries_of(saved).items():
        root, _, saver = name.partition(HELD_BY)
        if saver == holder or not (saver or _is_bound(root, entry, optimizers)):
            own[root, key] = entry
        else:
            foreign[root, key] = entry
    foreign = {place: entry for place, entry in foreign.items() if place not in own}
    if names := [f"{root}.{key}" for root, key in foreign if root in optimizers]:
        verifier.lost(Check.RESTORED_OPTIMIZER, divided_optimizer_warning(names))
    return own, foreign


def digest_of(change: Any) -> str:
    return fingerprint(change, default=lambda other: other.key if isinstance(other, Slice) else repr(other))


def digests_of(attributes: Attributes) -> list[tuple[str, Any, str]]:
    return [(*place, digest_of(entry.change)) for place, entry in entries_of(attributes).items()]


def differences(own: Attributes, of_rank_0: Sequence[Sequence[Any]]) -> Attributes:
    """Return what a worker with the attributes ``own`` must save, given the ``digests_of`` those of rank 0."""
    first = {(root, key): digest for root, key, digest in of_rank_0}
    entries = entries_of(own)
    absent = {place: Entry(place[1], None) for place in first if place not in entries}
    changed = {place: entry for place, entry in entries.items() if digest_of(entry.change) != first.get(place)}
    return attributes_of(absent | changed)


def merged(of_rank_0: Attributes, workers: Sequence[Attributes]) -> Attributes:
    """Return the attributes of one model, given the ``differences`` of the workers that have split it.

    A pipeline stage changes only the modules that it runs, so the newest value counts. Among equals, the first does.
    """
    first = entries_of(of_rank_0)
    newest: dict[Place, Entry] = {}
    for worker in workers:
        for place, entry in (first | entries_of(worker)).items():
            if entry.change is not None and (place not in newest or entry.step > newest[place].step):
                newest[place] = entry
    return attributes_of(newest) | {INITIAL: of_rank_0.get(INITIAL, {})}
