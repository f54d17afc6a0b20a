"""Partitioners: deterministic rules that assign each example to a shard.

Every example belongs to exactly one shard, and every shard holds at least one example. The kinds of skew follow Li et
al. 2022, "Federated Learning on Non-IID Data Silos".
"""

from __future__ import annotations

import dataclasses
import heapq
import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from numbers import Integral, Real
from typing import Any, ClassVar

import numpy as np
import numpy.typing as npt

from weft.data.seeding import keyed
from weft.errors import ConfigError, DataError, UnknownName
from weft.settings.options import construct
from weft.utils.arithmetic import ceil_div
from weft.utils.name_lists import counted

Indices = npt.NDArray[np.int64]

DIVIDED = "shards"  # the partition that divides a stream
MAX_ALPHA = 1e9  # effectively uniform; sampling overflows near the largest float


@dataclass(frozen=True)
class Partitioner(ABC):
    """Base class for partitioners. The dataclass fields are the options, and are validated on construction."""

    name: ClassVar[str]
    needs_labels: ClassVar[bool] = False
    needs_keys: ClassVar[bool] = False
    #: If False, examples are reassigned every epoch, and ``split`` raises ConfigError.
    fixed: ClassVar[bool] = True

    def split(
        self, n: int, shards: int, seed: int, labels: npt.ArrayLike | None = None, keys: npt.ArrayLike | None = None
    ) -> list[Indices]:
        """Return the sorted example indices of each shard. See ``owners`` for arguments and errors."""
        owner = self.owners(n, shards, seed, labels, keys)
        return members(np.arange(n), owner)

    def owners(
        self, n: int, shards: int, seed: int, labels: npt.ArrayLike | None = None, keys: npt.ArrayLike | None = None
    ) -> Indices:
        """Return the shard of each example, with shape (n,).

        ``labels`` and ``keys`` hold one number or string per example. Raises DataError if the data cannot be
        partitioned this way, and ConfigError if the partitioner has no ``fixed`` shards.
        """
        check_shards(n, shards)
        groups = np.zeros(n, np.int64)
        if self.needs_labels:
            groups = self._codes(n, labels, "labels")
        if self.needs_keys:
            groups = self._codes(n, keys, "keys")
        return self._owners(groups, shards, keyed(seed, "partition"))

    @abstractmethod
    def _owners(self, groups: Indices, shards: int, rng: np.random.Generator) -> Indices:
        """Return the shard of each example.

        ``groups`` has shape (n,) and holds each example's label or key as an integer from 0. It is all zeros if the
        partitioner uses neither.
        """

    def _codes(self, n: int, values: npt.ArrayLike | None, what: str) -> Indices:
        if values is None:
            raise DataError(f"Partition {self.name!r} needs {what}, one per example. Pass {what}=..., or use 'random'.")
        array = np.asarray(values)
        if array.shape != (n,):
            raise DataError(
                f"Partition {self.name!r}: the {what} have shape {array.shape}, but the dataset has length {n}. Pass "
                f"{what} with shape ({n},)."
            )
        return np.unique(array, return_inverse=True)[1].astype(np.int64, copy=False)

    def _require(self, field: str, holds: bool, need: str) -> None:
        if not holds:
            value = getattr(self, field)
            default = type(self).__dataclass_fields__[field].default
            raise ConfigError(
                f"Partition {self.name!r}: {field}={value!r} is invalid. Use a value that is {need}, for example "
                f"{self.name}:{field}={default}."
            )

    def __str__(self) -> str:
        """Return the form that ``parse`` accepts, such as ``"dirichlet:alpha=0.3,min_size=1"``."""
        options = ",".join(f"{field.name}={getattr(self, field.name)}" for field in dataclasses.fields(self))
        return f"{self.name}:{options}" if options else self.name


@dataclass(frozen=True)
class Shuffle(Partitioner):
    """No fixed shards: the examples are reshuffled and split evenly every epoch."""

    name = "shuffle"
    fixed = False

    def _owners(self, groups: Indices, shards: int, rng: np.random.Generator) -> Indices:
        raise ConfigError(
            "Partition 'shuffle' reassigns the examples every epoch, so it has no fixed shards. Use 'random' if each "
            "worker or client must keep its own examples."
        )


