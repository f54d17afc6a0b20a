"""A task can return or filter ``super().blocks(model)``."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
from tests.support.preflight import prepare
from tests.support.reference import Regression, distance, train_reference
from torch import nn

import weft
from weft.engine.model.blocks import find_blocks, has_own_blocks
from weft.errors import ConfigError
from weft.finished_run.difference import final_parameters


class Tied(Regression):
    def model(self) -> nn.Module:
        model = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6), nn.Linear(6, 4), nn.Linear(4, 1))
        model[2].weight = model[0].weight
        return model


class Filtering(Tied):
    def __init__(self, without: Sequence[int] = ()) -> None:
        super().__init__()
        self.without = without

    def blocks(self, model: nn.Module) -> Sequence[nn.Module]:
        return [block for k, block in enumerate(super().blocks(model)) if k not in self.without]


@pytest.mark.unit
@pytest.mark.parametrize(
    ("task", "all_names", "disjoint_names", "is_own"),
    [
        (Tied(), "0234", "34", False),
        (Filtering(), "0234", "34", False),
        (Filtering([3]), "023", "3", True),
        (Filtering([0]), "234", "34", True),
        (Filtering(range(4)), "", "", True),
    ],
    ids=["no method", "unchanged", "filtered", "tied with the rest", "empty"],
)
def test_detected_blocks_keep_their_rules(task: Tied, all_names: str, disjoint_names: str, is_own: bool) -> None:
    model = task.model()
    assert "".join(find_blocks(task, model, disjoint=False)) == all_names
    assert "".join(find_blocks(task, model)) == disjoint_names
    assert has_own_blocks(task, model) == is_own


@pytest.mark.full
@pytest.mark.multiprocess
@pytest.mark.parametrize("without", [[0], range(4)], ids=["filtered", "empty"])
def test_filtered_blocks_train_under_sharded(without: Sequence[int], tmp_path: Path) -> None:
    task = Filtering(without)
    weft.run(task, "sharded", workers=2, dtype="float64", steps=3, batch=24, run_dir=tmp_path)
    assert distance(final_parameters(tmp_path), train_reference(task, steps=3, batch=24)) < 1e-9


@pytest.mark.full
def test_a_pipeline_without_blocks_is_rejected() -> None:
    with pytest.raises(ConfigError, match="has no blocks"):
        prepare(Filtering(range(4)), weft.Pipeline(), workers=2)
