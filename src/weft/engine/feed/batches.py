"""Builds batches from a task's datasets, and validates the datasets and the value that the loss returns."""

from __future__ import annotations

import copy
from collections import UserDict
from collections.abc import Mapping
from operator import itemgetter
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.data import DataLoader, TensorDataset, default_collate

from weft.data.partition import Indices, Partitioner
from weft.data.shards import Reader
from weft.engine.facts import Casting
from weft.engine.feed.host_counts import call_num_examples
from weft.engine.inspection.fingerprints import shallow_fingerprint
from weft.engine.model.batch_placement import BatchPlacer, item_name, tensors_in
from weft.errors import TaskError, WeftError
from weft.task import Task
from weft.task_support.batch_size import EXAMPLE_COUNT_ATTR

SPARE_BATCH_SIZE = 2  # examples in a spare batch; BatchNorm cannot normalize a single one


class BatchCollator:
    """A loader that fetches examples by index and collates them as the task specifies."""

    def __init__(self, dataset: Any, task: Task) -> None:
        self.dataset = dataset
        self.collate = task.collate or collate
        #: Whether a batch can be read at once, without creating an object per record.
        self.whole = isinstance(dataset, Reader) and dataset.shards.transform is None and task.collate is None
        if isinstance(dataset, Reader) and dataset.shards.batch_transform is not None and task.collate is not None:
            raise TaskError(
                f"{type(task).__name__} defines collate and its Shards have a batch_transform, but only one of them "
                "can build the batch. Remove one."
            )

    def load(self, indices: Indices) -> Any:
        if self.whole:
            transform = self.dataset.shards.batch_transform
            records = self.dataset.records(indices)
            return as_tensors(records if transform is None else transform(records))
        return self.collate(self.fetch(indices))

    def examples(self, indices: Indices) -> list[Any]:
        """Fetch the examples at ``indices`` without collating them."""
        return self.fetch(indices)

    def collated(self, examples: list[Any], indices: Indices) -> Any:
        """Return the batch of ``examples``, which were fetched from ``indices``."""
        return self.load(indices) if self.whole else self.collate(examples)

    def fetch(self, indices: Indices) -> list[Any]:
        examples: list[Any] = []
        is_batched = hasattr(self.dataset, "__getitems__")
        try:
            if is_batched:
                return cast(list[Any], self.dataset.__getitems__(indices.tolist()))
            for index in indices.tolist():
                examples.append(self.dataset[index])  # noqa: PERF401  (the count identifies a failed example)
        except Exception as error:
            if is_batched and len(indices) > 1 and not isinstance(error, WeftError):
                for index in indices:  # raise the error of a single example, if there is one
                    BatchCollator.fetch(self, index[None])
            failed = indices.tolist() if is_batched else [index]
            error.add_note(f"This happened while loading {type(self.dataset).__name__}{failed}.")
            raise
        return examples


class BatchLoader(BatchCollator):
    """A loader that also moves each batch to the device and casts it."""

    def __init__(self, dataset: Any, task: Task, device: torch.device, casting: Casting) -> None:
        super().__init__(dataset, task)
        self.place = BatchPlacer(device, casting)
        self.tensors: list[Tensor] | None = None
        self._cast: list[tuple[Tensor, Any]] = []  # the originals of those that are copies, with their fingerprints
        if type(dataset) is TensorDataset and task.collate is None:
            # Plain indexing equals default_collate here and saves about 100 us. On a CPU, cast the data once up front.
            place = self.place.tensor if device.type == "cpu" else lambda t, name: t
            self.tensors = [place(t, item_name(k)) for k, t in enumerate(dataset.tensors)]
            self._sources = dataset.tensors
            self._cast = [
                (t, shallow_fingerprint(t)) for t, cast in zip(dataset.tensors, self.tensors) if t is not cast
            ]
        self.newest: Indices | None = None  # the indices of the latest batch
        self.epoch = 0  # for subclasses that key the random numbers

    def __call__(self, indices: Indices, loaded: Any = None) -> Any:
        """Return the batch on the device. ``loaded`` is the result of ``load(indices)``, if it is known."""
        self.newest = indices
        if self.tensors is not None and self._is_outdated():
            self.tensors = None
        if self.tensors is None:
            return self.place(self.load(indices) if loaded is None else loaded, len(indices))
        index = torch.from_numpy(indices)
        if self.place.device.type != "cpu":  # the dataset may be on the GPU too
            return self.place([torch.index_select(t, 0, index.to(t.device)) for t in self.tensors], len(indices))
        batch = [torch.index_select(t, 0, index) for t in self.tensors]
        tag = (len(indices), False)
        for tensor in batch:
            setattr(tensor, EXAMPLE_COUNT_ATTR, tag)
        return batch

    def _is_outdated(self) -> bool:
        """Return True if training has replaced the dataset's tensors, or has written to one that was cast."""
        is_replaced = self.dataset.tensors is not self._sources
        return is_replaced or any(shallow_fingerprint(tensor) != known for tensor, known in self._cast)

    def of(self, examples: list[Any], indices: Indices | None = None) -> Any:
        """Return the batch of examples from a stream. ``indices`` are their positions in it."""
        return self.place(self.collate(examples), len(examples))

    def rows_of(self, batch: Any, rows: Indices) -> Any:
        """Return a copy of some rows of a batch for which ``has_rows`` is true."""
        if isinstance(batch, UserDict):  # as transformers' collators return
            part = copy.copy(batch)
            part.data = tree_map(itemgetter(rows), batch.data)
        else:
            part = tree_map(itemgetter(rows), batch)
        return self.place(part, len(rows))

    def missing(self, batch: Any) -> str:
        """Return an error text that says where ``batch`` contains NaN and how to fix it, or "" if it has no NaN.

        ``batch`` must be the most recently loaded batch.
        """
        names_with_nan = (name for name, t in tensors_in(batch) if t.is_floating_point() and t.isnan().any())
        if (name := next(names_with_nan, None)) is None:
            return ""
        if (
            isinstance(self.dataset, Reader)
            and self.newest is not None
            and (advice := self.dataset.missing(self.newest))
        ):
            return (
                f"{advice}. Fill in missing values when you create the examples (np.nan_to_num), or drop those records."
            )
        where = f" (in {name!r})" if name else ""
        return (
            f"the batch contains NaN{where}. Fill in missing values when you create the examples, or drop those "
            "examples."
        )


