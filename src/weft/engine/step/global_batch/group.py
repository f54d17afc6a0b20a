"""The workers that compute one global batch together. All of them run every pass, even without examples."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor

from weft.comm.link import Link
from weft.engine.facts import GlobalBatchFacts
from weft.engine.step.global_batch.gather import BATCH_NORM, all_gather_rows, explaining_mismatch, gathering
from weft.errors import TaskError


class BatchGroup:
    """Serves ``weft.gather`` and ``SyncBatchNorm`` during a pass.

    Args:
        links: One link for each axis along which the global batch is divided, innermost first.
        prepare: Is called before each collective on these links.
    """

    def __init__(
        self, facts: GlobalBatchFacts, links: Sequence[Link], prepare: Callable[[], None] = lambda: None
    ) -> None:
        self.prepare = prepare
        self.links = [link for link in links if link.world > 1]
        self.gathers = facts.gathers and bool(self.links)
        self.communicates = facts.is_used and bool(self.links)

    def computing(self, has_rows: bool) -> AbstractContextManager[None]:
        """Return the context for a forward or backward pass of a batch, which is a filler unless ``has_rows``."""
        return self._serving(has_rows) if self.communicates else nullcontext()

    @contextmanager
    def _serving(self, has_rows: bool) -> Iterator[None]:
        function = partial(all_gather_rows, self.links, self.prepare, has_rows)
        with gathering(function, BATCH_NORM), gathering(function) if self.gathers else nullcontext():
            yield


@contextmanager
def checking_gathers(facts: GlobalBatchFacts) -> Iterator[None]:
    """Provide the context for a whole run, in which a call that the preflight has not seen is an error."""

    def reject(tensor: Tensor) -> Tensor:
        raise TaskError(
            "The task calls weft.gather now, but did not call it in its first step or evaluation, so the run is not "
            "set up for it. Call it in every step, and multiply its term by 0 until it is needed."
        )

    with (
        gathering(reject if facts.is_divided and not facts.gathers else None),
        explaining_mismatch() if facts.is_used else nullcontext(),
    ):
        yield


def zero_nan_gradients(loss: Tensor) -> None:
    """Make a backward pass with weight 0 add nothing, although the ``loss`` of a batch without targets may be 0 / 0.

    The pass must still run, because it carries the gradients of the other workers' losses.
    """

    def without_nan(gradients: Sequence[Tensor | None], _: Any) -> tuple[Tensor | None, ...]:
        return tuple(each if each is None else torch.nan_to_num(each) for each in gradients)

    pending = [loss.grad_fn]
    seen = set()
    while pending:
        node = pending.pop()
        if node is not None and node not in seen and node.next_functions:
            seen.add(node)
            node.register_hook(without_nan)
            pending += [each for each, _ in node.next_functions]
