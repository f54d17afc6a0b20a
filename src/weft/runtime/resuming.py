"""Loading of a checkpoint or snapshot in a worker or server process."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from torch.utils._pytree import tree_leaves

from weft.clusters.agents.host_store import HostStore
from weft.clusters.gateway import shared_client
from weft.config import COMMON_PART, part_of
from weft.engine.aspects import EXCHANGE_STATE, INNER
from weft.engine.attributes.worker_attributes import ATTRIBUTES, DIFFERING, merged
from weft.engine.checkpoint_conversion import Parts, drop_extra_state
from weft.engine.context import Resume
from weft.engine.inspection.rng_state import HOST_RANDOM
from weft.engine.pattern import Pattern, dropped_state
from weft.engine.state.task_hooks import OWNERS, PART_PREFIX, TASK_STATE, state_part
from weft.engine.training.compressed_buffers import STATE
from weft.errors import BucketError, CheckpointError
from weft.job.spec import LOST_PARENT, SNAPSHOT, AttemptStart, Job
from weft.patterns import registry
from weft.resilience import checkpoint
from weft.resilience.checkpoint.store import stored_model
from weft.resilience.checkpoint_files import folder_store
from weft.resilience.checkpoint_folder import checked_manifest
from weft.storage.bucket import BucketPath, Location
from weft.storage.migrations import upgrade_common_part
from weft.utils.manual_pages import with_page
from weft.utils.run_origin import changed_since
from weft.utils.urls import is_url

Load = Callable[..., checkpoint.Checkpoint]


def saving_pattern(path: Location, meta: Mapping[str, Any]) -> Pattern:
    """Return the pattern that saved a checkpoint. Raise CheckpointError if the checkpoint lacks its options."""
    check_records_pattern(path, meta)
    return registry.build_earlier(meta["pattern"], meta["pattern_options"], meta.get("stand_in", {}))


def check_records_pattern(path: Location, meta: Mapping[str, Any]) -> None:
    if "pattern_options" not in meta:
        raise CheckpointError(
            f"Checkpoint {path} is from an older version of Weft and does not record its pattern's options. Resume "
            "with the version of Weft that saved it."
        )


@contextlib.contextmanager
def open_saved_state(job: Job, member: int) -> Iterator[Load]:
    """Yield a function like ``checkpoint.load`` for the snapshot or checkpoint that the job resumes from."""
    path = Path(job.resume_from)
    if not job.is_spread and job.resume_from != SNAPSHOT:
        yield partial(checkpoint.load_from, folder_store(path), checked_manifest(path), path)
        return
    launcher = shared_client(job.gateway)
    store = HostStore(launcher, member, job.resume_from)
    yield partial(checkpoint.load_from, store, store.manifest, path)
    # A split model reads its shards later. That is safe, because the next snapshot needs all of its workers.
    launcher("close")


def load_checkpoint(job: Job, pattern: Pattern, rank: int) -> Resume:
    """Load this rank's state from the job's snapshot or checkpoint, which may be of any pattern and world size."""
    workers = job.config.workers
    with open_saved_state(job, rank) as load:
        manifest = load(only=())
        saved = saving_pattern(manifest.path, manifest.meta)
        lost = [kept.kind for kept in dropped_state(saved, manifest.world, pattern, workers)]
        changed = changed_since(job.revisions, manifest.meta.get("revision", 0))

        # New hyperparameters may move the momentum from the exchange into the optimizer, or back.
        if changed and has_momentum_moved(load, job, saved, pattern):
            lost.append(EXCHANGE_STATE)

        # Read the other workers' own state only if it has to be merged or divided.
        writer = pattern.recovery.writer_for(rank)
        is_same_layout = manifest.world == workers and not lost and saved.recovery.writer_for(rank) == writer
        was_split = saved.capabilities.splits_model
        only = None
        if is_same_layout or (was_split and INNER not in lost):
            only = (COMMON_PART, part_of(writer))
        tables = list(job.facts.model.build.sliced_tables) if job.facts else []
        is_lazy = pattern.capabilities.splits_model or bool(tables) or (was_split and INNER in lost)
        lazy = checkpoint.LARGE_STATE if is_lazy else (TASK_STATE, ATTRIBUTES)
        loaded = load(only=only, lazy=(*lazy, HOST_RANDOM))
        own_part = {} if INNER in lost else loaded.parts.get(part_of(writer), {})
        upgrade_common_part(loaded.parts[COMMON_PART], loaded.meta, own_part)
        parts = without_task_states(loaded.parts)

        # Select this rank's entries of the common part.
        common = loaded.parts[COMMON_PART]
        owners = common.get(OWNERS, ())
        if any(owners) and rank < workers:
            has_same_place = local_batches(saved, len(owners)) == local_batches(pattern, workers)
            select_task_state(load, common, rank, has_same_place)
        if common.get(DIFFERING):
            select_attributes(load, common, rank, local_batches(saved, manifest.world), local_batches(pattern, workers))
        for key in common.keys() & {TASK_STATE, ATTRIBUTES} if not is_lazy else ():
            common[key] = checkpoint.materialize(common[key])
        read_generators(common, rank)

        # Convert the state to this pattern.
        if lost:
            parts = drop_extra_state(parts, lost)
        if is_lazy and not pattern.capabilities.splits_model:
            parts = checkpoint.materialize(parts, keep=tensors_of_tables(parts[COMMON_PART], tables))
    return Resume(
        loaded.step,
        loaded.world,
        parts,
        loaded.meta,
        changed,
        is_task_changed=loaded.meta.get("task_version", job.task_version) != job.task_version,
        is_stored=True,
        witness=job.witness,
    )


def tensors_of_tables(common: Mapping[str, Any], names: list[str]) -> set[checkpoint.StoredTensor]:
    """Return the stored tables ``names`` and their optimizer state, of which each server reads only its rows."""
    entries = [(common["model"].get(name), common["optimizer"]["state"].get(name)) for name in names]
    return {each for each in tree_leaves(entries) if isinstance(each, checkpoint.StoredTensor) and each.shape}


def has_momentum_moved(load: Load, job: Job, saved: Pattern, pattern: Pattern) -> bool:
    """Return True if the exchange holds the momentum in either the checkpoint or this run, but not in both."""
    if not (pattern.resolver.needs_momentum and saved.resolver.needs_momentum and job.facts):
        return False
    common = load(only=(COMMON_PART,), lazy=checkpoint.LARGE_STATE).parts[COMMON_PART]
    state = common["exchange"].get(STATE)
    return bool(state) and bool(state["momentum"]) != bool(job.facts.optimizer.momentum)


def without_task_states(parts: Parts) -> Parts:
    return {name: part for name, part in parts.items() if not name.startswith(PART_PREFIX)}


def select_task_state(load: Load, common: dict[str, Any], rank: int, has_same_place: bool) -> None:
    """Put this worker's own task state in ``common`` if it has the same place in the run. Otherwise, keep rank 0's.

    Args:
        load: Reads parts of the checkpoint. See ``open_saved_state``.
        common: The checkpoint's common part, which is modified in place.
        has_same_place: Whether the same ranks have the same local batches as when the checkpoint was saved.
    """
    if has_same_place:
        name = state_part(common[OWNERS][rank])
        common[TASK_STATE] = load(only=(name,), lazy=checkpoint.LARGE_STATE).parts[name][TASK_STATE]
    elif common[TASK_STATE]:
        common[TASK_STATE]["replaces_others"] = True


def select_attributes(load: Load, common: dict[str, Any], rank: int, then: list[int], now: list[int]) -> None:
    """Put the attributes for worker ``rank`` in ``common``, given each worker's local batch ``then`` and ``now``.

    They are those of the workers that had its local batch, or the first one if the batches are now divided otherwise.
    """
    own = rank if then == now and rank < len(now) else 0
    ranks = sorted((other for other, batch in enumerate(then) if batch == then[own]), key=lambda other: other != own)
    names = {other: state_part(other) for other in ranks if other in common[DIFFERING]}
    parts = load(only=tuple(names.values()), lazy=checkpoint.LARGE_STATE).parts
    workers = [parts[names[other]][ATTRIBUTES] if other in names else {} for other in ranks]
    common[ATTRIBUTES] = merged(common[ATTRIBUTES], workers)


def read_generators(common: dict[str, Any], rank: int) -> None:
    """Read the state of this rank's random generators in place. Those of the other ranks stay unread."""
    generators = common.get(HOST_RANDOM, [])
    if rank < len(generators):
        generators[rank] = checkpoint.materialize(generators[rank])


