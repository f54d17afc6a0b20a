"""Support for optimizers whose ``train`` and ``eval`` methods switch the weights, as schedule-free ones do."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


def has_modes(optimizer: Any) -> bool:
    return callable(getattr(optimizer, "train", None)) and callable(getattr(optimizer, "eval", None))


@contextmanager
def evaluation_weights(optimizer: Any) -> Iterator[None]:
    """Put an optimizer that has modes in eval mode, and restore the exact training weights on exit.

    Switching back and forth rounds the weights, so the result would otherwise depend on when a run saves or evaluates.
    """
    if not has_modes(optimizer):
        yield
        return
    params = [p for group in optimizer.param_groups for p in group["params"]]
    copies = [p.detach().to("cpu", copy=True) for p in params]
    optimizer.eval()
    try:
        yield
    finally:
        optimizer.train()
        for p, copy in zip(params, copies, strict=True):
            p.data.copy_(copy)
