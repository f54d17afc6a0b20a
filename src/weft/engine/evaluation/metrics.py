"""Computes validation metrics by adding up the results of ``Task.evaluate`` over batches and ranks."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from weft.comm.link import Link
from weft.engine.metric_goals import by_set, qualified
from weft.engine.model.batch_placement import set_modes
from weft.errors import TaskError
from weft.task import Task


@contextmanager
def evaluating(model: nn.Module, gradients: bool = False, optimizer: Any = None) -> Iterator[None]:
    """Put ``model`` in eval mode, and restore each module's own mode on exit.

    Args:
        gradients: Whether to enable gradients, for a task that computes some during evaluation.
        optimizer: If it has ``train`` and ``eval`` methods, as schedule-free optimizers do, it is switched as well.
    """
    modes = [(module, module.training) for module in model.modules()]
    with hiding_meta_device(model):
        model.eval()
    if has_modes(optimizer):
        optimizer.eval()
    try:
        with torch.set_grad_enabled(gradients):
            yield
    finally:
        with hiding_meta_device(model):
            set_modes(modes)
        if has_modes(optimizer):
            optimizer.train()


def hiding_meta_device(model: nn.Module) -> AbstractContextManager[Any]:
    """Return a context in which the model's meta tensors report a real device.

    In a pipeline, the parameters of other stages are meta tensors. A custom ``train()`` may read the device of any
    parameter, as transformers models do to choose their kernels.
    """
    if not any(p.is_meta for p in model.parameters()):
        return nullcontext()
    return MetaDeviceOverride(next((p.device for p in model.parameters() if not p.is_meta), torch.device("cpu")))


class MetaDeviceOverride(TorchFunctionMode):
    """A mode in which meta tensors report ``device`` as their device."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self.device = device

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self.device if func == Tensor.device.__get__ and args[0].is_meta else func(*args, **(kwargs or {}))


def has_modes(optimizer: Any) -> bool:
    return callable(getattr(optimizer, "train", None)) and callable(getattr(optimizer, "eval", None))


def evaluate_batch(task: Task, model: nn.Module, batch: Any) -> dict[str, tuple[Tensor, float]]:
    """Run ``Task.evaluate`` on ``batch``, and return a (sum, count) pair for each metric.

    The sums are float64 CPU tensors. If the task reports no "loss" metric, it is computed with ``Task.loss``.
    """
    return validate_sums(task, batch, task.evaluate(model, batch), lambda: task.loss(model, batch))


def first_evaluation(task: Task, model: nn.Module, batch: Any) -> tuple[dict[str, tuple[Tensor, float]], bool]:
    """Evaluate ``batch``, and retry with gradients enabled if the task turns out to need them.

    Return the result of ``evaluate_batch`` and whether gradients were needed.
    """
    try:
        with evaluating(model):
            return evaluate_batch(task, model, batch), False
    except RuntimeError as error:
        if "does not require grad" not in str(error):
            raise
    with evaluating(model, gradients=True):
        return evaluate_batch(task, model, batch), True


def validate_sums(task: Task, batch: Any, parts: Any, loss: Callable[[], Any]) -> dict[str, tuple[Tensor, float]]:
    """Validate ``parts``, the result of ``Task.evaluate``, and convert its sums to float64 CPU tensors.

    If ``parts`` has no "loss" entry, ``loss()`` is called to add one.
    """
    method = f"{type(task).__name__}.evaluate"
    if not isinstance(parts, Mapping):
        raise TaskError(
            f"{method} returned a value of type {type(parts).__name__}. Return a dict such as {{'accuracy': "
            f"(num_correct, num_examples)}}."
        )
    if "loss" not in parts:
        n = task.num_examples(batch)
        parts = {"loss": (loss() * n, n), **parts}
    checked: dict[str, tuple[Tensor, float]] = {}
    for name, pair in parts.items():
        try:
            if not isinstance(pair, tuple | list):  # a tensor with two elements would unpack too
                raise TypeError(type(pair).__name__)
            total, count = pair
            total = torch.as_tensor(total, dtype=torch.float64, device="cpu").detach()
            if not count:  # the mean of an empty batch is NaN, and so is 0 times that
                total = total.where(~total.isnan(), 0.0)
            checked[name] = (total, float(count))
        except (TypeError, ValueError, RuntimeError) as error:
            raise TaskError(
                f"{method} returned {pair!r} for the metric {name!r}. Return a pair (sum over the batch, count), so "
                "that the workers' results can be added. The sum is a number or a tensor, and the count is a number."
            ) from error
    return checked


