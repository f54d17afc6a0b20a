"""The allowances for rounding in the comparisons of losses."""

import pytest
import torch
from tests.support.reference import Regression

from weft.engine.checks.host_loss import MAX_ROUNDING, loss_rounding
from weft.engine.tolerances import compare_repeated_loss


@pytest.mark.parametrize(
    ("loss", "before", "is_exact", "dtype", "outcome"),
    [
        (2.0, 2.0, True, "float32", "equal"),
        (0.0, 0.0, True, "float32", "unclear"),
        (2.001, 2.0, True, "bfloat16", "different"),
        (2.001, 2.0, False, "float32", "equal"),
        (2.01, 2.0, False, "float32", "different"),
        (2.01, 2.0, False, "bfloat16", "unclear"),
        (2.1, 2.0, False, "bfloat16", "different"),
    ],
)
def test_a_repeated_loss_has_three_outcomes(loss, before, is_exact, dtype, outcome):
    assert compare_repeated_loss(loss, before, is_exact, dtype) == outcome


@pytest.mark.full
def test_the_measured_rounding_covers_the_error_of_the_dtype():
    torch.manual_seed(0)
    task = Regression()
    model = task.model().double()
    batch = [each.double() for each in task.data()[0][:8]]
    exact = task.loss(model, batch).item()
    assert loss_rounding(task, model, batch) < 1e-12

    model.float()
    batch = [each.float() for each in batch]
    with torch.autocast("cpu", torch.bfloat16):
        error = abs(task.loss(model, batch).item() / exact - 1)
        assert 1e-5 < error < loss_rounding(task, model, batch) < MAX_ROUNDING
