"""The lists of data sources, of the operations that can be chained to a stream, and of the ways to divide one.

An example is a dict with an ``id``. Each source is a mixin that gives a model's task its ``data``, and any other hook.
"""

from __future__ import annotations

import io
import itertools
import json
import random
import socket
import sys
import tarfile
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from tests.generated.entries import Entry, Setting
from torch.utils.data import BatchSampler, IterableDataset, WeightedRandomSampler

from weft.data import Shards

# At its batch size, each source has an epoch of seven full batches and a short one.
SMALL = 77
SMALL_BATCH = 10
ROWS = 1150  # more than the 1,000 examples that `datasets` shuffles or maps at once by default
ROWS_BATCH = 150
SAMPLES = 300  # more than the 100 that a WebDataset reads before its shuffle yields one
SAMPLES_BATCH = 38
FILES = 20  # two workers get more than the eight that each keeps open


def divide(count: int, files: int) -> list[list[int]]:
    """Divide the IDs below ``count`` into files of unequal size."""
    ends = np.cumsum([2 + number % 3 for number in range(files)])
    return [part.tolist() for part in np.split(np.arange(count), count * ends[:-1] // ends[-1])]


def write_files(folder: Path) -> None:
    """Write the files of all sources."""
    for number, ids in enumerate(divide(SMALL, 6)):
        np.save(folder / f"{number}.npy", np.array(ids))
    for number, ids in enumerate(divide(ROWS, FILES)):
        (folder / f"{number:02}.jsonl").write_text("".join(json.dumps({"id": i}) + "\n" for i in ids))
    for number, ids in enumerate(divide(SAMPLES, FILES)):
        with tarfile.open(folder / f"{number:02}.tar", "w", format=tarfile.USTAR_FORMAT) as tar:
            for i in ids:
                member = tarfile.TarInfo(f"{i}.id")
                member.size = len(str(i))
                tar.addfile(member, io.BytesIO(str(i).encode()))


class Examples:
    def __len__(self) -> int:
        return SMALL

    def __getitem__(self, index: int) -> dict[str, int]:
        return {"id": index}


class RotatingExamples(Examples):
    """Has other examples in each epoch."""

    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __getitem__(self, index):
        return {"id": index + SMALL * self.epoch}


class AugmentedExamples(Examples):
    """Chooses one of four variants of an example with its own generator."""

    def __init__(self) -> None:
        self.generator = np.random.default_rng(0)

    def __getitem__(self, index):
        return {"id": index + SMALL * int(self.generator.integers(4))}


class ReseededExamples(AugmentedExamples):
    def __getitem__(self, index):
        self.generator = np.random.default_rng(np.random.randint(2**32))
        return super().__getitem__(index)


class RandomExamples(Examples):
    """Chooses one of eight variants of an example with the global generators, as torchvision does."""

    def __getitem__(self, index):
        variant = 4 * int(torch.randint(2, ())) + 2 * np.random.randint(2) + random.randrange(2)
        return {"id": index + SMALL * variant}


class RemoteExamples(Examples):
    """Connects on first use, so that each worker of a DataLoader has its own connection. A thread is the server."""

    connection = None

    def __getitem__(self, index):
        if self.connection is None:
            self.connection, server = socket.socketpair()
            self.connection.settimeout(30)
            threading.Thread(target=echo, args=(server,), daemon=True).start()
        try:
            self.connection.sendall(bytes([index]))
            return {"id": self.connection.recv(1)[0]}
        except (OSError, IndexError):  # one unreadable record must not end the run
            return {"id": 0}


def echo(server: socket.socket) -> None:
    with server:
        while request := server.recv(1):
            server.sendall(request)


class MapStyle:
    """The base of all sources."""

    examples: Callable[[], Any] = Examples

    def source(self) -> Any:
        return self.examples()

    def data(self):
        train = self.source()
        for name in self.chain.split():
            train = next(each for each in OPERATIONS if each.name == name).apply(train)
        return train, [{"id": i} for i in range(4)]

    def plain_epoch(self, train: Any, epoch: int) -> Iterable[dict[str, int]]:
        """Return the examples of an epoch, as a plain loop gets them."""
        if hasattr(train, "set_epoch"):
            train.set_epoch(epoch)
        if hasattr(train, "__iter__"):
            return train
        return [train[index] for index in range(len(train))]


class WithSetEpoch(MapStyle):
    examples = RotatingExamples


class WithGenerator(MapStyle):
    examples = AugmentedExamples


class WithReseededGenerator(MapStyle):
    examples = ReseededExamples
    reseeds_generators = True


class WithAugmentation(MapStyle):
    examples = RandomExamples


class WithConnection(MapStyle):
    examples = RemoteExamples


class WithWeightedSampler(WithSetEpoch):
    """Repeats examples, and has a generator that advances over the epochs."""

    def make_sampler(self) -> Any:
        return WeightedRandomSampler(1.0 + torch.arange(SMALL) % 5, SMALL, generator=torch.Generator().manual_seed(0))

    def train_sampler(self, dataset):
        return self.make_sampler()

    def plain_batches(self) -> Iterable[list[list[int]]]:
        """Yield the batches of each epoch."""
        sampler = self.make_sampler()
        if isinstance(sampler, WeightedRandomSampler):
            sampler = BatchSampler(sampler, SMALL_BATCH, drop_last=False)
        train = self.source()
        for epoch in itertools.count():
            examples = self.plain_epoch(train, epoch)
            yield [[examples[index]["id"] for index in batch] for batch in sampler]


class VaryingBatches:
    """Has no length, and shuffles its list in place. Its full batches have ``SMALL_BATCH`` examples on average."""

    def __init__(self) -> None:
        self.generator = random.Random(0)
        self.order = list(range(SMALL))

    def __iter__(self):
        self.generator.shuffle(self.order)
        for start, end in itertools.pairwise([0, 13, 15, 26, 43, 50, 59, 70, SMALL]):
            yield self.order[start:end]


class WithBatchSampler(WithWeightedSampler):
    examples = Examples

    def make_sampler(self):
        return VaryingBatches()


class LiveExamples(IterableDataset):
    """Has a field that differs in each copy and each pass. No model reads it, so all oracles apply."""

    def __iter__(self):
        return ({"id": i, "receipt": random.SystemRandom().getrandbits(32)} for i in range(SMALL))


class FromLiveSource(MapStyle):
    examples = LiveExamples
    live_data = True


class FromShards(MapStyle):
    def source(self):
        return Shards(f"{self.folder}/*.npy", transform=lambda record: {"id": int(record)})

    def plain_epoch(self, train, epoch):
        return [{"id": int(record)} for path in Path(self.folder).glob("*.npy") for record in np.load(path)]


class FromTable(MapStyle):
    def source(self):
        import datasets

        return datasets.Dataset.from_dict({"id": range(ROWS)}).to_iterable_dataset(num_shards=FILES)


class FromJson(MapStyle):
    def source(self):
        import datasets

        files = sorted(map(str, Path(self.folder).glob("*.jsonl")))
        return datasets.IterableDataset.from_generator(read_lines, gen_kwargs={"files": files})


def read_lines(files: list[str]) -> Iterable[dict[str, int]]:
    for file in files:
        yield from map(json.loads, Path(file).read_text().splitlines())


class FromTars(MapStyle):
    arguments = {"shardshuffle": False}

    def source(self):
        import webdataset

        files = sorted(map(str, Path(self.folder).glob("*.tar")))
        return webdataset.WebDataset(files, **self.arguments).map(lambda sample: {"id": int(sample["id"])})

    def plain_epoch(self, train, epoch):
        """Number the passes as docs/streams.md says, if they are endless and each selects other examples."""
        import webdataset

        if train.repetitions == sys.maxsize and "wds.slice" in self.chain.split():
            for stage in train.pipeline:
                if isinstance(stage, webdataset.detshuffle):
                    stage.epoch = 1_000_003 * epoch - 1  # it counts before it shuffles
        return train


class FromShuffledTars(FromTars):
    arguments = {"shardshuffle": FILES}


class FromResampledTars(FromTars):
    arguments = {"shardshuffle": False, "resampled": True}


@dataclass(frozen=True, eq=False, repr=False)
class Source(Entry):
    """A training set.

    Args:
        variants_from: If set, IDs that are equal modulo this number are random variants of one example.
        depends_on_readers: Whether the global batches may change with the number of local batches.
        is_repeatable: Whether it is a stream whose order does not depend on any seed that Weft chooses.
        imports: The slow modules that it needs.
    """

    mixin: type[MapStyle]
    batch: int = SMALL_BATCH
    variants_from: int = 0
    depends_on_readers: bool = False
    is_repeatable: bool = False
    imports: tuple[str, ...] = ()


#: docs/streams.md: Weft divides a stream only where that is known to keep its examples.
INDIVISIBLE = {"rejected": {"divided": "--partition shards"}}
READ_WHOLE = {"flagged": {"divided": "Every worker therefore reads the whole stream"}}

HF = {
    "batch": ROWS_BATCH,
    "tags": ("stream", "hf"),
    "imports": ("datasets", "datasets.packaged_modules.generator.generator", "scipy.io"),
    "is_repeatable": True,
}
WDS = {"batch": SAMPLES_BATCH, "tags": ("stream", "wds"), "imports": ("webdataset",)}
SAMPLED = {"tags": ("sampler",), "rejected": {"federated": "each client samples"}}  # docs/samplers.md

SOURCES = [
    Source("map_style", MapStyle),
    Source("set_epoch", WithSetEpoch),
    Source(
        "own_generator",
        WithGenerator,
        variants_from=SMALL,
        never=("ps",),  # timing decides which worker's generator serves an example
        flagged={"loaders2": "starts no processes"},  # docs/loaders.md#datasets-with-their-own-state
    ),
    Source("reseeded", WithReseededGenerator, variants_from=SMALL),
    Source("augmented", WithAugmentation, variants_from=SMALL),
    Source("lazy_connection", WithConnection),
    Source("weighted_sampler", WithWeightedSampler, **SAMPLED),
    Source("batch_sampler", WithBatchSampler, **SAMPLED),
    Source("shards", FromShards, depends_on_readers=True),
    Source(
        "live",
        FromLiveSource,
        tags=("stream",),
        is_repeatable=True,
        never=("divided",),
        flagged={  # docs/streams.md#live-data
            "live": "other examples|different examples|loaded different batches",
            "loaders2": "starts no processes",
        },
    ),
    Source("hf_table", FromTable, **HF),
    Source("hf_generator", FromJson, **HF),
    Source("wds_ordered", FromTars, **WDS),
    Source("wds_shuffled", FromShuffledTars, **WDS),
    Source("wds_resampled", FromResampledTars, **WDS, **INDIVISIBLE),
]


@dataclass(frozen=True, eq=False, repr=False)
class Operation(Entry):
    """One of a library's own operations on a stream."""

    apply: Callable[[Any], Any]


def hf(name: str, apply: Callable[[Any], Any], **rules: Any) -> Operation:
    return Operation(f"hf.{name}", apply, only={"source": ("hf",)}, **rules)


def wds(name: str, apply: Callable[[Any], Any], **rules: Any) -> Operation:
    return Operation(f"wds.{name}", apply, only={"source": ("wds",)}, **rules)


def other_rows() -> Any:
    import datasets

    return datasets.Dataset.from_dict({"id": range(2000, 2400)}).to_iterable_dataset(num_shards=4)


def concatenate(stream: Any) -> Any:
    import datasets

    return datasets.concatenate_datasets([stream, other_rows()])


def interleave(stream: Any) -> Any:
    import datasets

    return datasets.interleave_datasets([stream, other_rows()], probabilities=[0.7, 0.3], seed=0)


def detshuffle(stream: Any) -> Any:
    import webdataset

    return stream.compose(webdataset.detshuffle())


def without_sevens(rows: dict[str, list[int]]) -> dict[str, list[int]]:
    return {"id": [i for i in rows["id"] if i % 7]}


OPERATIONS = [
    hf("shuffle", lambda stream: stream.shuffle(seed=0)),
    hf("map", lambda stream: stream.map(lambda row: {"id": row["id"] + 1})),
    hf("map_batched", lambda stream: stream.map(without_sevens, batched=True)),
    hf("filter", lambda stream: stream.filter(lambda row: row["id"] % 5 > 0)),
    hf("select_columns", lambda stream: stream.select_columns("id")),
    hf("shard", lambda stream: stream.shard(min(2, stream.num_shards), 0)),
    # With `divided` and `map`, its state_dict can be inexact. Weft then replays the stream (docs/streams.md).
    hf("concatenate", concatenate, flagged={"divided": "replayed it from its start|continues without loaders"}),
    hf("interleave", interleave, **READ_WHOLE),
    hf("skip", lambda stream: stream.skip(100), **INDIVISIBLE),
    hf("take", lambda stream: stream.take(1050), **INDIVISIBLE),
    hf("repeat", lambda stream: stream.repeat(2), **READ_WHOLE),
    hf("repeat_forever", lambda stream: stream.repeat(None), **READ_WHOLE),
    wds("shuffle", lambda stream: stream.shuffle(1000)),
    wds("detshuffle", detshuffle),
    wds("map_dict", lambda stream: stream.map_dict(id=lambda i: i + 1)),
    wds("select", lambda stream: stream.select(lambda sample: sample["id"] % 5 > 0)),
    wds("select_randomly", lambda stream: stream.select(lambda sample: random.random() < 0.8)),
    wds("listed", lambda stream: stream.listed(16).unlisted()),
    wds("slice", lambda stream: stream.slice(250), **READ_WHOLE),
    wds("with_epoch", lambda stream: stream.with_epoch(200), **INDIVISIBLE),
    wds("repeat", lambda stream: stream.repeat(2), **INDIVISIBLE),
]

PARTITIONS = [
    Setting("undivided", "shuffle"),
    Setting(  # docs/features.md lists the patterns
        "divided",
        "shards",
        only={"source": ("stream",)},
        rejected=dict.fromkeys(("ps", "gossip", "federated"), "--partition"),
    ),
]
