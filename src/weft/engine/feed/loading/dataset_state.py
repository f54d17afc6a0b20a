"""Tracking of the values that a dataset's code uses, such as its generators, counters and settings.

``AttributeState`` skips datasets, because it checksums everything that it finds. This search is fast enough to run at
every step, because it only samples large containers.
"""

from __future__ import annotations

import copy
import inspect
from collections.abc import Container, Iterable, Iterator, Mapping, Sized
from contextlib import contextmanager, suppress
from types import NoneType
from typing import Any

import numpy as np
from torch import nn
from torch.utils.data import IterableDataset

from weft.engine.feed.batches import BatchCollator
from weft.engine.feed.loading.rewrites import Rewrites
from weft.engine.inspection.fingerprints import shallow_fingerprint
from weft.engine.inspection.object_parts import assign, has_state_dict
from weft.engine.inspection.references import reference_identity, references_of
from weft.engine.inspection.rng_state import GENERATORS, generator_state, preserve_cpu_rng, set_generator_state
from weft.engine.inspection.traversal import ATOMS, DATASET_LIMITS, Node, Traversal
from weft.task import Task
from weft.utils.tracebacks import is_library

MAX_VALUES = 1000  # the search stops after this many
MAX_TRIAL_EXAMPLES = 16
REWRITTEN = "rewritten"  # the key in a saved state for the values that training has changed


class DatasetState:
    """The values that are reachable from ``sources``, such as a dataset and a collate function, by path."""

    def __init__(self, **sources: Any) -> None:
        self.sources = sources
        self.task: Task | None = None
        self.rewrites: Rewrites | None = None
        self._baseline: dict[str, Any] = {}

    @classmethod
    def of(cls, task: Task, train: Any, test: Any) -> DatasetState:
        """Track what a task's batches are built from, apart from a training stream, which its feed saves."""
        if isinstance(train, IterableDataset):
            train = None
        state = cls(train=train, validation=test, collate=task.collate)
        state.task = task
        state.rewrites = Rewrites(task, state.sources, state.references())
        return state

    def references(self) -> dict[str, Node]:
        """Search breadth first, so that the limit leaves out the internals of libraries."""
        nodes: dict[str, Node] = {}
        traversal = Traversal(self.sources, DATASET_LIMITS, identity=reference_identity)
        for node in traversal:
            # Several keys may give the same path. The last value keeps it, as in older checkpoints.
            path = node.path
            if path in nodes and (nodes[path].holder is not node.holder or nodes[path].keys != node.keys):
                nodes[f"{path}#{sum(each.startswith(f'{path}#') for each in nodes)}"] = nodes[path]
            nodes[path] = node
            if len(nodes) >= MAX_VALUES:
                break
            if not isinstance(node.value, (*ATOMS, *GENERATORS)):
                traversal.enter(node, references_of(node.value))
        return nodes

    def remember(self) -> None:
        """Make the current values the baseline for ``changed``."""
        self._kept = self.references()  # keep the objects alive, so that their IDs are not reused
        self._baseline = {path: shallow_fingerprint(each.value) for path, each in self._kept.items()}

    def changed(self) -> list[str]:
        return [path for path, each in self.references().items() if self._has_changed(path, each.value)]

    def grown(self) -> list[str]:
        """Return the paths of the user's dicts and sets whose size has changed, such as a vocabulary or a cache."""
        paths = []
        for path, (holder, _, value) in self._kept.items():
            if isinstance(value, dict | set) and self._has_changed(path, value) and not _is_from_library(holder):
                items = value.values() if isinstance(value, dict) else value
                if not all(hasattr(type(item), "close") for item in items):  # each loader should open its own handles
                    paths.append(path)
        return paths

    def _has_changed(self, path: str, value: Any) -> bool:
        return bool(shallow_fingerprint(value) != self._baseline.get(path, ()))

    def state_dict(self, counters: Container[str]) -> dict[str, Any]:
        """Return the state of the generators and of objects with a ``state_dict``, and the numbers in ``counters``.

        Another number may describe something that is not saved, such as which file is in memory.
        """
        state: dict[str, Any] = {}
        nodes = self.references()
        for path, (_, _, value) in nodes.items():
            if isinstance(value, GENERATORS):
                with suppress(NotImplementedError):  # the operating system's generator has no state
                    state[path] = generator_state(value)
            elif _is_stateful(value):
                try:
                    state[path] = value.state_dict()
                except Exception:  # the parts of a Hugging Face stream have no state until it is read
                    if not _is_from_library(value):
                        raise
            elif isinstance(value, int | float) and path in counters:
                state[path] = value
        if self.rewrites is not None and (rewritten := self.rewrites.state_dict(nodes)):
            state[REWRITTEN] = rewritten
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the values that still exist, and are of the same kind as the saved ones."""
        state = dict(state)
        rewritten = state.pop(REWRITTEN, None)
        if rewritten and self.rewrites is not None:
            self.rewrites.load_state_dict(rewritten, self.references())
        existing = self.references()
        for path, (holder, keys, value) in self._create(state).items():
            if path not in state:
                continue
            saved = state[path]
            if isinstance(value, GENERATORS):
                with suppress(TypeError, ValueError, KeyError):  # the saved value is not this kind of generator
                    set_generator_state(value, saved)
            elif _is_stateful(value):
                try:
                    value.load_state_dict(saved)
                except Exception:
                    if not (keys[1:] and _is_from_library(value) and _is_from_library(holder)):
                        raise  # but a library's object restores its own parts
            elif isinstance(saved, int | float) and isinstance(value, int | float | NoneType):
                if path in existing or not _is_from_library(holder):  # a new connection keeps its own counters
                    assign(holder, keys[-1], saved)

    @contextmanager
    def preserved(self, counters: Container[str]) -> Iterator[None]:
        """Restore the global generators and ``state_dict`` on exit.

        Anything else that loading changes stays, because it may have to agree with an open file.
        """
        saved = copy.deepcopy(self.state_dict(counters))
        try:
            with preserve_cpu_rng():
                yield
        finally:
            self.load_state_dict(saved)

    def _create(self, paths: Iterable[str]) -> dict[str, Node]:
        """Load a few examples until ``paths`` exist, since a generator may be created on first use. Return all."""
        nodes = self.references()
        if self.task is None:
            return nodes
        for name, owners in (("train", ("train", "collate")), ("validation", ("validation", "collate"))):
            dataset = self.sources[name]
            if not isinstance(dataset, Sized):  # there is none, or it is a Shards
                continue
            for index in np.linspace(0, len(dataset) - 1, MAX_TRIAL_EXAMPLES, dtype=np.int64):
                missing = [path for path in paths if path not in nodes or nodes[path].value is None]
                if not any(path.startswith(owners) for path in missing):
                    break
                with preserve_cpu_rng(), suppress(Exception):  # the task need not accept this batch
                    BatchCollator(dataset, self.task).load(index[None])
                nodes = self.references()
        return nodes


def _is_stateful(value: Any) -> bool:
    return has_state_dict(value) and not isinstance(value, nn.Module | type)


def _is_from_library(value: Any) -> bool:
    return is_library(getattr(inspect.getmodule(type(value)), "__file__", None) or "")