@dataclass(frozen=True)
class ByShard(Partitioner):
    """Each worker reads only its own shards of a stream."""

    name = DIVIDED

    def _owners(self, groups: Indices, shards: int, rng: np.random.Generator) -> Indices:
        raise ConfigError(
            f"Partition {DIVIDED!r} divides a stream, but the training set is indexed. Remove --partition, or use "
            "'random' if each worker or client must keep its own examples."
        )


@dataclass(frozen=True)
class Random(Partitioner):
    """Equal-sized shards of randomly chosen examples (IID)."""

    name = "random"

    def _owners(self, groups: Indices, shards: int, rng: np.random.Generator) -> Indices:
        return rng.permutation(_equal_split(len(groups), shards))


@dataclass(frozen=True)
class Stratified(Partitioner):
    """Equal-sized shards with the same label distribution. Sizes and per-label counts differ by at most one."""

    name = "stratified"
    needs_labels = True

    def _owners(self, groups: Indices, shards: int, rng: np.random.Generator) -> Indices:
        owner = np.empty_like(groups)
        owner[np.concatenate(_shuffled_members(groups, rng))] = np.arange(len(groups)) % shards  # round-robin
        return owner


@dataclass(frozen=True)
class Contiguous(Partitioner):
    """Equal-sized shards of consecutive examples, in dataset order."""

    name = "contiguous"

    def _owners(self, groups: Indices, shards: int, rng: np.random.Generator) -> Indices:
        return _equal_split(len(groups), shards)


@dataclass(frozen=True)
class ByKey(Partitioner):
    """Shards that keep all examples with the same key, such as a user or a hospital, together.

    Keys are assigned to the smallest shard in order of decreasing size, so the largest shard is at most 4/3 of the
    optimum (Graham 1969).
    """

    name = "by-key"
    needs_keys = True

    def _owners(self, groups: Indices, shards: int, rng: np.random.Generator) -> Indices:
        sizes = np.bincount(groups)
        if len(sizes) < shards:
            raise DataError(
                f"Cannot split the data into {shards} shards by key, because it has only "
                f"{counted(len(sizes), 'distinct key')} and all examples with the same key go to the same shard. "
                "Use fewer shards, or finer-grained keys."
            )
        loads = [(0, shard) for shard in range(shards)]  # a heap
        shard_of_key = np.empty(len(sizes), np.int64)
        keys = rng.permutation(len(sizes))  # break ties between equal-sized keys at random
        for key in keys[np.argsort(-sizes[keys], kind="stable")].tolist():
            load, shard = loads[0]
            shard_of_key[key] = shard
            heapq.heapreplace(loads, (load + int(sizes[key]), shard))
        return shard_of_key[groups]


@dataclass(frozen=True)
class Dirichlet(Partitioner):
    """Label skew: each label is split across the shards in proportions sampled from Dirichlet(alpha).

    A small alpha concentrates each label on a few shards, and a large alpha approaches a stratified split. This follows
    Yurochkin et al. 2019. Hsu et al. 2019 instead sample each client's labels with replacement, which does not use
    every example exactly once.

    Shards smaller than ``min_size`` take random examples from the largest shards. The common alternative, resampling
    until no shard is too small, may never terminate.
    """

    name = "dirichlet"
    needs_labels = True
    alpha: float = dataclasses.field(
        default=0.5, metadata={"doc": "Dirichlet concentration. Smaller values give more skew."}
    )
    min_size: int = dataclasses.field(default=1, metadata={"doc": "Minimum number of examples per shard."})

    def __post_init__(self) -> None:
        self._require("alpha", _is_number(self.alpha) and 0 < self.alpha <= MAX_ALPHA, f"in (0, {MAX_ALPHA:g}]")
        self._require("min_size", _is_count(self.min_size), "an integer >= 1")

    def _owners(self, groups: Indices, shards: int, rng: np.random.Generator) -> Indices:
        check_shards(len(groups), shards, self.min_size)
        owner = np.empty_like(groups)
        for members in _shuffled_members(groups, rng):
            owner[members] = _proportional_split(len(members), rng.dirichlet(np.full(shards, float(self.alpha))))
        return _top_up(owner, shards, self.min_size, rng)