def has_rows(batch: Any, count: int) -> bool:
    """Return True if ``batch`` consists of tensors with one row for each of its ``count`` examples."""
    leaves = tree_leaves(batch.data if isinstance(batch, UserDict) else batch)
    if not all(isinstance(leaf, Tensor) and not leaf.is_nested and leaf.shape[:1] == (count,) for leaf in leaves):
        return False
    positions = list(range(count))  # as targets or as a permutation, they would point outside of a part
    return not any(leaf.dim() == 1 and sorted(leaf.tolist()) == positions for leaf in leaves)


def collate(examples: list[Any]) -> Any:
    """Call torch's ``default_collate``. Raise TaskError if the examples cannot be stacked."""
    try:
        return default_collate(examples)
    except (RuntimeError, TypeError, KeyError) as error:
        text = str(error).partition("\n")[0]
        raise TaskError(
            f"The examples cannot be collated into a batch ({text}). Give all examples the same keys and shapes, or "
            "define collate on the task:\n"
            "    def collate(self, examples):\n"
            "        return pad_sequence(examples, batch_first=True)  # turns a list of examples into a batch"
        ) from error


def as_tensors(batch: Any) -> Any:
    """Convert the NumPy arrays in ``batch`` to tensors that share their memory. Object arrays become lists."""
    if isinstance(batch, np.ndarray):
        return batch.tolist() if batch.dtype == object else torch.from_numpy(batch)
    if isinstance(batch, dict):
        return {name: as_tensors(value) for name, value in batch.items()}
    if type(batch) in (list, tuple):
        return type(batch)(as_tensors(value) for value in batch)
    return batch


def count_examples(task: Task, batch: Any) -> float:
    """Call ``task.num_examples`` and convert the result to a float, which can be sent to other processes."""
    count = call_num_examples(task, batch)
    try:
        return float(count)
    except (TypeError, ValueError, RuntimeError) as error:  # torch raises these for a tensor with several elements
        raise TaskError(
            f"{type(task).__name__}.num_examples returned {count!r}. Return one number, which is how many examples "
            "or tokens the loss of this batch is averaged over."
        ) from error


def check_loss(loss: Any, task: Task) -> None:
    if isinstance(loss, Tensor) and loss.requires_grad and loss.dim() == 0:
        return
    method = f"{type(task).__name__}.loss"
    if not isinstance(loss, Tensor):
        raise TaskError(
            f"{method} returned a value of type {type(loss).__name__}, not a tensor. Return the scalar mean loss of "
            "the batch."
        )
    if loss.dim() != 0:
        raise TaskError(f"{method} returned a tensor of shape {tuple(loss.shape)}, not a scalar. Return its .mean().")
    if not loss.is_floating_point():
        raise TaskError(f"{method} returned a tensor of dtype {loss.dtype}. Return a floating-point scalar.")
    raise TaskError(
        f"{method} returned a tensor that does not require gradients. Compute it from model(batch) without detach(), "
        "no_grad() or .item(), and leave at least one parameter unfrozen. If only some examples reach a trainable "
        "parameter, begin the training set with one of them."
    )


