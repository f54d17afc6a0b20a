"""Full floating-point precision for checks that compare two ways of computing the same result.

By default, cuDNN may round the inputs of float32 convolutions and RNNs to TF32, which has 10 bits of mantissa. Many
tasks allow the same for matrix products. Kernels are chosen by shape, so a batch and its parts then differ by about
1e-3. A tolerance that wide would hide real errors. Training keeps the task's own precision.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch.backends import cuda, cudnn, mkldnn

Setting = tuple[Callable[[], Any], Callable[[Any], None], Any]  # getter, setter, value for full precision


def _flag(owner: object, name: str, value: object) -> Setting:
    return partial(getattr, owner, name), partial(setattr, owner, name), value


#: torch has an older and a newer API for TF32, which must agree. The older one comes first, because it sets both.
SETTINGS: list[Setting] = [
    (torch.get_float32_matmul_precision, torch.set_float32_matmul_precision, "highest"),
    _flag(cudnn, "allow_tf32", False),
    *(_flag(op, "fp32_precision", "ieee") for op in (cuda.matmul, cudnn.conv, cudnn.rnn, mkldnn.matmul)),  # type: ignore[attr-defined]
    *(_flag(cuda.matmul, f"allow_{dtype}_reduced_precision_reduction", False) for dtype in ("fp16", "bf16")),
]
_lock = threading.Lock()
_undo: list[contextlib.ExitStack] = []  # one for each open block, in any thread


def use_full_precision() -> None:
    """Turn off reduced precision. Call this within ``full_precision`` after code that may have turned it on again."""
    for _, assign, value in SETTINGS:
        assign(value)


def is_full_precision() -> bool:
    """Return True within a ``full_precision`` block."""
    return bool(_undo)


@contextlib.contextmanager
def full_precision() -> Iterator[None]:
    """Compute in full precision within a block or a decorated function.

    torch's settings are global, so the last block to end restores those that the first one found.
    """
    with _lock:
        _undo.append(undo := contextlib.ExitStack())
        for read, assign, _ in reversed(SETTINGS):
            with contextlib.suppress(RuntimeError):  # the older API cannot be read once the newer one contradicts it
                undo.callback(assign, read())
        use_full_precision()
    try:
        yield
    finally:
        with _lock:
            undo = _undo.pop()
            if not _undo:
                undo.close()


@contextlib.contextmanager
def without_compilation() -> Iterator[None]:
    """Run compiled code eagerly. A check's batch sizes and modes would each compile it again, up to torch's limit."""
    with torch.compiler.set_stance("force_eager"):
        yield


def initial_gradient(loss: torch.Tensor, scale: torch.Tensor | float) -> torch.Tensor:
    """Return the gradient of ``scale * loss`` with respect to ``loss``. It is infinite if the dtype is too narrow."""
    if isinstance(scale, torch.Tensor):
        return scale.to(loss)
    return torch.full_like(loss, math.inf if scale > torch.finfo(loss.dtype).max else scale)


@contextlib.contextmanager
def autocast_to(dtype: str, device: torch.device) -> Iterator[None]:
    """Apply autocast. The fast path of ``nn.TransformerEncoder`` fails under it on CPUs, and any mode disables that."""
    may_take_fast_path = device.type == "cpu" and not torch.is_grad_enabled()
    mode = torch.overrides.BaseTorchFunctionMode() if may_take_fast_path else contextlib.nullcontext()
    with torch.autocast(device.type, getattr(torch, dtype)), mode:
        yield
