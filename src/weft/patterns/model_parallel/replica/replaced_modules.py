"""A guard against replacing the modules or parameters of a split model during training."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook as on_module
from torch.nn.modules.module import register_module_parameter_registration_hook as on_parameter
from torch.nn.utils.parametrize import ParametrizationList

from weft.engine.model.parameters import restore_order
from weft.errors import Incompatible


@contextmanager
def forbid_replacement(model: nn.Module, who: str) -> Iterator[None]:
    """Raise Incompatible if code in this context assigns a new parameter, or a module with parameters, to ``model``.

    A parameter may move into a parametrization and back, as peft's adapters on experts make it do in each forward pass.

    Args:
        who: The task's name, for the error message.
    """
    modules = set(model.modules())
    # Skip modules with a custom __setattr__, because FSDP calls it to install the gathered parameters.
    names = {m: n for n, m in model.named_modules() if cast(Any, type(m)).__setattr__ is nn.Module.__setattr__}
    orders = {module: list(module._parameters) for module in modules}
    parametrized: set[nn.Parameter] = set()

    def check_parameter(module: nn.Module, name: str, new: nn.Parameter) -> None:
        if isinstance(module, ParametrizationList) and module not in modules and name == "original":
            parametrized.add(new)
        elif new in parametrized and name not in module._parameters:
            parametrized.remove(new)
            module._parameters[name] = new
            restore_order(module, orders.get(module, ()))
        else:
            check(module, name, new)

    def check(module: nn.Module, name: str, new: nn.Module | nn.Parameter | None) -> None:
        if module not in names or new is getattr(module, name, None):
            return
        if isinstance(new, nn.Module) and (new in modules or next(new.parameters(), None) is None):
            return
        path = ".".join(filter(None, (names[module], name)))
        old = module._modules.get(name)
        if isinstance(new, nn.Module) and old is not None and old in names and changes_only_code(old, new):
            names[new] = path
            return
        kind = "module" if isinstance(new, nn.Module) else "parameter"
        raise Incompatible(
            f"{who} replaces {kind} {path!r} of its model during training. The model is split across workers, so the "
            f"new {kind} would not be trained. Create the {kind} once in model(), and update its values in place "
            "under torch.no_grad()."
        )

    hooks = [on_module(check), on_parameter(check_parameter)]
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()


def changes_only_code(old: nn.Module, new: nn.Module) -> bool:
    """Return True if ``new`` has the same layers as ``old``, as when BigBird switches to another kind of attention.

    The layers keep their shards and hooks. Whatever a pattern has attached to ``old`` itself would be lost.
    """
    has_hooks = old._forward_pre_hooks or old._forward_hooks
    is_wrapped = "forward" in vars(old) or "_call_impl" in vars(old)
    has_parameters = next(old.parameters(recurse=False), None) is not None  # FSDP would keep assigning them to old
    return not (has_hooks or is_wrapped or has_parameters) and stateful_members(old) == stateful_members(new)


def stateful_members(module: nn.Module) -> dict[str, int]:
    """Return the IDs of the module's own parameters and buffers, and of the children that have any, by name."""
    tensors = [*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)]
    layers = [(name, child) for name, child in module.named_children() if [*child.parameters(), *child.buffers()]]
    return {name: id(member) for name, member in (*tensors, *layers)}
