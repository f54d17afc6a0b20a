"""Shards a training script's model in place, after the script has already created its optimizer."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import _common_utils
from torch.distributed.tensor import DTensor
from torch.nn.utils import clip_grad
from torch.utils.weak import WeakIdKeyDictionary

from weft.engine.model.blocks import with_own_parameters
from weft.engine.optimizers.parameter_replacement import keeping_attributes
from weft.errors import Incompatible
from weft.patterns.model_parallel.dtensors import full_tensor, local
from weft.patterns.model_parallel.sharding.fsdp_hooks import Sharder
from weft.task_support.default_blocks import outermost
from weft.user_code.patching import Patches


class ReplacedParameter(nn.Parameter):
    """A stale parameter that sharding has replaced in the model, but that the training script may still reference.

    Using it raises Incompatible, because changes to it would otherwise silently have no effect on the model.
    """

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        raise Incompatible(
            "The script uses a parameter that it took from the model before run.prepare, but `sharded` has replaced "
            "that parameter with a shard. Call model.parameters() after run.prepare, and pass every optimizer to "
            "run.prepare."
        )


class WeightedSharder(Sharder):
    """A ``Sharder`` that also multiplies this worker's gradients by ``weight`` before FSDP sums them across workers.

    This turns the sum into a weighted mean, since a training script does not scale its own loss.
    """

    weight = 1.0

    def before_reduction(self, gradients: Mapping[Tensor, Tensor]) -> None:
        super().before_reduction(gradients)
        for gradient in gradients.values():
            gradient.mul_(self.weight) if self.weight else gradient.zero_()


def shard(modules: Sequence[nn.Module], sharder: Sharder) -> WeakIdKeyDictionary:
    """Shard ``modules`` in place, and return a map from old to new parameters."""
    successors = WeakIdKeyDictionary()
    for model in modules:
        before = dict(model.named_parameters())
        check(model, sharder.mesh.device_type)
        names = {module: name for name, module in model.named_modules()}
        blocks = with_own_parameters(model, {names[block]: block for block in outermost(model)})
        # A container is never called, so it would never be gathered.
        called = [block for block in blocks.values() if type(block).forward is not nn.Module.forward]
        for module in [model, *called]:
            module.register_forward_hook(copy_views)  # before FSDP's hook
        with keeping_attributes(model):
            sharder.apply(model, called, reshard_root=sharder.reshard)
        for name, new in model.named_parameters():
            old = before[name]
            successors[old] = new
            old.grad = None
            old.data = old.new_empty(0)
            old.__class__ = ReplacedParameter
    return successors


def copy_views(module: nn.Module, args: Any, output: Any) -> Any:
    """Replace the views in a module's output with copies.

    FSDP gathers a module again through a hook on its output. Changing a view in place would drop that hook.
    """
    tensors = _common_utils.collect_grad_tensors(output)
    if all(tensor._base is None for tensor in tensors):
        return output
    copies = (tensor if tensor._base is None else tensor.clone() for tensor in tensors)
    return _common_utils.replace_grad_tensors(output, copies)


def check(model: nn.Module, device: str) -> None:
    remedy = "or use --pattern allreduce"
    if any(isinstance(m, torch.jit.ScriptModule) or hasattr(m, "_orig_mod") for m in model.modules()):
        raise Incompatible(
            f"`sharded` cannot shard a compiled model. Pass the uncompiled model to run.prepare, {remedy}."
        )
    if type(model).forward is nn.Module.forward:
        raise Incompatible(
            f"`sharded` gathers parameters when the model is called, but {type(model).__name__} has no forward() "
            f"method. Wrap it in a module that has one, {remedy}."
        )
    if any(getattr(module, "sparse", False) is True for module in model.modules()):
        raise Incompatible(
            f"`sharded` does not support sparse gradients. Set sparse=False on the model's embedding layers, {remedy}."
        )
    for name, p in model.named_parameters():
        if p.device.type != device:
            raise Incompatible(
                f"`sharded` needs all parameters on one device, but {name!r} is on {p.device} and others are on "
                f"{device}. Call model.to(run.device) before run.prepare."
            )
        if not p.dim():
            raise Incompatible(
                f"`sharded` splits parameters by rows, but {name!r} is a scalar. Give it the shape (1,), {remedy}."
            )


@contextlib.contextmanager
def patch_dtensor_for_scripts() -> Iterator[None]:
    """Patch DTensor so that it is safe in a script written for plain tensors.

    By default, PyTorch reads only the local shard in expressions such as ``p.grad.norm().item()``, and silently ignores
    assignments to ``p.data``.
    """
    with Patches() as patches:
        patches.around(clip_grad, "_get_total_norm", lambda norm, *args, **kwargs: full_tensor(norm(*args, **kwargs)))
        patches.assign(DTensor, "data", property(cast(Any, Tensor).data.__get__, reject_assignment))
        for name in ("item", "tolist", "__float__", "__int__", "__bool__"):
            patches.replace(DTensor, name, partial(read_full, method=name))
        yield


def read_full(tensor: DTensor, method: str) -> Any:
    return getattr(full_tensor(tensor.detach()), method)()


def reject_assignment(tensor: DTensor, value: Tensor) -> None:
    if (
        value is not tensor and local(value).data_ptr() != local(tensor).data_ptr()
    ):  # `p.data += x` assigns the tensor to itself
        raise Incompatible(
            "Assigning to p.data has no effect under `sharded`. Write in place (p.data.copy_(...), "
            "p.data.clamp_(...)), or use --pattern allreduce."
        )
