"""Finds the layers that tensor parallelism can split: pairs of Linear layers, embeddings, and the output layer."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn

from weft.patterns.model_parallel.tensor.parallelize import COLUMN, EMBEDDING, HEAD, ROW
from weft.patterns.preflight.abridgement import Abridgement
from weft.task import Task

FUSED = (1, 2, 3)  # number of projections that one Linear may fuse (2: up and gate; 3: query, key and value)


@dataclass
class LayerCall:
    """A recorded call of a Linear or Embedding layer, with its input and output."""

    name: str
    module: nn.Module
    input: Tensor
    output: Tensor
    adapter: tuple[str, ...] = ()  # names of the down and up layers of its low-rank adapter, if any


@dataclass
class Pair:
    """Column-parallel Linear layers and the row-parallel Linear layer that follows them, which are split together.

    Attributes:
        columns: The names of the column-parallel layers, which share one input.
        row: The name of the row-parallel layer that consumes their outputs.
        adapters: The parallel style of each LoRA layer that is split along with them, by name.
    """

    columns: list[str]
    row: str
    adapters: dict[str, str] = field(default_factory=dict)
    styles: dict[str, str] = field(init=False)

    def __post_init__(self) -> None:
        self.styles = dict.fromkeys(self.columns, COLUMN) | {self.row: ROW} | self.adapters

    def __str__(self) -> str:
        return f"{', '.join(self.columns)} and {self.row}"


def observe_calls(task: Task, model: nn.Module, batch: Any) -> list[LayerCall]:
    """Run a forward pass, and return the calls of Linear, Conv1D and Embedding layers in execution order."""
    calls: list[LayerCall] = []
    abridgement = Abridgement.of(model)
    names = {module: name for name, module in model.named_modules() if abridgement.count(name)}

    def note(module: nn.Module, args: tuple[Any, ...], output: Any) -> None:
        if args and isinstance(args[0], Tensor) and isinstance(output, Tensor):
            calls.append(LayerCall(names[module], module, args[0], output))

    hooks = [m.register_forward_hook(note) for m in names if isinstance(m, nn.Linear | nn.Embedding) or is_conv1d(m)]
    try:
        with torch.no_grad():
            task.loss(model, batch)
    finally:
        for hook in hooks:
            hook.remove()
    return with_adapters(calls)


def is_conv1d(module: nn.Module) -> bool:
    """Return whether ``module`` is a ``Conv1D`` from ``transformers`` (as in GPT-2), which PyTorch cannot split."""
    return type(module).__name__ == "Conv1D" and has_own_weight(module)


def with_adapters(calls: Sequence[LayerCall]) -> list[LayerCall]:
    """Return ``calls`` without the calls of LoRA adapter layers.

    The names of each adapter's two layers are stored in the ``adapter`` field of the frozen base layer's call instead.
    """
    found: list[LayerCall] = []
    for call in calls:
        found.append(call)
        if len(found) >= 3 and is_adapted(*found[-3:]):
            found[-3:] = [replace(found[-3], adapter=(found[-2].name, call.name))]
    return found


def is_adapted(base: LayerCall, down: LayerCall, up: LayerCall) -> bool:
    """Return whether the three calls look like ``base(x) + up(down(x))`` within one module, as in peft."""
    holder = base.name.rpartition(".")[0] + "."
    return (
        not base.adapter
        and not any(p.requires_grad for p in base.module.parameters())
        and all(isinstance(call.module, nn.Linear) and call.name.startswith(holder) for call in (down, up))
        and all(has_own_weight(call.module) for call in (down, up))
        and up.input is down.output
        and (down.input.shape, up.output.shape) == (base.input.shape, base.output.shape)
    )


def find_pairs(calls: Sequence[LayerCall], blocks: Sequence[str], works: Callable[[Pair, bool], bool]) -> list[Pair]:
    """Find the Linear layers that can be split as column-parallel and row-parallel pairs.

    Layers that share an input are paired with the next Linear layer if their widths match. Pairs within a block take
    priority over pairs that cross blocks.

    Args:
        works: A function that tests a candidate, given the pair and whether it lies within one block. The layers of a
            rejected candidate may still join another pair.
    """
    groups, shardable = by_input(calls), usable_linears(calls)

    def block_of(group: Sequence[LayerCall]) -> str:
        return next((block for block in blocks if group[0].name.startswith(f"{block}.")), "")

    found: dict[int, Pair] = {}  # by the index of the pair's first group
    failed: set[int] = set()  # groups that failed within their block are not paired across blocks
    for within in (True, False):
        for k, (first, second) in enumerate(itertools.pairwise(groups)):
            if found.keys() & {k - 1, k, k + 1} or within != (block_of(first) == block_of(second) != ""):
                continue
            pair = pair_of(first, second, shardable)
            if pair is None or (not within and failed & {k, k + 1}):
                continue
            if works(pair, within):
                found[k] = pair
            elif within:
                failed |= {k, k + 1}
    return [found[k] for k in sorted(found)]


def by_input(calls: Sequence[LayerCall]) -> list[list[LayerCall]]:
    """Group consecutive Linear calls that receive the same input tensor."""
    groups: list[list[LayerCall]] = []
    for call in calls:
        if not isinstance(call.module, nn.Linear):
            continue
        if groups and groups[-1][0].input is call.input:
            groups[-1].append(call)
        else:
            groups.append([call])
    return groups


def usable_linears(calls: Sequence[LayerCall]) -> set[str]:
    """Return the names of the Linear layers that are called once and have their own, untied weight."""
    times = Counter(call.name for call in calls)
    users = Counter(id(weight_of(module)) for module in {call.module for call in calls})
    return {
        call.name
        for call in calls
        if isinstance(call.module, nn.Linear)
        and times[call.name] == 1
        and users[id(weight_of(call.module))] == 1
        and has_own_weight(call.module)
    }


def pair_of(first: Sequence[LayerCall], second: Sequence[LayerCall], shardable: Set[str]) -> Pair | None:
    names = [call.name for call in first]
    if len(second) > 1 or second[0].name in names or not shardable >= {*names, second[0].name}:
        return None
    if not fits([call.output.shape[-1] for call in first], second[0].input.shape[-1]):
        return None
    # Split only the adapter layer that touches the sharded activations. The other one stays replicated.
    adapters = {call.adapter[1]: COLUMN for call in first if call.adapter}
    return Pair(names, second[0].name, adapters | dict.fromkeys(second[0].adapter[:1], ROW))


def has_own_weight(module: nn.Module) -> bool:
    """Return whether the weight is a plain parameter, not a parametrization such as ``weight_norm`` or LoRA."""
    return isinstance(module._parameters.get("weight"), nn.Parameter)


def fits(output: Sequence[int], taken: int) -> bool:
    """Return whether the output widths of column-parallel layers match the input width of a row-parallel layer.

    With several layers, only the widest must match, because keys and values can be narrower than queries. A single
    layer may be two or three times as wide, because it may fuse several projections.

    Args:
        output: The output width of each column-parallel layer.
        taken: The input width of the row-parallel layer.
    """
    return taken == max(output) if len(output) > 1 else output[0] in [k * taken for k in FUSED]


def find_ends(calls: Sequence[LayerCall], degree: int) -> tuple[dict[str, str], dict[str, str]]:
    """Decide which embeddings to split, and whether to split the head (the last Linear layer).

    Returns:
        Two dicts keyed by module name: the parallel style of each layer to split, and the reason for each layer that
        cannot be split.
    """
    names: dict[str, str] = {}
    left = {call.name: "it is a Conv1D, and only a Linear can be split" for call in calls if is_conv1d(call.module)}
    linears = [call for call in calls if isinstance(call.module, nn.Linear)]
    ends = [call for call in calls if isinstance(call.module, nn.Embedding)] + linears[-1:]
    weights = [weight_of(call.module) for call in ends]
    for call, weight in zip(ends, weights, strict=True):
        style = EMBEDDING if isinstance(call.module, nn.Embedding) else HEAD
        sharing = [c for c, w in zip(ends, weights, strict=True) if w is weight]
        if any(weight.numel() < 2 * each.output.numel() for each in sharing):
            continue  # the traffic would outweigh the memory saved
        if not has_own_weight(call.module):
            left[call.name] = "its weight is computed from other parameters at each step"
            continue
        if why := "it has an adapter" if call.adapter else indivisible(call.module, style, degree):
            left[call.name] = why
        else:
            names[call.name] = style  # tied modules are split the same way, by vocabulary rows
    return names, left


def weight_of(module: nn.Module) -> Tensor:
    weight = module.weight
    assert isinstance(weight, Tensor)
    return weight


def indivisible(module: nn.Module, style: str, degree: int) -> str:
    """Return a message if the layer's split dimension is not divisible by ``degree``, and an empty string otherwise."""
    weight = weight_of(module)
    size, what = (
        (weight.shape[1], "inputs") if style == ROW else (weight.shape[0], "rows" if style == EMBEDDING else "outputs")
    )
    return f"its {size} {what} are not divisible by {degree}" if size % degree else ""
