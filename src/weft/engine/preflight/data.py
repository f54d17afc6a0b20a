"""Loading and validation of a task's datasets in the preflight."""

from __future__ import annotations

import pkgutil
from collections.abc import Mapping
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import psutil
from torch.utils.data import IterableDataset

from weft.config import Config
from weft.data.partition import DIVIDED, Indices
from weft.data.partition import parse as parse_partitioner
from weft.data.sampler import has_computed_order
from weft.data.shard_sampler import ShardSampler
from weft.data.shards import MB, Index, Shards, scanned_schemas
from weft.data.train_test_overlap import count_leaked
from weft.engine.facts import FamilyFacts, LoadingFacts
from weft.engine.feed.batches import check_map_style, groups_of
from weft.engine.feed.data_feed import as_indexable
from weft.engine.feed.loading.stream_libraries import (
    HUGGING_FACE_SLICES,
    count_shards,
    hugging_face_stages,
    indivisible_stage,
    length_of,
    name_of,
    stream_of,
)
from weft.engine.feed.validation_sets import (
    check_sets,
    has_names,
    index_key,
    open_shards,
    read_streams,
    sets_of,
)
from weft.engine.inspection.object_parts import has_state_dict
from weft.engine.pattern import Pattern
from weft.engine.task_setup import call_data
from weft.errors import ConfigError, DataError, Incompatible, TaskError
from weft.task import Task
from weft.task_support.progress import LENGTH_FIELDS, read_fields

ASSIGNMENT_BYTES = 24  # the least memory per example while the examples are assigned to their owners
INFERRED_TYPES = (
    "A table's types are inferred from its records, so one record can change how the others are read. Differential "
    "privacy does not cover that. Declare the columns with Shards(..., schema=weft.data.Schema(...))."
)


class Data(NamedTuple):
    train: Any
    test: Any  # one dataset, a dict of named ones, or None
    num_train: int | None
    num_test: int  # in all validation sets
    first: list[Any] | None  # for a stream, the examples of the first global batch
    indexes: dict[str, Index]
    notes: list[str]
    owned: list[int]
    sampled: list[Indices]  # some global batches of the task's sampler, starting with one of typical size
    warnings: list[str] = []
    family: tuple[FamilyFacts, ...] = ()  # from a pattern that forms its own batches
    has_lone_examples: bool = False  # some of its batches would have only one example

    @property
    def validation_sets(self) -> dict[str, Any]:
        return sets_of(self.test)

    def some_indices(self, count: int) -> Indices:
        """Return the indices of up to ``count`` training examples that may be in one batch."""
        return self.sampled[0][:count] if self.sampled else np.arange(min(count, self.num_train or count))


def load_data(task: Task, pattern: Pattern, config: Config, known: Mapping[str, Index], is_spread: bool) -> Data:
    """Load and validate the task's datasets, and check that the run can divide them.

    Args:
        known: The shard indexes of a resumed run. The shards must still match them.
        is_spread: Whether the workers are on several hosts.
    """
    name = type(task).__name__
    with scanned_schemas() as read:
        pair = call_data(task, config.seed)
    check_data_call(task, pair)
    train, test = pair
    datasets = {"training": train} | {index_key(key): dataset for key, dataset in sets_of(test).items()}
    shards = {which: dataset for which, dataset in datasets.items() if isinstance(dataset, Shards)}
    warnings: list[str] = []  # the readers add to it during the trial step
    warn = warnings.append
    with scanned_schemas() as returned:
        indexes = {  # the copies of a file on several hosts have different modification times
            key: one.same(known[key], warn) if key in known else one.scan(warn, checksums=is_spread)
            for key, one in shards.items()
        }
    if pattern.workload.has_private_data and None in (*read, *returned):
        warn(INFERRED_TYPES)
    train = as_indexable(train, indexes.get("training"), warn)
    test = open_shards(test, indexes, warn)
    first: list[Any] | None = None
    if isinstance(train, IterableDataset):
        if pattern.workload.forms_own_batches:
            raise Incompatible(
                f"Pattern {pattern.name!r} reads each client's examples by index, but the training set of {name} is "
                "a stream. Use a dataset with len() and [i]."
            )
        num_train, first = check_stream(train, task, config)
    else:
        num_train = check_map_style(train, "training", task)
    test = read_streams(test, config.seed)
    sizes = check_sets(test, train, task)
    num_test = sum(sizes.values())
    at_least = num_train if num_train is not None else len(first or ())
    if at_least < config.workers:
        raise DataError(
            f"The training set has fewer examples ({at_least}) than there are workers ({config.workers}). Use at most "
            f"--workers {at_least}, or add examples."
        )
    data = Data(
        train,
        test,
        num_train,
        num_test,
        first,
        indexes,
        notes=[],
        owned=[],
        sampled=[],
        warnings=warnings,
    )
    data = prepare_partition(data, name, pattern, config)
    data = assign_examples(data, task, pattern, config)
    data.notes.extend(describe_shards(which, shards[which], index) for which, index in indexes.items())
    data.notes.extend(validation_notes(data, sizes, name, pattern))
    return data


