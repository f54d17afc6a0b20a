"""Computes the loss and the gradient of a small batch and of its parts, without side effects on the next pass."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from weft.comm.complex_values import as_real
from weft.engine.checks.divided_loss import in_eval_mode
from weft.engine.checks.trial_pass import isolated, trial_pass
from weft.engine.feed.batches import count_examples
from weft.engine.model.activation_memory import discarding_activations
from weft.engine.model.function_mode import FunctionMode
from weft.engine.model.label_means import LabelMeanCalls
from weft.engine.preflight.division.examples import Division, ExamplePool
from weft.engine.preflight.division.random_layers import finding_random_layers
from weft.engine.preflight.division.routers import RouterFinder
from weft.engine.preflight.mixed_precision import Float32Forward, is_half
from weft.engine.preflight.probes.global_batch import GatherCalls
from weft.engine.preflight.tried_task import TriedTask
from weft.engine.step.global_batch.gather import gathering
from weft.engine.step.loss_weigher import LossWeigher
from weft.utils.run_origin import LossWeighting

Gradient = dict[str, Tensor]  # the sketch of each trainable parameter's gradient

MAX_UNSKETCHED = 1 << 16  # elements
SKETCH_ROWS = 16
SPARSE_ROWS = 1021
#: These modules always leave training mode, because they are random or use batch statistics.
KNOWN_LAYERS = (nn.modules.batchnorm._NormBase, nn.modules.dropout._DropoutNd)


class Result(NamedTuple):
    """The result of one pass."""

    loss: float  # a mean, also if the task returns a sum
    weight: float
    gradient: Gradient  # empty after a forward pass
    gathered: list[Tensor]  # the arguments of ``weft.gather``


class Comparison(NamedTuple):
    """The results of a batch's two parts, and of the batch."""

    first: Result
    second: Result
    whole: Result

    @property
    def shares(self) -> list[tuple[float, Result]]:
        """The parts that count, with their factors in the run's average."""
        total = self.first.weight + self.second.weight
        return [(part.weight / total, part) for part in self[:2] if part.weight]

    @property
    def mean_loss(self) -> float:
        return sum(share * part.loss for share, part in self.shares)

    @property
    def mean_gradient(self) -> Gradient:
        zero = torch.zeros(())
        return {n: sum((share * part.gradient[n] for share, part in self.shares), zero) for n in self.whole.gradient}

    @property
    def error(self) -> float:
        return self.whole.loss - self.mean_loss

    @property
    def scale(self) -> float:
        """The largest finite loss."""
        return max((abs(each.loss) for each in self if math.isfinite(each.loss)), default=0.0)


class Operations(LabelMeanCalls):
    """A mode that records a few properties of the operations in a loss."""

    has_half_precision = False
    normalizes = False  # with a function that may reject a single example
    computes_gradients = False
    count = 0  # in the latest pass

    def begin_pass(self) -> None:
        self.count = 0
        self.found.clear()
        self.results.clear()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.count += 1
        self.normalizes |= func in (F.batch_norm, F.group_norm)
        self.computes_gradients |= func in (torch.autograd.grad, torch.autograd.backward, Tensor.backward)
        result = super().__torch_function__(func, types, args, kwargs)
        self.has_half_precision |= is_half(result)
        return result


