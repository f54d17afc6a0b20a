"""Computes validation metrics by adding up the results of ``Task.evaluate`` over batches and ranks."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from weft.comm.link import Link
from weft.data.partition import Indices
from weft.engine.evaluation import per_example
from weft.engine.metric_goals import NO_LOSS, PER_EXAMPLE, by_set, qualified
from weft.engine.model.batch_placement import set_modes
from weft.engine.model.function_mode import FunctionMode
from weft.engine.optimizers.optimizer_modes import evaluation_weights
from weft.errors import TaskError, WeftError
from weft.task import PerExample, Task
from weft.task_support.loss_sums import loss_sums

#: The sum and the count of each metric, or its values for each example.
MetricSums = Mapping[str, tuple[Tensor, float] | PerExample]

IN_LOSS = (
    "loss in eval mode to compute the validation loss. If the model has no loss in eval mode, return "
    '{"loss": None, ...} from evaluate'
)


@contextmanager
def naming_phase(task: Task, call: str) -> Iterator[None]:
    """Add a note to an error of the task's code that says which ``call`` has raised it."""
    try:
        yield
    except Exception as error:
        if not isinstance(error, WeftError):
            error.add_note(f"This happened during validation, when Weft called {type(task).__name__}.{call}.")
        raise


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
    try:
        with evaluation_weights(optimizer), torch.set_grad_enabled(gradients):
            yield
    finally:
        with hiding_meta_device(model):
            set_modes(modes)


def hiding_meta_device(model: nn.Module) -> AbstractContextManager[Any]:
    """Return a context in which the model's meta tensors report a real device.

    In a pipeline, the parameters of other stages are meta tensors. A custom ``train()`` may read the device of any
    parameter, as transformers models do to choose their kernels.
    """
    if not any(p.is_meta for p in model.parameters()):
        return nullcontext()
    return MetaDeviceOverride(next((p.device for p in model.parameters() if not p.is_meta), torch.device("cpu")))


