"""Control over the gradients and the optimizer state that a task's ``after_update`` reaches."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable, Collection, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from functools import cache
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from weft.engine.context import Context
from weft.engine.feed.data_feed import report_once
from weft.engine.model.function_mode import FunctionMode
from weft.engine.optimizers.combined_optimizer import CombinedOptimizer

GET_GRAD = Tensor.grad.__get__  # type: ignore[union-attr]


class GradientsOnDemand(FunctionMode):
    """A mode that sets a parameter's ``grad`` to ``gradient_of(name)`` when it is first read."""

    def __init__(self, params: Mapping[str, Tensor], gradient_of: Callable[[str], Tensor | None]) -> None:
        super().__init__()
        self._unread = {id(p): name for name, p in params.items()}
        self._gradient_of = gradient_of

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func == GET_GRAD and id(args[0]) in self._unread:
            name = self._unread.pop(id(args[0]))
            callers = traceback.walk_stack(inspect.currentframe())
            if all(frame.f_code.co_name != "zero_grad" for frame, _ in callers):  # which only discards it
                args[0].grad = self._gradient_of(name)
        return func(*args, **(kwargs or {}))


def warn_of_gradient(ctx: Context, why: str) -> None:
    """Warn instead of stopping the run, because the hook may only log the gradient."""
    report_once(
        ctx,
        f"after_update reads a gradient, but {why}. Compare the weights with a copy from the previous call instead, "
        "or use --pattern allreduce.",
        page="recipes",
    )


class GuardedState(MutableMapping[Tensor, Any]):
    """A view of an optimizer's state that warns where it would mislead. See ``guarding_state``."""

    def __init__(
        self, state: MutableMapping[Tensor, Any], warn: Callable[[], None], allowed: Collection[Tensor] | None
    ) -> None:
        self._state = state
        self._warn = warn
        self._allowed = allowed

    def checked(self, *params: Any) -> MutableMapping[Tensor, Any]:
        """Return the real state, and warn unless the hook may use it and look up ``params``."""
        if self._allowed is None or any(p not in self._allowed for p in params):
            self._warn()
        return self._state

    def __getitem__(self, p: Tensor) -> Any:
        return self.checked(p)[p]

    def __setitem__(self, p: Tensor, value: Any) -> None:
        self.checked(p)[p] = value

    def __delitem__(self, p: Tensor) -> None:
        del self.checked(p)[p]

    def __iter__(self) -> Iterator[Tensor]:
        return iter(self.checked())

    def __len__(self) -> int:
        return len(self.checked())

    # The inherited versions of these methods would add entries to the state, which is a defaultdict.

    def __contains__(self, p: object) -> bool:
        return p in self.checked(p)

    def get(self, p: Tensor, default: Any = None) -> Any:
        return self.checked(p).get(p, default)


@contextmanager
def guarding_state(
    ctx: Context, optimizer: Optimizer, why: str, allowed: Collection[Tensor] | None = None
) -> Iterator[None]:
    """Warn if ``optimizer.state`` is used in this context.

    Args:
        why: The reason and the remedy, for the message.
        allowed: If given, only lookups of other parameters count.
    """
    state = optimizer.state
    warn = cache(lambda: report_once(ctx, f"after_update uses optimizer.state, but {why}.", page="recipes"))
    guard = GuardedState(state, warn, allowed)
    holders: list[Any] = [optimizer]
    if isinstance(optimizer, CombinedOptimizer):
        holders += optimizer.parts
    for holder in holders:
        holder.state = guard
    try:
        yield
        if any(holder.state is not guard for holder in holders):  # assigning a new state is also a use
            guard.checked()
    finally:
        for holder in holders:
            if holder.state is guard:
                holder.state = state
