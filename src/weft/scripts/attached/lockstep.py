"""Detects workers that take different paths through a script.

Before each collective, the workers exchange a few bytes that identify the call they are about to make. If the calls
differ and the pattern cannot resolve the difference, all workers raise an error that shows each worker's source line.
Without this check, they would time out or reduce unrelated tensors.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Sequence
from enum import Enum
from typing import NamedTuple

import torch
from torch import Tensor

from weft.comm.link import Link, all_gather_object, name_ranks
from weft.errors import Mismatch
from weft.scripts.hints import DECIDE_TOGETHER, line_of_script


class Call(Enum):
    PREPARE = "calls run.prepare"
    EPOCH = "starts iterating a loader"
    BATCH = "asks for the next batch"
    SPLIT = "calls run.split"
    FORWARD = "calls the model"
    BACKWARD = "calls backward"
    PARTS = "exchanges shards of the model or its gradients"
    STEP = "steps the optimizer"
    AVERAGE = "averages the models"
    SYNC = "calls run.sync, or has reached the end of a loader"
    WHOLE = "asks for the full model"
    WEIGH = "calls run.weigh"
    COUNT = "shares the denominator of its loss"
    COUNTS = "shares the denominators of its loss"
    ROWS = "calls weft.gather or a SyncBatchNorm"
    MEAN = "calls run.mean"
    SUM = "calls run.sum"
    ANY = "calls run.any"
    GATHER = "calls run.gather"
    BARRIER = "waits for the others"
    SAVE = "calls run.save"
    LOAD = "calls run.load"
    EXIT = "has reached the end of the script"


CALLS = list(Call)
CPU = torch.device("cpu")


class Position(NamedTuple):
    """The point that a worker has reached in the script.

    Attributes:
        call: The call that the worker is about to make.
        steps: The number of optimizer steps so far.
        batches: The number of batches so far.
        detail: A value to share with the other workers, such as a checksum or a weight.
    """

    call: Call
    steps: int
    batches: int
    detail: float


class Lockstep:
    def __init__(self, link: Link) -> None:
        self.use(link)
        self.steps = self.batches = 0
        #: True while this worker is in a batch that another has skipped. It exchanges nothing until the next batch.
        self.skipping = False
        #: Takes all positions and performs any operation that other workers are waiting for. Returns True if this
        #: worker's call may proceed, and False to exchange positions again.
        self.reconcile: Callable[[Sequence[Position]], bool] = self.require_same_call

    def use(self, link: Link, device: torch.device = CPU) -> None:
        """Exchange positions over ``link`` from now on, for a model on ``device``. All workers must call this."""
        self.link = link
        self.device = device
        #: Waits until no other thread uses the link. A hook or a checkpointed function can call Weft during backward.
        self.wait_for_link: Callable[[], None] = lambda: None
        with torch.device("cpu"), torch.inference_mode(False):  # the script may have changed both defaults
            self._buffer = link.allocate(link.world * len(Position._fields), torch.float64)
        self._rows = self._buffer.numpy().reshape(link.world, -1)

    def agree(self, call: Call, detail: float = 0.0) -> list[float]:
        """Announce ``call`` to the other workers, wait until it may proceed, and return each worker's ``detail``.

        While this worker is skipping a step, only its own ``detail`` is returned. Raises Mismatch if the workers
        diverge.
        """
        if self.link.world == 1 or self.skipping:
            return [detail]
        while True:
            positions = self._exchange(call, detail)
            if any(each.call in (Call.COUNT, Call.COUNTS) for each in positions):
                self._gather_counts(positions, [])
            elif self.reconcile(positions):
                return [each.detail for each in positions]

    def share_counts(self, counts: Sequence[float | Tensor]) -> Sequence[Tensor]:
        """Return all workers' values of each count, or nothing if they have different numbers of counts.

        A worker that makes another call contributes zeros and then repeats that call, because its loss may lack a
        term for which it has no labels. Counts on a GPU stay there, so that the host does not wait for them.
        """
        if len(counts) == 1 and getattr(counts[0], "is_cpu", True):  # this one needs no second exchange
            positions = self._exchange(Call.COUNT, float(counts[0]))
        else:
            positions = self._exchange(Call.COUNTS, len(counts))
        return self._gather_counts(positions, counts)

    def _gather_counts(self, positions: Sequence[Position], own: Sequence[float | Tensor]) -> Sequence[Tensor]:
        lengths = {int(each.detail) for each in positions if each.call is Call.COUNTS}
        if not lengths:
            counts = [each.detail if each.call is Call.COUNT else 0.0 for each in positions]
            return [torch.tensor(counts, dtype=torch.float64, device=CPU)]
        lengths |= {1 for each in positions if each.call is Call.COUNT}
        if len(lengths) > 1:
            return []
        table = torch.zeros(lengths.pop(), self.link.world, dtype=torch.float64, device=self.device)
        for row, count in zip(table, own):
            row[self.link.rank].fill_(count)
        self.link.all_reduce([table])
        return table.unbind()

    def _exchange(self, call: Call, detail: float) -> list[Position]:
        self.wait_for_link()
        rows = self._rows
        rows.fill(0.0)
        rows[self.link.rank] = CALLS.index(call), self.steps, self.batches, detail
        self.link.all_reduce([self._buffer])
        return [Position(CALLS[int(k)], int(steps), int(batches), x) for k, steps, batches, x in rows.tolist()]

    def require_same_call(self, positions: Sequence[Position], remedy: str = DECIDE_TOGETHER) -> bool:
        """Return True if all workers are about to make the same call, and raise Mismatch otherwise."""
        if len({each.call for each in positions}) == 1:
            return True
        lines = all_gather_object(self.link, line_of_script(traceback.extract_stack(sys._getframe())))
        ranks_by_call: dict[str, list[int]] = {}
        for rank, (each, line) in enumerate(zip(positions, lines, strict=True)):
            location = f" ({line})" if line else ""
            ranks_by_call.setdefault(each.call.value + location, []).append(rank)
        clauses = []
        for call, ranks in ranks_by_call.items():
            prefix = "each of " if len(ranks) > 1 else ""
            clauses.append(f"{prefix}{name_ranks(ranks)} {call}")
        calls = "; ".join(clauses)
        steps = positions[0].steps
        plural = "" if steps == 1 else "s"
        raise Mismatch(
            f"The workers reached different points in the script after {steps} step{plural}: {calls}. {remedy}"
        )
