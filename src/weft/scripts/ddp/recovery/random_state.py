"""The global random state, and the states with which a ``DataLoader`` has shuffled and collated the current batches."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import dataloader

from weft.engine.inspection.rng_state import host_rng_state, set_host_rng_state
from weft.user_code.patching import Patches

RandomState = dict[str, Tensor]


def random_state(with_gpu: bool = True) -> RandomState:
    state = {"host": host_rng_state(), "torch": torch.get_rng_state()}
    if with_gpu and torch.cuda.is_initialized():
        state["cuda"] = torch.cuda.get_rng_state()
    return state


def set_random_state(state: RandomState) -> None:
    set_host_rng_state(state["host"])
    torch.set_rng_state(state["torch"])
    if "cuda" in state and torch.cuda.is_initialized():
        torch.cuda.set_rng_state(state["cuda"])


class LoaderDraws:
    """Records the random state wherever a training loader may sample, so that a resume loads the same batches.

    An iterator samples its workers' seed when it is created, and its order for its first batch. Examples and
    ``collate_fn`` may then sample for every batch.

    Attributes:
        planned_starts: The first two of these states, for each of the next iterators.
        planned_batches: The states for the next batches.
    """

    def __init__(self, patches: Patches) -> None:
        self.planned_starts: deque[list[RandomState]] = deque()
        self.planned_batches: deque[RandomState] = deque()
        self._starts = weakref.WeakKeyDictionary[Any, list[RandomState]]()
        self._ordered = weakref.WeakSet[Any]()
        self._step_starts: dict[int, list[RandomState]] = {}  # of the iterators that the current step uses
        self._batches: list[RandomState] = []
        self._is_loading = False
        patches.before(dataloader._BaseDataLoaderIter, "__init__", self._create)
        patches.around(dataloader._BaseDataLoaderIter, "_next_index", self._sample)

    def begin(self, prefetched: int = 0) -> None:
        """Call this before a step's batches are loaded. The previous step has already loaded ``prefetched`` of them."""
        self._batches = self._batches[max(0, len(self._batches) - prefetched) :]
        self._step_starts.clear()
        self._is_loading = True

    def end(self) -> None:
        self._is_loading = False
        self.planned_starts.clear()
        self.planned_batches.clear()

    def state(self) -> dict[str, Any]:
        return {"starts": list(self._step_starts.values()), "batches": self._batches}

    def _create(self, iterator: Any, *args: Any, **kwargs: Any) -> None:
        if self._is_loading:  # a new epoch, of which nothing was prefetched
            self._batches.clear()
        start = self.planned_starts.popleft() if self.planned_starts else [random_state(with_gpu=False)]
        set_random_state(start[0])
        self._starts[iterator] = start

    def _sample(self, next_index: Callable[[Any], Any], iterator: Any) -> Any:
        start = self._starts.get(iterator)
        if start is None:  # it is older than this call
            return next_index(iterator)
        if iterator not in self._ordered:
            self._ordered.add(iterator)
            if len(start) == 1:
                start.append(random_state(with_gpu=False))
            set_random_state(start[1])
        if not self._is_loading:
            return next_index(iterator)
        self._step_starts[id(iterator)] = start
        indices = next_index(iterator)
        if self.planned_batches:
            set_random_state(self.planned_batches.popleft())
        self._batches.append(random_state(with_gpu=False))
        return indices
