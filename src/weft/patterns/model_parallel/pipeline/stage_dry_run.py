"""A single-process dry run that splits the model after every block and runs each part as a pipeline stage.

A stage runs the code of earlier stages on the meta device. Before any worker starts, the dry run catches code that
fails on that device, and data that bypasses the blocks' outputs (in a module attribute, for example).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from weft.errors import Incompatible, WeftError
from weft.patterns.model_parallel.pipeline.data_flow import buffers_restored
from weft.patterns.model_parallel.pipeline.stage_runner import StagedModel, ignore
from weft.patterns.training.evaluation import evaluating
from weft.patterns.training.parameter_replacement import replaced_parameters
from weft.patterns.training.rng_state import preserve_host_rng, seed_everything
from weft.patterns.training.running_buffers import buffer_slots

#: The tolerance between staged and unsplit results. It exceeds float32 rounding from a different summation order.
TOLERANCE = 1e-3


def meta_parameters(model: nn.Module, names: Collection[str]) -> dict[int, nn.Parameter]:
    """Return meta-device replacements for the parameters in ``names``, keyed by the id of the original."""
    return {
        id(p): nn.Parameter(p.detach().to("meta"), p.requires_grad) for n, p in model.named_parameters() if n in names
    }


def check_stages(
    staged: StagedModel,
    uses: Mapping[str, Sequence[int]],
    written: Collection[str],
    batch: Any,
    held_out: Any,
    loss_aside: bool,
) -> None:
    """Raise Incompatible or TaskError unless running in stages gives the same loss and metrics as the unsplit model.

    Args:
        uses: For each parameter and buffer, the items that use it.
        written: The names of the buffers that a training step writes to.
        held_out: A validation batch.
        loss_aside: Whether ``task.evaluate`` omits the loss, so that the validation loss must be checked separately.
    """
    task, model = staged.task, staged.model
    before = {n: b.clone() for n, b in model.named_buffers()}
    staged.running = [(at, max(uses[n])) for n, each in buffer_slots(model, written).items() for at in each]
    try:
        check_same(staged, uses, "loss", lambda: task.loss(model, batch))
        with evaluating(model):
            check_same(staged, uses, "evaluate", lambda: task.evaluate(model, held_out))
            if loss_aside:
                check_same(staged, uses, "loss", lambda: task.loss(model, held_out))
    finally:
        staged.running = []
        for n, b in model.named_buffers():
            b.copy_(before[n])


def check_same(staged: StagedModel, uses: Mapping[str, Sequence[int]], method: str, code: Callable[[], Any]) -> None:
    who = type(staged.task).__name__
    with torch.no_grad(), preserve_host_rng(), torch.random.fork_rng(devices=[]):
        staged.on_item = seed_everything  # as in training, random numbers must not depend on stage boundaries
        try:
            with buffers_restored(staged.model):
                whole = values_of(staged.run(code, 0, staged.num_items, None))
            parts = values_of(run_in_stages(staged, uses, method, code))
        finally:
            staged.on_item = ignore
    for one, other in zip(whole, parts, strict=True):
        if not torch.allclose(one, other, rtol=TOLERANCE, atol=TOLERANCE, equal_nan=True):
            raise Incompatible(
                f"{who}.{method} returns {format_value(one)} with the full model but {format_value(other)} in stages. "
                "Either the blocks exchange data other than through their outputs (in a module attribute or a list, "
                "for example), or the result depends on state that changes between calls. Return such data from the "
                "blocks, or use --pattern sharded."
            )


def run_in_stages(staged: StagedModel, uses: Mapping[str, Sequence[int]], method: str, code: Callable[[], Any]) -> Any:
    """Run ``code`` as a sequence of stages, split after every block, and return the last stage's result."""
    output = None
    for item in range(staged.num_items):
        elsewhere = [n for n, items in uses.items() if item not in items]
        try:
            with replaced_parameters(staged.model, meta_parameters(staged.model, elsewhere)):
                output = staged.run(code, item, item + 1, output)
        except (WeftError, torch.OutOfMemoryError):
            raise
        except Exception as error:  # the task's code can raise anything on the meta device
            after = f"begins after block {staged.names[item - 1]!r}" if item else f"ends with block {staged.names[0]!r}"
            raise Incompatible(
                f"{type(staged.task).__name__}.{method} cannot run as a stage that {after}. Each pipeline stage runs "
                "the code of the other stages on the meta device, where tensors have no values. That raised "
                f"{type(error).__name__}: {str(error).strip().partition(chr(10))[0][:300]}. Change that code so that "
                "it does not read tensor values, or use --pattern sharded."
            ) from error
    return output


def values_of(output: Any) -> list[Tensor]:
    """Return a loss, or the sums and counts of a dict of metrics, as a list of float64 tensors."""
    values = [each for pair in output.values() for each in pair] if isinstance(output, Mapping) else [output]
    return [torch.as_tensor(value, dtype=torch.float64).detach().cpu() for value in values]


def format_value(tensor: Tensor) -> str:
    return f"{tensor.item():.6g}" if tensor.numel() == 1 else "a tensor of values"
