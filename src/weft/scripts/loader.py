"""A script's DataLoader, of whose batches each worker loads its part.

The script's own sampler runs on every worker, with the random numbers of worker 0. So the global batches are those of the script alone, whatever the sampler.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Iterator, Sized
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, TensorDataset

from weft.comm.link import Link, tell_all
from weft.data.seeding import key_int
from weft.errors import DataError, Incompatible
from weft.scripts.local_batches import Share, are_alike, checksum, with_full_end
from weft.scripts.lockstep import Call
from weft.scripts.random_numbers import CommonNumbers, State, numbers_aside, state_of_first
from weft.scripts.training import Training

AHEAD = 256  # batches of indices that are drawn at once
SAMPLES = 8  # examples that workers compare
KEPT = "num_workers pin_memory timeout worker_init_fn multiprocessing_context prefetch_factor persistent_workers"
DRAW_ALIKE = (
    "Call weft.attach() before the script draws or splits anything, and give a seed to generators of its own. If each worker is meant to have its own data, "
    "leave the loader out of run.prepare, and call run.weigh(len(batch)) before each backward."
)

Part = tuple[Any, Share, float]  # a local batch, and the checksum of its global one


@dataclass(eq=False)
class Progress:
    """Within a pass over the loader. ``begun``: the random numbers by which its order is drawn."""

    begun: State
    batches: int = 0


class PreparedLoader:
    """Has the length and the attributes of ``loader``."""

    def __init__(self, loader: DataLoader[Any], link: Link, training: Callable[[], Training]) -> None:
        self.original, self._training = loader, training
        self._streams = isinstance(loader.dataset, IterableDataset)
        owners = (loader, loader.sampler, loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None))
        found = (getattr(owner, "generator", None) for owner in owners)
        self._generators = list(dict.fromkeys(each for each in found if isinstance(each, torch.Generator)))
        self._passes = 0
        self._open: list[Progress] = []  # a script may evaluate on its training loader in the middle of an epoch
        self._resumed: Progress | None = None
        self._lasting: DataLoader[Any] | None = None  # with persistent workers
        check_loader(loader, link.world)
        if link.world > 1 and not self._streams and isinstance(loader.dataset, Sized):
            check_same_data(loader.dataset, link, reads=not loader.num_workers)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "original"), name)

    def __len__(self) -> int:
        return len(self.original)

    def __iter__(self) -> Iterator[Any]:
        training = self._training()
        steps = training.begin_pass() - (self._resumed is not None)  # the pass that goes on has made steps
        progress = self._resumed or Progress(state_of_first(training.link, self._generators))
        self._resumed = None
        self._open.append(progress)
        try:
            for number, (batch, share, digest) in enumerate(self._parts(progress, training), 1):
                if number & (number - 1) == 0 and not are_alike(training.lockstep.agree(Call.EPOCH, digest)):
                    raise DataError(f"batch {number} of a loader is not the same on all workers. {DRAW_ALIKE}")
                progress.batches += 1
                yield training.begin_batch(batch, share)
                training.end_batch()
        finally:
            self._passes += 1
            self._open.remove(progress)
            training.leave_pass(steps)
        training.end_pass(steps)

    def _parts(self, progress: Progress, training: Training) -> Iterator[Part]:
        """From where ``progress`` stands."""
        common, done = CommonNumbers(progress.begun, self._generators), progress.batches
        share_of = training.share_rule(self.original.batch_size)
        if self._streams:
            return itertools.islice(self._of_stream(common, share_of), done, None)
        again = done if self.original.num_workers else 0  # their random numbers come to where they were only so
        return itertools.islice(self._of_indices(common, share_of, done - again, training), again, None)

    def _of_stream(self, common: CommonNumbers, share_of: Callable[[int], Share]) -> Iterator[Part]:
        """Each worker reads all of it."""
        own = self.original
        collate = partial(collate_part, own.collate_fn, share_of)
        loader = self._like_original(
            batch_size=own.batch_size, drop_last=own.drop_last, collate_fn=collate, generator=own.generator
        )
        with common.drawing():
            parts = iter(loader)
        while True:
            with common.drawing():
                part = next(parts, None)
            if part is None:
                return
            yield part

    def _of_indices(
        self, common: CommonNumbers, share_of: Callable[[int], Share], done: int, training: Training
    ) -> Iterator[Part]:
        own, link = self.original, training.link
        seeds = torch.Generator()
        if not (own.persistent_workers and self._passes):
            with common.drawing():  # torch draws a seed for the loader's processes before it draws the order
                seeds.set_state((own.generator or torch.default_generator).get_state())
                seed = int(torch.empty((), dtype=torch.int64).random_(generator=own.generator))
            if link.rank:
                seeds.manual_seed(seed + link.rank)
        batches = global_batches(own.batch_sampler, common)
        if training.evaluates:
            batches = with_full_end(batches, link.world * (2 if (own.batch_size or 0) >= 4 * link.world else 1))
        loader = self._like_original(batch_sampler=LocalIndices(), collate_fn=own.collate_fn, generator=seeds)
        assert isinstance(loader.batch_sampler, LocalIndices)
        asked = loader.batch_sampler.begin(itertools.islice(batches, done, None), share_of)
        for batch in loader:
            yield batch, *asked.popleft()

    def _like_original(self, **changed: Any) -> DataLoader[Any]:
        if self._lasting is not None:
            return self._lasting
        kept = {name: getattr(self.original, name) for name in KEPT.split()}
        loader = DataLoader(self.original.dataset, **kept, **changed)
        self._lasting = loader if loader.persistent_workers else None
        return loader

    def state_dict(self) -> dict[str, Any]:
        progress = self._resumed or (self._open[-1] if self._open else None)
        return {
            "passes": self._passes,
            "progress": None if progress is None else [progress.begun, progress.batches],
            "generators": [each.get_state() for each in self._generators],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._passes = state["passes"]
        self._resumed = None if state["progress"] is None else Progress(*state["progress"])
        for generator, saved in zip(self._generators, state["generators"]):
            generator.set_state(saved)


class LocalIndices:
    """The batch sampler of a worker's own DataLoader."""

    def begin(self, batches: Iterator[list[Any]], share_of: Callable[[int], Share]) -> deque[tuple[Share, float]]:
        """Returns what is known of the batches that the DataLoader has asked for, and not yet handed out."""
        self.batches, self.share_of, self.asked = batches, share_of, deque[tuple[Share, float]]()
        return self.asked

    def __iter__(self) -> Iterator[list[Any]]:
        for indices in self.batches:
            share = self.share_of(len(indices))
            self.asked.append((share, checksum(repr(indices))))
            yield indices[share.start : share.stop]