@dataclass(frozen=True)
class Quantity(Partitioner):
    """Quantity skew: random examples, with shard sizes in proportions sampled from Dirichlet(alpha).

    Shards smaller than ``min_size`` take random examples from the largest shards. See Li et al. 2022.
    """

    name = "quantity"
    alpha: float = dataclasses.field(
        default=0.5, metadata={"doc": "Dirichlet concentration. Smaller values give more skew."}
    )
    min_size: int = dataclasses.field(default=1, metadata={"doc": "Minimum number of examples per shard."})

    def __post_init__(self) -> None:
        self._require("alpha", _is_number(self.alpha) and 0 < self.alpha <= MAX_ALPHA, f"in (0, {MAX_ALPHA:g}]")
        self._require("min_size", _is_count(self.min_size), "an integer >= 1")

    def _owners(self, groups: Indices, shards: int, rng: np.random.Generator) -> Indices:
        # This is label skew with a single label.
        return Dirichlet(self.alpha, self.min_size)._owners(groups, shards, rng)


@dataclass(frozen=True)
class PowerLaw(Partitioner):
    """Quantity skew: random examples, with the size of shard k = 1, 2, ... proportional to k ** -exponent.

    Shards smaller than ``min_size`` take random examples from the largest shards.
    """

    name = "power-law"
    exponent: float = dataclasses.field(
        default=1.0, metadata={"doc": "Power-law exponent: 0 gives equal sizes, and 1 gives Zipf's law."}
    )
    min_size: int = dataclasses.field(default=1, metadata={"doc": "Minimum number of examples per shard."})

    def __post_init__(self) -> None:
        self._require("exponent", _is_number(self.exponent) and self.exponent >= 0, "a number >= 0")
        self._require("min_size", _is_count(self.min_size), "an integer >= 1")

    def _owners(self, groups: Indices, shards: int, rng: np.random.Generator) -> Indices:
        check_shards(len(groups), shards, self.min_size)
        weights = np.arange(1.0, shards + 1) ** -float(self.exponent)
        owner = rng.permutation(_proportional_split(len(groups), weights / weights.sum()))
        return _top_up(owner, shards, self.min_size, rng)


@dataclass(frozen=True)
class Pathological(Partitioner):
    """Label skew: each shard has at most ``labels`` distinct labels.

    This is the "pathological non-IID" split of McMahan et al. 2017. The examples are sorted by label and split into
    shards * labels pieces. Each shard gets ``labels`` random pieces, which may have the same label. In the paper,
    pieces have equal sizes and may span two labels. Here they never do, so the bound is exact but the sizes vary.
    """

    name = "pathological"
    needs_labels = True
    labels: int = dataclasses.field(default=2, metadata={"doc": "Maximum number of distinct labels per shard."})

    def __post_init__(self) -> None:
        self._require("labels", _is_count(self.labels), "an integer >= 1")

    def _owners(self, groups: Indices, shards: int, rng: np.random.Generator) -> Indices:
        sizes = np.bincount(groups)
        if shards * self.labels < len(sizes):
            raise DataError(
                f"The data has {len(sizes)} distinct labels, which do not fit on {counted(shards, 'shard')} "
                f"when labels={self.labels} limits the labels per shard. Use labels={ceil_div(len(sizes), shards)}, or "
                f"at least {ceil_div(len(sizes), self.labels)} shards."
            )
        num_pieces = np.ones_like(sizes)  # per label
        for _ in range(min(shards * self.labels, len(groups)) - len(sizes)):
            num_pieces[np.argmax(sizes / num_pieces)] += 1
        shard_of_piece = rng.permutation(num_pieces.sum()) % shards
        first = np.cumsum(num_pieces) - num_pieces
        owner = np.empty_like(groups)
        for label, members in enumerate(_shuffled_members(groups, rng)):
            owner[members] = shard_of_piece[first[label] + _equal_split(len(members), num_pieces[label])]
        return owner


ALL: dict[str, type[Partitioner]] = {
    kind.name: kind
    for kind in (Shuffle, Random, Stratified, Contiguous, ByKey, Dirichlet, Pathological, Quantity, PowerLaw, ByShard)
}


def parse(text: str) -> Partitioner:
    """Parse a partitioner such as ``"random"``, ``"dirichlet:0.3"`` or ``"dirichlet:alpha=0.3,min_size=5"``.

    Raises UnknownName for an unknown partitioner or option, and ConfigError for an invalid value.
    """
    name, colon, rest = text.partition(":")
    if name not in ALL:
        raise UnknownName.of("partition", name, ALL)
    kind = ALL[name]
    if not colon:
        return kind()  # avoid construct(), which imports pydantic
    fields = [field.name for field in dataclasses.fields(kind)]
    given: dict[str, Any] = {}
    for place, item in enumerate(rest.split(",")):
        key, equals, value = item.partition("=")
        if not equals:
            if place >= len(fields):
                takes = f"takes only {', '.join(fields)}" if fields else "takes no options"
                raise ConfigError(f"Partition {text!r} has an extra value, {item!r}. {name!r} {takes}.")
            key = fields[place]
            value = item
        if key in given:
            raise ConfigError(
                f"Partition {text!r} sets {key!r} twice, to {given[key]!r} and {value!r}. Remove one of them."
            )
        given[key] = value
    return construct(kind, given, f"partition {name!r}")


