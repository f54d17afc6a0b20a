"""Measures how far rounding can move a gradient or a loss, for checks that compare two ways of computing it.

The dtypes of the parameters do not answer that question. Frozen layers or the loss may be less precise, a bfloat16
tensor may only be logged, and the error grows with the depth of the model.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from weft.engine.model.precision import without_compilation
from weft.engine.tolerances import NOISE_MARGIN, NOISE_TRIALS
from weft.utils.dtype_names import dtype_name

aten = torch.ops.aten
#: The kernels of these operators choose their summation order by the shapes of their inputs.
PRODUCTS = (
    *(aten.mm, aten.addmm, aten.bmm, aten.baddbmm, aten.convolution, aten.convolution_backward),
    *(aten.linear, aten.matmul, aten.conv1d, aten.conv2d, aten.conv3d),  # not decomposed in inference mode
)
TF32_EPS = 2**-10
NOISE_FACTOR = 2  # the margin on a single measurement
MAX_WIDENING = 16  # limits the effect of a measurement, which may also reflect unseeded randomness


def rounding_tolerance(
    difference_of_rerun: Callable[[], float], base: Callable[[str], float], widen: bool = True
) -> float:
    """Return the relative gradient difference that rounding can explain.

    This is the base tolerance of the least precise dtype in the backward pass. It is widened if rounding the matrix
    products differently has a larger effect.

    Args:
        difference_of_rerun: Computes the gradient again, and returns its relative difference from the original.
        base: Returns the base tolerance for the name of a dtype.
        widen: Whether the measured effect may raise the tolerance.
    """
    with without_compilation(), RandomRounding() as rounding:
        noise = difference_of_rerun()
    lower = max(map(base, rounding.backward_dtypes), default=0.0)
    if not (widen and math.isfinite(noise)):
        return lower
    upper = MAX_WIDENING * max(map(base, rounding.product_dtypes), default=0.0)
    return max(lower, min(NOISE_FACTOR * noise, upper))


def rounding_allowance(difference_of_rerun: Callable[[], float]) -> float:
    """Return the difference in a loss that rounding can explain. The ranks of a split model call this together.

    Args:
        difference_of_rerun: Computes the loss again, and returns its difference from the original.
    """
    noise = 0.0
    for seed in range(NOISE_TRIALS):
        with without_compilation(), RandomRounding(seed):
            noise = max(noise, abs(difference_of_rerun()))
    return NOISE_MARGIN * noise


def epsilon_of(product: Any, result: Tensor) -> float:
    """Return the precision of an operator in ``PRODUCTS``, which is below that of its result under TF32."""
    if result.is_cuda and result.dtype == torch.float32:
        cudnn: Any = torch.backends.cudnn
        backend = cudnn.conv if "conv" in str(product) else torch.backends.cuda.matmul
        if backend.fp32_precision == "tf32":
            return TF32_EPS
    return torch.finfo(result.dtype).eps


class RandomRounding(TorchDispatchMode):
    """A mode that moves the results of matrix products by up to one ulp, as in Monte Carlo arithmetic (Parker 1997)."""

    supports_higher_order_operators = True

    def __init__(self, seed: int = 0) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._seed = seed
        self.backward_dtypes: set[str] = set()
        self.product_dtypes: set[str] = set()
        self._generators: dict[torch.device, torch.Generator] = {}  # leave the task's random numbers unchanged

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(hasattr(each, "to_local") for each in types):
            return NotImplemented  # a DTensor calls this mode again with its local tensors
        result = func(*args, **(kwargs or {}))
        for tensor in tree_leaves(result):
            if not (isinstance(tensor, Tensor) and tensor.is_floating_point()):
                continue
            dtype = dtype_name(tensor.dtype)
            if torch._C._current_autograd_node() is not None:
                self.backward_dtypes.add(dtype)
            if getattr(func, "overloadpacket", None) in PRODUCTS and has_dense_values(tensor):
                self.product_dtypes.add(dtype)
                self._perturb(tensor, unit_roundoff=epsilon_of(func, tensor) / 2)
        return result

    def _perturb(self, tensor: Tensor, unit_roundoff: float) -> None:
        if tensor.device not in self._generators:
            self._generators[tensor.device] = torch.Generator(tensor.device).manual_seed(self._seed)
        error = torch.empty_like(tensor).uniform_(-1, 1, generator=self._generators[tensor.device])
        tensor.addcmul_(tensor, error, value=unit_roundoff)


def has_dense_values(tensor: Tensor) -> bool:
    return type(tensor) is Tensor and not (tensor.is_sparse or tensor.is_meta)  # DTensor uses a fake subclass
