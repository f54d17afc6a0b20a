"""The second result of ``Task.data``, which is one validation set, a dict of named ones, or None."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from torch import Tensor

from weft.data.mirrors import Warn
from weft.data.shards import Index
from weft.engine.feed.batches import check_map_style
from weft.engine.feed.data_feed import as_indexable, read_validation_stream
from weft.errors import TaskError
from weft.task import Task

NAME = re.compile(r"[\w.+@-]+")  # options such as --keep-best give other characters a meaning


def has_names(validation: Any) -> bool:
    """Return True for a dict of datasets. A dict with integer keys is itself a dataset."""
    return isinstance(validation, Mapping) and 0 not in validation and isinstance(next(iter(validation), None), str)


def sets_of(validation: Any) -> dict[str, Any]:
    """Return the datasets by name. A single dataset has the name ""."""
    if validation is None:
        return {}
    return dict(validation) if has_names(validation) else {"": validation}


def first_set(validation: Any) -> Any:
    """Return the first dataset, or an empty one if there is none."""
    return next(iter(sets_of(validation).values()), ())


def map_sets(convert: Callable[[str, Any], Any], validation: Any) -> Any:
    """Replace each dataset with ``convert(name, dataset)``, and keep the form of ``validation``."""
    converted = {name: convert(name, dataset) for name, dataset in sets_of(validation).items()}
    return converted if has_names(validation) else converted.get("")


def index_key(name: str) -> str:
    """Return a validation set's key in ``DataFacts.indexes``."""
    return f"held-out/{name}" if name else "held-out"


def open_shards(validation: Any, indexes: Mapping[str, Index], warn: Warn) -> Any:
    return map_sets(lambda name, dataset: as_indexable(dataset, indexes.get(index_key(name)), warn), validation)


def read_streams(validation: Any, seed: int) -> Any:
    return map_sets(lambda _, dataset: read_validation_stream(dataset, seed), validation)


def check_sets(validation: Any, train: Any, task: Task) -> dict[str, int]:
    """Return the length of each dataset. Raise TaskError if one of them or its name is invalid."""
    method = f"{type(task).__name__}.data"
    named = validation if has_names(validation) else {}
    for name, dataset in named.items():
        if not (isinstance(name, str) and NAME.fullmatch(name)):
            raise TaskError(
                f"{method}: {name!r} cannot name a validation set, because it becomes part of its metrics' names. "
                "Use a string of letters, digits, underscores and hyphens."
            )
        if isinstance(dataset, Tensor | np.ndarray) and not isinstance(train, Tensor | np.ndarray):
            raise TaskError(
                f"{method}: the validation set is a dict of arrays keyed by name ({name!r}), but a dict must hold "
                "separate validation sets. If they are the columns of one set, pass a TensorDataset of them. If each "
                "is a set, pass list(array)."
            )
    return {
        name: check_map_style(dataset, f"{name!r} validation" if name else "validation", task)
        for name, dataset in sets_of(validation).items()
    }
