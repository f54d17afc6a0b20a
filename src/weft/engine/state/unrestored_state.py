"""Finds the state that a restart would lose, before ``--pattern auto`` restarts the workers for a switch.

``lost_state`` names such state after a restore, when it is too late. This uses its digests beforehand, and accepts only
the changes that a checkpoint is known to hold.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

import msgspec
from torch.utils._pytree import tree_leaves

from weft.comm.link import all_gather_object
from weft.engine.attributes.digests import Digests, enclosing_paths, is_structure, layout_of
from weft.engine.attributes.first_uses import reading
from weft.engine.attributes.registered_hooks import HOOK_REMEDY, describe_hooks
from weft.engine.context import Objection
from weft.engine.model.config_changes import is_config
from weft.engine.state.saved_attributes import SavedAttributes
from weft.engine.state.task_hooks import TaskHooks
from weft.engine.step.exchange import WorkerModel
from weft.internals.integrations import LAZY_HOOKS_FLAG
from weft.utils.name_lists import abbreviate_names


class Changes(msgspec.Struct):
    """What training has changed on one worker, as digests by path.

    Attributes:
        own: What a checkpoint holds for each worker, as long as the workers keep their places.
        shared: What it holds only for worker 0.
    """

    local_batch: int
    own: dict[str, str]
    shared: dict[str, str]
    unsaved: list[str]
    hooks: list[str]


def objection_to_switch(worker: WorkerModel, hooks: TaskHooks, attributes: SavedAttributes) -> Objection:
    """Return what the changed state rules out. All ranks must call this together."""
    workers = msgspec.convert(all_gather_object(worker.link, changes_of(worker, hooks, attributes)), list[Changes])

    def names(paths: Iterable[str]) -> str:
        return abbreviate_names(hooks.lost_state.attributes_holding(paths))

    if registered := sorted({name for each in workers for name in each.hooks}):
        return Objection(to_restart=f"training has {describe_hooks(registered)}. {HOOK_REMEDY}")
    unsaved = {path for each in workers for path in each.unsaved}
    unsaved |= differing_paths((each.local_batch, each.shared) for each in workers)
    if unsaved:
        return Objection(
            to_restart=f"training has changed {names(unsaved)}, which a restart would not restore on every worker. "
            "Return that from the task's state_dict(), and load it in load_state_dict()."
        )
    if differing := differing_paths((each.local_batch, each.own) for each in workers):
        return Objection(to_layout=f"Each worker has its own {names(differing)}, which another layout would lose.")
    return Objection()


def changes_of(worker: WorkerModel, hooks: TaskHooks, attributes: SavedAttributes) -> Changes:
    ctx = worker.ctx
    changed = hooks.lost_state.changes()
    digests = {path: digest for path, digest in changed.items() if not path.endswith(f".{LAZY_HOOKS_FLAG}")}
    declared = declared_paths(worker, hooks, digests)
    shared: set[str] = set()
    for name, module in worker.model.named_modules(prefix="model"):
        shared.update(f"{name}.{key}" for key, value in vars(module).items() if is_config(value))

    # Of a task with a state_dict, checkpoints hold only some attributes.
    task_keys = attributes.task_keys()
    own = {place.path for place in attributes.tracker.places() if task_keys is None or not is_of_task(place.path)}
    own.update(f"self.{key}" for key in task_keys or ())
    own.update(path for path in digests if path.endswith(".requires_grad"))
    _, unsavable = attributes.tracker.state(task_keys)

    local_batch = ctx.pattern.workload.local_batch_of(ctx.rank, ctx.world)
    changes = Changes(local_batch, own={}, shared={}, unsaved=unsavable, hooks=list(attributes.registered.changes()))
    for path, digest in digests.items():
        if path in declared or not own.isdisjoint(enclosing_paths(path)):
            changes.own[path] = digest
        elif not shared.isdisjoint(enclosing_paths(path)):
            changes.shared[path] = digest
        else:
            changes.unsaved.append(path)
    return changes


def is_of_task(path: str) -> bool:
    return path.startswith("self.")


def declared_paths(worker: WorkerModel, hooks: TaskHooks, digests: Mapping[str, str]) -> set[str]:
    """Return the changed paths that the task's ``state_dict`` accounts for, although it has its own keys.

    A value counts if the state has an equal one. An attribute of the task also counts if ``state_dict`` reads it,
    because it may be stored in another form, as a generator is.
    """
    if not hooks.has_state:
        return set()
    task = worker.ctx.task
    with reading(task, list(vars(task))) as hooks.declared:
        state = hooks.hooks["state_dict"]()
    paths = {f"self.{name}" for name in hooks.declared} & digests.keys()

    leaves = {str(index): leaf for index, leaf in enumerate(tree_leaves(state))}  # a large container is only sampled
    of_state, of_leaves = (Digests(roots, worker.model, (), ()).by_path for roots in ({"state": state}, leaves))
    unmatched = Counter(of_state.values()) | Counter(of_leaves.values())
    unmatched.subtract(digests[path] for path in paths)
    for path, digest in digests.items():
        if path not in paths and (is_structure(digest) or unmatched[digest] > 0):
            unmatched[digest] -= 1
            paths.add(path)
    return paths


def differing_paths(workers: Iterable[tuple[int, Mapping[str, str]]]) -> set[str]:
    """Return the paths whose values depend on the local batch, given each worker's local batch and digests."""
    by_batch: dict[int, dict[str, set[str]]] = {}
    for local_batch, digests in workers:
        values = by_batch.setdefault(local_batch, {})
        for path, digest in digests.items():
            if not layout_of(digest):  # the shards of a tensor differ anyway
                values.setdefault(path, set()).add(digest)
    first, *others = by_batch.values()
    return {path for other in others for path in first.keys() | other.keys() if first.get(path) != other.get(path)}
