"""Optimizer state keyed by name: loading it with another parameter order, and averaging it across workers."""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

import pytest
import torch
from tests.support.models.optimizer_states import Counting as CountingSteps
from tests.support.models.optimizer_states import Nested, Quantized, sgd_with_momentum_in
from tests.support.state_equality import assert_same
from torch import nn

from weft.engine.checks.restored_state import verify_optimizer
from weft.engine.optimizers.optimizer_state import (
    load_optimizer_state_by_name,
    mean_state,
    optimizer_state_by_name,
    state_bytes,
)
from weft.engine.optimizers.state_dtypes import adopt_dtypes
from weft.engine.state.training_state import load_chain
from weft.engine.update import Transform, Update
from weft.errors import CheckpointError
from weft.resilience.checkpoint.state import decode, encode
from weft.verification import Verifier


def params(*names: str) -> dict[str, nn.Parameter]:
    return {name: nn.Parameter(torch.zeros(2)) for name in names}


def stepped(own: dict[str, nn.Parameter], groups: list[dict[str, Any]] | None = None) -> torch.optim.Optimizer:
    """Return an SGD optimizer whose momentum buffers identify their parameters."""
    optimizer = torch.optim.SGD(groups or list(own.values()), lr=0.1, momentum=0.9)
    for p in own.values():
        p.grad = torch.full((2,), float(ord(next(n for n, q in own.items() if q is p))))
    optimizer.step()
    return optimizer


def buffers(optimizer: torch.optim.Optimizer, own: dict[str, nn.Parameter]) -> dict[str, float]:
    return {n: float(optimizer.state[p]["momentum_buffer"][0]) for n, p in own.items()}


@pytest.mark.parametrize("order", ["abc", "cab", "bca"])
def test_state_loads_with_another_parameter_order(order: str) -> None:
    before, after = params("a", "b", "c"), params(*order)
    optimizer = torch.optim.SGD(after.values(), lr=0.5, momentum=0.9)
    load_optimizer_state_by_name(optimizer, after, optimizer_state_by_name(stepped(before), before))
    assert buffers(optimizer, after) == {"a": 97.0, "b": 98.0, "c": 99.0}
    assert optimizer.param_groups[0]["lr"] == 0.1


def test_other_groups_are_refused() -> None:
    before, after = params("a", "b"), params("a", "b")
    state = optimizer_state_by_name(stepped(before), before)
    two = torch.optim.SGD([{"params": [after["a"]]}, {"params": [after["b"]], "lr": 0.2}], lr=0.1)
    with pytest.raises(CheckpointError, match="parameter groups: 1 in the checkpoint, 2 in the task"):
        load_optimizer_state_by_name(two, after, state)
    other = params("a", "c")
    optimizer = torch.optim.SGD(other.values(), lr=0.1)
    with pytest.raises(CheckpointError, match="Only one of them has 'b', 'c'"):
        load_optimizer_state_by_name(optimizer, other, state)


def test_the_mean_of_states() -> None:
    states = [{"state": {"a": {"step": torch.tensor(3.0), "exp_avg": torch.tensor([x])}}, "param_groups": []} for x in (1.0, 2.0)]  # fmt: skip
    assert mean_state(states)["state"]["a"] == {"step": torch.tensor(3.0), "exp_avg": torch.tensor([1.5])}


# -- state in other dtypes, in containers and in tensor subclasses


class Upcasting(Nested):
    """Casts its state back after torch has rounded it, as optimizers for mixed precision do."""

    def load_state_dict(self, state):
        super().load_state_dict(state)
        for entries in self.state.values():
            entries["moments"][1] = entries["moments"][1].half()


class OwnLoader(Nested):
    """Casts like torch, but calls no hooks."""

    def load_state_dict(self, state):
        for index, p in enumerate(self.param_groups[0]["params"]):
            entries = state["state"][index]
            self.state[p] = entries | {"moments": [each.to(p.dtype) for each in entries["moments"]]}


def train(optimizer: torch.optim.Optimizer, own: dict[str, nn.Parameter], steps: range) -> None:
    for step in steps:
        for p in own.values():
            p.grad = (p.detach() + step + 0.1).sin()
        optimizer.step()


