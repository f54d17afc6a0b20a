"""Chains of the operations of Hugging Face ``datasets`` and WebDataset, restored at many positions and divided."""

from __future__ import annotations

import random
from itertools import count, islice
from types import SimpleNamespace

import pytest
import torch
from tests.support.data.loading import SIZES, write_streams
from tests.support.reference import Regression

from weft.data.seeding import key_int
from weft.engine.facts import Casting, LoadingFacts, TaskFacts
from weft.engine.feed.batches import BatchLoader
from weft.engine.feed.loading.stream_feed import StreamFeed
from weft.engine.feed.loading.stream_libraries import count_shards, indivisible_stage, stream_of
from weft.engine.feed.loading.streams import StreamReader
from weft.engine.feed.stream_ties import tie_to_task
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.preflight.loading import probe_stream
from weft.resilience.checkpoint.state import decode, encode
from weft.verification import Verifier

pytestmark = pytest.mark.full

BATCH = 24
STEPS = 44


def coin(example):
    return random.random() < 0.6


def pairs(batch):
    return {"id": batch["id"][::2]}


def two_of_three():
    calls = count()
    return lambda example: next(calls) % 3


def library(name):
    return pytest.importorskip(name)


#: Each chain, and whether it is divided.
HUGGING_FACE = {
    "plain": (lambda rows: rows, True),
    "shuffle": (lambda rows: rows.shuffle(seed=1), True),
    "small shuffle, torch": (lambda rows: rows.shuffle(seed=1, buffer_size=64).with_format("torch"), True),
    "map, filter": (lambda rows: rows.map(dict).filter(lambda row: row["id"] % 3), True),
    "batched map": (lambda rows: rows.map(dict, batched=True, batch_size=50), True),
    "rename": (lambda rows: rows.rename_column("id", "x").rename_column("x", "id").select_columns("id"), True),
    "cast": (lambda rows: rows.cast_column("id", library("datasets").Value("int32")).with_format("numpy"), True),
    "shard": (lambda rows: rows.shard(2, 1), True),
    "concatenate": (lambda rows: library("datasets").concatenate_datasets([rows, rows.shard(4, 0)]), True),
    "indices": (lambda rows: rows.filter(lambda row, index: index % 5, with_indices=True), False),
    "dropped batch": (lambda rows: rows.map(pairs, batched=True, batch_size=30, drop_last_batch=True), False),
    "batch": (lambda rows: rows.batch(2, drop_last_batch=True).map(lambda row: {"id": row["id"][0]}), False),
    "skip, take": (lambda rows: rows.skip(30).take(300), False),
    "repeat": (lambda rows: rows.repeat(2), False),
    "endless": (lambda rows: rows.shuffle(seed=1, buffer_size=100).repeat(None), False),
    "interleave": (lambda rows: library("datasets").interleave_datasets([rows, rows.skip(9)], [0.3, 0.7], 0), False),
    "random filter": (lambda rows: rows.filter(coin), None),
    "random filter, shuffle": (lambda rows: rows.filter(coin).shuffle(seed=1, buffer_size=64), None),
    "stateful filter": (lambda rows: rows.filter(two_of_three()), None),
}


def opened(urls, **options):
    options = {"shardshuffle": False} | options
    return library("webdataset").WebDataset(urls, **options).decode().map(lambda sample: {"id": sample["cls"]})


def resampling_stage(urls):
    wds = library("webdataset")
    stages = [wds.SimpleShardList(urls), wds.resampled(6), wds.tarfile_to_samples(), wds.decode()]
    return wds.DataPipeline(*stages, wds.rename(id="cls"))


WEBDATASET = {
    "shuffles": (lambda urls: opened(urls, shardshuffle=8).shuffle(1000), True),
    "detshuffle": (lambda urls: opened(urls, shardshuffle=8, detshuffle=True, seed=3), True),
    "batched": (lambda urls: opened(urls).batched(10).unbatched().with_length(7, silent=True), True),
    "full batches": (lambda urls: opened(urls).batched(10, partial=False).unbatched(), False),
    "slice": (lambda urls: opened(urls).slice(200), False),
    "own stage": (lambda urls: opened(urls).compose(lambda source: islice(source, 5, None)), False),
    "repeat": (lambda urls: opened(urls).shuffle(100).repeat(2), False),
    "resampled": (lambda urls: opened(urls, resampled=True).shuffle(100).with_epoch(300), False),
    "sliced repeat": (lambda urls: opened(urls).shuffle(100).slice(50).repeat(), False),
    "resampling stage": (resampling_stage, False),
    "mix": (
        lambda urls: library("webdataset").RandomMix([opened(urls, resampled=True), opened(urls).shuffle(9)]),
        False,
    ),
    "random select": (lambda urls: opened(urls).select(coin), None),
    "own generator": (lambda urls: opened(urls).shuffle(100, rng=random.Random(0)), None),
}


