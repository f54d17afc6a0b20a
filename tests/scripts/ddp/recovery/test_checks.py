"""A resume under --recover notices what it has not restored."""

import itertools
import json
import os
import re
import shutil
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from tests.support.models.optimizer_states import Counting, Quantized
from tests.support.scripts.recovered_scripts import as_script, compare_with_twin, finish, start_and_kill
from tests.support.scripts.script_workers import on_workers, warnings_in

from weft.errors import CheckpointError
from weft.resilience.checkpoint import list_checkpoints
from weft.scripts.ddp.recovery.live_state import LiveState, Survey
from weft.scripts.ddp.recovery.random_state import random_state

hf = pytest.importorskip("transformers")
from tests.scripts.ddp.recovery import trainer_script  # noqa: E402
from transformers.activations import ACT2FN  # noqa: E402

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
    assert [words in text for text in verified_in(tmp_path)["differed"].values()] == [True]


def verified_in(root):
    return json.loads((root / "project" / "run" / "result.json").read_text())["verified"]


class OwnModel(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(3, 1)
        self.activation = ACT2FN["silu"]

    def forward(self, x, extra=None):
        return {"loss": (self.activation(self.layer(x)) - 1).square().mean()}


def train_own_model(change=lambda trainer: None, kind=hf.Trainer):
    hf.set_seed(0)
    trainer = kind(OwnModel(), trainer_script.arguments(), train_dataset=[{"x": x} for x in torch.randn(40, 3)])
    change(trainer)
    return trainer.train().training_loss, trainer.model.state_dict()


def with_optimizer(kind, trainer):
    trainer.optimizer = kind(trainer.model.parameters())


@pytest.mark.parametrize("kind", [Counting, Quantized])
def test_optimizer_state_is_restored_as_it_is(tmp_path, kind):
    script = partial(train_own_model, partial(with_optimizer, kind))
    # The kill may come after half as many steps, because torch can call its hooks in super().step() too.
    differing, warnings = compare_with_twin(tmp_path, script, [7], save_every=2)
    assert (differing, warnings) == ([], [])
    assert "restored_optimizer" in verified_in(tmp_path)["checked"]


def test_a_model_that_names_act2fn_is_fully_checked(tmp_path):
    assert compare_with_twin(tmp_path, train_own_model, [9], save_every=6) == ([], [])
    assert not verified_in(tmp_path)["not_checked"]


class Unreadable(dict):
    def items(self):
        raise OSError("closed")

    values = items


class UnreadableOnOneRank(hf.TrainerCallback):
    def state_dict(self):
        if os.environ["RANK"] == "0":
            raise OSError("closed")
        return {}

    def load_state_dict(self, state):
        pass


def with_callback(trainer):
    trainer.add_callback(UnreadableOnOneRank())


def with_attribute(trainer):
    trainer.table = Unreadable()


def with_setting(trainer):
    trainer.args.gradient_checkpointing_kwargs = Unreadable()


def with_batch(trainer):
    trainer.data_collator = lambda rows: hf.default_data_collator(rows) | {"extra": torch.empty(1, dtype=torch.bits8)}


@pytest.mark.parametrize(
    ("change", "check", "subject"),
    [
        (with_callback, "restored_attributes", "UnreadableOnOneRank"),
        (with_attribute, "restored_attributes", "trainer.table"),
        (with_setting, "next_examples", "gradient_checkpointing_kwargs"),
        (with_batch, "next_examples", "batch"),
    ],
)
def test_an_object_that_raises_is_not_checked_and_the_rest_is_restored(tmp_path, change, check, subject):
    assert compare_with_twin(tmp_path, partial(train_own_model, change), [9], save_every=6) == ([], [])
    assert subject in verified_in(tmp_path)["not_checked"][check]


def test_a_stored_result_for_an_unreadable_setting_has_a_warning(tmp_path, capfd):
    for is_repeated in (False, True):
        finish(tmp_path, partial(train_own_model, with_setting))
        assert ("may belong to other inputs" in capfd.readouterr().err) == is_repeated


@pytest.mark.parametrize("is_assigned_once", [False, True])
def test_a_loss_that_holds_the_wrapper_must_get_it_again(tmp_path, is_assigned_once):
    class WithLoss(hf.Trainer):
        def compute_loss(self, model, inputs, **kwargs):
            if not is_assigned_once or self.state.global_step == 0:
                self.loss.model = model
            return self.loss.model(**inputs)["loss"]

    def add_loss(trainer):
        trainer.loss = torch.nn.ModuleDict({"model": trainer.model})

    differing, warnings = compare_with_twin(tmp_path, partial(train_own_model, add_loss, WithLoss), [7], save_every=6)
    if is_assigned_once:
        assert any("wrapped model to trainer.loss.model again" in text for text in warnings)
    else:
        assert (differing, warnings) == ([], [])
        assert "repeated_losses" in verified_in(tmp_path)["checked"]


@pytest.mark.parametrize(("library", "version"), [("transformers", "4.56.2"), ("peft", "0.17.1")])
def test_a_version_below_the_declared_bound_has_a_warning(tmp_path, monkeypatch, library, version):
    pytest.importorskip(library)
    monkeypatch.setattr(sys.modules[library], "__version__", version)
    finish(tmp_path, plain)
    project = (Path(__file__).parents[4] / "pyproject.toml").read_text()
    (bound,) = re.findall(rf'"{library}>=(\d+\.\d+)', project)
    (warning,) = warnings_in(tmp_path)
    assert f"{library} {bound} and later, but {version} is" in warning


def test_weights_that_were_not_loaded_stop_the_run(tmp_path, monkeypatch):
    start_and_kill(tmp_path, plain, 7, save_every=5)
    monkeypatch.setattr(LiveState, "load_weights", lambda self, saved: Survey(self.framework, self.inspection))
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