def saved_after_training(make, dtype=torch.bfloat16):
    own = {"a": nn.Parameter(torch.linspace(0, 1, 64, dtype=dtype))}
    optimizer = make(own.values())
    train(optimizer, own, range(3))
    tree, tensors = encode("state", optimizer_state_by_name(optimizer, own))
    return optimizer, own, decode(tree, {name: tensor.clone() for name, tensor in tensors.items()})


@pytest.mark.parametrize(
    "make",
    [
        partial(sgd_with_momentum_in, torch.float32),
        torch.optim.NAdam,
        Nested,
        Upcasting,
        OwnLoader,
        CountingSteps,
        Quantized,
    ],
)
def test_a_loaded_optimizer_continues_like_the_original(make) -> None:
    original, before, saved = saved_after_training(make)
    after = {"a": nn.Parameter(before["a"].detach().clone())}
    loaded = make(after.values())
    load_optimizer_state_by_name(loaded, after, saved)
    assert_same(optimizer_state_by_name(loaded, after), optimizer_state_by_name(original, before))
    train(original, before, range(3, 9))
    train(loaded, after, range(3, 9))
    assert torch.equal(after["a"], before["a"])


def test_a_class_that_a_checkpoint_names_is_not_imported() -> None:
    optimizer, own, saved = saved_after_training(Quantized)
    saved["state"]["a"]["moment"]["tensor subclass"] = "this.Zen"
    with pytest.raises(CheckpointError, match=r"Quantized, which contains tensors of the class this\.Zen"):
        load_optimizer_state_by_name(optimizer, own, saved)
    assert "this" not in sys.modules


@pytest.mark.parametrize(
    ("make", "key", "dtype"),
    [
        (torch.optim.Adam, "exp_avg", torch.bfloat16),
        (partial(sgd_with_momentum_in, torch.float32), "momentum_buffer", torch.float32),
    ],
)
def test_only_state_without_a_dtype_of_its_own_follows_a_changed_model(make, key, dtype) -> None:
    original, before, saved = saved_after_training(make, torch.float32)
    after = {"a": nn.Parameter(before["a"].detach().bfloat16())}
    loaded = make(after.values())
    adopt_dtypes(saved, before, loaded, after)
    load_optimizer_state_by_name(loaded, after, saved)
    assert_same(loaded.state[after["a"]][key], original.state[before["a"]][key].to(dtype))


@pytest.mark.parametrize(
    ("live", "outcome"),
    [
        ([torch.ones(2), "sum"], "checked"),
        ([torch.ones(2).bfloat16(), "sum"], "differed"),  # the values are equal
        ([torch.ones(2).double(), "sum"], "differed"),
        ([torch.ones(2), "mean"], "differed"),
    ],
)
def test_the_check_of_a_restore_sees_a_changed_dtype(live, outcome) -> None:
    outcomes = []
    verifier = Verifier(lambda kind, **values: outcomes.append(values["outcome"]))
    verify_optimizer(verifier, {"state": {"a": {"x": live}}}, {"state": {"a": {"x": [torch.ones(2), "sum"]}}})
    assert outcomes == [outcome]


@pytest.mark.parametrize(("make", "nbytes"), [(Nested, 2 * 64 * 2), (Quantized, 64 + 2)])
def test_the_memory_of_state_includes_its_parts(make, nbytes) -> None:
    optimizer, _, _ = saved_after_training(make)
    assert state_bytes(list(optimizer.state.values())) == nbytes


# -- chains of another length


class Counting(Transform):
    def __init__(self) -> None:
        self.count = 0

    def __call__(self, update: Update) -> Update:
        return update

    def state_dict(self) -> dict[str, Any]:
        return {"count": self.count}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.count = state["count"]


class Noise(Counting):
    pass


def test_each_transform_finds_its_own_state() -> None:
    chain = [Noise(), Counting(), Counting()]
    load_chain(chain, [["Counting", {"count": 1}], ["Counting", {"count": 2}]])
    assert [each.count for each in chain] == [0, 1, 2]


def test_state_of_a_missing_transform_is_rejected() -> None:
    with pytest.raises(CheckpointError, match="contains the state of Noise"):
        load_chain([Counting()], [["Counting", {"count": 1}], ["Noise", {"count": 2}]])
