"""A resume under --recover notices what it has not restored."""

import itertools
import json
import shutil
from functools import partial

import pytest
import torch
from safetensors.torch import save_file
from tests.support.recovered_scripts import as_script, compare_with_twin, finish, start_and_kill
from tests.support.script_workers import on_workers, warnings_in

from weft.errors import CheckpointError
from weft.resilience.checkpoint import list_checkpoints
from weft.scripts.ddp.recovery.live_state import LiveState, Survey
from weft.scripts.ddp.recovery.random_state import random_state

hf = pytest.importorskip("transformers")
from tests.scripts.ddp.recovery import trainer_script  # noqa: E402

pytestmark = pytest.mark.multiprocess
plain = partial(trainer_script.train, [])


def train_with(callback):
    hf.set_seed(0)
    model = trainer_script.new_model()
    collate = partial(trainer_script.collate, rate=0)
    trainer = hf.Trainer(model, trainer_script.arguments(), collate, trainer_script.examples(), callbacks=[callback()])
    return trainer.train().training_loss


class HiddenCounter(hf.TrainerCallback):
    def __init__(self):
        self.steps = itertools.count()

    def on_step_end(self, *args, model, **kwargs):
        model.classifier.bias.data[0] += 0.01 * next(self.steps)


class LateCopy(hf.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == 2:
            self.probe = torch.nn.Linear(2, 2)


@pytest.mark.parametrize(
    ("callback", "words"), [(HiddenCounter, "step 7 was repeated with a loss"), (LateCopy, "LateCopy.probe could not")]
)
def test_state_that_cannot_be_restored_is_named(tmp_path, callback, words):
    _, (warning,) = compare_with_twin(tmp_path, partial(train_with, callback), [9], save_every=5)
    assert words in warning
    verified = json.loads((tmp_path / "project" / "run" / "result.json").read_text())["verified"]
    assert [words in text for text in verified["differed"].values()] == [True]


def test_weights_that_were_not_loaded_stop_the_run(tmp_path, monkeypatch):
    start_and_kill(tmp_path, plain, 7, save_every=5)
    monkeypatch.setattr(LiveState, "load_weights", lambda self, saved: Survey(self.framework))
    with pytest.raises(CheckpointError, match="does not have the saved values"):
        finish(tmp_path, plain, save_every=5)


def test_a_damaged_checkpoint_is_skipped(tmp_path):
    start_and_kill(tmp_path, plain, 11, save_every=4)
    (list_checkpoints(tmp_path / "run" / "recovery" / "call-1")[-1] / "worker-1.safetensors").write_bytes(b"")
    result, _ = finish(tmp_path, plain, save_every=4)
    expected, _ = on_workers(as_script(plain), tmp_path / "twin")
    assert result["outputs"][0][1] == expected["outputs"][0][1]
    assert ["damaged" in text for text in warnings_in(tmp_path)] == [True]


def test_a_first_format_checkpoint_with_converted_names_resumes(tmp_path):
    def script():
        hf.set_seed(0)
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "num_hidden_layers": 1}
        model = hf.ViTForImageClassification(hf.ViTConfig(image_size=8, patch_size=4, **sizes))
        rows = [{"pixel_values": x, "labels": k % 2} for k, x in enumerate(torch.randn(32, 3, 8, 8))]
        hf.Trainer(model, trainer_script.arguments(save_strategy="steps", save_steps=5), train_dataset=rows).train()
        return model.state_dict()

    expected, _ = on_workers(as_script(script), tmp_path / "twin")
    folder = shutil.copytree(tmp_path / "twin/out/checkpoint-10", tmp_path / "run/recovery/call-1/step-000000000010")
    (folder / "weft.json").write_text(json.dumps({"step": 10, "workers": 2, "command": ["train.py"], "version": 1}))
    for rank in range(2):
        save_file(random_state() | {"batch": torch.tensor(torch.nan)}, folder / f"weft-{rank}.safetensors")
    actual, _ = finish(tmp_path, script)
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)
