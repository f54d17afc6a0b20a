"""A script's DataLoader, wrapped so that each worker loads its part of every global batch."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.utils.data import (
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    Subset,
    TensorDataset,
    default_collate,
    get_worker_info,
)

from weft.comm.link import Link, all_gather_object
from weft.data.seeding import key_int
from weft.engine.inspection.rng_state import generator_state, set_generator_state
from weft.errors import DataError, Incompatible
from weft.scripts.attached import sampling
from weft.scripts.attached.batch_accounting import is_evaluating
from weft.scripts.attached.local_batches import LocalBatch
from weft.scripts.attached.lockstep import Call
from weft.scripts.attached.random_numbers import SharedRandomStream, broadcast_random_state, seed_all, temporary_seed
from weft.scripts.attached.sampling import Progress
from weft.scripts.attached.script_state import MAX_DEPTH, SamplerState, is_generator, script_generators, search
from weft.scripts.attached.single_example import allowing_single_example
from weft.scripts.attached.training import Training
from weft.scripts.checksums import are_close, checksum

SAMPLES = 8  # the number of examples that workers compare
COPIED_OPTIONS = (
    "num_workers pin_memory timeout worker_init_fn multiprocessing_context prefetch_factor persistent_workers"
)
SAME_DATA_REMEDY = (
    "Call weft.attach() before the script draws or splits anything, and seed the script's own generators. If each "
    "worker is meant to have its own data, leave the loader out of run.prepare, and call run.weigh(len(batch)) before "
    "each backward."
)
SAME_FEEDBACK_REMEDY = (
    "If the sampler adapts to training results, update it with the same values on every worker, from run.gather(...) "
    "or run.mean(...)."
)
BATCH_COUNTER_WARNING = (
    "The run resumed in the middle of an epoch, but the script's batch counter starts from the beginning. Whatever "
    "depends on it, such as gradient accumulation, differs from an uninterrupted run. Write "
    "enumerate(loader, loader.resumed_at), or save at the end of an epoch."
)

# A local batch, its position in the global batch, and the checksum of the global batch.
Part = tuple[Any, LocalBatch, float]


class PreparedLoader:
    """A proxy for a DataLoader that yields local batches. Its length and attributes are those of the original."""

    __slots__ = (
        "__weakref__",
        "_generators",
        "_is_offset_known",
        "_open",
        "_passes",
        "_persistent_loader",
        "_resumed",
        "_sampler",
        "_script_generators",
        "_training",
        "original",
    )

    def __init__(self, loader: DataLoader[Any], link: Link, training: Callable[[], Training]) -> None:
        check_loader(loader, link.world)
        self.original = loader
        self._training = training
        self._sampler = SamplerState(loader)
        owners = (loader, loader.sampler, loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None))
        candidates = (getattr(owner, "generator", None) for owner in owners)
        self._generators = list(dict.fromkeys(each for each in candidates if isinstance(each, torch.Generator)))
        self._script_generators: list[Any] | None = None  # a dataset may use them as global variables
        self._passes = 0
        self._open: list[Progress] = []  # a script may evaluate on its training loader in the middle of an epoch
        self._resumed: Progress | None = None
        self._is_offset_known = False  # the script has read resumed_at
        self._persistent_loader: DataLoader[Any] | None = None  # reused across passes if it has persistent workers
        if link.world > 1 and not isinstance(loader.dataset, IterableDataset) and isinstance(loader.dataset, Sized):
            check_same_data(loader.dataset, link, may_read=not loader.num_workers)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "original"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in PreparedLoader.__slots__:
            object.__setattr__(self, name, value)
        else:
            setattr(self.original, name, value)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self.original)  # for isinstance(loader, DataLoader)

    def __len__(self) -> int:
        return len(self.original)

    @property
    def resumed_at(self) -> int:
        """The number of batches that the next pass skips after a mid-epoch resume, or 0 if it skips nothing."""
        self._is_offset_known = True
        return 0 if self._resumed is None else self._resumed.batches

    def __iter__(self) -> Iterator[Any]:
        training = self._training()
        is_resumed = self._resumed is not None
        has_offset = is_resumed and not self._is_offset_known
        if has_offset and sampling.is_enumerated():
            training.recorder.warn(BATCH_COUNTER_WARNING)
        steps = training.begin_pass() - is_resumed  # a resumed pass counts as having taken steps
        if is_resumed:
            training.objects.resume_pass()
        if isinstance(self.original.dataset, IterableDataset) and not is_evaluating():
            training.objects.begin_stream(is_resumed)
        progress = self._resumed or Progress(broadcast_random_state(training.link, self._generators))
        self._resumed = None
        self._open.append(progress)
        parts = self._parts(progress, training)
        is_custom = sampling.is_custom(self.original.batch_sampler)
        try:
            for number in itertools.count(1):
                with training.setup.outside_replay():
                    if (part := next(parts, None)) is None:
                        break
                batch, share, digest = part
                if (is_custom or number & (number - 1) == 0) and not are_close(
                    training.lockstep.agree(Call.EPOCH, digest)
                ):
                    remedy = SAME_FEEDBACK_REMEDY if is_custom and number > 1 else SAME_DATA_REMEDY
                    raise DataError(
                        f"Batch {progress.batches + 1} of a loader is not the same on all workers. {remedy}"
                    )
                if training.setup.trial is not None:
                    batch = training.setup.trial.collate(batch, share, self.original.collate_fn)
                progress.batches += 1
                with self._adapting_to(share, training):
                    yield training.begin_batch(batch, share, id(self))
                training.end_batch()
        finally:
            self._passes += 1
            self._open.remove(progress)
            training.leave_pass(steps)
        if has_offset and training.gradients.unapplied:
            training.recorder.warn(BATCH_COUNTER_WARNING)
        training.end_pass(steps)

    def _adapting_to(self, share: LocalBatch, training: Training) -> AbstractContextManager[None]:
        """Return the context for a batch. A short one may leave a worker with one example, unlike all others."""
        is_single = share.stop - share.start == 1 < share.total
        if is_single and (self.original.batch_size or math.inf) >= 2 * training.link.world:
            return allowing_single_example(training.setup.trial is not None)
        return nullcontext()

    def _parts(self, progress: Progress, training: Training) -> Iterator[Part]:
        """Return an iterator over this worker's remaining local batches, starting at ``progress``.

        During an equivalence check, each batch is a list of examples that has not been collated yet.
        """
        original = self.original
        done = progress.batches
        shared_rng = SharedRandomStream(progress.random_state, self._generators)
        split_batch = training.batches.share_of
        collate = original.collate_fn if training.setup.trial is None else uncollated
        if isinstance(original.dataset, IterableDataset):
            return itertools.islice(
                self._iter_stream(shared_rng, partial(collate_part, collate, split_batch)), done, None
            )
        if sampling.is_custom(original.batch_sampler):
            batches = sampling.draw_on_demand(self._sampler, shared_rng, progress, training.recorder.warn)
        else:
            batches = sampling.draw_ahead(original.batch_sampler, shared_rng)
        if is_evaluating() and (world := training.link.world) > 1:
            batches = sampling.with_full_end(batches, original.batch_sampler, world, training.batches.may_regroup)
        skipped = 0 if original.num_workers else done  # loader processes reach their random state only by loading again
        with_shares = ((indices, split_batch(len(indices))) for indices in itertools.islice(batches, skipped, None))
        parts = self._iter_map_style(with_shares, skipped, shared_rng, collate, training.link)
        return itertools.islice(parts, done - skipped, None)

    def _iter_stream(self, shared_rng: SharedRandomStream, collate: Callable[[list[Any]], Part]) -> Iterator[Part]:
        """Yield the local batches of an ``IterableDataset``. Each worker reads the whole stream."""
        original = self.original
        loader = self._clone_loader(
            batch_size=original.batch_size,
            drop_last=original.drop_last,
            collate_fn=collate,
            generator=original.generator,
        )
        with shared_rng.drawing():
            parts = iter(loader)
        while True:
            with shared_rng.drawing():
                part = next(parts, None)
            if part is None:
                return
            yield part

    def _iter_map_style(
        self,
        batches: Iterator[tuple[list[Any], LocalBatch]],
        first: int,
        shared_rng: SharedRandomStream,
        collate: Callable[[Any], Any],
        link: Link,
    ) -> Iterator[Part]:
        original = self.original
        seeds = torch.Generator()
        seed = 0
        if not (original.persistent_workers and self._passes):
            with shared_rng.drawing():  # torch draws a seed for the loader's processes before it draws the order
                seeds.set_state((original.generator or torch.default_generator).get_state())
                seed = int(torch.empty((), dtype=torch.int64).random_(generator=original.generator))
            if link.rank:
                seeds.manual_seed(seed + link.rank)
        init = (
            partial(init_loader_process, original.worker_init_fn, link.rank) if link.rank else original.worker_init_fn
        )
        loader = self._clone_loader(
            batch_sampler=LocalIndices(), collate_fn=collate, generator=seeds, worker_init_fn=init
        )
        batches, for_loader = itertools.tee(batches)  # so that the sampler draws outside of per_rank_rng
        assert isinstance(loader.batch_sampler, LocalIndices)
        loader.batch_sampler.batches = (indices[share.start : share.stop] for indices, share in for_loader)
        if self._script_generators is None:
            self._script_generators = script_generators() if link.world > 1 else []
        generators = list(dict.fromkeys([*self._data_generators(), *self._script_generators]))

        def per_rank_rng(number: int) -> AbstractContextManager[None]:
            if link.world == 1 or original.num_workers or is_deterministic(original.dataset, collate):
                return nullcontext()
            return temporary_seed(partial(key_int, seed, "batch", number, link.rank), generators)

        loaded = iter(loader)
        for number, (indices, share) in zip(itertools.count(first), batches):
            with per_rank_rng(number):
                batch = next(loaded)
            yield batch, share, checksum(repr(indices))
        next(loaded, None)  # ends the loader's processes

    def _data_generators(self) -> list[Any]:
        """Return the random generators that the dataset and ``collate_fn`` hold now.

        The result is not cached, because a dataset may create or replace a generator during or between passes.
        """
        return generators_in([self.original.dataset, self.original.collate_fn])

    def _clone_loader(self, **overrides: Any) -> DataLoader[Any]:
        if self._persistent_loader is not None:
            return self._persistent_loader
        options = {name: getattr(self.original, name) for name in COPIED_OPTIONS.split()}
        loader = DataLoader(self.original.dataset, **options | overrides)
        self._persistent_loader = loader if loader.persistent_workers else None
        return loader

    def state_dict(self) -> dict[str, Any]:
        progress = self._resumed or (self._open[-1] if self._open else None)
        return {
            "passes": self._passes,
            "progress": None if progress is None else list(vars(progress).values()),
            "generators": [each.get_state() for each in self._generators],
            "data_generators": [generator_state(each) for each in self._data_generators()],
            "sampler": self._sampler.changes(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._passes = state["passes"]
        self._resumed = None if state["progress"] is None else Progress(*state["progress"])
        self._sampler.loaded = state.get("sampler", [])
        self._sampler.restore(self._sampler.loaded)
        for generator, saved in zip(self._generators, state["generators"]):
            generator.set_state(saved)
        if not isinstance(self.original.dataset, IterableDataset) or self._resumed is None:  # a stream is read again
            for generator, saved in zip(self._data_generators(), state.get("data_generators", ())):
                set_generator_state(generator, saved)

    def unsaved(self) -> list[str]:
        """Return a description of each iterator stored in the sampler, for the warning about unsaved state.

        A checkpoint cannot save the position of an iterator.
        """
        matches = search([self.original.batch_sampler], lambda value: isinstance(value, Iterator | Dataset))
        return [f"the sampler's iterator {keys[-1]}" for keys, value in matches if not isinstance(value, Dataset)]

    def saved_objects(self) -> list[Any]:
        """Return the samplers and random generators whose state is included in ``state_dict()``."""
        original = self.original
        return [
            original.sampler,
            original.batch_sampler,
            *generators_in([original.batch_sampler, original.generator]),
            *self._data_generators(),
        ]


class LocalIndices:
    """A batch sampler that yields this worker's indices from ``batches``.

    Each pass assigns new ``batches``, so that a DataLoader with persistent workers can be reused.
    """

    batches: Iterable[list[Any]] = ()

    def __iter__(self) -> Iterator[list[Any]]:
        return iter(self.batches)


def is_deterministic(dataset: Any, collate: Callable[[Any], Any]) -> bool:
    """Return True if loading a batch only indexes and stacks tensors. Seeding it would take about as long again."""
    while type(dataset) is Subset:
        dataset = dataset.dataset
    return (
        type(dataset) is TensorDataset
        and collate is default_collate
        and all(type(each) is torch.Tensor for each in dataset.tensors)
    )


def generators_in(owners: list[Any]) -> list[Any]:
    return [generator for _, generator in search(owners, is_generator, MAX_DEPTH + 3)]


def init_loader_process(original: Callable[[int], None] | None, rank: int, worker_id: int) -> None:
    """Call the script's ``worker_init_fn``, and then reseed the DataLoader process with a rank-dependent seed.

    Otherwise, a ``worker_init_fn`` or a dataset that sets its own seeds would give every rank the same augmentations.
    """
    if original is not None:
        original(worker_id)
    info = get_worker_info()
    assert info is not None
    seed = key_int(info.seed, "loader process", rank, np.random.randint(2**31), random.getrandbits(31))
    seed_all(seed, [*generators_in([info.dataset]), *script_generators()])


def uncollated(examples: Any) -> Any:
    return examples


def collate_part(
    collate: Callable[[list[Any]], Any], split_batch: Callable[[int], LocalBatch], examples: list[Any]
) -> Part:
    """Collate this worker's part of a global batch from an ``IterableDataset``.

    ``collate`` runs under a temporary seed, so that random augmentation does not make the workers' streams diverge.
    """
    share = split_batch(len(examples))
    digest = checksum([examples[0], examples[-1]])
    if share.stop - share.start == share.total:
        return collate(examples), share, digest
    with temporary_seed(lambda: key_int(int(torch.randint(2**62, ())), repr(digest), share.start)):
        return collate(examples[share.start : share.stop]), share, digest


def check_same_data(dataset: Sized, link: Link, may_read: bool) -> None:
    """Raise DataError if the workers' datasets differ, since different splits leak validation data into training.

    ``may_read`` is False if this process must not read examples. A dataset may open a file on first access, and the
    loader's processes would then share its handle.
    """
    examples = dataset if may_read or type(dataset) is TensorDataset else getattr(dataset, "indices", ())
    sizes, first, second = zip(
        *all_gather_object(link, [len(dataset), sample_checksum(examples), sample_checksum(examples)]), strict=True
    )
    if len({*sizes}) > 1:
        raise DataError(
            f"The workers' datasets have different sizes: {', '.join(map(str, sizes))} examples. {SAME_DATA_REMEDY}"
        )
    if first == second and not are_close(first):
        raise DataError(f"The workers' datasets of {sizes[0]} examples are not the same. {SAME_DATA_REMEDY}")


def sample_checksum(dataset: Any) -> float:
    """Return a checksum of a few examples, using the same augmentation seed on all workers."""
    try:
        with temporary_seed(lambda: 0, generators_in([dataset])):
            return checksum([dataset[k] for k in range(0, len(dataset), len(dataset) // SAMPLES + 1)])
    except Exception:  # the dataset may not support integer indices
        return 0.0


def check_loader(loader: DataLoader[Any], world: int) -> None:
    remedy = "Leave the loader out of run.prepare, and split each of its batches with run.split(batch)"
    if type(loader).__iter__ is not DataLoader.__iter__:
        raise Incompatible(f"{type(loader).__name__} overrides __iter__, so Weft cannot split its batches. {remedy}.")
    if loader.batch_sampler is None:
        raise Incompatible(f"A DataLoader with batch_size=None has no individual examples for Weft to split. {remedy}.")
    if not loader.in_order:
        raise Incompatible(
            "A DataLoader with in_order=False would give workers parts of different batches. Remove that argument."
        )
    if isinstance(getattr(loader.batch_sampler, "sampler", None), DistributedSampler):
        raise Incompatible(
            "run.prepare already splits each batch across the workers, and a DistributedSampler would split it "
            "again. Use shuffle=True instead, and set batch_size to the global batch size."
        )
    if loader.batch_size is not None and loader.batch_size < world:
        raise Incompatible(
            f"batch_size={loader.batch_size} is the global batch size, which is too small for {world} workers. Use "
            f"{world} or more. An evaluation loader can also be left out of run.prepare."
        )