def differentiable_loss(loss: Tensor, model: nn.Module) -> Tensor:
    """Allow a backward pass from the loss of a micro-batch that has reached no trainable parameter.

    Such a batch adds nothing to the gradients, like one without images if only a vision tower is trained. If no batch
    could have a gradient, the loss is left for ``check_loss`` to reject.
    """
    is_constant = isinstance(loss, Tensor) and not loss.requires_grad and loss.is_floating_point()
    if is_constant and torch.is_grad_enabled() and any(p.requires_grad for p in model.parameters()):
        return loss.clone().requires_grad_()
    return loss


Groups = np.ndarray[Any, Any] | None


def groups_of(dataset: Any, task: Task, partitioner: Partitioner) -> tuple[Groups, Groups]:
    """Return the examples' labels and client keys. Either array is None if ``partitioner`` does not need it."""
    return (
        labels_of(dataset) if partitioner.needs_labels else None,
        keys_of(dataset, task) if partitioner.needs_keys else None,
    )


def keys_of(dataset: Any, task: Task) -> np.ndarray[Any, Any]:
    client_of = getattr(task, "client_of", None)
    if client_of is None:
        raise TaskError(
            f"This partition groups examples by key, but {type(task).__name__} provides no keys. Define:\n"
            "    def client_of(self, index):\n"
            "        return self.owners[index]  # the example's owner, as a string or number\n"
            "or use --partition random."
        )
    return np.asarray([client_of(i) for i in range(len(dataset))])


def targets_of(dataset: Any) -> Any:
    """Return ``dataset.targets`` or the last tensor of a TensorDataset. Return None if there are no targets."""
    targets = getattr(dataset, "targets", None)
    if targets is None and isinstance(dataset, TensorDataset) and len(dataset.tensors) > 1:
        targets = dataset.tensors[-1]
    return targets


def labels_of(dataset: Any) -> np.ndarray[Any, Any]:
    if (targets := targets_of(dataset)) is None:
        raise TaskError(
            "This partition groups examples by label, but the training set exposes no labels. Give it a `targets` "
            "attribute (one integer per example), or use --partition random."
        )
    return np.asarray(targets.cpu() if isinstance(targets, Tensor) else targets)


def table_advice(dataset: Any) -> str:
    """Return advice if ``dataset`` is a DataFrame, Series or dict that cannot be indexed by position, or ""."""
    kind = type(dataset).__name__
    if hasattr(dataset, "iloc"):  # pandas
        if not hasattr(dataset, "columns"):
            return f"is a pandas {kind}, whose [i] looks up by label, not by position. Pass its .tolist()."
        return (
            f"is a pandas {kind}, whose [i] is a column, not a row. Pass its rows: table.to_dict('records') for "
            "examples that are dicts by column name, or TensorDataset(torch.tensor(table[features].to_numpy()), "
            "torch.tensor(table[target].to_numpy()))."
        )
    if hasattr(dataset, "to_dicts") and hasattr(dataset, "columns"):  # polars
        return f"is a polars {kind}, whose [i] is another table. Pass its rows: table.to_dicts()."
    if isinstance(dataset, Mapping) and len(dataset) and 0 not in dataset:
        keys = ", ".join(map(repr, list(dataset)[:3]))
        return (
            f"is a {kind} keyed by name ({keys}), but examples are read by index. Pass a list of examples, or a "
            "TensorDataset of its tensors."
        )
    return ""


def check_map_style(dataset: Any, which: str, task: Task) -> int:
    """Return the length of a map-style dataset. Raise TaskError if ``dataset`` is not one, or is empty."""
    method = f"{type(task).__name__}.data"
    if isinstance(dataset, DataLoader):
        raise TaskError(
            f"{method}: the {which} set is a DataLoader, but Weft builds the batches itself, so that it can divide and "
            "resume them. Return the datasets:\n"
            "  - return DataLoader(train_set, ...), DataLoader(validation_set, ...)\n"
            "  + return train_set, validation_set\n"
            "--batch replaces batch_size, --loaders replaces num_workers, and the task's collate replaces collate_fn."
        )
    if not hasattr(dataset, "__len__") or not hasattr(dataset, "__getitem__"):
        raise TaskError(
            f"{method}: the {which} set has the unsupported type {type(dataset).__name__}. Return a map-style dataset "
            "(with __len__ and __getitem__), an IterableDataset or weft.data.Shards."
        )
    if advice := table_advice(getattr(dataset, "dataset", dataset)):  # unwrap a Subset
        raise TaskError(f"{method}: the {which} set {advice}")
    n = len(dataset)
    if n == 0:
        raise TaskError(f"{method}: the {which} set has no examples.")
    return n
