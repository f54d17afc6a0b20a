"""Fingerprints of a few training examples, to check that ``data()`` is the same in every process and after a resume.

For example, a vocabulary built by iterating over a set or a directory listing may differ between processes. Without
this check, the workers would silently train on inconsistent inputs.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch

from weft.engine.training.rng_state import preserve_host_rng
from weft.errors import DataError
from weft.task import Task
from weft.utils.run_origin import DEFAULT_HASH_SEED, HASH_SEED, Sample, differing

NUM = 16
GOLDEN = 0.6180339887498949
DEPTH = 6  # the nesting limit for containers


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


def sample_of(example: Any) -> Sample:
    gathered = _Fingerprint()
    gathered.add(example, 0)
    return Sample(gathered.exact.hexdigest(), gathered.total, gathered.size)


class _Fingerprint:
    def __init__(self) -> None:
        self.exact = hashlib.blake2b(digest_size=8)
        self.total = self.size = 0.0

    def add(self, value: Any, depth: int) -> None:
        """Add ``value`` to the fingerprint, descending into containers and objects up to ``DEPTH`` levels."""
        self.exact.update(type(value).__name__.encode() + b"\0")
        if isinstance(value, torch.Tensor):
            self._add_tensor(value.detach())
        elif isinstance(value, np.ndarray | np.generic):
            self._add_array(np.asarray(value), depth)
        elif isinstance(value, float):
            self._add_floats(np.array([value]))
        elif isinstance(value, str | bytes | int | complex | None):
            self.exact.update(repr(value).encode(errors="surrogatepass") + b"\0")
        elif depth == DEPTH:
            return
        elif isinstance(value, Mapping):
            for key in sorted(value, key=repr):
                self.add(key, depth + 1)
                self.add(value[key], depth + 1)
        elif isinstance(value, set | frozenset):
            self.exact.update(repr(sorted(map(repr, value))).encode())
        elif isinstance(value, Sequence):
            for item in value:
                self.add(item, depth + 1)
        elif hasattr(value, "__array__"):  # an image
            self._add_array(np.asarray(value), depth)
        elif hasattr(value, "__dict__"):
            self.add(vars(value), depth + 1)

    def _add_tensor(self, value: torch.Tensor) -> None:
        if value.layout != torch.strided:
            value = value.to_dense()
        value = value.cpu()
        if value.is_floating_point():
            self._add_floats(value.double().numpy())
        elif value.is_complex():
            self._add_floats(torch.view_as_real(value.resolve_conj()).double().numpy())
        else:
            self._add_array(value.numpy(), 0)

    def _add_array(self, value: np.ndarray[Any, Any], depth: int) -> None:
        if value.dtype == object:
            self.add(value.tolist(), depth + 1)
        elif value.dtype.kind in "fc":
            self._add_floats(value.view(value.real.dtype) if value.dtype.kind == "c" else value)
        else:
            self.exact.update(repr(value.shape).encode() + value.tobytes())

    def _add_floats(self, value: np.ndarray[Any, Any]) -> None:
        """Add a float array to the fingerprint as a weighted sum, which can be compared with a tolerance.

        Each position has a different weight, so that reordered elements are detected.
        """
        self.exact.update(repr(value.shape).encode())
        flat = np.nan_to_num(np.ravel(value).astype(np.float64), posinf=1e9, neginf=-1e9)
        weights = 1 + np.arange(1, len(flat) + 1) * GOLDEN % 1
        self.total += float(flat @ weights)
        self.size += float(np.abs(flat) @ weights)
