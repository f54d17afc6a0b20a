"""Fused optimizers on GPUs reject gradients and state whose strides differ from those of their parameters."""

import pytest
import torch
from tests.support.models.layouts import RUN, Strided, reference, trained
from tests.support.new_process import in_new_process
from tests.support.reference import distance
from tests.support.training import EQUAL

import weft

pytestmark = [pytest.mark.gpus(2), pytest.mark.multiprocess, pytest.mark.warm]


def errors_of_fused_steps():
    """Step each fused optimizer with a matching and then with a contiguous gradient, and return the second errors."""
    errors = []
    for kind in (torch.optim.Adam, torch.optim.AdamW, torch.optim.SGD):
        param = torch.nn.Parameter(torch.ones(3, 4, device="cuda").t())
        optimizer = kind([param], lr=0.1, fused=True)
        param.grad = torch.ones_like(param)
        optimizer.step()
        param.grad = param.grad.contiguous()
        try:
            optimizer.step()
        except RuntimeError as error:
            errors.append(str(error))
    return errors


@pytest.mark.ci
def test_the_device_rejects_mismatched_strides():
    errors = in_new_process(errors_of_fused_steps)
    assert len(errors) == 3


@pytest.mark.parametrize(
    "pattern",
    [
        pytest.param(weft.AllReduce(), marks=pytest.mark.ci),
        weft.Sharded(),
        weft.Tensor(),
        weft.Pipeline(),
        weft.ParameterServer(servers=2),
    ],
    ids=lambda pattern: pattern.name,
)
def test_equals_plain_pytorch(tmp_path, pattern):
    assert distance(trained(tmp_path, Strided(), pattern, device="cuda", **RUN), reference()) <= EQUAL
