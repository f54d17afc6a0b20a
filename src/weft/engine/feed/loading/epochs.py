"""Calls of ``set_epoch`` on a map-style training set, which a plain training loop would make itself."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from typing import Any

from torch.utils.data import ConcatDataset, IterableDataset

from weft.data.seeding import key_int
from weft.engine.inspection.object_parts import COLLECTIONS, inspectable_children
from weft.engine.inspection.reach import Reach
from weft.engine.inspection.rng_state import preserve_cpu_rng, seed_cpu
from weft.task import Task
from weft.utils.python_versions import signature

MAX_PARTS = 10_000  # a longer container holds data instead of datasets


class Epochs:
    """Tells a dataset, or the datasets that it wraps, which epoch they are in. All feeds of a dataset share one.

    Args:
        is_private: Whether the run has differential privacy, under which examples must not depend on a known seed.
    """

    def __init__(self, dataset: Any, task: Task, seed: int, warn: Callable[[str], None], is_private: bool) -> None:
        self.seed = seed
        self.current = -1
        self._parts = parts_of(dataset, set())
        self.targets = [part for part in self._parts if has_set_epoch(part)]
        if self.targets and calls_set_epoch(task, self._parts):
            self.targets = []
        for target in self.targets:
            why = "the run has differential privacy" if is_private else why_not_callable(target.set_epoch)
            if why:
                warn(f"{type(target).__name__}.set_epoch is not called, because {why}.")
                self.targets = [each for each in self.targets if each is not target]

    def move_to(self, epoch: int) -> None:
        """Call ``set_epoch`` for each epoch up to ``epoch``, since one may build on the last, as in a reshuffle."""
        if not self.targets or epoch == self.current:
            return
        for number in range(min(self.current + 1, epoch), epoch + 1):
            with preserve_cpu_rng():
                seed_cpu(key_int(self.seed, "set_epoch", number))
                for target in self.targets:
                    target.set_epoch(number)
        self.current = epoch
        for part in self._parts:
            if isinstance(part, ConcatDataset) and not has_set_epoch(part):  # it remembers the lengths
                part.cumulative_sizes = part.cumsum(part.datasets)


def calls_set_epoch(task: Task, datasets: Iterable[Any]) -> bool:
    """Return True if the task's own code names ``set_epoch``, and can reach one of ``datasets``."""
    training = Reach.of_training(task)
    return "set_epoch" in training.names and any(id(dataset) in training.objects for dataset in datasets)


def parts_of(dataset: Any, seen: set[int]) -> list[Any]:
    """Return a dataset after those that it wraps. One that has ``set_epoch`` is responsible for its own parts."""
    if id(dataset) in seen:
        return []
    seen.add(id(dataset))
    parts = []
    if not has_set_epoch(dataset) and not isinstance(dataset, COLLECTIONS):
        for value in inspectable_children(dataset).values():
            candidates: Iterable[Any] = [value]
            if isinstance(value, dict | list | tuple) and len(value) <= MAX_PARTS:
                candidates = inspectable_children(value).values()
            for candidate in filter(is_map_style, candidates):
                parts += parts_of(candidate, seen)
    return [*parts, dataset]


def is_map_style(value: Any) -> bool:
    kind = type(value)
    if kind.__module__ in ("builtins", "numpy", "torch"):
        return False
    return hasattr(kind, "__getitem__") and hasattr(kind, "__len__") and not isinstance(value, IterableDataset)


def has_set_epoch(dataset: Any) -> bool:
    return inspect.getattr_static(dataset, "set_epoch", None) is not None


def why_not_callable(set_epoch: Any) -> str:
    try:
        signature(set_epoch).bind(0)
    except TypeError:
        return "it does not take the epoch as its only argument"
    return ""
