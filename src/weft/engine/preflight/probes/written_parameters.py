"""Detection of batch-dependent writes to parameters, such as ActNorm's initialization from its first batch."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import nn

from weft.comm.complex_values import as_real
from weft.engine.checks.trial_pass import trial_pass
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.preflight.outcome import PASSED, Failed, Inconclusive, Outcome
from weft.task import Task
from weft.utils.name_lists import abbreviate_names


def probe_parameter_writes(task: Task, new_model: Callable[[], nn.Module], one: Any, other: Any) -> Outcome:
    """Check that the loss writes no batch-dependent values to a parameter.

    The test compares the parameters after the batches ``one`` and ``other``. Each batch runs on a new model, because
    some layers write only on their first call.
    """

    def norms_after(batch: Any) -> dict[str, float]:
        seed_everything(0)
        model = new_model()
        trial_pass(task, model, batch, undo=False)
        return {name: float(as_real(p.detach()).double().norm()) for name, p in model.named_parameters()}

    first = norms_after(one)
    second = norms_after(other)
    again = norms_after(one)
    repeatable = [name for name in first if again[name] == first[name]]
    differing = [repr(name) for name in repeatable if first[name] != second[name]]
    if not differing:
        return PASSED if len(repeatable) == len(first) else Inconclusive("a parameter differs between equal calls")
    return Failed(
        f"{type(task).__name__}.loss sets parameter {abbreviate_names(differing)} from the examples in its batch, so "
        "the workers' models will differ. If this initializes a layer, run a batch through it in model(). Otherwise "
        "use --workers 1."
    )
