"""What Weft knows about the streams of Hugging Face ``datasets`` and WebDataset.

The lists name the stages for which a shortcut is known to be safe. Any other stage, including one that a newer version
of a library adds, is read in the slower way that is always correct.
"""

from __future__ import annotations

import concurrent.futures
import copy
import random
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

from torch.utils.data import ChainDataset

from weft.data.seeding import key_int
from weft.internals.integrations import HUGGING_FACE_STREAMS, WEBDATASET

EPOCH_STRIDE = 1_000_003  # more than the passes that a repeated pipeline makes in one epoch

#: Hugging Face's stages that treat each example or batch by itself.
HUGGING_FACE_PLAIN = {
    "ExamplesIterable",
    "ArrowExamplesIterable",
    "RebatchedArrowExamplesIterable",
    "FormattedExamplesIterable",
    "SelectColumnsIterable",
    "MappedExamplesIterable",
    "FilteredExamplesIterable",
    "VerticallyConcatenatedMultiSourcesExamplesIterable",
}
HUGGING_FACE_SLICES = {"SkipExamplesIterable", "TakeExamplesIterable"}
#: Those whose state_dict holds their position.
HUGGING_FACE_RESUMABLE = HUGGING_FACE_PLAIN | HUGGING_FACE_SLICES | {"RepeatExamplesIterable"}
#: Those that yield the same examples if they are applied to each shard, unless one of these options is set.
HUGGING_FACE_DIVISIBLE = HUGGING_FACE_PLAIN | {"BufferShuffledExamplesIterable", "InterleavedShardsExamplesIterable"}
HUGGING_FACE_INDIVISIBLE_OPTIONS = ("with_indices", "drop_last_batch", "is_batch_accumulate_arrow_table_function")

#: The same for WebDataset, without leading underscores.
WEBDATASET_DIVISIBLE = set(
    """
    SimpleShardList single_node_only split_by_node split_by_worker check_empty StreamingOpen FileCache url_opener
    tar_file_expander group_by_keys tarfile_samples cached_tarfile_samples shuffle detshuffle decode xdecode map
    map_dict map_tuple to_tuple select rsample rename rename_keys extract_keys associate info log_keys batched unbatched
    unlisted
    """.split()  # noqa: SIM905
)


def is_hugging_face(dataset: Any) -> bool:
    return isinstance(dataset, getattr(sys.modules.get("datasets"), "IterableDataset", ()))


def is_webdataset(dataset: Any) -> bool:
    return "webdataset" in sys.modules and isinstance(dataset, sys.modules["webdataset"].DataPipeline)


def length_of(dataset: Any) -> int | None:
    try:
        return len(dataset)
    except (TypeError, NotImplementedError):  # no __len__, or a torch wrapper around a dataset without one
        return None


def name_of(dataset: Any) -> str:
    return type(dataset).__name__


def stream_of(dataset: Any, epoch: int, shard: int | None, seed: int) -> Any:
    """Return the stream, or one shard of it, set up for ``epoch``."""
    if shard is not None and not is_webdataset(dataset):
        dataset = dataset.shard(dataset.num_shards, shard)
    elif "webdataset" in sys.modules:
        dataset = seeded_webdataset(dataset, epoch, shard, seed)
    if is_hugging_face(dataset):
        dataset.load_state_dict({})  # it would start every pass from the state that was last loaded
    if hasattr(dataset, "set_epoch"):
        dataset.set_epoch(epoch)
    return dataset


# -- Dividing and resuming


def count_shards(dataset: Any) -> int:
    """Return the number of shards that can be read separately, or 0 if the stream has none."""
    if is_hugging_face(dataset):
        HUGGING_FACE_STREAMS.require()
    if not is_webdataset(dataset):
        return getattr(dataset, "num_shards", 0) if hasattr(dataset, "shard") else 0
    source = dataset.pipeline[0]
    is_plain = isinstance(source, sys.modules["webdataset"].SimpleShardList) and dataset.repetitions == 1
    return len(source.urls) if is_plain else 0


def indivisible_stage(dataset: Any) -> str:
    """Return the name of a stage that may yield other examples if it is applied to each shard, or "".

    The user's own class promises that there is none by defining ``shard``.
    """
    if is_webdataset(dataset):
        for stage in dataset.pipeline:
            function = getattr(stage, "f", stage)
            name = getattr(function, "__name__", name_of(function)).lstrip("_")
            if name not in WEBDATASET_DIVISIBLE or not function.__module__.startswith("webdataset."):
                return str(name)
            if name == "batched" and not all([*stage.args[2:], stage.kw.get("partial", True)]):
                return "batched(partial=False)"
    for stage in hugging_face_stages(dataset):
        if name_of(stage) not in HUGGING_FACE_DIVISIBLE:
            return name_of(stage)
        for option in HUGGING_FACE_INDIVISIBLE_OPTIONS:
            if getattr(stage, option, False):
                return f"{name_of(stage)}({option}=True)"
    return ""