def global_batches(batch_sampler: Any, common: CommonNumbers) -> Iterator[list[Any]]:
    with common.drawing():
        batches = iter(batch_sampler)
    while True:
        with common.drawing():
            drawn = [list(batch) for batch in itertools.islice(batches, AHEAD)]
        yield from drawn
        if len(drawn) < AHEAD:
            return


def collate_part(collate: Callable[[list[Any]], Any], share_of: Callable[[int], Share], examples: list[Any]) -> Part:
    """What ``collate`` draws for a worker's own examples must not move the numbers by which all read the stream."""
    share, digest = share_of(len(examples)), checksum([examples[0], examples[-1]])
    if share.stop - share.start == share.total:
        return collate(examples), share, digest
    with numbers_aside(lambda: key_int(int(torch.randint(2**62, ())), repr(digest), share.start)):
        return collate(examples[share.start : share.stop]), share, digest


def check_same_data(dataset: Sized, link: Link, reads: bool) -> None:
    """A split that each worker has drawn for itself would put held-out examples into training.

    ``reads``: this process may. A file that a dataset opens at its first example would be shared by the loader's processes.
    """
    looked_at = dataset if reads or type(dataset) is TensorDataset else getattr(dataset, "indices", ())
    sizes, first, second = zip(*tell_all(link, [len(dataset), sampled(looked_at), sampled(looked_at)]), strict=True)
    if len({*sizes}) > 1:
        raise DataError(f"the workers' datasets have {', '.join(map(str, sizes))} examples. {DRAW_ALIKE}")
    if first == second and not are_alike(first):
        raise DataError(f"the workers' datasets of {sizes[0]} examples are not the same. {DRAW_ALIKE}")


def sampled(dataset: Any) -> float:
    """The checksum of some examples, augmented alike on all workers."""
    try:
        with numbers_aside(lambda: 0):
            return checksum([dataset[k] for k in range(0, len(dataset), len(dataset) // SAMPLES + 1)])
    except Exception:  # it takes other indices
        return 0.0


def check_loader(loader: DataLoader[Any], world: int) -> None:
    cure = "leave it out of run.prepare, and cut each of its batches by run.split(batch)"
    if type(loader).__iter__ is not DataLoader.__iter__:
        raise Incompatible(f"{type(loader).__name__} has a way of its own to make batches: {cure}.")
    if loader.batch_sampler is None:
        raise Incompatible(f"a DataLoader with batch_size=None does not say what its examples are: {cure}.")
    if not loader.in_order:
        raise Incompatible(
            "a DataLoader with in_order=False would give workers parts of different batches: leave it out."
        )
    if isinstance(getattr(loader.batch_sampler, "sampler", None), DistributedSampler):
        raise Incompatible(
            "run.prepare gives each worker its part of each batch, and a DistributedSampler would do so again: write shuffle=True in its place, with the "
            "batch_size of all workers together."
        )
    if loader.batch_size is not None and loader.batch_size < world:
        raise Incompatible(
            f"batch_size={loader.batch_size} is the global batch, which {world} workers share: give {world} or more. A loader for evaluation may also be left out "
            "of run.prepare."
        )
