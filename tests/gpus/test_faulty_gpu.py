"""A GPU that keeps failing is set aside, and the healthy ones are not."""

import os

import pytest
import torch
from tests.support.reference import Regression, distance, train_reference

import weft
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.gpus(4), pytest.mark.multiprocess]
RUN = {"workers": 3, "device": "cuda", "dtype": "float64", "steps": 5, "batch": 24, "seed": 3}


class OnFaultyGpus(Regression):
    def __init__(self, gpus, aborts):
        super().__init__()
        self.gpus = gpus
        self.aborts = aborts

    def loss(self, model, batch):
        if self.device.index in self.gpus:
            if self.aborts:
                os.abort()
            raise torch.AcceleratorError("CUDA error: uncorrectable ECC error encountered")
        return super().loss(model, batch)


@pytest.mark.parametrize(("gpu", "aborts"), [(1, True), (0, False)], ids=["in training", "in the preflight"])
def test_the_run_continues_on_the_other_gpus(tmp_path, gpu, aborts):
    assert weft.run(OnFaultyGpus([gpu], aborts), **RUN, run_dir=tmp_path).world == 2
    assert distance(final_parameters(tmp_path), train_reference(Regression(), steps=5, batch=24, run_seed=3)) < 1e-9


def test_a_fault_that_recurs_on_another_gpu_ends_the_run(tmp_path):
    with pytest.raises(MemberFailed, match="ECC"):
        weft.run(OnFaultyGpus([0, 1], aborts=False), **RUN, run_dir=tmp_path)
