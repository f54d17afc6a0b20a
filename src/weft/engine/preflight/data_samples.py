"""Fingerprints of a few training examples, to check that ``data()`` is the same in every process and after a resume.

For example, a vocabulary built by iterating over a set or a directory listing may differ between processes. Without
this check, the workers would silently train on inconsistent inputs.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Sequence
from typing import Any

from torch.utils.data import IterableDataset

from weft.engine.facts import Facts, LoadingFacts
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.feed.loading.lazy_handles import remember_unread
from weft.engine.inspection.fingerprints import GOLDEN, sample_of
from weft.engine.inspection.rng_state import preserve_cpu_rng
from weft.engine.task_setup import intercept_data
from weft.errors import DataError
from weft.task import Task
from weft.utils.run_origin import DEFAULT_HASH_SEED, HASH_SEED, Sample, differing

NUM = 16


def samples_of(dataset: Any, first: Sequence[Any] | None = None) -> list[Sample]:
    """Return fingerprints of a few examples spread across a map-style ``dataset``.

    For a stream, pass its initial examples as ``first``. If loading an example raises an error, return an empty list.
    """
    if first is not None:
        return [sample_of(example) for example in first[:NUM]]
    with contextlib.suppress(Exception):
        return _spread_samples(dataset)
    return []


def require_same_data(task: Task, facts: Facts, rank: int, shares_first_batch: bool, unread: dict[int, Any]) -> None:
    """Make the next call of ``task.data`` raise DataError if its training examples differ from those of rank 0.

    ``shares_first_batch`` is whether this rank trains on the same local batch as rank 0. ``unread`` becomes
    ``Context.unread``.
    """

    def checked(data_of: Callable[[], Any]) -> Any:
        pair = data_of()
        train = pair[0]
        with preserve_cpu_rng():
            remember_unread(unread, train=train)
            rewind = None
            with contextlib.suppress(Exception):  # training reports it, if it ever loads that example
                rewind = rewinder(train, facts.loading, shares_first_batch)
            now = samples_of(train) if hasattr(train, "__getitem__") else []
            if rewind is not None:
                rewind()
        others, compared = differing(facts.data.samples, now)
        if others:
            raise DataError(
                f"{type(task).__name__}.data returns different examples on rank {rank} than on rank 0 ({others} of "
                f"{compared} compared). Each process builds its own copy of the dataset, and the copies must be "
                "identical. Sort any sets and directory listings, seed any random generators (such as "
                "np.random.default_rng()), do not sample on a GPU, and do not depend on the current time. To make the "
                f"order of sets reproducible, set the environment variable {HASH_SEED}={DEFAULT_HASH_SEED}."
            )
        return pair

    intercept_data(task, checked)


def rewinder(dataset: Any, loading: LoadingFacts, shares_first_batch: bool) -> Callable[[], None] | None:
    """Return a function that restores the current state of a map-style dataset, or None if that is not needed.

    Loading examples advances a dataset's own generators, on all ranks but 0. This rank would then get other batches
    than rank 0 although it shares them. Or, if the generators select the examples, it would repeat those of rank 0 with
    a delay that hides it.
    """
    if not loading.why_in_worker or isinstance(dataset, IterableDataset):
        return None
    state = DatasetState(train=dataset)
    saved = copy.deepcopy(state.state_dict(loading.counters))

    def rewind() -> None:
        state.load_state_dict(copy.deepcopy(saved))

    if shares_first_batch or not saved:
        return rewind
    samples = []
    for index in (0, len(dataset) - 1):
        samples.append(sample_of(dataset[index]))
        rewind()
    return rewind if samples[0].equals(samples[1]) else None


def _spread_samples(dataset: Any) -> list[Sample]:
    samples: list[Sample] = []
    places = dict.fromkeys(int(k * GOLDEN % 1 * len(dataset)) for k in range(NUM))
    for place in places:
        sample = sample_of(dataset[place])
        again = sample_of(dataset[place])
        samples.append(sample if sample.equals(again) else Sample())  # a random example cannot be compared
    return samples
