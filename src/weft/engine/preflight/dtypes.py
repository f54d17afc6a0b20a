"""Decides which floating-point tensors of a task keep their dtype and which are cast.

Plain PyTorch raises an error when a float64 input meets a float32 layer. Weft casts only the tensors that would cause
such an error, to the dtype of most of the model's parameters. As a result, float64 timestamps stay exact, and float64
NumPy data works with a float32 model. The preflight finds these tensors by running the task on a few examples.
It rejects a cast whose rounding changes what is trained. ``--dtype`` skips both, and casts every floating-point tensor.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.func import functional_call

from weft.comm.complex_values import is_continuous
from weft.cost import AUTO
from weft.engine.checks.trial_pass import isolated, trial_pass
from weft.engine.evaluation.metrics import first_evaluation
from weft.engine.facts import Casting
from weft.engine.model.batch_placement import (
    MAX_LIST_NAMES,
    BatchPlacer,
    dotted_name,
    dtype_of,
    item_name,
    placeable_fields,
    requested_casting,
)
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.tolerances import NOISE_MARGIN
from weft.errors import TaskError
from weft.task import Task
from weft.utils.dtype_names import dtype_name

PROBE_EXAMPLES = MAX_LIST_NAMES  # examples
MAX_TRIALS = 40  # tensors that are still undecided after this many trials are cast
MAX_RELATIVE_ROUNDING = 1e-3  # of the standard deviation of a tensor's values; more is tested for its effect
MAX_GRADIENT_CHANGE = 3e-3  # that another rounding may cause, relative to the gradient's norm
GRADIENT_SAMPLES = 1024  # per parameter
HASH_FACTOR = 0x2545F4914F6CDD1D  # the sign of a product with it depends on all bits of the other factor

Convert = Callable[[Tensor], Tensor]


class Loss(nn.Module):
    """A module that runs the task's loss and evaluation, so that ``functional_call`` can substitute its tensors."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        super().__init__()
        self.task = task
        self.model = model

    def forward(self, train: Any, held_out: list[Any]) -> None:
        trial_pass(self.task, self.model, train, backward=True, undo=False)
        for batch in held_out:
            first_evaluation(self.task, self.model, batch)


def choose(
    task: Task,
    model: nn.Module,
    asked: str,
    batches: Callable[[int], tuple[Any, ...]],
    microbatch: int = PROBE_EXAMPLES,
    accepts_rounding: bool = False,
) -> Casting:
    """Decide which tensors to cast.

    Args:
        model: The model on its device, with the dtypes that the task gave it.
        asked: A dtype name, or "auto".
        batches: Returns a freshly collated training batch and one of each validation set, of up to the given size.
        microbatch: The size of the run's micro-batches.

    Raises:
        TaskError: A cast destroys a float64 tensor, and ``accepts_rounding`` is False.
    """
    if asked != AUTO:
        return requested_casting(asked, model)
    numbers = {n: t for n, t in (*model.named_parameters(), *model.named_buffers()) if t.is_floating_point()}
    abridgement = Abridgement.of(model)
    dtype = dominant_dtype(model)
    inputs: dict[str, Tensor] = {}
    for batch in batches(PROBE_EXAMPLES):  # of equal names, the training set's tensor counts
        inputs |= {n: t for n, t in floats_of(batch).items() if t.dtype != dtype and n not in inputs}
    of_model = [n for n, t in numbers.items() if t.dtype != dtype and abridgement.count(n)]
    size = max(2, min(microbatch, PROBE_EXAMPLES))  # BatchNorm needs two examples
    if inputs and not inputs.keys() <= {n for batch in batches(size) for n in floats_of(batch)}:
        size = PROBE_EXAMPLES  # a list has a tensor for each example, and each one must be tried
    trial = CastingSearch(task, model, batches, dtype, size)
    name = dtype_name(dtype)
    kept = trial.largest_working_subset([*(("model", n) for n in of_model), *(("inputs", n) for n in inputs)])
    casting = casting_of(name, kept)
    if not accepts_rounding:
        cut = {f"Input {n}".rstrip(): t for n, t in inputs.items() if n not in casting.inputs}
        cut |= {f"Buffer or parameter {n}": numbers[n] for n in of_model if n not in casting.model}
        check_rounding(trial, casting, cut)
    return casting


