"""A frozen base model is stored once, and its slices load under any layout."""

import shutil

import pytest
import torch
from tests.support.joining import events_of
from tests.support.tiers import rest_full
from tests.support.wide_task import Wide, train_plainly

import weft
from weft.finished_run.difference import final_parameters

LAYOUTS = [weft.Mesh(tensor=2, sharded=2), weft.Pipeline(), weft.Tensor(), weft.Sharded(replicas=2), weft.AllReduce()]


@pytest.mark.ci
@pytest.mark.multiprocess
@pytest.mark.parametrize("first", rest_full(range(len(LAYOUTS))))
def test_a_frozen_model_is_stored_once_and_resumes_under_another_layout(tmp_path, first):
    task = Wide(width=1024, frozen=True)
    copy = tmp_path / "copy"
    weft.run(
        task, pattern=LAYOUTS[first], workers=4, save_every=1, keep=2, run_dir=tmp_path / "run", checkpoint_copy=copy
    )
    frozen_bytes = sum(p.nbytes for p in task.model().parameters() if not p.requires_grad)
    assert sum(path.stat().st_size for path in copy.rglob("*.safetensors")) < 1.02 * frozen_bytes
    assert events_of(copy, "saved")[1].values["bytes"] < 0.01 * frozen_bytes

    shutil.rmtree(tmp_path / "run")
    shutil.rmtree(copy / "checkpoints" / "step-00000004")
    (copy / "result.json").unlink()
    assert weft.resume(copy, task=task, pattern=LAYOUTS[(first + 1) % len(LAYOUTS)]).resumed_at == 3
    torch.testing.assert_close(final_parameters(copy), train_plainly(task, 4), atol=1e-7, rtol=0)