def local_batches(pattern: Pattern, workers: int) -> list[int]:
    return [pattern.workload.local_batch_of(rank, workers) for rank in range(workers)]


def initial_weights(job: Job, rank: int, emit: Callable[..., None]) -> Mapping[str, Any] | None:
    """Return the state dict of ``--init-from`` without reading its tensors, or None if there is none."""
    if not job.init_from:
        return None
    try:
        if is_url(job.init_from):
            loaded = checkpoint.load(BucketPath.parse(job.init_from), (COMMON_PART,), checkpoint.LARGE_STATE)
        else:
            source = msgspec.structs.replace(job, resume_from=job.init_from, is_spread=job.is_spread and not job.joins)
            with open_saved_state(source, rank) as load:
                loaded = load(only=(COMMON_PART,), lazy=checkpoint.LARGE_STATE)
    except (CheckpointError, BucketError):
        if not (job.resume_from or job.joins):  # otherwise, the model gets newer weights anyway
            raise
        emit("warning", text=with_page(LOST_PARENT, "resume"), once=True)
        return None
    return stored_model(loaded)


def joiner_resume(begun: AttemptStart) -> Resume | None:
    """Return the data position at which a worker starts when it joins a run that was resumed from a checkpoint.

    The result holds no other state, because such a worker may have no access to the checkpoint and needs nothing else
    from it. Return None if there is no saved data position.
    """
    if begun.sampler is None:
        return None
    return Resume(begun.step, 0, {COMMON_PART: {}}, {"sampler": begun.sampler})
