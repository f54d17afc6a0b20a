"""Chooses the small batches that the check divides. The run could build each of them."""

from __future__ import annotations

from collections import UserDict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torch.utils._pytree import tree_leaves

from weft.engine.feed.batches import count_examples, has_rows
from weft.engine.feed.loading.grouper import lengths_of
from weft.engine.preflight.data import Data
from weft.engine.preflight.division.rare_examples import rare_and_common, scan_weight_hints, weight_hints
from weft.engine.preflight.trial_batches import probe_examples, probe_source, spread_indices
from weft.engine.preflight.tried_task import TriedTask

CANDIDATES = 16
SPARES = 6


class Division(NamedTuple):
    """The examples in the two parts of a batch."""

    first: tuple[int, ...]
    second: tuple[int, ...]

    @property
    def whole(self) -> tuple[int, ...]:
        return self.first + self.second


class ExamplePool:
    """The examples that the check may combine. Each is fetched once, so its augmentation is the same in every batch.

    Attributes:
        candidates: A sample of the training set, or of one batch of the task's sampler, in a random order.
        is_sliced: Whether ``collate`` is random, so that batches are cut from the rows of a single one.
    """

    def __init__(self, trial: TriedTask, data: Data) -> None:
        loader = trial.loader
        self.trial = trial
        self.load, self.size = probe_source(data, loader)
        self.tokens = trial.pattern.step_options.micro_tokens
        self.lengths: dict[int, int] = {}  # empty unless the run groups examples by length
        chosen = spread_indices(self.size, min(self.size, CANDIDATES))
        if trial.is_grouped:
            lengths = lengths_of(trial.task, probe_examples(data, loader, chosen))
            self.lengths = dict(zip(chosen.tolist(), lengths.tolist(), strict=True))
        self.candidates = [k for k in np.random.default_rng(0).permutation(chosen).tolist() if self.fits([k, k])]
        self.is_sliced = False
        if trial.loading.is_batch_random and self.candidates:
            self._collate_once()

    def _collate_once(self) -> None:
        count = len(self.candidates)
        batch = self.batch(self.candidates)
        if has_rows(batch, count):
            self.is_sliced = True
            self.load = partial(self.trial.loader.rows_of, batch)
            if self.lengths:
                self.lengths = dict.fromkeys(range(count), max(self.lengths[k] for k in self.candidates))
            self.candidates = list(range(count))

    def batch(self, examples: Sequence[int]) -> Any:
        return self.load(np.array(examples))

    def fits(self, examples: Sequence[int]) -> bool:
        """Return True if a batch of ``examples`` respects ``micro_tokens``."""
        return not self.tokens or len(examples) * max(self.lengths[k] for k in examples) <= self.tokens

    def keep_smallest(self) -> None:
        """Keep the half of the candidates that needs the least memory, judging by their tensors."""

        def size_of(example: int) -> int:
            batch = self.batch([example])
            leaves = tree_leaves(batch.data if isinstance(batch, UserDict) else batch)
            return sum(leaf.numel() for leaf in leaves if isinstance(leaf, Tensor))

        self.candidates = sorted(self.candidates, key=size_of)[: CANDIDATES // 2]
        vars(self).pop("_unlike_pairs", None)

    def divisions(self, size: int) -> Iterator[Division]:
        """Yield divisions of at most ``size`` examples, whose parts are as different as possible."""
        for pair in dict.fromkeys(self._unlike_pairs):
            yield self._around(*pair, size, self.candidates)

    def spare_divisions(self, size: int) -> Iterator[Division]:
        """Yield divisions of other examples, for a loss that is zero or undefined for a part of the usual ones."""
        for shift in range(0, len(self.candidates) - 1, 2)[:SPARES]:
            others = self.candidates[shift + 2 :] + self.candidates[:shift]
            one, other = sorted(self.candidates[shift : shift + 2], key=lambda k: self.lengths.get(k, 0))
            yield self._around(one, other, size, others)

    def _around(self, one: int, other: int, size: int, candidates: Sequence[int]) -> Division:
        """Add ``candidates`` to a pair. The parts get different sizes, which exposes a wrong weight."""
        added: list[int] = []
        longest = self.lengths.get(other, 0)
        for k in candidates:
            is_suitable = k not in (one, other) and self.lengths.get(k, 0) <= longest
            if is_suitable and len(added) < size - 2 and self.fits([one, other, *added, k]):
                added.append(k)
        added.sort(key=lambda k: self.lengths.get(k, 0))
        cut = len(added) // 3
        return Division((one, *added[:cut]), (other, *added[cut:]))

    @cached_property
    def _unlike_pairs(self) -> list[tuple[int, int]]:
        counts = dict.fromkeys(self.candidates, 1.0)
        with suppress(Exception):  # collate need not accept a single example
            counts = {k: self._count(k) for k in self.candidates}
        counted = sorted((k for k in counts if counts[k]), key=lambda k: (self.lengths.get(k, 0), counts[k]))
        uncounted = (k for k in counts if not counts[k])

        pairs: list[tuple[int, int]] = []
        if not (self.is_sliced or self.tokens):
            with suppress(Exception):  # training reports a bad example, if it ever loads it
                hints = [] if self.trial.batches.data.sampled else weight_hints(self.trial.batches.data.train)
                pairs += rare_and_common(hints or scan_weight_hints(self.load, self.size))
        if len(counted) > 1 and (not pairs or self.lengths or len(set(counts.values())) > 1):
            pairs.insert(0, (counted[0], counted[-1]))
        return [*pairs, *zip(uncounted, counted[:1], strict=False)]

    def _count(self, example: int) -> float:
        return count_examples(self.trial.task, self.batch([example]))

    def third_part(self, division: Division) -> tuple[int, ...]:
        """Return other examples that can share a batch with either part of ``division``."""
        others = (k for k in self.candidates if k not in division.whole and self.fits([*division.second, k]))
        return tuple(islice(others, 1 if self.tokens else len(division.first))) or division.first[:1]
