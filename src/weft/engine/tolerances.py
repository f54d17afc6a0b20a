"""The rounding errors that Weft accepts when it compares two computations of one gradient or loss.

All values are relative to the norm of the gradient, or to the loss. This module does not import torch.
"""

from __future__ import annotations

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
    # The preflight's warning about gradients that depend on how a batch is split.
    "preflight": {"float64": 1e-5, "float32": 1e-5, "float16": 2e-2, "bfloat16": 2e-2},
    # A witness's loss after a restore, if nothing has changed that affects rounding, and otherwise.
    "same layout": {"float64": 1e-9, "float32": 1e-5, "float16": 2**-8, "bfloat16": 2**-6},
    "other layout": {"float64": 1e-5, "float32": 2e-3, "float16": 2**-6, "bfloat16": 2**-4},
}


def base_tolerance(check: str, dtype: str) -> float:
    """Look up a tolerance. A dtype that is not in the table counts as float16."""
    by_dtype = TOLERANCES[check]
    return by_dtype.get(dtype, by_dtype["float16"])
