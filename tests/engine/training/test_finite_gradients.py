"""A single worker checks the gradients of a small model in one call."""

import math

import pytest
from tests.support.reference import Regression

import weft

pytestmark = pytest.mark.full


@pytest.mark.parametrize(("factor", "dtype"), [(math.nan, "float32"), (math.inf, "float64")])
def test_a_bad_gradient_is_found_in_its_step(tmp_path, factor, dtype):
    class Spoiled(Regression):
        def loss(self, model, batch):
            loss = super().loss(model, batch)
            if self.progress.step == 2:
                loss.register_hook(lambda gradient: gradient * factor)
            return loss

    with pytest.raises(weft.WeftError, match="A gradient is NaN or infinite on rank 0 at step 3"):
        weft.run(Spoiled(), cluster="inprocess", dtype=dtype, run_dir=tmp_path, quiet=True)
