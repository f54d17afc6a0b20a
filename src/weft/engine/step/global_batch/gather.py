"""A differentiable all-gather of the rows of a global batch.

A step minimizes the weighted sum of the workers' losses, and each backward pass starts from its worker's weight. The
gradient of a row is therefore the sum of the gradients that all workers compute for it. This holds whether a loss is
the mean over the global batch or over its worker's own rows.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from weft.comm.link import Link
from weft.errors import Mismatch, TaskError

Gather = Callable[[Tensor], Tensor]

#: The callers that gather rows. A run may support one without the other.
TASK = "weft.gather"
BATCH_NORM = "SyncBatchNorm"

#: By thread, because in-process workers are threads.
_active: dict[tuple[str, int | None], Gather | None] = {}


def gather(tensor: Tensor) -> Tensor:
    """Return the rows of the whole global batch, in its order. Gradients flow back to the worker of each row.

    Call it from ``Task.loss`` or ``Task.evaluate``, equally often on all workers. The loss may be the mean over the
    global batch, or the mean over this worker's rows. Outside a run, the function returns its argument.

    Args:
        tensor: This worker's rows. Only the size of the first dimension may differ between workers.

    Returns:
        The tensors of all workers, concatenated along the first dimension.

    Raises:
        TaskError: If ``tensor`` has no rows, or if the workers' tensors cannot be concatenated.

    Example:
        def loss(self, model, batch):
            queries = weft.gather(model(batch["query"]))
            answers = weft.gather(model(batch["answer"]))
            return F.cross_entropy(queries @ answers.T, torch.arange(len(queries), device=self.device))
    """
    if not isinstance(tensor, Tensor) or tensor.dim() == 0:
        description = "a scalar" if isinstance(tensor, Tensor) else f"a value of type {type(tensor).__name__}"
        raise TaskError(
            f"weft.gather got {description}, which has no rows. Pass one tensor with at least one dimension."
        )
    return gather_for(TASK, tensor)


def gather_for(caller: str, tensor: Tensor) -> Tensor:
    run: Any = torch.compiler.disable(_run_active) if torch.compiler.is_compiling() else _run_active
    result: Tensor = run(caller, tensor)
    return result


def _run_active(caller: str, tensor: Tensor) -> Tensor:
    # On a GPU, autograd's own thread recomputes the checkpointed blocks of the main thread.
    of_main_thread = _active.get((caller, threading.main_thread().ident))
    function = _active.get((caller, threading.get_ident()), of_main_thread)
    return tensor if function is None else function(tensor)


@contextmanager
def gathering(function: Gather | None, caller: str = TASK) -> Iterator[None]:
    """Make ``function`` serve the calls of ``caller`` in this thread. None makes them return their argument."""
    key = (caller, threading.get_ident())
    previous = _active.get(key)
    _active[key] = function
    try:
        yield
    finally:
        _active[key] = previous


def all_gather_rows(links: Sequence[Link], prepare: Callable[[], None], has_rows: bool, tensor: Tensor) -> Tensor:
    """Gather along each of ``links``, innermost first. A filler batch takes part without ``has_rows``.

    ``prepare`` is called before each collective, also in the backward pass.
    """
    rows = unsharded(tensor)
    if not has_rows:
        rows = rows[:0]
    for link in links:
        rows = AllGather.apply(rows, link, prepare)  # type: ignore[no-untyped-call]
    return rows


def unsharded(tensor: Tensor) -> Tensor:
    """Return a plain tensor in place of a DTensor, as tensor parallelism creates them."""
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


class AllGather(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, rows: Tensor, link: Link, prepare: Callable[[], None]) -> Tensor:
        with explaining_mismatch():
            prepare()
            parts = link.all_gather(rows.detach().contiguous())
        start = sum(len(part) for part in parts[: link.rank])
        ctx.own = slice(start, start + len(rows))
        ctx.link = link
        ctx.prepare = prepare
        return torch.cat(parts)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        return ReduceScatter.apply(unsharded(gradient), ctx.link, ctx.prepare, ctx.own), None, None  # type: ignore[no-untyped-call]


class ReduceScatter(torch.autograd.Function):
    """The backward pass of ``AllGather``. A gradient penalty differentiates it again."""

    @staticmethod
    def forward(ctx: Any, gradient: Tensor, link: Link, prepare: Callable[[], None], own: slice) -> Tensor:
        ctx.link = link
        ctx.prepare = prepare
        total = gradient.detach().clone(memory_format=torch.contiguous_format)
        with explaining_mismatch():
            prepare()
            link.all_reduce([total])
        return total[own].clone()

    @staticmethod
    def backward(ctx: Any, rows: Tensor) -> tuple[Tensor, None, None, None]:
        return AllGather.apply(rows, ctx.link, ctx.prepare), None, None, None  # type: ignore[no-untyped-call]


@contextmanager
def explaining_mismatch() -> Iterator[None]:
    try:
        yield
    except Mismatch as error:
        raise TaskError(
            "The workers' calls of weft.gather or SyncBatchNorm do not match. Make the same calls on every worker, use "
            "their results on every worker, and pad all dimensions except the first to a fixed size. "
            f"For a layer that only some workers run, use BatchNorm. The link reports: {error.message}"
        ) from error
