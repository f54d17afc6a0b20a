"""Finds the matrices of a model that can be cut: pairs of Linears that feed one another, embeddings, and the head."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn

from weft.patterns.model_parallel.tensor.parallelize import COLUMN, EMBEDDING, HEAD, ROW
from weft.task import Task

FUSED = (1, 2, 3)  # projections that one Linear may hold: up and gate, query and key and value


@dataclass
class Call:
    """A call of a Linear or an Embedding: what it was given and what it made."""

    name: str
    module: nn.Module
    given: Tensor
    made: Tensor
    adapter: tuple[str, ...] = ()  # the two Linears of a low-rank adapter beside it: down, up


@dataclass
class Pair:
    """``columns``: Linears that are cut by columns; ``row``: the one that takes what they return, cut by rows. ``adapters``: the styles of those Linears of
    their adapters that are cut with them."""

    columns: list[str]
    row: str
    adapters: dict[str, str] = field(default_factory=dict)
    styles: dict[str, str] = field(init=False)

    def __post_init__(self) -> None:
        self.styles = dict.fromkeys(self.columns, COLUMN) | {self.row: ROW} | self.adapters

    def __str__(self) -> str:
        return f"{', '.join(self.columns)} and {self.row}"


def observe_calls(task: Task, model: nn.Module, batch: Any) -> list[Call]:
    """The calls of a forward pass, in their order."""
    calls: list[Call] = []
    names = {module: name for name, module in model.named_modules()}

    def note(module: nn.Module, args: tuple[Any, ...], made: Any) -> None:
        if args and isinstance(args[0], Tensor) and isinstance(made, Tensor):
            calls.append(Call(names[module], module, args[0], made))

    hooks = [m.register_forward_hook(note) for m in names if isinstance(m, nn.Linear | nn.Embedding) or is_conv1d(m)]
    try:
        with torch.no_grad():
            task.loss(model, batch)
    finally:
        for hook in hooks:
            hook.remove()
    return with_adapters(calls)


def is_conv1d(module: nn.Module) -> bool:
    """Whether it is the transposed Linear of transformers' GPT-2, which torch cannot cut."""
    return type(module).__name__ == "Conv1D" and has_own_weight(module)


def with_adapters(calls: Sequence[Call]) -> list[Call]:
    """The calls, where those of a low-rank adapter (LoRA) count as a part of the frozen layer beside it."""
    found: list[Call] = []
    for call in calls:
        found.append(call)
        if len(found) >= 3 and is_adapted(*found[-3:]):
            found[-3:] = [replace(found[-3], adapter=(found[-2].name, call.name))]
    return found


def is_adapted(base: Call, down: Call, up: Call) -> bool:
    """Whether the three look like ``base(x) + up(down(x))`` in a module of their own, as peft makes it."""
    holder = base.name.rpartition(".")[0] + "."
    return (
        not base.adapter
        and not any(p.requires_grad for p in base.module.parameters())
        and all(isinstance(call.module, nn.Linear) and call.name.startswith(holder) for call in (down, up))
        and all(has_own_weight(call.module) for call in (down, up))
        and up.given is down.made
        and (down.given.shape, up.made.shape) == (base.given.shape, base.made.shape)
    )


def find_pairs(calls: Sequence[Call], blocks: Sequence[str], works: Callable[[Pair, bool], bool]) -> list[Pair]:
    """Linears that are given the same tensor, each with the next Linear if that takes what they return: first within each block, then among what is left.

    ``works`` tries a pair, and is told whether it lies within a block. Where one does not work, the next may.
    """
    groups, cuttable = by_input(calls), usable_linears(calls)

    def block_of(group: Sequence[Call]) -> str:
        return next((block for block in blocks if group[0].name.startswith(f"{block}.")), "")

    found: dict[int, Pair] = {}  # by the position of its first group
    failed: set[int] = set()  # groups that did not work within their block: they are not tried with one outside
    for within in (True, False):
        for k, (first, second) in enumerate(itertools.pairwise(groups)):
            if found.keys() & {k - 1, k, k + 1} or within != (block_of(first) == block_of(second) != ""):
                continue
            pair = pair_of(first, second, cuttable)
            if pair is None or (not within and failed & {k, k + 1}):
                continue
            if works(pair, within):
                found[k] = pair
            elif within:
                failed |= {k, k + 1}
    return [found[k] for k in sorted(found)]


