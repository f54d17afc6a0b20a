"""Loading of a site's task and data."""

from __future__ import annotations

from typing import Any, NamedTuple

from weft.config import Config, TaskRef
from weft.data.schema import Schema
from weft.data.seeding import key_int
from weft.data.shards import Reader, Shards, scanned_schemas
from weft.engine.feed.batches import check_map_style
from weft.engine.feed.validation_sets import (
    map_sets,
    read_streams,
)
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.model.devices import choose_device
from weft.engine.model.task_device import assign_device
from weft.errors import DataError
from weft.job.task_loading import load_task, mark_private
from weft.sites.site_file import SiteFile
from weft.task import Task


class SiteData(NamedTuple):
    task: Task
    train: Any
    test: Any  # one dataset, a dict of named ones, or None
    schemas: list[Schema | None]  # of the tables that were read


def load_site_data(ref: TaskRef, seed: int, file: SiteFile) -> SiteData:
    """Load the task and its map-style datasets. Raise DataError if the site has too few examples."""
    task = load_task(ref)
    mark_private(task)
    assign_device(task, choose_device(Config(task=ref, pattern="federated", device=file.device)).device)
    seed_everything(key_int(seed, "data"))
    train: Any
    test: Any
    with scanned_schemas() as schemas:
        try:
            train, test = task.data()
        except OSError as error:
            raise DataError(f"{ref.name}.data cannot read the site's data: {error}. Check task_options.") from error
        if isinstance(train, Shards):
            train = Reader(train, train.scan()).for_random_access()
        test = map_sets(lambda _, each: Reader(each, each.scan()) if isinstance(each, Shards) else each, test)
    examples = check_map_style(train, "training", task)
    if examples < file.min_examples:
        raise DataError(
            f"The site has {examples} training examples, but its file sets min_examples={file.min_examples}."
        )
    return SiteData(task, train, read_streams(test, seed), schemas)
