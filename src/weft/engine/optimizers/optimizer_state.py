"""Saving and loading of optimizer state by parameter name.

Unlike torch's numeric indices, names stay valid if a resumed run orders or splits the parameters differently.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import KeyPath, keystr, tree_leaves, tree_map_only, tree_map_with_path

from weft.comm.complex_values import double_of, is_continuous
from weft.engine.inspection.object_parts import inspectable_children
from weft.engine.model.memory_layout import in_layout_of
from weft.engine.model.saved_tensors import place_like
from weft.engine.optimizers.elementwise_optimizers import PER_PARAMETER
from weft.engine.optimizers.state_dtypes import load_exactly
from weft.engine.optimizers.tensor_subclasses import flatten_subclasses, rebuild_subclasses
from weft.errors import CheckpointError
from weft.resilience.checkpoint.state import DTYPE_OF, Json, Slice, decode_with, encode
from weft.resilience.checkpoint.stored_tensor import StoredMean, StoredTensor
from weft.utils.dtype_names import dtype_name

#: Stands for a parameter's name in the entries of ``optimizer.state`` that belong to no parameter, such as a counter.
NO_PARAMETER = "the whole optimizer"


def optimizer_state_by_name(optimizer: torch.optim.Optimizer, params: Mapping[str, nn.Parameter]) -> dict[str, Any]:
    names = {id(p): n for n, p in params.items()}
    state = optimizer.state_dict()
    order = [names[id(p)] for g in optimizer.param_groups for p in g["params"]]
    states = {order[i]: s for i, s in state["state"].items() if isinstance(i, int)}
    if unowned := {key: value for key, value in state["state"].items() if not isinstance(key, int)}:
        states[NO_PARAMETER] = unowned
    for k, inner in enumerate(inner_optimizers(optimizer)):
        for p, entries in inner.state.items():
            if entries and id(p) in names and entries is not optimizer.state.get(p):
                named = {f"{INNER}{k}.{key}": value for key, value in entries.items()}
                states[names[id(p)]] = states.get(names[id(p)], {}) | named
    groups = [
        {k: v for k, v in g.items() if k != "params"} | {"params": [order[i] for i in g["params"]]}
        for g in state["param_groups"]
    ]
    return custom_entries(state)[0] | {"state": flatten_subclasses(states), "param_groups": groups}


def state_bytes(state: Any) -> int:
    """Return the memory of the tensors in nested optimizer state."""
    tensors = (each for each in tree_leaves(flatten_subclasses(state)) if isinstance(each, torch.Tensor))
    return sum(each.numel() * each.itemsize for each in tensors)


def options_of(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    """Return the hyperparameters of each parameter group."""
    return [{k: v for k, v in group.items() if k != "params"} for group in optimizer.param_groups]


def custom_entries(state: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Collect the entries of an optimizer's state_dict other than "state" and "param_groups".

    Return the entries that can be saved, and an error message for each of the rest.
    """
    saved = {}
    lost = []
    for key in state.keys() - {"state", "param_groups"}:
        value = flatten_subclasses(state[key])
        try:
            encode(f"the optimizer's state_dict()[{key!r}]", value)
        except CheckpointError as error:
            lost.append(error.message)
        else:
            saved[key] = value
    return saved, lost


#: The key prefix for the state of a nested optimizer. The optimizer's index follows it.
INNER = "inner optimizer "


