"""The preflight of ``Task.train_sampler``, which rejects unsupported settings and measures batches and epochs."""

from __future__ import annotations

import math
import statistics
from contextlib import suppress

import msgspec

from weft.config import Config, Sampling
from weft.data.partition import Indices
from weft.engine.facts import DataFacts
from weft.engine.feed.loading.epochs import has_set_epoch, parts_of
from weft.engine.feed.loading.task_sampler import TaskSampler
from weft.engine.pattern import Pattern
from weft.engine.preflight.data import Data
from weft.errors import ConfigError, Incompatible
from weft.task import Task
from weft.task_support.members import find_hook

#: The preflight reads about this many indices, unless --epochs needs a length that only counting can give.
MAX_INDICES = 200_000
MAX_EPOCHS = 200
MAX_BATCHES = 100  # among which the trial step looks for one with a loss
#: A sampler without a length counts as endless if it yields this many times the size of the training set.
MAX_REPEATS = 10
FOR_CLIENTS = "Remove train_sampler, and weight the examples in the loss instead."


def check_sampler_allowed(task: Task, pattern: Pattern) -> None:
    """Reject the hook without calling it, in a run that has no data or must not show it any."""
    if find_hook(task, "train_sampler") is None:
        return
    if pattern.workload.has_private_data:
        raise Incompatible(
            f"{type(task).__name__}.train_sampler cannot be used with differential privacy, whose guarantee holds only "
            f"for Weft's own sampling. {FOR_CLIENTS}"
        )
    if pattern.workload.has_remote_data:
        raise no_global_batch_error(task)


def check_no_sampler(task: Task) -> None:
    """Reject the hook in a site's own task, which the server may not have."""
    if find_hook(task, "train_sampler") is not None:
        raise no_global_batch_error(task)


def no_global_batch_error(task: Task) -> Incompatible:
    return Incompatible(
        f"{type(task).__name__}.train_sampler chooses global batches, but in federated training each client samples "
        f"its own examples. {FOR_CLIENTS}"
    )


def probe_sampler(task: Task, data: Data, pattern: Pattern, config: Config, has_sampler: bool) -> Config:
    """Return ``config`` with the ``sampling`` and the batch size of the task's sampler, and describe it in ``data``."""
    config = msgspec.structs.replace(config, sampling=None)  # a resumed run must measure what a new one would
    source = None
    if has_sampler:
        source = TaskSampler(task, data.train, config, config.total_steps(data.num_train))
    if source is None or source.sampler is None:
        available = len(data.first or ()) if data.num_train is None else data.num_train
        if available < config.batch:
            raise ConfigError(
                f"Batch size {config.batch} is larger than the training set of {available} examples. Use at most "
                f"--batch {available}."
            )
        return config

    check_settings(source, data, pattern, config)
    with source.own_generators():
        source.begin(0)
        batches = read_batches(source, MAX_INDICES)
        sizes = list(map(len, batches))
        epoch_steps = measure_epochs(source, config, sum(sizes))
    if not epoch_steps and config.steps is None:
        raise ConfigError(
            f"{source.name} has no length and did not end within {len(sizes):,} batches, so epochs={config.epochs} "
            "cannot be converted to steps. Use --steps, or give the sampler a __len__."
        )

    max_size = max(sizes)
    full_sizes = sizes[:-1] or sizes
    batch = round(statistics.fmean(full_sizes)) if source.yields_batches else config.batch
    local_batches = pattern.workload.num_local_batches(config.workers)
    if batch < local_batches:
        raise ConfigError(
            f"The batches of {source.name} have {batch} example(s) on average, but each is divided into "
            f"{local_batches} local batches. Yield larger batches, or use fewer workers."
        )
    batches = sorted((each for each in batches if len(each) >= min(batch, max_size)), key=len)
    data.sampled.extend(batches[:: math.ceil(len(batches) / MAX_BATCHES)])
    length = f"{format_range(epoch_steps)} per epoch" if epoch_steps else "in epochs of unknown length"
    data.notes.append(f"{source.name} chooses batches of {format_range(sizes)} examples, {length}.")
    sampling = Sampling(batch=batch, epoch_steps=epoch_steps)
    return msgspec.structs.replace(config, batch=batch, sampling=sampling)


def check_settings(source: TaskSampler, data: Data, pattern: Pattern, config: Config) -> None:
    if pattern.workload.forms_own_batches:
        raise no_global_batch_error(source.task)
    if data.first is not None or "training" in data.indexes:
        kind = "a Shards dataset" if data.first is None else "a stream"
        raise Incompatible(
            f"{source.name} chooses examples by index, but the training set is {kind}, which is read sequentially. Use "
            "a map-style dataset, or remove train_sampler."
        )
    if config.partition != "shuffle":
        raise Incompatible(
            f"Partition {config.partition!r} gives each worker its own examples, but {source.name} chooses each batch "
            "from all of them. Remove --partition."
        )


def measure_epochs(source: TaskSampler, config: Config, num_read: int) -> list[int]:
    """Return the steps of the first epochs as far as they are known, after ``num_read`` indices of the first one.

    Counting comes before ``__len__``, which is often only an estimate for a token budget.
    """
    steps = count_epoch(source) or source.declared_steps()
    if not steps and config.steps is None:
        read_batches(source, MAX_REPEATS * len(source.dataset), keep=False)
        steps = count_epoch(source)
    if not steps:
        return []

    # The other probes need the dataset as it is, and a sampler may pass the epoch on to it.
    epoch_steps = [steps]
    if source.is_from_torch or any(map(has_set_epoch, parts_of(source.dataset, set()))):
        return epoch_steps
    with suppress(Exception):  # a later epoch may need what training computes
        for epoch in range(1, min(MAX_EPOCHS, MAX_INDICES // num_read)):
            if epoch >= (config.epochs or math.inf) or source.step >= (config.steps or math.inf):
                break
            source.begin(epoch)
            read_batches(source, MAX_INDICES, keep=False)
            if source.queue:
                break
            epoch_steps.append(count_epoch(source))
    return epoch_steps if len(set(epoch_steps)) > 1 else [steps]


def read_batches(source: TaskSampler, max_indices: int, keep: bool = True) -> list[Indices]:
    batches = []
    while source.queue and max_indices > 0:
        indices = source.take().indices
        max_indices -= len(indices)
        if keep:
            batches.append(indices)
    return batches


def count_epoch(source: TaskSampler) -> int:
    """Return the number of batches in the current epoch, or 0 if its end has not been read."""
    return source.step - source.first_step + len(source.queue) if source.unread is None else 0


def format_range(values: list[int]) -> str:
    return " to ".join(f"{value:,}" for value in sorted({min(values), max(values)}))


def adopt_sampling(config: Config, data: DataFacts, requested_batch: int) -> Config:
    """Return the run's config with the preflight's findings. ``requested_batch`` is the user's --batch, or 0."""
    sampling = data.sampling
    if sampling is None:
        return msgspec.structs.replace(config, sampling=None)
    is_stored = config.sampling is not None and requested_batch == config.sampling.batch
    if requested_batch not in (0, sampling.batch) and not is_stored:
        raise ConfigError(
            f"--batch {requested_batch} cannot be applied, because train_sampler returns a batch sampler, whose "
            f"batches have about {sampling.batch} examples. Remove --batch, and make the size an option of the task."
        )
    return msgspec.structs.replace(config, batch=sampling.batch, sampling=sampling)
