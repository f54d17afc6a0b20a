"""Detection of validation examples that also occur in the training set, which inflates validation metrics."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import TensorDataset

from weft.utils.arithmetic import ceil_div

MIN_ELEMENTS = 8  # minimum elements per example; smaller inputs may be equal by chance
MOST_BYTES = 64 << 20  # maximum bytes compared per dataset, which takes up to 0.5 s


def count_leaked(train: Any, test: Any) -> int:
    """Count the ``test`` examples whose inputs exactly match those of a training example.

    Large datasets are subsampled, so the count is a lower bound. Constant inputs are ignored. Returns 0 unless both
    datasets are ``TensorDataset`` with floating-point inputs, because equal tokens or categories do not indicate a
    leak.
    """
    inputs = [dataset.tensors[0] for dataset in (train, test) if type(dataset) is TensorDataset]
    if len(inputs) < 2 or any(not t.is_floating_point() or t[0].numel() < MIN_ELEMENTS for t in inputs):
        return 0
    trained, tested = (rows(t[:: ceil_div(t.nbytes, MOST_BYTES)]) for t in inputs)
    held_out = [row for row in tested if row is not None]
    leaked = set(held_out).intersection(trained)
    return sum(row in leaked for row in held_out)


def rows(examples: Tensor) -> Iterator[bytes | None]:
    """Yield the bytes of each example. Constant examples, such as blank images, yield None instead."""
    numbers = examples.detach().cpu().flatten(1).float().numpy()
    constant = (numbers == numbers[:, :1]).all(1)
    for row, says_nothing in zip(np.ascontiguousarray(numbers), constant, strict=True):
        yield None if says_nothing else row.tobytes()