def check_data_call(task: Task, pair: Any) -> None:
    """Raise TaskError if ``Task.data`` has read the run's length, or if its result is not a pair."""
    name = type(task).__name__
    if field := max(LENGTH_FIELDS & read_fields(task), default=""):
        raise TaskError(
            f"{name} reads progress.{field} before data() has returned, but the run's length depends on the data. "
            f"Keep self.progress itself, and read {field} where you use it."
        )
    if not (isinstance(pair, tuple | list) and len(pair) == 2):
        raise TaskError(
            f"{name}.data returned {type(pair).__name__}. Return two datasets, (training, validation). "
            "The second may also be a dict of named datasets, or None."
        )


def prepare_partition(data: Data, name: str, pattern: Pattern, config: Config) -> Data:
    """Check that ``--partition`` and ``--balance`` suit the training set. Open shards by index if needed."""
    partitioner = parse_partitioner(config.partition)
    streams = ""
    if "training" in data.indexes and pattern.workload.forms_own_batches:
        data = data._replace(train=data.train.for_random_access())
    elif "training" in data.indexes:
        streams = "a Shards dataset"
    elif data.first is not None:
        streams = "a stream"
    is_divided = data.first is not None and config.partition == DIVIDED
    if is_divided:
        check_divisible(data.train, config, pattern)
    elif streams and str(partitioner) != "shuffle":
        raise Incompatible(
            f"Partition {config.partition!r} assigns individual examples to workers, but the training set of {name} "
            f"is {streams}, which is read sequentially. Remove --partition. To keep related examples together, write "
            "each group to its own file."
        )
    if config.balance == "auto" and "training" in data.indexes:
        raise Incompatible(
            "--balance auto gives faster workers more of each batch, but each worker reads only its own shards of "
            f"{name}'s training set. Remove --balance."
        )
    return data


def assign_examples(data: Data, task: Task, pattern: Pattern, config: Config, min_batch: int = 1) -> Data:
    """Try assigning the examples to their owners, and add how many each one has.

    Args:
        min_batch: The fewest examples that the task accepts in a batch.
    """
    if pattern.workload.forms_own_batches:
        check_assignable(len(data.train), f"Pattern {pattern.name!r}", "Use a subset of the data, or another pattern.")
        assigned: Data = pkgutil.resolve_name(pattern.workload.assignment)(data, task, pattern, config, min_batch)
        return assigned
    if "training" in data.indexes:
        owned = ShardSampler(data.indexes["training"], config.batch, 0, config.workers, config.seed).owned()
        return data._replace(owned=owned)
    partitioner = parse_partitioner(config.partition)
    is_divided = data.first is not None and config.partition == DIVIDED
    if partitioner.fixed and not is_divided and not has_computed_order(len(data.train), partitioner):
        check_assignable(len(data.train), f"Partition {config.partition!r}", "Remove --partition, or use 'random'.")
        partitioner.owners(data.num_train or 0, config.workers, config.seed, *groups_of(data.train, task, partitioner))
    return data


def validation_notes(data: Data, sizes: Mapping[str, int], name: str, pattern: Pattern) -> list[str]:
    """Return the plan's notes on the validation sets, which have the given ``sizes``."""
    notes = []
    if has_names(data.test):
        listed = ", ".join(f"{key} ({size:,})" for key, size in sizes.items())
        notes.append(f"Validation sets: {listed}. The metric loss is {next(iter(sizes))}/loss.")
    if leaked := sum(count_leaked(data.train, dataset) for dataset in sets_of(data.test).values()):
        count = "Some" if pattern.workload.has_private_data else leaked
        notes.append(
            f"{count} of {data.num_test} validation examples are also in the training set, so the metrics partly "
            f"measure memorization. Split the data before copying examples, and drop duplicates ({name}.data)."
        )
    return notes


