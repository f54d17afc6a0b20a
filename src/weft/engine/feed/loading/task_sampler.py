"""Iteration over the sampler that ``Task.train_sampler`` returns, as a plain training loop would do it."""

from __future__ import annotations

import operator
import random
import reprlib
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import chain, islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from weft.config import Config
from weft.data.partition import Indices
from weft.data.seeding import key_int
from weft.engine.feed.loading.epochs import has_set_epoch, why_not_callable
from weft.engine.inspection.object_parts import COLLECTIONS, inspectable_children
from weft.engine.inspection.rng_state import (
    GENERATORS,
    generator_state,
    host_rng_state,
    preserve_cpu_rng,
    seed_cpu,
    set_generator_state,
    set_host_rng_state,
)
from weft.errors import TaskError
from weft.task import Task
from weft.task_support.progress import progress_at, read_fields
from weft.utils.arithmetic import ceil_div

#: Samplers whose only state is their ``generator``.
TORCH_SAMPLERS = (BatchSampler, RandomSampler, SequentialSampler, SubsetRandomSampler, WeightedRandomSampler)
#: Generator functions that choose a whole epoch before they yield its first index.
EAGER_CODE = (WeightedRandomSampler.__iter__.__code__, SubsetRandomSampler.__iter__.__code__)
EAGER_ITERATORS: tuple[type, ...] = (type(iter([])), type(iter(())))
WRAPPED = ("sampler", "batch_sampler")  # the attributes in which one sampler usually keeps another
ONE_PROCESS = (
    "Weft divides each batch among the workers itself. Return the sampler of a single process, such as a "
    "RandomSampler, or pass num_replicas=1 and rank=0."
)


class GlobalBatch(NamedTuple):
    indices: Indices
    epoch: int
    last: bool