class WithoutNoise(FunctionMode):
    """A mode in which standard normal noise is zero, as if each example had drawn that value."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        return result.zero_() if func in (torch.randn, torch.randn_like, Tensor.normal_) else result


class Passes:
    """Runs the task's loss with its random layers and BatchNorm in eval mode.

    Attributes:
        in_eval_mode: The modules whose own ``training`` flag is off during a pass.
        sampling: Where the latest pass has used random numbers. See ``finding_random_layers``.
        skipping: The modules in eval mode that may then skip more than dropout.
        keeps_random_layers: Whether no further modules leave training mode.
        upcasts: Whether forward passes compute 16-bit operations in float32.
        offloads: Whether a GPU's activations wait for the backward pass in main memory.
        corrections: The distinct factors by which ``weighting`` has changed the weights of the passes.
        values: The loss of each pass, and the value of the cross-entropy that has given it its weight.
    """

    def __init__(self, trial: TriedTask, pool: ExamplePool, weighting: LossWeighting) -> None:
        self.trial = trial
        self.pool = pool
        self.weigher = LossWeigher(trial.task, weighting)
        self.corrections: set[float] = set()
        self.values: list[tuple[float, float]] = []
        self.in_eval_mode: set[nn.Module] = {m for m in trial.model.modules() if isinstance(m, KNOWN_LAYERS)}
        self.sampling: set[nn.Module | None] = set()
        self.upcasts = False
        self.offloads = False
        self.skipping: set[nn.Module] = set()
        self.keeps_random_layers = False
        self.operations = Operations()
        self.routers: set[str] = set()
        self._locates_all = False

    def share_random_layers(self, other: Passes) -> None:
        """Use the random layers that ``other`` finds, which saves the pass that would reveal them again."""
        self.in_eval_mode = other.in_eval_mode
        self.skipping = other.skipping

    def compare(self, division: Division, backward: bool = False) -> Comparison:
        """Run a batch and its parts. For a loss that gathers, each part gets the rows that both parts contribute."""
        if not self.trial.loss_gathers:
            found = Comparison(*(self.run(examples, backward) for examples in (*division, division.whole)))
            if not (
                found.whole.gathered and self.trial.global_batch.gathers
            ):  # a loss may begin to gather at a later step
                return found
        whole = self.run(division.whole)
        contributions = [self.run(part, rows=whole.gathered).gathered for part in division]
        rows = [torch.cat(tensors) for tensors in zip(*contributions, strict=True)]
        first, second = (self.run(part, rows=rows) for part in division)
        return Comparison(first, second, whole)

    def run(self, examples: Sequence[int], backward: bool = False, rows: Sequence[Tensor] = ()) -> Result:
        """Run one pass, and repeat it without the random layers that it reveals."""
        result = self.run_batch(self.pool.batch(examples), backward, rows)
        if None in self.sampling and not self._locates_all:
            self._locates_all = True
            return self.run(examples, backward, rows)
        layers = {module for module in self.sampling if module is not None} - self.in_eval_mode
        if layers and not self.keeps_random_layers:
            count = self.operations.count
            self.in_eval_mode |= layers
            with suppress(Exception):
                result = self.run(examples, backward, rows)
                if self.operations.count != count:
                    self.skipping |= {layer for layer in layers if layer._modules}
                return result
            self.in_eval_mode -= layers  # a detector returns no loss in eval mode
            self.sampling = {None}
        return result

    def run_batch(self, batch: Any, backward: bool = False, rows: Sequence[Tensor] = ()) -> Result:
        trial = self.trial
        weight = count_examples(trial.task, batch)
        calls = GatherCalls(rows)
        self.operations.begin_pass()
        with (
            isolated(
                trial.model, seed=None, attributes=[*trial.step.changed_attributes, *trial.step.changed_variables]
            ),
            in_eval_mode(self.in_eval_mode),
            gathering(calls),
        ):
            with (
                torch.autograd.graph.save_on_cpu() if self.offloads else nullcontext(),
                nullcontext() if backward or self.operations.computes_gradients else discarding_activations(),
                Float32Forward() if self.upcasts and not backward else nullcontext(),  # type: ignore[no-untyped-call]
                finding_random_layers(trial.model, self._locates_all) as self.sampling,
                self.operations,
                RouterFinder(trial.model) as finder,
            ):
                forward = partial(trial_pass, trial.task, trial.model, batch, undo=False)
                loss, correction = self.weigher.run(forward, batch)
            self.routers |= finder.names
            self.corrections.add(float(correction.weight))
            weighting = self.weigher.weighting
            if weighting.kind == "labels" and weighting.index < len(self.operations.results):
                self.values.append((loss.item(), self.operations.results[weighting.index].item()))
            weight *= float(correction.weight)
            loss = loss * correction.loss
            gradient = {}
            if backward:
                if loss.requires_grad and weight:
                    loss.backward()
                gradient = {n: torch.zeros(()) if p.grad is None else sketch(p.grad) for n, p in trial.params.items()}
        return Result(float(loss.detach()), weight, gradient, calls)


def norm(gradient: Gradient, names: Collection[str] | None = None) -> float:
    return math.hypot(*(float(gradient[n].norm()) for n in names or gradient))


def difference(one: Gradient, other: Gradient) -> Gradient:
    return {n: one[n] - other[n] for n in one}


def sketch(tensor: Tensor) -> Tensor:
    """Return a float64 copy of a small tensor, or a fixed random projection of a large one.

    The projection is linear and roughly preserves norms, so sketches can be averaged and compared like the tensors.
    """
    tensor = tensor.detach()
    if tensor.is_sparse:  # fold the rows of a table, which may be too large for a dense copy
        indices = tensor._indices() % SPARSE_ROWS
        values = tensor._values()
        tensor = values.new_zeros(SPARSE_ROWS, *values.shape[1:]).index_add_(0, indices[0], values)
    tensor = as_real(tensor)
    if tensor.numel() > MAX_UNSKETCHED and len(tensor) > SKETCH_ROWS:
        generator = torch.Generator().manual_seed(0)
        projection = torch.randn(SKETCH_ROWS, len(tensor), generator=generator, device="cpu") / math.sqrt(SKETCH_ROWS)
        rows = tensor.reshape(len(tensor), -1).float()
        tensor = projection.to(rows) @ rows
    return tensor.cpu().double()