def check_assignable(num_examples: int, subject: str, remedy: str) -> None:
    """Raise DataError if this host cannot hold the owner of every example."""
    needed = num_examples * ASSIGNMENT_BYTES
    memory = psutil.virtual_memory().total
    if needed > memory:
        raise DataError(
            f"{subject} stores the owner of each of the {num_examples:,} training examples, which takes at least "
            f"{needed / 1e9:,.1f} GB per worker, but this host has {memory / 1e9:,.1f} GB. {remedy}"
        )


def check_stream(dataset: Any, task: Task, config: Config) -> tuple[int | None, list[Any]]:
    """Validate a stream. Return its length, or None if it has none, and the examples of its first global batch."""
    subject = f"{type(task).__name__}.data: the training stream {name_of(dataset)}"
    length = length_of(dataset)
    if length is None and config.steps is None:
        raise ConfigError(
            f"{subject} has no length, so epochs={config.epochs} cannot be converted to steps. Use --steps, or give "
            "the stream a __len__ that returns the number of examples per epoch."
        )
    first = list(islice(stream_of(dataset, 0, None, config.seed), config.batch))
    if not first:
        raise DataError(f"{subject} yields no examples. Check what its __iter__ reads.")
    if length is not None and len(first) < min(length, config.batch):
        noun = "example" if len(first) == 1 else "examples"
        raise DataError(
            f"{subject} ended after {len(first)} {noun}, but its __len__ is {length}. Make "
            "__len__ match the number of examples. If the stream shards itself by worker, remove that sharding: Weft "
            "splits the examples, so every worker must see all of them."
        )
    return length, first


def describe_shards(which: str, shards: Shards, index: Index) -> str:
    name = "Training set" if which == "training" else f"Validation set {which.partition('/')[2]}".rstrip()
    unpacked = ""
    if index.unpack_bytes:
        unpacked = f" It unpacks and mixes about {index.unpack_bytes / MB:,g} MB of files at a time (unpack_mb)."
    return (
        f"{name}: {len(index.files)} file(s), {len(index.shards())} shard(s). Each worker opens only those it "
        f"reads, and buffers and shuffles up to {shards.buffer_bytes / MB:.3g} MB at a time.{unpacked}"
    )


def check_divisible(stream: Any, config: Config, pattern: Pattern) -> None:
    name = name_of(stream)
    shards = count_shards(stream)
    readers = pattern.workload.num_local_batches(config.workers)
    if shards < readers:
        raise DataError(
            f"--partition {DIVIDED} needs a shard for each of {readers} workers, but {name} has {shards}. Use more "
            "files or fewer workers. A stream must be a WebDataset with a list of files, or have num_shards and "
            "shard(num_shards, index)."
        )
    if config.steps is None:
        raise ConfigError(
            f"With --partition {DIVIDED}, the number of steps in an epoch is not known in advance. Use --steps."
        )
    if any(name_of(stage) in HUGGING_FACE_SLICES for stage in hugging_face_stages(stream)):
        raise Incompatible(
            f"--partition {DIVIDED} does not support skip() and take(), which would select other examples when they "
            "are applied to each shard. Select files, or use filter()."
        )


def describe_stream(stream: Any, config: Config, loading: LoadingFacts) -> str:
    is_divided = config.partition == DIVIDED and not indivisible_stage(stream)
    read = "that every worker reads in full, keeping its part of each batch"
    if is_divided:
        read = f"of {count_shards(stream)} shards, which are divided among the workers"
    resumed = f"A resumed run replays {'the open shards' if is_divided else 'it'} up to the saved position"
    if loading.replays_epochs and not is_divided:
        resumed = "A resumed run replays all of its epochs so far, because each pass depends on the earlier ones"
    elif loading.replays_stream:
        resumed += ", because its state_dict is not exact, as with a shuffle buffer"
    elif has_state_dict(stream):
        resumed = "Its state_dict is saved"
    return f"Training set: a stream {read}. {resumed}."
