"""The shared traversal: its order, cycles, limits and opaque objects."""

from __future__ import annotations

import logging
import random
import weakref
from functools import partial
from itertools import islice
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from tests.support.reference import Regression
from torch.utils.data import TensorDataset

from weft.engine.attributes.snapshots import UNSEEN, take_snapshots
from weft.engine.inspection.traversal import Limits, Traversal, children, is_opaque
from weft.engine.side_effects import plan_undos

SHARED = {"x": 1}
DIAMOND = {"a": [SHARED], "b": SHARED}
CYCLE: list[Any] = []
CYCLE.append(CYCLE)


@pytest.mark.parametrize(
    ("root", "limits", "options", "expected"),
    [
        pytest.param(SimpleNamespace(a=(1,)), Limits(), {}, "r r.a r.a.0", id="attributes and items"),
        pytest.param(partial(max, 1, key=2), Limits(), {}, "r r.function r.0 r.key", id="partial"),
        pytest.param({(1, 2): 3}, Limits(), {}, "r r....", id="key that is not plain"),
        pytest.param(CYCLE, Limits(), {}, "r r.0", id="cycle"),
        pytest.param(DIAMOND, Limits(), {}, "r r.a r.b r.a.0 r.b.x", id="breadth first"),
        pytest.param(DIAMOND, Limits(), {"depth_first": True}, "r r.a r.a.0 r.a.0.x r.b", id="depth first"),
        pytest.param(
            DIAMOND, Limits(), {"identity": lambda n: n.keys}, "r r.a r.b r.a.0 r.b.x r.a.0.x", id="all paths"
        ),
        pytest.param(DIAMOND, Limits(depth=2), {"depth_first": True}, "r r.a r.a.0 r.b r.b.x", id="depth limit"),
        pytest.param([[1, 2, 3], [4]], Limits(items=2), {}, "r r.0 r.1 r.1.0", id="item limit"),
        pytest.param([[1], [2]], Limits(objects=1), {}, "r r.0 r.1 r.0.0", id="object limit"),
    ],
)
def test_visits_the_expected_paths(root: Any, limits: Limits, options: dict[str, Any], expected: str) -> None:
    traversal = Traversal({"r": root}, limits, **options)
    paths = []
    for node in traversal:
        paths.append(node.path)
        traversal.enter(node, children(node.value))
    assert paths == expected.split()


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (dict, True),
        (logging.getLogger(), True),
        (TensorDataset(), True),
        (Limits(), True),
        (SimpleNamespace(), False),
        (random.Random(), False),
        (torch.nn.Identity(), False),
    ],
)
def test_library_internals_are_opaque(value: Any, expected: bool) -> None:
    assert is_opaque(value) is expected


def test_an_object_that_cannot_be_inspected_does_not_hide_its_siblings() -> None:
    root = SimpleNamespace(dead=weakref.proxy(torch.nn.Identity()), count=3)
    parts = take_snapshots({"self": root}, {}, None, None)["self"].parts
    assert parts is not None
    assert parts["dead"].kind == UNSEEN
    assert parts["count"].content == 3


class NamesItself(Regression):
    """Has a hook that leads to a method whose code contains the method's own name."""

    def blocks(self, model):
        return list(model.blocks)

    def model(self):
        model = torch.nn.Linear(1, 1)
        model.register_forward_hook(lambda *_: self.blocks)
        return model


def test_a_method_that_names_itself_is_entered_once():
    task = NamesItself()
    assert len(list(islice(plan_undos(task, task.model(), False), 1000))) < 1000