def alike(owner: Indices, seed: int, known: npt.ArrayLike, others: npt.ArrayLike) -> Indices:
    """Partition a second dataset, such as a validation set, with the same label skew as the training set.

    Each label is spread over the shards in the same proportions as in the training set. A label that does not occur
    there is spread in proportion to the shard sizes.

    Args:
        owner: Shard of each training example.
        seed: Random seed.
        known: Label of each training example.
        others: Label of each example in the second dataset.

    Returns:
        The shard of each example in the second dataset.
    """
    known = np.asarray(known)
    others = np.asarray(others)
    result = np.empty(len(others), np.int64)
    rng = keyed(seed, "alike")
    for label in np.unique(others):
        which = rng.permutation(np.flatnonzero(others == label))
        owners = np.sort(owner[known == label] if (known == label).any() else owner)
        places = (np.arange(len(which)) + rng.random()) / len(which)  # systematic sampling with a random offset
        result[which] = owners[(places * len(owners)).astype(np.int64)]
    return result


def check_shards(n: int, shards: int, min_size: int = 1) -> None:
    """Raise an error unless ``n`` examples can fill ``shards`` shards with at least ``min_size`` each."""
    if shards < 1:
        raise ConfigError(f"Cannot split the data into {shards} shards. Use at least 1.")
    if n < shards * min_size:
        each = f" of at least {min_size} examples each" if min_size > 1 else ""
        most = n // min_size
        remedy = f"Use at most {counted(most, 'shard')}, or add more data" if most else "Add more data"
        raise DataError(f"{counted(n, 'example')} cannot be split into {counted(shards, 'shard')}{each}. {remedy}.")


def position_in_group(group: Indices) -> Indices:
    """For each entry of ``group``, count the earlier entries with the same value: [5, 5, 2, 5] gives [0, 1, 0, 2]."""
    order = np.argsort(group, kind="stable")
    counts = np.bincount(group)
    position = np.empty_like(group)
    position[order] = np.arange(len(group)) - np.repeat(np.cumsum(counts) - counts, counts)
    return position


def members(items: Indices, group: Indices) -> list[Indices]:
    """Split ``items`` into one array per group, preserving their order.

    ``group[i]`` is the group number of ``items[i]``. Groups are numbered from 0, and none may be empty.
    """
    return np.split(items[np.argsort(group, kind="stable")], np.cumsum(np.bincount(group))[:-1])


def _shuffled_members(groups: Indices, rng: np.random.Generator) -> list[Indices]:
    order = rng.permutation(len(groups))
    return members(order, groups[order])


def _equal_split(n: int, parts: int) -> Indices:
    """Split ``n`` items into ``parts`` contiguous blocks of nearly equal size, and return each item's block index."""
    return np.arange(n) * parts // n


def _proportional_split(n: int, shares: npt.NDArray[np.float64]) -> Indices:
    """Split ``n`` items into contiguous blocks with sizes proportional to ``shares``, and return each item's block."""
    cuts = np.rint(np.cumsum(shares[:-1]) * n)
    return np.searchsorted(cuts, np.arange(n), side="right")


def _top_up(owner: Indices, shards: int, min_size: int, rng: np.random.Generator) -> Indices:
    """Give every shard at least ``min_size`` examples, by moving random examples from the largest shards.

    ``owner`` holds the shard of each example. It is modified in place and returned.
    """
    missing = np.maximum(min_size - np.bincount(owner, minlength=shards), 0)
    # Vectorized: number each shard's examples in random order, then take those with the highest numbers.
    order = rng.permutation(len(owner))
    height = position_in_group(owner[order])
    taken = order[np.argsort(-height, kind="stable")[: missing.sum()]]
    owner[taken] = np.repeat(np.arange(shards), missing)
    return owner


def _is_number(value: object) -> bool:
    return isinstance(value, Real) and math.isfinite(value)


def _is_count(value: object) -> bool:
    return isinstance(value, Integral) and int(value) >= 1
