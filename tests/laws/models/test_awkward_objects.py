"""An object that cannot be inspected never ends a run, wherever the task keeps it."""

import pytest
import torch
from tests.support.models.awkward_objects import awkward_attributes
from tests.support.recipes import Recipe, assert_equals_plain_loop, resume, run

pytestmark = pytest.mark.multiprocess

GLOBALS = awkward_attributes()


class Rows(torch.utils.data.Dataset):
    def __init__(self, rows):
        self.rows = rows
        vars(self).update(awkward_attributes())

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        assert GLOBALS
        return self.rows[index]


class Awkward(Recipe):
    def data(self):
        vars(self).update(awkward_attributes())
        return tuple(map(Rows, super().data()))

    def model(self):
        model = super().model()
        vars(model[0]).update(awkward_attributes())
        return model

    def loss(self, model, batch):
        assert GLOBALS
        return super().loss(model, batch)

    def optimizer(self, params):
        optimizer = super().optimizer(params)
        optimizer.settings = GLOBALS["awkward_settings"]
        optimizer.trainer = GLOBALS["awkward_dead_proxy"]
        return optimizer


@pytest.mark.parametrize("name", ["allreduce", "recompute", "sharded", "pipeline", "ps"])
def test_a_run_and_its_resume_equal_a_plain_loop(tmp_path, name):
    run(Awkward, name, tmp_path, steps=4, loaders=int(name == "allreduce"))
    result, _ = resume(tmp_path)
    assert_equals_plain_loop(result, Recipe())
    assert not result.verified["differed"]
