"""Decides which floating-point tensors of a task keep their dtype and which are cast.

Plain PyTorch raises an error when a float64 input meets a float32 layer. Weft casts only the tensors that would cause
such an error, to the dtype of most of the model's parameters. As a result, float64 timestamps stay exact, and float64
NumPy data works with a float32 model. The preflight finds these tensors by running the task on a few examples.
``--dtype`` skips the search and casts every floating-point tensor.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import Any, cast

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
from weft.task import Task
from weft.utils.dtype_names import dtype_name

PROBE_EXAMPLES = MAX_LIST_NAMES  # examples
MAX_TRIALS = 40  # tensors that are still undecided after this many trials are cast
MAX_RELATIVE_ROUNDING = 1e-3  # warn if the rounding error exceeds this fraction of a tensor's standard deviation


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
) -> tuple[Casting, str]:
    """Decide which tensors to cast. Return the Casting and a precision warning, which is "" if there is none.

    Args:
        model: The model on its device, with the dtypes that the task gave it.
        asked: A dtype name, or "auto".
        batches: Returns a freshly collated training batch and one of each validation set, of up to the given size.
        microbatch: The size of the run's micro-batches.
    """
    if asked != AUTO:
        return requested_casting(asked, model), ""
    numbers = {n: t for n, t in (*model.named_parameters(), *model.named_buffers()) if t.is_floating_point()}
    abridgement = Abridgement.of(model)
    dtype = dominant_dtype(model)
    inputs: dict[str, Tensor] = {}
    for batch in batches(PROBE_EXAMPLES):
        inputs |= {n: t for n, t in floats_of(batch).items() if t.dtype != dtype}
    of_model = [n for n, t in numbers.items() if t.dtype != dtype and abridgement.count(n)]
    size = max(2, min(microbatch, PROBE_EXAMPLES))  # BatchNorm needs two examples
    if inputs and not inputs.keys() <= {n for batch in batches(size) for n in floats_of(batch)}:
        size = PROBE_EXAMPLES  # a list has a tensor for each example, and each one must be tried
    trial = CastingSearch(task, model, batches, dtype, size)
    name = dtype_name(dtype)
    kept = trial.largest_working_subset([*(("model", n) for n in of_model), *(("inputs", n) for n in inputs)])
    casting = casting_of(name, kept)
    cut = {f"Input {n}": t for n, t in inputs.items() if n not in casting.inputs}
    cut |= {f"Buffer or parameter {n}": numbers[n] for n in of_model if n not in casting.model}
    return casting, precision_warning(task, cut, dtype)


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
        numbers = (*self.model.named_parameters(), *self.model.named_buffers())
        cut = {
            f"model.{n}": t.detach().to(dtype_of(casting)).requires_grad_(t.requires_grad)
            for n, t in numbers
            if t.is_floating_point() and t.dtype != self.dtype and n not in casting.model
        }
        try:
            with isolated(self.model):
                functional_call(Loss(self.task, self.model), cast(Any, cut), (train, held_out))
            return True
        except Exception as error:  # a dtype mismatch, or a task error that the trial step will report
            self.error = f"{type(error).__name__}: {error}"
            return False


def precision_warning(task: Task, cut: Mapping[str, Tensor], dtype: torch.dtype) -> str:
    """Return a warning if casting a float64 tensor in ``cut`` causes significant rounding, or "".

    Rounding is measured against the tensor's standard deviation. For example, float32 represents Unix timestamps only
    to about two minutes.
    """
    for name, tensor in cut.items():
        if tensor.dtype != torch.float64:  # casting to a narrower model dtype is taken to be intentional
            continue
        numbers = tensor.detach().double().flatten()
        error = float((numbers - numbers.float().double()).abs().max()) if len(numbers) else 0.0
        spread = float(numbers.std(correction=0)) if len(numbers) else 0.0
        if error > MAX_RELATIVE_ROUNDING * spread > 0:
            kind = dtype_name(dtype)
            return (
                f"{name} of {type(task).__name__} is float64, but is cast to {kind} to match the model. This rounds "
                f"it by {error:.3g} or more, while it varies by only {spread:.3g}. Take differences in float64 before "
                "the model sees them, or use --dtype float64."
            )
    return ""