def inner_optimizers(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """Return the optimizers that ``optimizer`` wraps, as attributes or inside a list, tuple or dict attribute."""
    optimizers: list[torch.optim.Optimizer] = []
    for value in inspectable_children(vars(optimizer)).values():
        items: Iterable[Any] = [value]
        if type(value) is dict:
            items = value.values()
        elif type(value) in (list, tuple):
            items = value
        optimizers += [each for each in items if isinstance(each, torch.optim.Optimizer)]
    return optimizers


def mean_state(states: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Average the floating-point tensors of the workers' optimizer states.

    Other values come from the first worker. That includes lists and tensor subclasses, whose parts belong together.
    """
    joined = dict(states[0])
    joined["state"] = {
        name: {key: _mean([s["state"][name][key] for s in states if name in s["state"]]) for key in first}
        for name, first in {n: s for state in reversed(states) for n, s in state["state"].items()}.items()
    }
    return joined


def _mean(values: Sequence[Any]) -> Any:
    first = values[0]
    if isinstance(first, StoredTensor) and is_continuous(first.dtype):
        return StoredMean(values)
    if not (isinstance(first, torch.Tensor) and is_continuous(first.dtype)):
        return first
    return torch.stack([v.to(double_of(first.dtype)) for v in values]).mean(0).to(first.dtype)


def load_optimizer_state_by_name(
    optimizer: torch.optim.Optimizer, params: Mapping[str, nn.Parameter], state: Mapping[str, Any]
) -> None:
    """Load ``state`` into ``optimizer``. The order of the parameters may have changed, but not their groups."""
    names = {id(p): n for n, p in params.items()}
    group_names = [[names[id(p)] for p in group["params"]] for group in optimizer.param_groups]
    _check_same_groups([list(group["params"]) for group in state["param_groups"]], group_names)

    # torch matches parameters by position.
    position = {name: k for k, name in enumerate(chain.from_iterable(group_names))}
    groups = [
        dict(group) | {"params": [position[name] for name in members]}
        for group, members in zip(state["param_groups"], group_names, strict=True)
    ]
    owned = dict(state["state"])
    unowned = owned.pop(NO_PARAMETER, {})
    states = {name: _state_in_layout_of(each, params[name]) for name, each in owned.items()}
    outer = {n: {k: v for k, v in s.items() if not str(k).startswith(INNER)} for n, s in states.items()}
    inner = inner_optimizers(optimizer)
    shared = _shared_groups(optimizer, inner)

    current = optimizer.state_dict()
    device = next((p.device for p in params.values()), torch.device("cpu"))
    # torch moves only the per-parameter state to the parameters' device.
    rest = place_like(dict(state) | {"state": unowned, "param_groups": groups}, current, device)
    rest["state"] = rest["state"] | {position[n]: s for n, s in outer.items() if s or not owned[n]}
    load_exactly(optimizer, current | rest)  # custom entries that the checkpoint lacks keep their initial values

    # Loading has created new group dicts, but a nested optimizer may share the old ones.
    for each, k, number in shared:
        each.param_groups[k] = optimizer.param_groups[number]
    for k, each in enumerate(inner):
        _load_inner(each, f"{INNER}{k}.", optimizer, names, states)


def _check_same_groups(saved: list[list[str]], current: list[list[str]]) -> None:
    """Raise CheckpointError unless two optimizers have the same parameter names in each group."""
    differ = sorted(set(chain.from_iterable(saved)) ^ set(chain.from_iterable(current)))
    if differ:
        more = f" and {len(differ) - 5} more" if len(differ) > 5 else ""
        raise CheckpointError(
            "The checkpoint's optimizer and the task's optimizer have different parameters. Only one of them has "
            f"{', '.join(map(repr, differ[:5]))}{more}. Resume with the task that saved the checkpoint."
        )
    if [set(members) for members in saved] != [set(members) for members in current]:
        raise CheckpointError(
            "The task's optimizer groups its parameters differently from the checkpoint's (parameter groups: "
            f"{len(saved)} in the checkpoint, {len(current)} in the task). "
            "Resume with the task that saved the checkpoint."
        )


def _shared_groups(
    outer: torch.optim.Optimizer, inner: list[torch.optim.Optimizer]
) -> list[tuple[torch.optim.Optimizer, int, int]]:
    """Return (nested optimizer, its group number, the outer group number) for each parameter group that is shared."""
    shared = []
    for nested in inner:
        for nested_number, group in enumerate(nested.param_groups):
            for outer_number, outer_group in enumerate(outer.param_groups):
                if group is outer_group:
                    shared.append((nested, nested_number, outer_number))
    return shared


def _state_in_layout_of(state: Mapping[str, Any], param: nn.Parameter) -> dict[str, Any]:
    """Give the state's elementwise tensors the layout of ``param``. A checkpoint may have a different layout."""
    result = dict(state)
    for key, value in state.items():
        if isinstance(value, torch.Tensor) and value.shape == param.shape:
            result[key] = in_layout_of(value, param)
    return result


def _load_inner(
    inner: torch.optim.Optimizer,
    prefix: str,
    outer: torch.optim.Optimizer,
    names: Mapping[int, str],
    saved: Mapping[str, Mapping[str, Any]],
) -> None:
    """Load a nested optimizer's state. Parameters with no saved entry share the outer optimizer's state."""
    for group, p in ((g, p) for g in inner.param_groups for p in g["params"] if id(p) in names):
        entries = {
            k.removeprefix(prefix): v for k, v in saved.get(names[id(p)], {}).items() if str(k).startswith(prefix)
        }
        if entries:
            on_cpu = () if group.get("fused") or group.get("capturable") else ("step",)  # as in torch's optimizers
            copies = {k: _copy_to("cpu" if k in on_cpu else p.device, v) for k, v in entries.items()}
            inner.state[p] = rebuild_subclasses(copies, inner, p.device)
        elif p in outer.state:
            inner.state[p] = outer.state[p]


def _copy_to(device: torch.device | str, state: Any) -> Any:
    return tree_map_only(torch.Tensor, lambda tensor: tensor.to(device, copy=True), state)


# -- describing a parameter's state to other ranks

LARGE = "as large as the parameter"  # stands for a tensor that another rank has gathered


def describe_state(state: Mapping[str, Any]) -> tuple[Json, dict[str, torch.Tensor]]:
    """Return a description of one parameter's optimizer state to send to other ranks, and the tensors that it omits.

    Of those tensors, the description has the key, the shape and the dtype. A key is like ``exp_avg`` or ``factors[0]``.
    Scalars such as the step count keep their values.
    """
    omitted = {}

    def describe(path: KeyPath, value: Any) -> Any:
        if not isinstance(value, torch.Tensor):
            return value
        entry: Any = path[0]
        key = f"{entry.key}{keystr(path[1:])}"
        if key in PER_PARAMETER and not value.dim():
            return torch.tensor(value.item(), dtype=value.dtype)  # it may be a DTensor
        omitted[key] = value
        return Slice(key, value.shape, value, offsets=(), ranks=())

    tree, scalars = encode("the optimizer's state", tree_map_with_path(describe, state))
    return [tree, {name: [each.tolist(), dtype_name(each.dtype)] for name, each in scalars.items()}], omitted


def described_state(description: Json, provide: Callable[[str, list[int], torch.dtype], Any]) -> dict[str, Any]:
    """Rebuild a state from its description, with ``provide(key, shape, dtype)`` in place of each omitted tensor."""
    tree, scalars = description

    def load(node: Json) -> Any:
        if "$sliced" in node:
            return provide(node["$sliced"], node["shape"], DTYPE_OF[node["dtype"]])
        value, dtype = scalars[node["$tensor"]]
        return torch.tensor(value, dtype=getattr(torch, dtype))

    return dict(decode_with(tree, load))