def by_input(calls: Sequence[Call]) -> list[list[Call]]:
    """Calls of Linears, those together that follow one another and are given the same tensor."""
    groups: list[list[Call]] = []
    for call in calls:
        if not isinstance(call.module, nn.Linear):
            continue
        if groups and groups[-1][0].given is call.given:
            groups[-1].append(call)
        else:
            groups.append([call])
    return groups


def usable_linears(calls: Sequence[Call]) -> set[str]:
    """Names of Linears that are called once and have a weight that no other module uses."""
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


def pair_of(first: Sequence[Call], second: Sequence[Call], cuttable: Set[str]) -> Pair | None:
    names = [call.name for call in first]
    if len(second) > 1 or second[0].name in names or not cuttable >= {*names, second[0].name}:
        return None
    if not fits([call.made.shape[-1] for call in first], second[0].given.shape[-1]):
        return None
    # Of each adapter, the Linear is cut that touches what is in parts. The other stays whole.
    adapters = {call.adapter[1]: COLUMN for call in first if call.adapter}
    return Pair(names, second[0].name, adapters | dict.fromkeys(second[0].adapter[:1], ROW))


def has_own_weight(module: nn.Module) -> bool:
    """Whether its weight is a parameter, not computed from others at each step (weight_norm, LoRA and other parametrizations)."""
    return isinstance(module._parameters.get("weight"), nn.Parameter)


def fits(made: Sequence[int], taken: int) -> bool:
    """Whether widths that Linears make go with the width that the next takes: the largest of several (others may be smaller: keys that queries share), or
    one that holds several projections."""
    return taken == max(made) if len(made) > 1 else made[0] in [k * taken for k in FUSED]


def find_ends(calls: Sequence[Call], degree: int) -> tuple[dict[str, str], dict[str, str]]:
    """Styles of the embeddings and the head (the last Linear), where a part saves more than its exchange costs; and why other large ones stay whole."""
    names: dict[str, str] = {}
    left = {call.name: "it is a Conv1D, and only a Linear can be cut" for call in calls if is_conv1d(call.module)}
    linears = [call for call in calls if isinstance(call.module, nn.Linear)]
    ends = [call for call in calls if isinstance(call.module, nn.Embedding)] + linears[-1:]
    weights = [weight_of(call.module) for call in ends]
    for call, weight in zip(ends, weights, strict=True):
        style = EMBEDDING if isinstance(call.module, nn.Embedding) else HEAD
        sharing = [c for c, w in zip(ends, weights, strict=True) if w is weight]
        if any(weight.numel() < 2 * each.made.numel() for each in sharing):
            continue  # more would be exchanged than it holds
        if not has_own_weight(call.module):
            left[call.name] = "its weight is made of others at each step"
            continue
        if why := "it has an adapter" if call.adapter else indivisible(call.module, style, degree):
            left[call.name] = why
        else:
            names[call.name] = style  # modules that share a weight are all cut alike: by rows of the table
    return names, left


def weight_of(module: nn.Module) -> Tensor:
    weight = module.weight
    assert isinstance(weight, Tensor)
    return weight


def indivisible(module: nn.Module, style: str, degree: int) -> str:
    """Why its size does not allow a cut; empty if it does."""
    weight = weight_of(module)
    size, what = (
        (weight.shape[1], "inputs") if style == ROW else (weight.shape[0], "rows" if style == EMBEDDING else "outputs")
    )
    return f"its {size} {what} cannot be divided by {degree}" if size % degree else ""