class TaskSampler:
    """Reads global batches from a task's sampler. Call ``begin`` and ``take`` within ``own_generators``.

    It reads one batch ahead, to know which is the last of an epoch. If the sampler is known to choose a whole epoch at
    once, it reads all of it, so that a checkpoint can hold what was chosen.

    Attributes:
        sampler: What the task returned, which may be None.
        step: The number of batches that were taken in all epochs.
        epoch: The latest epoch that has begun.
        queue: The batches that were read ahead. It is empty between epochs.
        digest: A checksum of the batches that were read in this epoch.
    """

    def __init__(self, task: Task, dataset: Any, config: Config, total_steps: int) -> None:
        self.task = task
        self.dataset = dataset
        self.config = config
        self.total_steps = total_steps
        self.name = f"{type(task).__name__}.train_sampler"
        self.step = 0
        self.first_step = 0  # of the epoch
        self.epoch = -1
        self.queue: deque[Indices] = deque()
        self.unread: Iterator[Any] | None = None
        self.digest = 0
        self.yields_batches = False
        with preserve_cpu_rng():
            seed_cpu(key_int(config.seed, "train_sampler"))
            self.sampler = self._create()
            self.rng = (torch.get_rng_state(), host_rng_state())
        self.first_generators = self.generator_states()  # at the start of the epoch

    def _create(self) -> Any:
        try:
            with self._progress(self.step):
                sampler = self.task.train_sampler(self.dataset)
                self.follows_progress = bool(read_fields(self.task) & {"step", "epoch"})
        except (ValueError, RuntimeError) as error:
            if "process group" not in str(error):
                raise
            raise TaskError(
                f"{self.name} needs a process group, as a DistributedSampler does. {ONE_PROCESS}"
            ) from error

        if isinstance(sampler, DataLoader) or not isinstance(sampler, Iterable | None):
            raise TaskError(
                f"{self.name} returned a value of type {type(sampler).__name__}, which does not yield indices. Return "
                "what you would pass to a DataLoader as sampler= or batch_sampler=."
            )
        for each in layers_of(sampler):
            kind = type(each).__name__
            if getattr(each, "num_replicas", None) not in (None, 1):
                raise TaskError(f"{self.name} uses a {kind} for one of {each.num_replicas} replicas. {ONE_PROCESS}")
            if has_set_epoch(each) and (why := why_not_callable(each.set_epoch)):
                raise TaskError(f"Weft cannot call {kind}.set_epoch, because {why}. Give the others default values.")
        return sampler

    def _progress(self, step: int) -> AbstractContextManager[None]:
        """Show the sampler the step that it chooses for, also when it reads ahead or is replayed."""
        return progress_at(self.task, step=step, epoch=max(0, self.epoch), total_steps=self.total_steps)

    @contextmanager
    def own_generators(self) -> Iterator[None]:
        """Give the sampler its own state of the global generators, since the workers' states differ."""
        with preserve_cpu_rng():
            torch.set_rng_state(self.rng[0])
            set_host_rng_state(self.rng[1])
            yield
            self.rng = (torch.get_rng_state(), host_rng_state())

    def begin(self, epoch: int) -> None:
        """Start ``epoch`` at the current step."""
        # A generator or a built-in iterator serves only one epoch.
        is_used_up = self.epoch >= 0 and isinstance(self.sampler, Iterator) and not hasattr(self.sampler, "__dict__")
        self.epoch = epoch
        self.first_step = self.step
        self.first_generators = self.generator_states()
        self.digest = 0
        self.queue.clear()
        seed_cpu(key_int(self.config.seed, "train_sampler", epoch))
        if is_used_up or (epoch and self.follows_progress):
            self.sampler = self._create()
        with self._progress(self.step):
            is_eager = self._open()

        self._read()
        while is_eager and self.unread is not None:
            self._read()
        if not self.queue:
            raise TaskError(
                f"{self.name} yields no batch in epoch {epoch + 1}. Its __iter__ must start again on every call, and "
                "with drop_last it needs enough examples for a full batch."
            )

    def _open(self) -> bool:
        """Create the epoch's iterator. Return True if it is known to have chosen all of its batches already."""
        sampler = self.sampler
        outermost = next(filter(has_set_epoch, layers_of(sampler)), None)
        if outermost is not None:
            outermost.set_epoch(self.epoch)

        if type(sampler).__iter__ is BatchSampler.__iter__:
            source = iter(sampler.sampler)
            self.yields_batches = True
            self.unread = iter(BatchSampler(items_of(source), sampler.batch_size, sampler.drop_last))
        else:
            source = iter(sampler)
            rest = items_of(source)
            first = list(islice(rest, 1))
            self.yields_batches = any(isinstance(item, Iterable) and getattr(item, "ndim", 1) for item in first)
            self.unread = chain(first, rest)
            if not self.yields_batches:
                self.unread = iter(BatchSampler(self.unread, self.config.batch, drop_last=False))
        return isinstance(source, EAGER_ITERATORS) or getattr(source, "gi_code", None) in EAGER_CODE

    def take(self) -> GlobalBatch:
        """Return the next batch of the epoch."""
        self._read()
        self.step += 1
        indices = self.queue.popleft()
        return GlobalBatch(indices, self.epoch, last=not self.queue)

    def _read(self) -> None:
        if self.unread is None:
            return
        try:
            with self._progress(self.step + len(self.queue)):
                indices = self._as_indices(next(self.unread))
        except StopIteration:
            self.unread = None
            return
        self.queue.append(indices)
        self.digest = extend_digest(self.digest, indices)

    def _as_indices(self, batch: Any) -> Indices:
        try:
            indices = np.fromiter(map(operator.index, batch.tolist() if hasattr(batch, "tolist") else batch), np.int64)
        except (TypeError, OverflowError) as error:
            raise TaskError(
                f"{self.name} yields the batch {reprlib.repr(batch)}, but Weft reads examples by integer index. Yield "
                "either integers or lists of integers."
            ) from error
        if not len(indices):
            raise TaskError(f"{self.name} yields an empty batch in epoch {self.epoch + 1}. Skip such batches.")
        size = len(self.dataset)
        for index in (indices.min(), indices.max()):
            if not 0 <= index < size:
                raise TaskError(
                    f"{self.name} yields the index {index}, but the training set has {size:,} examples. Yield indices "
                    f"from 0 to {size - 1}."
                )
        return indices

    def declared_steps(self) -> int | None:
        """Return the batches in this epoch according to the sampler's ``__len__``, or None if it has none."""
        try:
            with self._progress(self.step):
                length = len(self.sampler)
        except (TypeError, NotImplementedError, OverflowError):
            return None
        return length if self.yields_batches else ceil_div(length, self.config.batch)

    @property
    def is_from_torch(self) -> bool:
        return not self.follows_progress and all(type(each) in TORCH_SAMPLERS for each in layers_of(self.sampler))

    def attributes(self) -> dict[str, Any]:
        """Return the attributes of the sampler and of those that it wraps, by path."""
        return {
            "sampler." * depth + name: value
            for depth, each in enumerate(layers_of(self.sampler), 1)
            if not isinstance(each, COLLECTIONS)
            for name, value in inspectable_children(each).items()
            if value is not self.dataset
        }

    def generator_states(self) -> dict[str, str]:
        return {path: generator_state(generator) for path, generator in self._generators()}

    def load_generator_states(self, states: Mapping[str, str]) -> None:
        for path, generator in self._generators():
            with suppress(TypeError, ValueError, KeyError):  # the task has changed
                set_generator_state(generator, states[path])

    def _generators(self) -> Iterator[tuple[str, Any]]:
        for path, value in self.attributes().items():
            is_global = value is torch.default_generator
            if isinstance(value, GENERATORS) and not isinstance(value, random.SystemRandom) and not is_global:
                yield path, value


def layers_of(sampler: Any) -> Iterator[Any]:
    """Yield a sampler and those that it wraps, from the outside in."""
    yield sampler
    for name in WRAPPED:
        inner = getattr(sampler, name, None)
        if isinstance(inner, Iterable) and inner is not sampler:
            yield from layers_of(inner)
            return


def items_of(iterator: Iterator[Any]) -> Iterator[Any]:
    """Wrap an iterator, because a sampler that is its own iterator would start again on each call of ``iter``."""
    with suppress(StopIteration):
        while True:
            yield next(iterator)


def extend_digest(digest: int, indices: Indices) -> int:
    return zlib.crc32(indices.tobytes() + b";", digest)
