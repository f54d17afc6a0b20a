"""Finds the state that a restart would lose, before ``--pattern auto`` restarts the workers for a switch.

``lost_state`` names such state after a restore, when it is too late. This uses its digests beforehand, and accepts only
the changes that a checkpoint is known to hold.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from torch.utils._pytree import tree_leaves

from weft.comm.link import all_gather_object
from weft.engine.attributes.digests import Digests, enclosing_paths, is_structure, layout_of
from weft.engine.model.config_changes import is_config
from weft.engine.state.task_hooks import TaskHooks
from weft.engine.step.exchange import WorkerModel
from weft.utils.name_lists import abbreviate_names


def why_restart_loses_state(worker: WorkerModel, hooks: TaskHooks) -> str:
    """Return the end of a sentence that names the state, or "". All ranks must call this together."""
    ctx = worker.ctx
    changes = hooks.lost_state.changes()
    local_batch = ctx.pattern.workload.local_batch_of(ctx.rank, ctx.world)
    gathered = all_gather_object(worker.link, (unsaved_paths(worker, hooks, changes), local_batch, changes))

    if unsaved := {path for paths, _, _ in gathered for path in paths}:
        names = abbreviate_names(hooks.lost_state.attributes_holding(unsaved))
        return (
            f"training has changed {names}, which a restart would reset. Return that from the task's state_dict(), "
            "and load it in load_state_dict()."
        )
    if differing := differing_paths([(batch, digests) for _, batch, digests in gathered]):
        names = abbreviate_names(hooks.lost_state.attributes_holding(differing))
        return f"the workers have different values of {names}, and would all continue with those of worker 0."
    return ""


def unsaved_paths(worker: WorkerModel, hooks: TaskHooks, changes: Mapping[str, str]) -> list[str]:
    """Return the paths of those of this worker's ``changes`` that no checkpoint holds."""
    saved = set(hooks.settings.changes()) if hooks.settings else set()
    for name, module in worker.model.named_modules(prefix="model"):
        saved.update(f"{name}.{key}" for key, value in vars(module).items() if is_config(value))
    unsavable: list[str] = []
    if worker.attributes is not None:
        _, unsavable = worker.attributes.attributes.state()
        saved.update(place.path for place in worker.attributes.attributes.places())
        saved.update(path for path in changes if path.endswith(".requires_grad"))

    # A declared state has its own keys, so each of its values accounts for one change to the same value.
    declared = declared_digests(worker, hooks)
    paths = []
    for path, digest in changes.items():
        if not saved.isdisjoint(enclosing_paths(path)) or (hooks.has_state and is_structure(digest)):
            continue
        declared[digest] -= 1
        if declared[digest] < 0:
            paths.append(path)
    return paths + (unsavable if not hooks.has_state else [])


def declared_digests(worker: WorkerModel, hooks: TaskHooks) -> Counter[str]:
    if not hooks.has_state:
        return Counter()
    state = hooks.hooks["state_dict"]()
    leaves = {str(index): leaf for index, leaf in enumerate(tree_leaves(state))}  # a large container is only sampled
    of_state, of_leaves = (Digests(roots, worker.model, (), ()).by_path for roots in ({"state": state}, leaves))
    return Counter(of_state.values()) | Counter(of_leaves.values())


def differing_paths(workers: Sequence[tuple[int, Mapping[str, str]]]) -> set[str]:
    """Return the paths whose values depend on the local batch, given each worker's local batch and changes."""
    by_batch: dict[int, dict[str, set[str]]] = {}
    for local_batch, changes in workers:
        values = by_batch.setdefault(local_batch, {})
        for path, digest in changes.items():
            if not layout_of(digest):  # the shards of a tensor differ anyway
                values.setdefault(path, set()).add(digest)
    first, *others = by_batch.values()
    return {path for other in others for path in first.keys() | other.keys() if first.get(path) != other.get(path)}
