"""Runs a task's loss on a few examples to find out what it averages over and the smallest batch it accepts."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from itertools import chain
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_flatten
from torch.utils.data import Subset, TensorDataset

from weft.data.partition import Indices
from weft.engine.evaluation.metrics import evaluating
from weft.engine.evaluation.validation import EVAL_BATCH_FACTOR
from weft.engine.feed.batches import count_examples, targets_of
from weft.engine.model.activation_memory import discarding_activations
from weft.engine.model.precision import full_precision, without_compilation
from weft.engine.preflight.mixed_precision import Float32Forward, is_half
from weft.engine.preflight.outcome import PASSED, TOO_FEW_EXAMPLES, Cause, Failed, Inconclusive, Outcome, worst_outcome
from weft.engine.side_effects import preserve_model_state
from weft.task import Task

LoadBatch = Callable[[Indices], Any]  # builds the training batch with the given examples

PARTS = (3, 5, 8)  # part sizes, which differ so that a wrong weight is detected
FEW = (1, 2, 3)  # part sizes for a very small dataset or micro-batch
MAX_PROBE = 64  # no comparison needs a larger batch
TOLERANCE = 0.01  # the tolerance, relative to the difference between two parts' losses
ROUNDING_EPS = 100  # the rounding tolerance, in machine epsilons
MAX_VALUES = 10_000_000  # the most values scanned to find rare examples
#: Limits on the search for rare examples in a dataset without targets: batch size and total examples.
SCAN_BATCH_SIZE = 32
MAX_EXAMPLES = 1024
SINGLE_EXAMPLE_ERROR = "more than 1 value per channel"  # in the message of batch normalization
#: Part of every warning about a loss that couples examples.
COUPLED = "Each worker and micro-batch computes it on its own part of the batch, so the result depends on their number."
SUM_OF_MEANS = (
    "If the loss adds several means, divide each by the number of examples (reduction='sum', then / len(targets))"
)


def spread_indices(examples: int, count: int) -> Indices:
    """Return ``count`` evenly spaced indices for a probe batch, because adjacent examples may be similar."""
    return np.linspace(0, examples - 1, count).astype(np.int64)


@full_precision()
def probe_loss_weighting(
    task: Task,
    model: nn.Module,
    batch: LoadBatch,
    examples: int,
    dataset: Any = None,
    microbatch: int = MAX_PROBE,
    autocast: bool = False,
    is_slow: bool = False,
) -> Outcome:
    """Check that a batch's loss is the mean of its parts' losses, weighted by ``num_examples``.

    Weft averages gradients with these weights, so any other loss trains differently when the batch is split. The probes
    save no activations, so they may be as large as the run's validation batches. They need at least three examples.

    Args:
        examples: The number of examples that ``batch`` can load.
        dataset: The training set. If it has targets, they are used to include rare examples.
        microbatch: The size of the run's micro-batches.
        is_slow: Whether only the first trial should use more than three examples.
    """
    if examples < sum(FEW):
        return TOO_FEW_EXAMPLES
    # 16-bit rounding would hide a wrong weight. A loss that computes gradients itself needs its activations.
    attempts = [(False, False), (False, True)]
    if autocast or any(map(is_half, model.parameters())):
        attempts.insert(0, (True, False))
    for upcasts, saves in attempts:
        try:
            # Eval mode disables dropout, and makes BatchNorm use its running statistics.
            with preserve_model_state(model), evaluating(model, gradients=True), without_compilation():
                losses = LossProbe(task, model, batch, upcasts=upcasts, saves_activations=saves)
                limit = microbatch if saves else EVAL_BATCH_FACTOR * microbatch
                trials = trial_parts(losses, examples, dataset, limit, is_slow)
                return worst_outcome(losses.verdict(*parts) for parts in trials)
        except Exception as error:  # the loss need not work in eval mode
            outcome = Inconclusive.from_error(error)
    return outcome


def trial_parts(losses: LossProbe, examples: int, dataset: Any, limit: int, is_slow: bool) -> Iterator[list[Indices]]:
    """Yield the indices of three batches for each trial. Any two have at most ``max(limit, 3)`` examples together.

    Args:
        examples: The size of the training set.
        is_slow: Whether to use smaller batches after the first trial.
    """
    sizes = PARTS if examples >= sum(PARTS) else FEW
    chosen = spread_indices(examples, sum(sizes))
    mixed = np.random.default_rng(0).permutation(chosen)
    # Also try the original order, in which the parts of a length-sorted dataset differ most.
    trials = [np.split(each, np.cumsum(sizes)[:-1]) for each in (mixed, chosen)]
    hints = weight_hints(dataset) or scan_weight_hints(losses.batch, examples, min(limit, SCAN_BATCH_SIZE))
    pairs = chain(losses.uncounted_and_counted(mixed), *map(rare_and_common, hints))
    unlike = ([*parts, mixed[-sizes[-1] :]] for parts in pairs)
    fewer, more, _ = PARTS if limit >= sum(PARTS[:2]) else FEW
    tried = set()  # the inputs and the labels of a language model give the same hints
    for first, second, third in chain(trials, unlike):
        examples_of_trial = (*first[:fewer], *second[:more])
        if examples_of_trial not in tried:
            tried.add(examples_of_trial)
            yield [first[:fewer], second[:more], third[: max(fewer, limit - more)]]
        if is_slow:
            fewer, more, _ = FEW


def half_size(microbatch: int, most: int) -> int:
    """Return the size of each half of a probe batch. It is at least 2, which BatchNorm and a variance need."""
    return max(2, min(microbatch // 2, most))


def rare_and_common(hints: tuple[torch.Tensor, Indices]) -> Iterator[list[Indices]]:
    """Yield the indices of two small test batches, one with rare targets and one with common targets.

    ``hints`` holds a tensor of targets or masks, and the dataset index of each of its rows. Examples with a scalar
    target are grouped by its value. Other examples are grouped by their number of padding entries, taken to be those
    that equal the tensor's minimum (such as -100 or False). Nothing is yielded if there is only one group.
    """
    tensor, indices = hints
    stride = max(1, -(-tensor.numel() // MAX_VALUES))
    values = tensor[::stride].flatten(1) if tensor.dim() > 1 else tensor[::stride, None]
    kinds = values[:, 0] if values.shape[1] == 1 else (values == values.min()).sum(1)
    _, first, counts = np.unique(kinds.cpu().numpy(), return_index=True, return_counts=True)
    if len(first) > 1:
        by_count = indices[first[np.argsort(counts, kind="stable")] * stride]
        half = len(by_count) // 2
        yield [np.resize(by_count[:half], PARTS[0]), np.resize(by_count[half:][::-1], PARTS[1])]


def scan_weight_hints(batch: LoadBatch, examples: int, size: int) -> list[tuple[torch.Tensor, Indices]]:
    """Collect targets and masks by loading batches of ``size`` examples, for datasets that do not expose them.

    Return (tensor, example indices) pairs. See ``weight_hints``.
    """
    hints_by_batch: list[list[torch.Tensor]] = []
    num_values = 0
    chosen = spread_indices(examples, min(examples, MAX_EXAMPLES))
    for indices in np.array_split(chosen, -(-len(chosen) // size)):
        tensors = [t for t in tree_flatten(batch(indices))[0] if isinstance(t, torch.Tensor)]
        of_each = [
            t for t in tensors if t.dim() and len(t) == len(indices) and t.numel() <= MAX_VALUES // SCAN_BATCH_SIZE
        ]
        hints_by_batch.append([t for t in of_each if is_weight_hint(t)])
        num_values += sum(t.numel() for t in tensors)
        if num_values > MAX_VALUES or not hints_by_batch[-1]:
            break
    alike = [parts for parts in zip(*hints_by_batch) if len({part.shape[1:] for part in parts}) == 1]
    return [(torch.cat(parts), chosen) for parts in alike]


def weight_hints(dataset: Any) -> list[tuple[torch.Tensor, Indices]]:
    """Return the dataset's targets and masks, which may determine how much each example counts in the loss.

    Each comes with the example indices of its rows, which are an even sample if the dataset is large.
    """
    subsets = []
    while isinstance(dataset, Subset):
        subsets.append(dataset.indices)
        dataset = dataset.dataset
    hints = []
    columns = dataset.tensors if type(dataset) is TensorDataset else [targets_of(dataset)]
    for values in columns:
        if values is None or not is_weight_hint(tensor := torch.as_tensor(values)):
            continue
        count = len(subsets[0] if subsets else tensor)
        stride = max(1, -(-count * tensor.shape[1:].numel() // MAX_VALUES))
        indices = np.arange(0, count, stride)
        rows = indices
        for subset in subsets:
            if isinstance(subset, range):
                rows = subset.start + subset.step * rows
            else:
                rows = torch.as_tensor(subset)[rows].cpu().numpy()
        hints.append((tensor[rows], indices))
    return hints


def is_weight_hint(values: torch.Tensor) -> bool:
    """Return True if ``values`` looks like targets or a mask.

    That is the case if each example has either a single value or an array that is not floating-point.
    """
    return values.dim() == 1 or (values.dim() > 1 and not values.is_floating_point()) or values.shape[1:].numel() == 1


class ClassWeights(TorchFunctionMode):
    """A torch function mode that sets ``used`` when it sees a class-weighted ``cross_entropy`` or ``nll_loss``.

    With ``reduction="mean"``, torch divides such a loss by the total weight of the targets instead of the batch size.
    """

    used = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in (F.cross_entropy, F.nll_loss) and kwargs.get("reduction", "mean") == "mean":
            weight = kwargs.get("weight", args[2] if len(args) > 2 else None)
            by_number = not args[1].is_floating_point()  # with probability targets, torch averages over examples
            self.used |= weight is not None and by_number and bool((weight != weight[0]).any())
        return func(*args, **kwargs)


def class_weight_warning(name: str) -> str:
    return (
        f"{name}.loss is a class-weighted mean, so it divides by the sum of the weights in a batch. But workers and "
        "micro-batches are weighted by their number of examples. Define num_examples(self, batch) to return that sum "
        "(float(weight[targets].sum())), or divide by the number of examples: cross_entropy(..., weight=weight, "
        "reduction='sum') / len(targets)."
    )


class LossProbe:
    def __init__(
        self, task: Task, model: nn.Module, batch: LoadBatch, *, upcasts: bool, saves_activations: bool
    ) -> None:
        self.task = task
        self.model = model
        self.batch = batch
        self.largest = 0.0  # the largest absolute loss so far
        self.fits = {torch.bfloat16, torch.float16}  # the dtypes that represent all losses so far exactly
        self.classes = ClassWeights()
        self.model_eps = max(torch.finfo(p.dtype).eps for p in model.parameters() if p.is_floating_point())
        self.modes: list[AbstractContextManager[Any]] = [self.classes]
        if upcasts:
            self.model_eps = torch.finfo(torch.float32).eps
            self.modes.append(Float32Forward())  # type: ignore[no-untyped-call]
        if not saves_activations:
            self.modes.append(discarding_activations())

    @property
    def rounding(self) -> float:
        """The rounding error to allow in a loss. Its mean may be less precise than the parameters."""
        loss_eps = max((torch.finfo(dtype).eps for dtype in self.fits), default=0.0)
        return max(ROUNDING_EPS * self.model_eps, 2 * loss_eps) * self.largest

    def measure(self, *parts: Indices) -> tuple[float, float]:
        """Return (loss, weight) of a batch that contains all ``parts``."""
        batch = self.batch(np.concatenate(parts))
        with ExitStack() as stack:
            for mode in self.modes:
                stack.enter_context(mode)
            loss = float(self.task.loss(self.model, batch).detach())
        if math.isfinite(loss):
            self.largest = max(self.largest, abs(loss))
            self.fits = {dtype for dtype in self.fits if torch.tensor(loss, dtype=dtype).item() == loss}
        return loss, count_examples(self.task, batch)

    def uncounted_and_counted(self, indices: Indices) -> Iterator[list[Indices]]:
        """Split the examples in ``indices`` into two small test batches, and yield the indices of both.

        The first batch has examples that ``Task.num_examples`` counts as 0, and the second has the others. Adding the
        first batch to the second should not change the loss. Nothing is yielded unless both kinds are present.
        """
        if type(self.task).num_examples is Task.num_examples:
            return
        counts = np.array([count_examples(self.task, self.batch(indices[k : k + 1])) > 0 for k in range(len(indices))])
        if counts.any() and not counts.all():
            yield [np.resize(indices[~counts], PARTS[0]), np.resize(indices[counts], PARTS[1])]

    def verdict(self, first: Indices, second: Indices, third: Indices) -> Outcome:
        """Compare two batches with their union. ``third`` only serves to find the cause of a difference."""
        name = type(self.task).__name__
        a, weight_a = self.measure(first)
        b, weight_b = self.measure(second)
        both, _ = self.measure(first, second)
        if self.classes.used and type(self.task).num_examples is Task.num_examples:
            return Failed(class_weight_warning(name))
        if not all(map(math.isfinite, (a, b, both))):  # the mean of an empty selection is NaN
            return Inconclusive("the loss of a small batch is not finite")
        expected = (weight_a * a + weight_b * b) / (weight_a + weight_b)
        if abs(both - expected) <= max(self.rounding, TOLERANCE * abs(a - b)):
            return PASSED
        if abs(self.measure(first)[0] - a) > self.rounding:
            return Inconclusive("the loss is random")
        if abs(both - a - b) <= self.rounding and min(abs(a), abs(b)) > self.rounding:
            return Failed(
                f"{name}.loss is a sum over the examples, not their mean. Workers and micro-batches are averaged, so "
                "the gradient is smaller than in a single process by a factor of their number. Return a mean "
                "(reduction='mean'), and adjust the learning rate."
            )
        if abs(a - b) <= self.rounding / TOLERANCE:
            return Inconclusive("the parts of the batch have nearly equal losses")
        share = (both - b) / (a - b)
        if abs(share - len(first) / (len(first) + len(second))) <= TOLERANCE:
            return Failed(
                f"{name}.loss is the mean over examples, but its num_examples returns {weight_a:g} for {len(first)} "
                f"examples and {weight_b:g} for {len(second)}. Workers and micro-batches are weighted by this count, "
                "so small batches get the wrong weight. Remove num_examples."
            )
        if not 0 < share < 1 or not self._is_weighted_mean(second, third, first, b, a, share):
            return Failed(
                f"{name}.loss depends on which examples are together in a batch, as contrastive losses and sums of "
                f"several means do. {COUPLED} {SUM_OF_MEANS}. If it compares examples with each other, a larger "
                "--batch gives each part more of them.",
                Cause.COUPLING,
            )
        return Failed(
            f"{name}.loss is a mean, but not over examples. A batch of {len(first)} counts {share / (1 - share):.3g} "
            f"times as much in it as another batch of {len(second)}, but num_examples gives a ratio of "
            f"{weight_a / weight_b:.3g}. Workers and micro-batches are weighted by num_examples. Define "
            "num_examples(self, batch) to return the count that the loss averages over (non-padding tokens, nodes, "
            f"or the sum of weights). {SUM_OF_MEANS}."
        )

    def _is_weighted_mean(
        self, second: Indices, third: Indices, first: Indices, b: float, a: float, share: float
    ) -> bool:
        """Return True if the loss behaves like a weighted mean over examples, whatever the weights are.

        The test compares the losses of three batches with the losses of each pair of them combined.
        """
        c, _ = self.measure(third)
        with_second = self.measure(second, third)[0]
        with_first = self.measure(first, third)[0]
        if min(abs(b - c), abs(a - c)) <= self.rounding:
            return False
        of_second = (with_second - c) / (b - c)
        of_first = (with_first - c) / (a - c)
        if not (0 < of_second < 1 and 0 < of_first < 1):
            return False
        ratio = share / (1 - share) * of_second / (1 - of_second)
        return abs(ratio / (of_first / (1 - of_first)) - 1) <= 5 * TOLERANCE


def min_batch_size(task: Task, model: nn.Module, batch: LoadBatch) -> int:
    """Return 2 if the model's batch normalization fails on a single example, and otherwise 1."""
    try:
        with preserve_model_state(model), warnings.catch_warnings(action="ignore"):
            task.loss(model, batch(np.arange(1)))
    except Exception as error:  # any other error may never occur in the run
        if SINGLE_EXAMPLE_ERROR in str(error):
            return 2
    return 1
