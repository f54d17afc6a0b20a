"""The values that a task passes to ``Task.log``.

Only the forward passes of training record them. Each process reports its weighted sums with its progress, and the
launcher adds those up, so that workers need not agree on the names.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from typing import Any

from weft.errors import TaskError

#: The weighted sum of the values and the sum of their weights, by name.
LoggedSums = dict[str, tuple[float, float]]

PREFIX = "train_"  # sets a logged value apart from a validation metric, as in "train_loss"
RESERVED = ("loss", "lr", "examples_per_s")


class _Thread(threading.local):
    log: TaskLog | None = None


_thread = _Thread()  # in-process workers are threads


class TaskLog:
    """The values of one step, or of one client's round.

    Example:
        with log.recording(weight):
            task.loss(model, batch)
    """

    def __init__(self) -> None:
        self.entries: list[tuple[str, Any, float]] = []  # (name, value, weight)
        self._sums: LoggedSums = {}

    def recording(self, weight: float, is_own: Callable[[], bool] | None = None) -> TaskLog:
        """Return a context that records the values of a batch, unless its ``weight`` is 0.

        ``is_own`` returns False while a pipeline stage passes through the code of another one.
        """
        self._weight = weight
        self._is_own = is_own
        return self

    def __enter__(self) -> TaskLog:
        _thread.log = self if self._weight else None
        return self

    def __exit__(self, *error: object) -> None:
        _thread.log = None

    def keep(self, value: Any) -> Any:
        """Copy a tensor, which the task may change later, without waiting for its GPU."""
        return value.to("cpu", non_blocking=True, copy=True)

    def reweigh(self, positions: range, factor: float) -> None:
        """Multiply the weights of some ``entries``, once their pass has shown how much it counts."""
        for k in positions:
            name, value, weight = self.entries[k]
            self.entries[k] = (name, value, weight * factor)

    def add(self, sums: Mapping[str, tuple[float, float]], scale: float = 1.0) -> None:
        """Add the sums of another log, with its weights multiplied by ``scale``."""
        for name, (total, weight) in sums.items():
            old_total, old_weight = self._sums.get(name, (0.0, 0.0))
            self._sums[name] = (old_total + scale * total, old_weight + scale * weight)

    def sums(self, divisor: float = 1.0) -> LoggedSums:
        """Return the sums so far. The host must have waited for the recorded passes, as it does to read their loss."""
        for name, value, weight in self.entries:
            if weight:  # the mean over no labels is NaN
                self.add({name: (float(value), 1.0)}, weight)
        self.entries.clear()
        return {name: (total / divisor, weight / divisor) for name, (total, weight) in self._sums.items() if weight > 0}

    def means(self) -> dict[str, float]:
        return {name: total / weight for name, (total, weight) in self.sums().items()}


def record(name: str, value: Any, factor: float = 1.0) -> None:
    """Record a value for the training pass that is running in this thread, if any, with ``factor`` times its weight."""
    import torch

    if torch.compiler.is_dynamo_compiling():  # a compiled graph would lose the value
        torch.compiler.disable(_record)(name, value, factor)
    else:
        _record(name, value, factor)


def _record(name: str, value: Any, factor: float) -> None:
    import torch

    _check_name(name)
    log = _thread.log
    if log is not None and log._is_own is not None and not log._is_own():
        log = None

    if isinstance(value, torch.Tensor):
        # A pipeline's stages and its preflight must see the same calls, so all but this one are hidden from them.
        value = value.detach()
        with torch._C.DisableTorchFunction():
            value = _as_scalar(name, value)
            if log is not None:
                value = log.keep(value)
    else:
        value = _as_float(name, value)

    if log is not None:
        log.entries.append((str(name), value, log._weight * factor))


def _check_name(name: object) -> None:
    if not (isinstance(name, str) and name and name.isprintable()):
        raise TaskError("The first argument of self.log must be a printable name, as in self.log('kl', value).")
    if name in RESERVED:
        raise TaskError(f"self.log got the name {name!r}, which Weft reports itself. Remove the call, or rename it.")


def _as_scalar(name: str, tensor: Any) -> Any:
    if tensor.numel() != 1 or tensor.is_complex():
        raise TaskError(
            f"self.log({name!r}, ...) got a {tensor.dtype} tensor of shape {tuple(tensor.shape)}, but needs one real "
            "number. Pass its mean over the batch."
        )
    if hasattr(tensor, "full_tensor"):  # a DTensor, which communicates only if its reduction is still pending
        tensor = tensor.full_tensor()
    return tensor.reshape(())


def _as_float(name: str, value: Any) -> float:
    try:
        return float(value.__float__())  # float() alone would parse a string
    except (AttributeError, TypeError, ValueError):
        raise TaskError(
            f"self.log({name!r}, ...) got a value of type {type(value).__name__}. Pass a number or a scalar tensor."
        ) from None
