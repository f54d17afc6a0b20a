"""Changes that training makes to plain attributes are restored in new objects, for any container type."""

from __future__ import annotations

import random
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from tests.support.reference import Regression
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from weft.engine.attributes.attribute_state import AttributeState
from weft.engine.inspection.fingerprints import LARGE, SAMPLES, sampled
from weft.resilience.checkpoint.state import decode, encode


class Phase(Enum):
    EARLY, LATE = range(2)


class Pair(NamedTuple):
    count: int
    mean: Tensor


@dataclass(slots=True)
class Slots:
    count: int = 0


class Holder(Regression):
    """``kept``: anything."""

    kept: Any

    def model(self) -> nn.Module:
        return nn.Linear(2, 1)


def made(make: Callable[[nn.Module], Any]) -> tuple[Holder, nn.Module, AttributeState]:
    torch.manual_seed(0)
    task = Holder()
    model = task.model()
    task.kept = make(model)
    return task, model, AttributeState(task, model, torch.optim.SGD(model.parameters(), lr=0.1))


def add(kept: Any, value: Any) -> None:
    kept.count = value


CASES: dict[
    str, tuple[Callable[[nn.Module], Any], Callable[[Any, nn.Module], Any], Callable[[Any, nn.Module], Any]]
] = {
    "list": (lambda _: [1, 2, 3], lambda k, _: (k.pop(), k.append(2.5), k.append([7])), lambda k, _: k),
    "deque": (lambda _: deque([1.0], maxlen=2), lambda k, _: k.extend([2.0, 3.0]), lambda k, _: (list(k), k.maxlen)),
    "set": (lambda _: {"a"}, lambda k, _: (k.add("b"), k.discard("a")), lambda k, _: k),
    "dict": (lambda _: {"a": 1, 2: {"b": 1}}, lambda k, _: (k.pop("a"), k[2].update(b=None, c=(1, 2))), lambda k, _: k),
    "counter": (lambda _: Counter("ab"), lambda k, _: k.update("bc"), lambda k, _: k),
    "by parameter": (
        lambda _: defaultdict(dict),
        lambda k, m: k[m.weight].update(slow=torch.ones(2)),
        lambda k, m: k[m.weight]["slow"].tolist(),
    ),
    "by id": (lambda _: {}, lambda k, m: k.update({id(m.bias): 5}), lambda k, m: k[id(m.bias)]),
    "named tuple": (
        lambda _: [Pair(0, torch.zeros(2))],
        lambda k, _: k.append(k.pop()._replace(count=3)),
        lambda k, _: k[0].count,
    ),
    "slots": (lambda _: Slots(), lambda k, _: add(k, 4), lambda k, _: k.count),
    "partial": (lambda _: partial(add, Slots()), lambda k, _: k(6), lambda k, _: k.args[0].count),
    "array": (lambda _: [np.zeros(3)], lambda k, _: k[0].__iadd__(2), lambda k, _: k[0].tolist()),
    "average": (
        lambda m: AveragedModel(m),
        lambda k, m: (m.weight.data.add_(1), k.update_parameters(m)),
        lambda k, m: (k.module.weight.tolist(), int(k.n_averaged)),
    ),
    "phase": (lambda _: [Phase.EARLY], lambda k, _: k.__setitem__(0, Phase.LATE), lambda k, _: k),
    "torch's generator": (
        lambda _: torch.Generator(),
        lambda k, _: k.manual_seed(5),
        lambda k, _: k.get_state().tolist(),
    ),
    "numpy's generator": (lambda _: np.random.default_rng(1), lambda k, _: k.random(3), lambda k, _: k.random()),
    "numpy's old generator": (lambda _: np.random.RandomState(1), lambda k, _: k.rand(3), lambda k, _: k.rand()),
    "Python's generator": (lambda _: random.Random(1), lambda k, _: k.random(), lambda k, _: k.random()),
    "buffer that no state_dict has": (
        lambda m: m.register_buffer("seen", torch.zeros(1), persistent=False),
        lambda _, m: m.seen.add_(1),
        lambda _, m: m.seen.tolist(),
    ),
    "frozen": (lambda _: None, lambda _, m: m.bias.requires_grad_(False), lambda _, m: m.bias.requires_grad),
}


@pytest.mark.parametrize("name", CASES)
def test_changed_attribute_is_restored(name: str) -> None:
    make, change, seen = CASES[name]
    task, model, attributes = made(make)
    assert not attributes.changed()
    change(task.kept, model)
    assert attributes.changed()
    state, lost = attributes.state()
    assert not lost
    tree, tensors = encode("test", state)
    again, other, fresh = made(make)
    fresh.load(decode(tree, {key: t.clone() for key, t in tensors.items()}))
    assert seen(again.kept, other) == seen(task.kept, model)


@pytest.mark.parametrize("value", [{"x": Slots(3)}, {(1, 2): 3}, 2**70], ids=repr)
def test_an_attribute_that_cannot_be_saved_is_reported(value: Any) -> None:
    task, _, attributes = made(lambda _: None)
    task.kept = value
    assert "self.kept" in attributes.state()[1][0]


@pytest.mark.parametrize(
    "large", [torch.zeros(3000, 7, 400), np.zeros((50, 120_000), np.float64)], ids=["tensor", "array"]
)
def test_large_arrays_are_sampled_to_detect_changes(large: Any) -> None:
    assert large.nbytes > LARGE
    assert 1000 <= np.prod(sampled(large).shape) <= 2 * SAMPLES
    task, _, attributes = made(lambda model: large)
    assert attributes.changed() == []
    task.kept += 1.0
    assert attributes.changed() == ["self.kept"]


def test_a_change_in_one_row_of_a_large_tensor_is_detected() -> None:
    task, _, attributes = made(lambda model: torch.zeros(3000, 7, 400))
    task.kept[1234, 5, 67] = 1.0
    assert attributes.changed() == ["self.kept"]
