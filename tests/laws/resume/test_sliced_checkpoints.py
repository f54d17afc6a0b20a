"""A frozen base model is stored once, and its slices load under any layout."""

import shutil

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.models.wide_task import Wide, train_plainly
from tests.support.patterns.joining import events_of

import weft
from weft.finished_run.difference import final_parameters

LAYOUTS = [weft.Mesh(tensor=2, sharded=2), weft.Pipeline(), weft.Tensor(), weft.Sharded(replicas=2), weft.AllReduce()]


@pytest.mark.multiprocess
@pytest.mark.parametrize("first", [0, 1, 3, 4])  # the mesh also writes tensor slices and reads shards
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


TEACHER_SCRIPT = """
import torch, weft
run = weft.attach()
model = torch.nn.Sequential(*(torch.nn.Linear(200, 200).requires_grad_(k == 2) for k in range(3)))
optimizer = torch.optim.SGD(model[2].parameters(), lr=0.01)
teacher = model[1].bias
model, optimizer, loader = run.prepare(model, optimizer, torch.utils.data.DataLoader(torch.ones(6, 200), batch_size=2))
for batch in loader:
    optimizer.zero_grad()
    model(batch).mean().backward()
    optimizer.step()
    teacher.mul_(0.9)
    run.save()
"""


@pytest.mark.full
@pytest.mark.multiprocess
def test_script_saves_the_frozen_base_once_even_if_another_frozen_tensor_changes(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(TEACHER_SCRIPT)
    weft_command("launch", "--workers", "1", "--run-dir", str(tmp_path / "run"), str(script), check=True)
    assert len(list(tmp_path.glob("run/checkpoints/frozen/*"))) == 1
