"""Fingerprints of a few training examples, to check that ``data()`` is the same in every process and after a resume.

For example, a vocabulary built by iterating over a set or a directory listing may differ between processes. Without
this check, the workers would silently train on inconsistent inputs.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any

import torch

from weft.engine.training.fingerprints import GOLDEN, sample_of
from weft.engine.training.rng_state import preserve_host_rng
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


def require_same_data(task: Task, known: Sequence[Sample], rank: int) -> None:
    """Wrap ``task.data`` so that it raises DataError if its training examples differ from those of rank 0.

    ``known`` holds the fingerprints from rank 0.
    """
    data_of = task.data

    def data() -> Any:
        pair = data_of()
        train = pair[0]
        with preserve_host_rng(), torch.random.fork_rng(devices=[]):
            now = samples_of(train) if hasattr(train, "__getitem__") else []
        others, compared = differing(known, now)
        if others:
            raise DataError(
                f"{type(task).__name__}.data returns different examples on rank {rank} than on rank 0 ({others} of "
                f"{compared} compared). Each process builds its own copy of the dataset, and the copies must be "
                "identical. Sort any sets and directory listings, seed any random generators (such as "
                "np.random.default_rng()), do not sample on a GPU, and do not depend on the current time. To make the "
                f"order of sets reproducible, set the environment variable {HASH_SEED}={DEFAULT_HASH_SEED}."
            )
        return pair

    task.data = data  # type: ignore[method-assign]


def _spread_samples(dataset: Any) -> list[Sample]:
    found: list[Sample] = []
    places = dict.fromkeys(int(k * GOLDEN % 1 * len(dataset)) for k in range(NUM))
    for place in places:
        sample, again = sample_of(dataset[place]), sample_of(dataset[place])
        found.append(sample if sample.equals(again) else Sample())  # a random example cannot be compared
    return found
