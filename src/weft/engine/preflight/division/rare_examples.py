"""The search for examples that may count differently in the loss, such as those of a rare class."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset, TensorDataset

from weft.data.partition import Indices
from weft.engine.feed.batches import targets_of
from weft.engine.model.batch_placement import tensors_in
from weft.engine.preflight.trial_batches import LoadBatch, spread_indices
from weft.utils.arithmetic import ceil_div

MAX_VALUES = 10_000_000  # the most values to scan
#: Limits on the search in a dataset without targets: batch size and total examples.
SCAN_BATCH_SIZE = 32
MAX_EXAMPLES = 1024


def rare_and_common(hints: list[tuple[torch.Tensor, Indices]]) -> Iterator[tuple[int, int]]:
    """Yield an example of the rarest kind and one of the most common kind, for each hint that has several kinds.

    A hint is a tensor of targets or masks, with the dataset index of each row. The kind of an example is its scalar
    target, or else its number of padding entries, which are those that equal the tensor's minimum (-100 or False).
    """
    for tensor, indices in hints:
        values = tensor.reshape(len(tensor), -1)
        kinds = values[:, 0] if values.shape[1] == 1 else (values == values.min()).sum(1)
        _, first, counts = np.unique(kinds.cpu().double().numpy(), return_index=True, return_counts=True)
        if len(first) > 1:
            by_count = indices[first[np.argsort(counts, kind="stable")]]
            yield int(by_count[0]), int(by_count[-1])


def scan_weight_hints(batch: LoadBatch, examples: int) -> list[tuple[torch.Tensor, Indices]]:
    """Collect targets and masks by loading batches, for datasets that do not expose them.

    Return (tensor, example indices) pairs. See ``weight_hints``.
    """
    hints_by_batch: list[list[torch.Tensor]] = []
    num_values = 0
    chosen = spread_indices(examples, min(examples, MAX_EXAMPLES))
    for indices in np.array_split(chosen, ceil_div(len(chosen), SCAN_BATCH_SIZE)):
        tensors = [t for _, t in tensors_in(batch(indices))]
        of_each = [
            t for t in tensors if t.dim() and len(t) == len(indices) and t.numel() <= MAX_VALUES // SCAN_BATCH_SIZE
        ]
        hints_by_batch.append([t for t in of_each if is_weight_hint(t)])
        num_values += sum(t.numel() for t in tensors)
        if num_values > MAX_VALUES or not hints_by_batch[-1]:
            break
    alike = [parts for parts in zip(*hints_by_batch) if len({part.shape[1:] for part in parts}) == 1]
    return [(torch.cat(parts), chosen) for parts in alike]


def weight_hints(dataset: Any) -> list[tuple[torch.Tensor, Indices]]:
    """Return the dataset's targets and masks, which may determine how much each example counts in the loss.

    Each comes with the example indices of its rows, which are an even sample if the dataset is large.
    """
    subsets = []
    while isinstance(dataset, Subset):
        subsets.append(dataset.indices)
        dataset = dataset.dataset
    hints = []
    columns = dataset.tensors if type(dataset) is TensorDataset else [targets_of(dataset)]
    for values in columns:
        if values is None or not is_weight_hint(tensor := torch.as_tensor(values)):
            continue
        count = len(subsets[0] if subsets else tensor)
        stride = max(1, ceil_div(count * tensor.shape[1:].numel(), MAX_VALUES))
        indices = np.arange(0, count, stride)
        rows = indices
        for subset in subsets:
            if isinstance(subset, range):
                rows = subset.start + subset.step * rows
            else:
                rows = torch.as_tensor(subset)[rows].cpu().numpy()
        hints.append((tensor[rows], indices))
    return hints


def is_weight_hint(values: torch.Tensor) -> bool:
    """Return True if ``values`` looks like targets or a mask.

    That is the case if each example has either a single value or an array that is not floating-point.
    """
    return values.dim() == 1 or (values.dim() > 1 and not values.is_floating_point()) or values.shape[1:].numel() == 1