def dominant_dtype(model: nn.Module) -> torch.dtype:
    """Return the floating-point dtype that most elements of the full model's parameters, or their real parts, have."""
    sizes = Counter[torch.dtype]()
    for p in Abridgement.of(model).full_size(model.named_parameters()).values():
        sizes[p.dtype.to_real()] += p.numel() if is_continuous(p.dtype) else 0
    return sizes.most_common(1)[0][0] if sizes.total() else torch.float32


def casting_of(dtype: str, kept: Collection[tuple[str, str]]) -> Casting:
    return Casting(
        dtype=dtype,
        inputs=sorted(n for where, n in kept if where == "inputs"),
        model=sorted(n for where, n in kept if where == "model"),
    )


def floats_of(batch: Any, name: str = "") -> dict[str, Tensor]:
    """Return the floating-point tensors of ``batch``, under the names that ``BatchPlacer`` uses."""
    if isinstance(batch, Tensor):
        return {name: batch} if batch.is_floating_point() else {}
    parts: Mapping[Any, Any] = placeable_fields(batch)
    if isinstance(batch, tuple) and hasattr(batch, "_fields"):
        parts = dict(zip(batch._fields, batch, strict=True))
    elif isinstance(batch, list | tuple):
        floats: dict[str, Tensor] = {}
        for k, part in enumerate(batch):
            floats |= floats_of(part, dotted_name(name, item_name(k)))
        return floats
    return {n: t for key, part in parts.items() for n, t in floats_of(part, dotted_name(name, key)).items()}