class MetricTotals:
    """Accumulates the results of ``evaluate_batch`` over the validation sets.

    All sums and counts are stored in one flat tensor, so that a single collective can combine them across ranks.
    """

    def __init__(self, task: Task, shapes: Mapping[str, tuple[int, ...]]) -> None:
        self.task = task
        self.who = type(task).__name__
        sizes = [math.prod(shape) for shape in shapes.values()]
        self.flat = torch.zeros(sum(sizes) + len(sizes), dtype=torch.float64)
        *sums, counts = self.flat.split([*sizes, len(sizes)])
        self.sums = {name: flat.view(shape) for (name, shape), flat in zip(shapes.items(), sums, strict=True)}
        self.counts = dict(zip(shapes, counts, strict=True))

    def add(self, parts: Mapping[str, tuple[Tensor, float]], set_name: str = "") -> None:
        parts = qualified(set_name, parts)
        if unexpected := parts.keys() - self.sums.keys():
            raise TaskError(
                f"{self.who}.evaluate returned the metric {min(unexpected)!r} for some batches only. Return the same "
                f"names for every batch (the first had {', '.join(self.sums)}), with a count of 0 where a metric does "
                "not apply."
            )
        for name, (total, count) in parts.items():
            if total.shape != (mine := self.sums[name]).shape:
                raise TaskError(
                    f"{self.who}.evaluate returned a sum of shape {tuple(total.shape)} for the metric {name!r}. For "
                    f"the first batch, the shape was {tuple(mine.shape)}. Return the same shape for every batch, "
                    "summed over its examples."
                )
            mine += total
            self.counts[name] += count

    def join(self, link: Link, device: torch.device) -> None:
        """Sum the totals over all ranks, in rank order, so that every rank gets the same result."""
        if self.sums:
            self.flat.copy_(torch.stack(link.all_gather(self.flat.to(device))).sum(0))

    def summary(self) -> dict[str, float]:
        """Return the final metrics of all validation sets."""
        totals = {name: (total.clone(), float(self.counts[name])) for name, total in self.sums.items()}
        metrics: dict[str, float] = {}
        for set_name, set_totals in by_set(totals).items():
            summary = self._summarize_set(set_totals)
            if set_name:
                metrics.setdefault("loss", summary["loss"])
            metrics |= qualified(set_name, summary)
        return metrics

    def _summarize_set(self, totals: dict[str, tuple[Tensor, float]]) -> dict[str, float]:
        """Return the metrics from ``Task.summarise``, and add the mean loss if they do not include "loss"."""
        loss, count = totals["loss"]
        metrics = self.task.summarise(totals)
        if not isinstance(metrics, Mapping):
            raise TaskError(
                f"{self.who}.summarise returned a value of type {type(metrics).__name__}. Return a dict of numbers, "
                f"such as {{'r2': 0.5}}."
            )
        if "loss" not in metrics:
            metrics = {"loss": loss / count if count else math.nan, **metrics}
        return {name: self._number(name, value) for name, value in metrics.items()}

    def _number(self, name: str, value: Any) -> float:
        if isinstance(value, Tensor) and value.dim() > 0:
            raise TaskError(
                f"{self.who}: the metric {name!r} has shape {tuple(value.shape)}, but must be one number. Define:\n"
                "    def summarise(self, totals):\n"
                f"        total, count = totals.pop({name!r})  # over the whole validation set\n"
                "        return super().summarise(totals) | {'mine': ...}  # a number computed from total and count"
            )
        try:
            return float(value)
        except (TypeError, ValueError) as error:
            raise TaskError(f"{self.who}: the metric {name!r} is {value!r}. Return a number.") from error