class Chain(Regression):
    def __init__(self, folder, name):
        self.folder = folder
        self.name = name

    def data(self):
        if self.name.startswith("wds "):
            return WEBDATASET[self.name[4:]][0](f"{self.folder}/{{0..7}}.tar"), None
        files = [f"{self.folder}/{number}.jsonl" for number in range(len(SIZES))]
        rows = library("datasets").load_dataset(
            "json", data_files=files, split="train", streaming=True, cache_dir=f"{self.folder}/cache"
        )
        return HUGGING_FACE[self.name][0](rows), None

    def collate(self, examples):
        return [int(example["id"]) for example in examples]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return write_streams(tmp_path_factory.mktemp("streams") / "data")


CHAINS = HUGGING_FACE | {f"wds {name}": row for name, row in WEBDATASET.items()}


@pytest.mark.parametrize("name", CHAINS)
def test_a_restored_stream_continues_like_the_undisturbed_one(folder, name):
    task = Chain(folder, name)
    config = SimpleNamespace(seed=0, partition="shuffle", deadline_s=60, steps=STEPS)
    facts = SimpleNamespace(loading=LoadingFacts(**probe_stream(task, name, config)), task=TaskFacts())
    outcomes = set()

    def new_feed():
        verifier = Verifier(lambda kind, outcome, **values: outcomes.add(outcome))
        ctx = SimpleNamespace(task=task, config=config, facts=facts, resume=None, verifier=verifier)
        seed_everything(key_int(0, "data"))
        batches = BatchLoader(None, task, torch.device("cpu"), Casting())
        reader = StreamReader(task.data()[0], 0, BATCH, ctx=ctx)
        tie_to_task(reader, ctx)
        return StreamFeed(reader, BATCH, 0, 1, batches)

    undisturbed = new_feed()
    expected = [undisturbed.batch(undisturbed.next().indices) for _ in range(STEPS)]
    feed = new_feed()
    for step in range(STEPS):
        if step in (1, 3, 7, 13, 18, 19, 20, 31):
            position = feed.state_dict()
            state = decode(*encode("stream", feed.stream_state()))
            feed = new_feed()
            feed.load_state_dict(position)
            feed.load_stream_state(state)
        assert feed.batch(feed.next().indices) == expected[step], step
    assert "checked" in outcomes
    assert "differed" not in outcomes
    assert ("repaired" in outcomes) == (name == "stateful filter")


@pytest.mark.parametrize("name", [name for name, (_, is_divided) in CHAINS.items() if is_divided is not None])
def test_a_stream_is_divided_only_if_that_keeps_its_examples(folder, name):
    stream, _ = Chain(folder, name).data()
    shards = 0 if indivisible_stage(stream) else count_shards(stream)
    assert bool(shards) == CHAINS[name][1]
    if shards:
        divided = [int(row["id"]) for shard in range(shards) for row in stream_of(stream, 0, shard, 0)]
        assert sorted(divided) == sorted(int(row["id"]) for row in stream)


def resampled(urls, is_deterministic):
    wds = library("webdataset")
    shards = wds.ResampledShards(urls, nshards=6, deterministic=is_deterministic)
    return wds.DataPipeline(shards, wds.map(lambda shard: {"id": shard["url"]}))


SELECTIONS = {
    "shuffle": lambda urls: opened(urls).shuffle(100).slice(6),
    "detshuffle": lambda urls: opened(urls).compose(library("webdataset").detshuffle(100)).slice(6),
    "resampled": lambda urls: resampled(urls, False),
    "deterministic": lambda urls: resampled(urls, True),
}


@pytest.mark.parametrize("repetitions", [3, -1])
@pytest.mark.parametrize("name", SELECTIONS)
def test_each_repetition_in_each_epoch_selects_other_examples(folder, name, repetitions):
    stream = SELECTIONS[name](f"{folder}/{{0..7}}.tar").repeat(repetitions)
    passes = set()
    for epoch in range(2):
        ids = [row["id"] for row in islice(stream_of(stream, epoch, None, key_int(epoch)), 18)]
        passes.update(tuple(ids[start : start + 6]) for start in (0, 6, 12))
    assert len(passes) == 6