class CastingSearch:
    """Finds the tensors that can keep their dtype, by casting different subsets and checking that the task runs."""

    def __init__(
        self, task: Task, model: nn.Module, batches: Callable[[int], tuple[Any, ...]], dtype: torch.dtype, size: int
    ) -> None:
        self.task = task
        self.model = model
        self.batches = batches
        self.dtype = dtype
        self.size = size
        self.device = next(model.parameters()).device
        self.trials_left = MAX_TRIALS
        self.error = ""  # of the latest failed trial

    def largest_working_subset(self, names: list[tuple[str, str]]) -> list[tuple[str, str]]:
        """Return as many of the tensors in ``names`` as possible that can stay uncast without making the task fail.

        The search first tries to keep all of them, and then bisects greedily, so the result may not be optimal.
        """
        if not names or self.works(names):
            return names
        uncast_error = self.error
        if not self.works([]) and self.error == uncast_error:  # the error is unrelated to dtypes
            return []
        return self._halves(names, [])

    def _halves(self, names: list[tuple[str, str]], kept: list[tuple[str, str]]) -> list[tuple[str, str]]:
        if len(names) == 1:
            return kept
        half = len(names) // 2
        for part in (names[:half], names[half:]):
            kept = [*kept, *part] if self.works([*kept, *part]) else self._halves(part, kept)
        return kept

    def works(self, kept: list[tuple[str, str]]) -> bool:
        if self.trials_left == 0:
            return False
        self.trials_left -= 1
        casting = casting_of(dtype_name(self.dtype), kept)
        place = BatchPlacer(self.device, casting)
        train, *held_out = (place(batch, self.size) for batch in self.batches(self.size))
        try:
            with isolated(self.model):
                self._run(casting, train, held_out)
            return True
        except Exception as error:  # a dtype mismatch, or a task error that the trial step will report
            self.error = f"{type(error).__name__}: {error}"
            return False

    def gradient_sample(self, casting: Casting, convert: Convert) -> Tensor:
        """Return some elements of each gradient, if the tensors that are cast pass through ``convert`` first."""
        with isolated(self.model):
            train = ConvertingPlacer(self.device, casting, convert)(self.batches(self.size)[0], self.size)
            self._run(casting, train, [], convert)
            dense = (p.grad for p in self.model.parameters() if p.grad is not None and not p.grad.is_sparse)
            return torch.cat([each.flatten()[:: each.numel() // GRADIENT_SAMPLES | 1].cpu() for each in dense])

    def _run(self, casting: Casting, train: Any, held_out: list[Any], convert: Convert = Tensor.detach) -> None:
        numbers = (*self.model.named_parameters(), *self.model.named_buffers())
        cut = {
            f"model.{n}": convert(t.detach()).to(dtype_of(casting)).requires_grad_(t.requires_grad)
            for n, t in numbers
            if t.is_floating_point() and t.dtype != self.dtype and n not in casting.model
        }
        functional_call(Loss(self.task, self.model), cast(Any, cut), (train, held_out))


class ConvertingPlacer(BatchPlacer):
    def __init__(self, device: torch.device, casting: Casting, convert: Convert) -> None:
        super().__init__(device, casting)
        self.convert = convert

    def tensor(self, tensor: Tensor, name: str) -> Tensor:
        return super().tensor(tensor if name in self.kept else self.convert(tensor), name)


def check_rounding(trial: CastingSearch, casting: Casting, cut: Mapping[str, Tensor]) -> None:
    """Raise TaskError if float32 destroys a float64 tensor in ``cut``. It keeps a Unix time only to two minutes.

    A cast to a narrower dtype than float32 is taken to be intentional, and is judged as one to float32.
    """
    roundings = {name: Rounding.of(t) for name, t in cut.items() if is_dense_float64(t) and t.numel() > 1}
    suspects = [name for name, rounding in roundings.items() if rounding.is_suspect]
    if not suspects:
        return
    name = max(suspects, key=lambda each: roundings[each].error)
    error, spread, _ = roundings[name]

    # A few sorted examples may be closer to each other than the task needs to resolve, so measure the effect.
    try:
        expected = trial.gradient_sample(casting, Tensor.detach)
        noise = (trial.gradient_sample(casting, Tensor.detach) - expected).norm()
        change = (trial.gradient_sample(casting, rounded_differently) - expected).norm()
    except Exception:  # the trial step will report it
        return
    is_merged = error >= 1 and error > 0.1 * spread > 0  # a saturated model would show no effect
    if is_merged or change > max(MAX_GRADIENT_CHANGE * expected.norm(), NOISE_MARGIN * noise):
        raise TaskError(
            f"{name} of {type(trial.task).__name__} is float64, and would have to be cast to {casting.dtype} to match "
            f"the model. That rounds it by up to {error:.3g}, which destroys the differences between its values. "
            "Center it in float64 first, as in (x - mean).float(), or use --dtype float64. To accept the rounding, "
            f"use --dtype {casting.dtype}."
        )


class Rounding(NamedTuple):
    """What float32 does to a float64 tensor."""

    error: float  # the largest one
    spread: float  # the standard deviation of all values
    is_suspect: bool  # the error is significant for all values, or for those along one dimension, such as a column

    @classmethod
    def of(cls, tensor: Tensor) -> Rounding:
        values = tensor.detach().nan_to_num(0.0, 0.0, 0.0)
        errors = (values - values.float()).abs()
        is_suspect = bool(errors.max() >= 1)  # padding or missing values may inflate the spread
        for dim in (tuple(range(values.dim())), *range(values.dim())):
            spreads = values.std(dim, correction=0)
            is_suspect |= bool(((errors.amax(dim) > MAX_RELATIVE_ROUNDING * spreads) & (spreads > 0)).any())
        return cls(float(errors.max()), float(values.std(correction=0)), is_suspect)


def is_dense_float64(tensor: Tensor) -> bool:
    return tensor.dtype == torch.float64 and tensor.layout == torch.strided and not tensor.is_nested


def rounded_differently(tensor: Tensor) -> Tensor:
    """Round about half of the distinct float64 values to their farther neighbor in float32.

    This separates values that a cast merges. Tensors of other dtypes are returned unchanged.
    """
    if not is_dense_float64(tensor):
        return tensor
    nearest = tensor.float()
    is_moved = (tensor.view(torch.int64) * HASH_FACTOR < 0) & (nearest != tensor)
    return nearest.nextafter((tensor - nearest).sign().float() * math.inf).where(is_moved, nearest)
