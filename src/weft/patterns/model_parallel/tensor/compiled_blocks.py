"""A patch that lets a compiled block return DTensors that the loss does not use, such as cached keys and values."""

from __future__ import annotations

from typing import Any

from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from weft.user_code.patching import wrapped


def accepting_unused_outputs(mesh: DeviceMesh) -> Any:
    """Return a context in which such an output's gradient, a plain tensor of zeros, counts as replicated on ``mesh``.

    Without it, the compiled backward pass raises an error (pytorch/pytorch#172556).
    """
    from torch._functorch._aot_autograd.runtime_wrappers import AOTDispatchAutograd

    def replicate(process: Any, gradient: Any, meta: Any, *args: Any, **kwargs: Any) -> Any:
        if type(gradient) is Tensor and getattr(meta, "original_subclass_type", None) is DTensor:
            gradient = DTensor.from_local(gradient, mesh)
        return process(gradient, meta, *args, **kwargs)

    return wrapped(AOTDispatchAutograd, "process_runtime_tangent", replicate)
