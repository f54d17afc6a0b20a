"""The rounding errors that Weft accepts when it compares two computations of one gradient or loss.

All values are relative to the norm of the gradient, or to the loss. This module does not import torch.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

#: The tolerance by kind of check, and by the least precise dtype of the computation.
TOLERANCES = {
    # --check-equivalence for a task. float16 has 11 bits of precision, and summation loses some. The bfloat16 value is
    # the error of one rounding, which the check scales by the number of micro-batches.
    "cpu": {"float64": 1e-9, "float32": 1e-5, "float16": 2**-8, "bfloat16": 2**-8},
    # The same on GPUs, where cuDNN's Winograd and FFT convolutions lose more than summation does.
    "gpu": {"float64": 1e-9, "float32": 1e-4, "float16": 2**-8, "bfloat16": 2**-8},
    # --check-equivalence for a script, which cannot repeat a step to measure its rounding error.
    # `weft doctor` uses these values for its training runs too.
    "script": {"float64": 1e-9, "float32": 1e-4, "float16": 2**-7, "bfloat16": 2**-5},
    # The loss of a model after it is split or wrapped.
    "split": {"float64": 1e-7, "float32": 1e-4, "float16": 2**-7, "bfloat16": 2**-6},
    # The outputs and gradients of a split block, each relative to its own norm.
    "blocks": {"float64": 1e-7, "float32": 1e-3, "float16": 2**-6, "bfloat16": 2**-4},
    # The preflight's warning about gradients that depend on how a batch is split.
    "preflight": {"float64": 1e-5, "float32": 1e-5, "float16": 2e-2, "bfloat16": 2e-2},
    # A witness's loss after a restore, if nothing has changed that affects rounding, and otherwise.
    "same layout": {"float64": 1e-9, "float32": 1e-5, "float16": 2**-8, "bfloat16": 2**-6},
    "other layout": {"float64": 1e-5, "float32": 2e-3, "float16": 2**-6, "bfloat16": 2**-4},
}
NOISE_TRIALS = 3  # the repetitions with which a check measures the rounding noise of a loss
NOISE_MARGIN = 10  # by which a difference must exceed that noise, which so few trials may underestimate
REAL_PARTS = {"complex64": "float32", "complex128": "float64"}


def base_tolerance(check: str, dtype: str) -> float:
    """Look up a tolerance. A dtype that is not in the table counts as float16."""
    by_dtype = TOLERANCES[check]
    return by_dtype.get(REAL_PARTS.get(dtype, dtype), by_dtype["float16"])


def least_precise(dtypes: Iterable[str]) -> str:
    """Return the least precise floating-point dtype among ``dtypes``, or float32 if there is none."""
    reals = (REAL_PARTS.get(dtype, dtype) for dtype in dtypes)
    floats = sorted(dtype for dtype in reals if "float" in dtype)
    return max(floats, key=lambda dtype: base_tolerance("same layout", dtype), default="float32")


def compare_repeated_loss(
    loss: float, before: float, is_exact: bool, dtype: str
) -> Literal["equal", "unclear", "different"]:
    """Compare the loss of a repeated training step with its earlier value.

    A step cannot run again to measure its noise, so a difference that ``dtype`` could explain is unclear.

    Args:
        is_exact: Whether both steps have run the same operations in the same order.
    """
    difference = abs(loss - before) / max(1.0, abs(before))
    tolerance = 1e-9 if is_exact else 1e-3
    rounding = 0.0 if is_exact else base_tolerance("same layout", dtype)
    if difference > max(tolerance, rounding):
        return "different"
    return "equal" if difference <= tolerance and (loss or before) else "unclear"


def rounding_of_repeat(is_exact: bool, dtype: str) -> float:
    """Return the largest difference in the first repeated loss that differs at all, which rounding can still explain.

    Even an exact repeat may round differently, as when ``torch.compile`` has seen other shapes before.
    """
    return max(1e-4 if is_exact else 1e-3, base_tolerance("same layout", dtype))


def describe_unclear_loss(step: int, loss: float, before: float) -> str:
    return (
        f"Rounding can explain the difference. Step {step} had a loss of {before:.6g}, and of {loss:.6g} when it was "
        "repeated."
    )
