"""A worker's gradients for one shard, and their validation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from weft.comm.send_buffers import Bytes
from weft.engine.gradients.flat_buffers import all_finite
from weft.errors import TaskError
from weft.patterns.parameter_server.tensor_layout import IndexedRows, ShardLayout, pieces_with_widths


@dataclass
class PushedGradient:
    """The gradients that a worker sent for one shard and one local batch.

    ``version`` is the parameter version that they were computed with. ``absent`` holds the indices of the parameter
    slices that have no gradient.
    """

    memory: Bytes
    version: int
    weight: float
    worker: int
    absent: frozenset[int] = frozenset()
    rows: Sequence[IndexedRows] = ()  # by table
    example_share: float | None = None  # replaces the weight for running buffers


def check_finite(layout: ShardLayout, pushed: PushedGradient, batch: int) -> None:
    given = [*layout.parameters(pushed.memory), *(some.values for some in pushed.rows)]
    if all_finite(given):
        return
    views = [*layout.views(pushed.memory)[0], *(some.values for some in pushed.rows)]
    names = [piece.name for piece, _ in pieces_with_widths(layout)]
    name = next(name for name, view in zip(names, views, strict=True) if not view.isfinite().all())
    raise TaskError(
        f"Worker {pushed.worker} pushed a non-finite gradient for parameter {name!r} at step {batch + 1}, although "
        "the loss was finite. The batch was not applied. Check the loss for sqrt, log, norm or division at 0, lower "
        "the learning rate, or call torch.autograd.set_detect_anomaly(True) in the task to find the operation."
    ).at_bad_step(batch + 1, pushed.worker)