class MetaDeviceOverride(FunctionMode):
    """A mode in which meta tensors report ``device`` as their device."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self.device = device

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self.device if func == Tensor.device.__get__ and args[0].is_meta else func(*args, **(kwargs or {}))


def evaluate_batch(task: Task, model: nn.Module, batch: Any) -> MetricSums:
    """Run ``Task.evaluate`` on ``batch``, and return a (sum, count) pair for each metric.

    The sums are float64 CPU tensors. If the task reports no "loss" metric, it is computed with ``Task.loss``.
    """
    with naming_phase(task, IN_LOSS if type(task).evaluate is Task.evaluate else "evaluate in eval mode"):
        parts = task.evaluate(model, batch)
    return validate_sums(task, parts, lambda: loss_sums(task, model, batch))


def first_evaluation(task: Task, model: nn.Module, batch: Any) -> tuple[MetricSums, bool]:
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


def validate_sums(task: Task, parts: Any, sum_loss: Callable[[], Any]) -> MetricSums:
    """Validate ``parts``, the result of ``Task.evaluate``, and convert its sums to float64 CPU tensors.

    If ``parts`` has no "loss" entry, ``sum_loss()`` returns it.
    """
    method = f"{type(task).__name__}.evaluate"
    if not isinstance(parts, Mapping):
        raise TaskError(
            f"{method} returned a value of type {type(parts).__name__}. Return a dict such as {{'accuracy': "
            f"(num_correct, num_examples)}}."
        )
    if "loss" not in parts:
        with naming_phase(task, IN_LOSS):
            parts = {"loss": sum_loss(), **parts}
    elif parts["loss"] is None:
        parts = {**parts, "loss": (torch.zeros(NO_LOSS), 0)}
    elif isinstance(parts["loss"], PerExample):
        raise TaskError(f"{method} returned a weft.PerExample as 'loss', which must be a sum. Give it another name.")
    checked: dict[str, tuple[Tensor, float] | PerExample] = {}
    for name, pair in parts.items():
        if isinstance(pair, PerExample):
            checked[name] = PerExample(per_example.to_plain(pair.values, describe_values(task, name)))
            continue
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
                "that the workers' results can be added. The sum is a number or a tensor, and the count is a number. "
                "To pass a value for each example to summarise, return weft.PerExample(values)."
            ) from error
    return checked


def describe_values(task: Task, name: str) -> str:
    return f"The weft.PerExample {name!r} of {type(task).__name__}.evaluate"


def shapes_of(parts: MetricSums) -> dict[str, tuple[int, ...]]:
    return {name: PER_EXAMPLE if isinstance(part, PerExample) else tuple(part[0].shape) for name, part in parts.items()}


def describe_shape(shape: tuple[int, ...]) -> str:
    if shape == NO_LOSS:
        return "None"
    return "a weft.PerExample" if shape == PER_EXAMPLE else f"a sum of shape {shape}"


class MetricTotals:
    """Accumulates the results of ``evaluate_batch`` over the validation sets.

    All sums and counts are stored in one flat tensor, so that a single collective can combine them across ranks.
    The values of each ``PerExample`` are kept in ``collected``, as serialized batches.
    """

    def __init__(self, task: Task, shapes: Mapping[str, tuple[int, ...]]) -> None:
        self.task = task
        self.who = type(task).__name__
        sizes = [math.prod(shape) for shape in shapes.values()]
        self.flat = torch.zeros(sum(sizes) + len(sizes), dtype=torch.float64)
        *sums, counts = self.flat.split([*sizes, len(sizes)])
        self.sums = {name: flat.view(shape) for (name, shape), flat in zip(shapes.items(), sums, strict=True)}
        self.counts = dict(zip(shapes, counts, strict=True))
        self.shapes = shapes
        self.collected: dict[str, list[bytes]] = {name: [] for name, shape in shapes.items() if shape == PER_EXAMPLE}
        self.collected_bytes = 0

    def add(self, parts: MetricSums, set_name: str = "", indices: Indices | None = None) -> None:
        """Add the results of one batch. A ``PerExample`` needs the ``indices`` of its examples in the set."""
        parts = qualified(set_name, parts)
        if unexpected := parts.keys() - self.sums.keys():
            raise TaskError(
                f"{self.who}.evaluate returned the metric {min(unexpected)!r} for some batches only. Return the same "
                f"names for every batch (the first had {', '.join(self.sums)}), with a count of 0 where a metric does "
                "not apply."
            )
        for name, shape in shapes_of(parts).items():
            if shape != self.shapes[name]:
                raise TaskError(
                    f"{self.who}.evaluate returned {describe_shape(shape)} for the metric {name!r}. For the first "
                    f"batch, it returned {describe_shape(self.shapes[name])}. Return the same shape for every batch, "
                    "summed over its examples. To pass a value for each example to summarise, return "
                    f"weft.PerExample(values) instead of a pair."
                )
        for name in self.collected.keys() - parts.keys():
            if not set_name or name.startswith(f"{set_name}/"):
                raise TaskError(f"{describe_values(self.task, name)} is missing for some batches. Return it for all.")

        for name, part in parts.items():
            if isinstance(part, PerExample):
                assert indices is not None
                per_example.check_length(part.values, len(indices), describe_values(self.task, name))
                self.collect({name: [per_example.pack_batch(indices, part.values)]})
            else:
                total, count = part
                self.sums[name] += total
                self.counts[name] += count

    def collect(self, collected: Mapping[str, list[bytes]]) -> None:
        for name, batches in collected.items():
            self.collected[name] += batches
            self.collected_bytes += sum(map(len, batches))
        per_example.check_size(self.collected_bytes, self.who)

    def pack_collected(self) -> bytes:
        return msgspec.msgpack.encode(self.collected) if self.collected else b""

    def replace_collected(self, packed: Iterable[memoryview]) -> None:
        """Replace the collected values with the results of all workers' ``pack_collected``."""
        self.collected = {name: [] for name in self.collected}
        self.collected_bytes = 0
        for each in filter(len, packed):
            self.collect(msgspec.msgpack.decode(each, type=dict[str, list[bytes]]))

    def join(self, link: Link, device: torch.device) -> None:
        """Combine the totals of all ranks, in rank order, so that every rank gets the same result."""
        if self.sums:
            self.flat.copy_(torch.stack(link.all_gather(self.flat.to(device))).sum(0))
        if self.collected:
            packed = torch.frombuffer(bytearray(self.pack_collected()), dtype=torch.uint8)
            self.replace_collected(each.cpu().numpy().data for each in link.all_gather(packed))

    def summary(self) -> dict[str, float]:
        """Return the final metrics of all validation sets."""
        totals: dict[str, Any] = {name: (total.clone(), float(self.counts[name])) for name, total in self.sums.items()}
        for name, batches in self.collected.items():
            totals[name] = per_example.in_dataset_order(batches, describe_values(self.task, name))
        metrics: dict[str, float] = {}
        for set_name, set_totals in by_set(totals).items():
            summary = self._summarize_set(set_totals)
            if set_name and "loss" in summary:
                metrics.setdefault("loss", summary["loss"])
            metrics |= qualified(set_name, summary)
        return metrics

    def quiet_summary(self) -> dict[str, float]:
        """Return ``summary()`` and suppress warnings, because a metric may be undefined for only a few examples."""
        with warnings.catch_warnings(action="ignore"):
            return self.summary()

    def _summarize_set(self, totals: dict[str, Any]) -> dict[str, float]:
        """Return the metrics from ``Task.summarise``, and add the mean loss if they do not include "loss"."""
        loss, count = totals["loss"]
        has_loss = loss.shape != NO_LOSS
        if not has_loss:
            del totals["loss"]
        with naming_phase(self.task, "summarise"):
            metrics = self.task.summarise(totals)
        if not isinstance(metrics, Mapping):
            raise TaskError(
                f"{self.who}.summarise returned a value of type {type(metrics).__name__}. Return a dict of numbers, "
                f"such as {{'r2': 0.5}}."
            )
        if has_loss and "loss" not in metrics:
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
