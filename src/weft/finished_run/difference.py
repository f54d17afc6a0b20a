"""The difference between the final parameters of two runs."""

from __future__ import annotations

from pathlib import Path

from torch import Tensor

from weft.comm.complex_values import is_continuous
from weft.config import COMMON_PART
from weft.errors import CheckpointError
from weft.resilience import checkpoint
from weft.resilience.checkpoint import Difference, StoredTensor, largest_difference
from weft.storage.run_folder import RunFolder


def final_parameters(run_dir: str | Path) -> dict[str, Tensor]:
    """Return the floating-point model state from the latest intact checkpoint of a run."""
    return dict(checkpoint.materialize(_stored_parameters(run_dir)))


def _stored_parameters(run_dir: str | Path) -> dict[str, Tensor | StoredTensor]:
    folder = RunFolder.open(run_dir)
    newest, skipped = checkpoint.newest_good(
        folder.stored_checkpoints, only=(COMMON_PART,), lazy=checkpoint.LARGE_STATE
    )
    if newest is None:
        why = "; ".join(skipped) or "none was saved"
        raise CheckpointError(f"The run {str(run_dir)!r} has no intact checkpoint: {why.removesuffix('.')}.")
    state = newest.parts[COMMON_PART]
    assert isinstance(state, dict)
    model = state["model"]
    assert isinstance(model, dict)
    return {
        str(name): t for name, t in model.items() if isinstance(t, Tensor | StoredTensor) and is_continuous(t.dtype)
    }


def diff_runs(run_a: str | Path, run_b: str | Path) -> Difference:
    """Return the largest difference between the parameters in the latest checkpoints of two runs.

    The result holds both the absolute difference and the difference relative to the norm of all parameters of
    ``run_a``.
    """
    return largest_difference(_stored_parameters(run_a), _stored_parameters(run_b))