def may_have_exact_state(dataset: Any) -> bool:
    """Return False for a Hugging Face stream with a stage whose state is not known to be complete."""
    return all(name_of(stage) in HUGGING_FACE_RESUMABLE for stage in hugging_face_stages(dataset))


def hugging_face_stages(dataset: Any) -> list[Any]:
    """Return the parts of a Hugging Face stream, or none for another stream."""
    if not is_hugging_face(dataset):
        return []
    HUGGING_FACE_STREAMS.require()
    stages = [dataset._ex_iterable]
    for stage in stages:
        stages += getattr(stage, "ex_iterables", [])
        if hasattr(stage, "ex_iterable"):
            stages.append(stage.ex_iterable)
    if dataset._distributed:
        stages.append(dataset._distributed)
    return stages


# -- Making a stream repeatable


class InlineExecutor(concurrent.futures.Executor):
    """An executor that runs each call at once."""

    def __init__(self, *args: Any, **options: Any) -> None:
        pass

    def submit(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> concurrent.futures.Future[Any]:
        future = concurrent.futures.Future[Any]()
        future.set_result(function(*args, **options))
        return future


@contextmanager
def without_prefetching() -> Iterator[None]:
    """Keep Hugging Face's shuffle and interleave from reading ahead in threads.

    Those threads would run the earlier stages, and draw from the global generators in any order.
    """
    variables = getattr(sys.modules.get("datasets.iterable_dataset"), "__dict__", {})
    if variables.get("concurrent") is not concurrent:  # this version has no threads, or they are already off
        yield
        return
    futures = vars(concurrent.futures) | {"ThreadPoolExecutor": InlineExecutor}
    variables["concurrent"] = SimpleNamespace(futures=SimpleNamespace(**futures))
    try:
        yield
    finally:
        variables["concurrent"] = concurrent


def seeded_webdataset(dataset: Any, epoch: int, shard: int | None, seed: int) -> Any:
    """Copy a WebDataset pipeline or a mix of them, so that it neither splits itself by rank nor samples by the clock.

    Any other stream is returned unchanged.
    """
    wds = sys.modules["webdataset"]
    if type(dataset) in (wds.RandomMix, wds.RoundRobin, ChainDataset):
        result = copy.copy(dataset)
        result.datasets = [
            seeded_webdataset(part, epoch, None, key_int(seed, number)) for number, part in enumerate(dataset.datasets)
        ]
        return result
    if not is_webdataset(dataset):
        return dataset

    WEBDATASET.require()
    dropped = [wds.single_node_only, wds.split_by_node, wds.split_by_worker]
    if shard is not None:
        dropped.append(wds.compat.check_empty)
    stages = [stage for stage in dataset.pipeline if stage not in dropped]
    result = copy.copy(dataset)

    # Some stages number their passes. If each pass selects other examples, the epochs must not share numbers.
    result.pipeline = stages[1:]
    is_selective = indivisible_stage(result) or getattr(stages[0], "nshards", sys.maxsize) < sys.maxsize
    if is_selective and dataset.repetitions != 1:
        epoch *= min(dataset.repetitions, EPOCH_STRIDE)
    result.pipeline = [seeded_stage(stage, epoch, seed + number) for number, stage in enumerate(stages)]
    if shard is not None:
        result.pipeline[0].urls = [result.pipeline[0].urls[shard]]
    return result


def seeded_stage(stage: Any, epoch: int, seed: int) -> Any:
    wds = sys.modules["webdataset"]
    stage = seeded_webdataset(copy.copy(stage), epoch, None, key_int(seed, "nested"))
    function = getattr(stage, "f", None)
    if isinstance(stage, wds.detshuffle):
        stage.epoch += epoch
    elif isinstance(stage, wds.ResampledShards):
        stage.epoch += epoch
        if not stage.deterministic:
            stage.deterministic = True
            stage.seed = seed
        if stage.worker_seed is wds.utils.pytorch_worker_seed:
            stage.worker_seed = lambda: 0  # as on rank 0
    elif isinstance(stage, wds.MultiShardSample):
        stage.set_epoch(seed)
    elif function is wds.shardlists.resampled_:
        stage.f = partial(resample, random.Random(seed))
    elif function is wds.filters._shuffle and stage.kw.get("seed") is stage.kw.get("rng") is None:
        stage.kw = stage.kw | {"rng": random.Random(seed)}  # a seed would give each repetition the same order
    return stage


def resample(generator: random.Random, source: Iterable[Any], n: int = sys.maxsize) -> Iterator[Any]:
    """Do what ``webdataset.resampled`` does, which takes no seed."""
    items = list(source)
    for _ in range(n):
        yield generator.choice(items)
