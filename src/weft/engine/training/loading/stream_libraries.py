"""What Weft knows about the streams of Hugging Face ``datasets`` and WebDataset."""

from __future__ import annotations

import copy
import sys
from typing import Any

from weft.internals.integrations import HUGGING_FACE_STREAMS, WEBDATASET


def is_hugging_face(dataset: Any) -> bool:
    return isinstance(dataset, getattr(sys.modules.get("datasets"), "IterableDataset", ()))


def stream_of(dataset: Any, epoch: int, shard: int | None, seed: int) -> Any:
    """Return the stream, or one shard of it, set up for ``epoch``."""
    if is_webdataset(dataset):
        dataset = seeded_webdataset(dataset, epoch, shard, seed)
    elif shard is not None:
        dataset = dataset.shard(dataset.num_shards, shard)
    if hasattr(dataset, "set_epoch"):
        dataset.set_epoch(epoch)
    return dataset


def count_shards(dataset: Any) -> int:
    """Return the number of shards that can be read separately, or 0 if the stream has none."""
    if isinstance(dataset, getattr(sys.modules.get("datasets"), "IterableDataset", ())):
        HUGGING_FACE_STREAMS.require()
    if not is_webdataset(dataset):
        return getattr(dataset, "num_shards", 0) if hasattr(dataset, "shard") else 0
    source = dataset.pipeline[0]
    is_plain = isinstance(source, sys.modules["webdataset"].SimpleShardList) and dataset.repetitions == 1
    return len(source.urls) if is_plain else 0


def is_webdataset(dataset: Any) -> bool:
    return "webdataset" in sys.modules and isinstance(dataset, sys.modules["webdataset"].DataPipeline)


def seeded_webdataset(dataset: Any, epoch: int, shard: int | None, seed: int) -> Any:
    """Copy a WebDataset pipeline, so that it neither splits itself by rank nor shuffles by the clock."""
    WEBDATASET.require()
    wds = sys.modules["webdataset"]
    dropped = [wds.single_node_only, wds.split_by_node, wds.split_by_worker]
    if shard is not None:
        dropped.append(wds.compat.check_empty)
    result = copy.copy(dataset)
    result.pipeline = [copy.copy(stage) for stage in dataset.pipeline if stage not in dropped]
    for number, stage in enumerate(result.pipeline):
        if isinstance(stage, wds.detshuffle):
            stage.epoch += epoch
        elif getattr(stage, "f", None) is wds.filters._shuffle and stage.kw.get("seed") is stage.kw.get("rng") is None:
            stage.kw = stage.kw | {"seed": seed + number}
    if shard is not None:
        result.pipeline[0].urls = [result.pipeline[0].urls[shard]]
    return result


def length_of(dataset: Any) -> int | None:
    try:
        return len(dataset)
    except (TypeError, NotImplementedError):  # no __len__, or a torch wrapper around a dataset without one
        return None


def name_of(dataset: Any) -> str:
    return type(dataset).__name__
