"""A run of an earlier release continues with today's behavior, and says once what changes."""

import json
from unittest import mock

import pytest
import torch
from tests.support.command_line import target
from tests.support.reference import Regression, distance
from tests.support.scripts.script_workers import on_workers
from tests.support.upgrades import notices_in, store_as_format_1
from torch import nn

import weft
from weft.config import COMMON_PART
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.resilience.checkpoint import load, read_manifest
from weft.resilience.checkpoint_folder import list_checkpoints, step_of
from weft.testing import raise_error

pytestmark = [pytest.mark.ci, pytest.mark.filterwarnings("ignore:This run last trained:UserWarning")]
RUN = {"cluster": "inprocess", "workers": 2, "steps": 12, "save_every": 2, "quiet": True}


def interrupt(task, run_dir, pattern="allreduce", **settings):
    """Leave a run whose latest checkpoint is of step 6."""
    with pytest.raises(MemberFailed):
        weft.run(task, pattern, run_dir=run_dir, faults=[raise_error(rank=0, step=8)], **RUN | settings)


class Noisy(torch.utils.data.Subset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + 0.1 * torch.randn(6), y

    def __getitems__(self, indices):
        return [self[index] for index in indices]


class Augmenting(Regression):
    def data(self):
        train, validation = super().data()
        return Noisy(train, range(len(train))), validation


@pytest.mark.parametrize(("task", "count"), [(Augmenting(), 1), (Regression(), 0)], ids=["random", "fixed"])
def test_other_augmentations_are_reported_once(tmp_path, task, count):
    weft.run(task, run_dir=tmp_path / "today", **RUN)
    interrupt(task, tmp_path / "run")
    store_as_format_1(tmp_path / "run", "keys_examples", "loaders")
    stored = (tmp_path / "run" / "config.json").read_bytes()
    weft.export(tmp_path / "run", output=tmp_path / "model.safetensors")
    assert (tmp_path / "run" / "config.json").read_bytes() == stored, "opening a run must not rewrite it"

    weft.resume(tmp_path / "run", task=task)
    assert distance(final_parameters(tmp_path / "run"), final_parameters(tmp_path / "today")) == 0
    weft.resume(tmp_path / "run", task=task, steps=14)
    assert ["augmentations" in text for text in notices_in(tmp_path / "run")] == [True] * count


class Masking(Regression):
    def collate(self, examples):
        x, y = torch.utils.data.default_collate(examples)
        return x * (torch.rand_like(x) > 0.2), y


class NoisyValidation(Regression):
    def data(self):
        train, validation = super().data()
        return train, Noisy(validation, range(len(validation)))


@pytest.mark.parametrize("task", [Masking(), NoisyValidation()], ids=["collate", "dataset"])
def test_a_random_validation_starts_its_scores_again(tmp_path, task):
    interrupt(task, tmp_path, eval_every=2, keep_best="loss:max")  # so that the best step is an early one
    store_as_format_1(tmp_path, "keys_examples")
    assert weft.resume(tmp_path, task=task).best_step > 6
    assert "validation batches now get other random numbers" in notices_in(tmp_path)[-1]


class ByEpoch(torch.utils.data.Subset):
    def set_epoch(self, epoch):
        self.epoch = epoch


class WithEpochs(Regression):
    def data(self):
        train, validation = super().data()
        return ByEpoch(train, range(len(train))), validation


@pytest.mark.parametrize("lacking", [(), ("task_hooks",)], ids=["called before", "new"])
def test_the_first_call_of_set_epoch_is_reported(tmp_path, lacking):
    interrupt(WithEpochs(), tmp_path)
    store_as_format_1(tmp_path, *lacking)
    weft.resume(tmp_path, task=WithEpochs())
    assert ["set_epoch" in text for text in notices_in(tmp_path)] == [True] * len(lacking)


class RootMeanSquare(Regression):
    """Its loss compares examples. An evaluation adds ``penalty``, which stands for the effect of larger batches."""

    loss_compares_examples = True
    penalty = 0.0

    def loss(self, model, batch):
        return super().loss(model, batch).sqrt() + (0.0 if model.training else RootMeanSquare.penalty)

    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1, threshold=0.0)

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.01)


@pytest.mark.parametrize("is_interrupted_again", [False, True])
def test_scores_of_two_kinds_are_not_compared_and_the_earlier_best_stays(tmp_path, monkeypatch, is_interrupted_again):
    task = RootMeanSquare()
    scoring = {"eval_every": 2, "keep_best": "loss", "stop_early": "loss:patience=2"}
    interrupt(task, tmp_path, workers=1, keep=1, steps=16, batch=211, **scoring)
    store_as_format_1(tmp_path, "fixes_validation_batches")
    monkeypatch.setattr(RootMeanSquare, "penalty", 10.0)
    if is_interrupted_again:  # after the config is upgraded, but before any checkpoint is
        with mock.patch("weft.engine.training.loop.train_step", side_effect=ValueError), pytest.raises(MemberFailed):
            weft.resume(tmp_path, task=task)

    result = weft.resume(tmp_path, task=task)
    (notice,) = notices_in(tmp_path)
    assert "earlier scores are not comparable" in notice
    assert "of step 6, stays" in notice
    assert (result.steps, result.best_step) == (16, 16)
    assert result.best_metrics["loss"] > 10
    checkpoints = list_checkpoints(tmp_path / "checkpoints")
    assert list(map(step_of, checkpoints)) == [6, 16]
    assert read_manifest(checkpoints[0]).meta["scores"]["best"]["step"] == 6
    assert load(checkpoints[-1]).parts[COMMON_PART]["schedule"]["rates"] == [0.01]


def test_a_loss_that_compares_no_examples_keeps_its_scores(tmp_path):
    settings = {"eval_every": 2, "keep_best": "loss:max"}  # so that the best step is an early one
    expected = weft.run(Regression(), run_dir=tmp_path / "today", **RUN | settings)
    interrupt(Regression(), tmp_path / "run", **settings)
    store_as_format_1(tmp_path / "run", "fixes_validation_batches")
    assert weft.resume(tmp_path / "run", task=Regression()).best_step == expected.best_step < 7
    assert notices_in(tmp_path / "run") == []


class Tunable(RootMeanSquare):
    def __init__(self, lr: float = 0.01):
        self.lr = lr

    def schedule(self, optimizer, total_steps):
        return None


@pytest.mark.full
@pytest.mark.multiprocess
def test_a_study_and_a_comparison_say_that_their_scores_are_of_two_kinds(tmp_path):
    def start(trials):
        settings = {"workers": 1, "steps": 3, "quiet": True}
        weft.tune(target(Tunable), {"lr": "0.01..0.1"}, trials=trials, study=tmp_path / "study", **settings)
        return weft.compare(Tunable(), "allreduce", rounds=trials, checks=False, run_dir=tmp_path / "rows", **settings)

    assert not any("not comparable" in text for text in start(trials=1).warnings)
    for config in tmp_path.glob("*/*/config.json"):
        store_as_format_1(config.parent, "casts_grouped_products", "fixes_validation_batches")
    with pytest.warns(UserWarning, match="not comparable with the newer ones"):
        comparison = start(trials=2)
    assert any("not comparable" in text for text in comparison.warnings)


class Hooked(Regression):
    def after_update(self, model):
        model[2].bias.zero_()


@pytest.mark.parametrize("was_called", [False, True])
def test_a_method_that_becomes_a_hook_is_reported(tmp_path, was_called):
    with mock.patch.object(Hooked, "after_update", Hooked.after_update if was_called else None):
        interrupt(Hooked(), tmp_path)
    store_as_format_1(tmp_path)
    weft.resume(tmp_path, task=Hooked())
    assert not final_parameters(tmp_path)["2.bias"].any()
    assert ["It now uses after_update." in text for text in notices_in(tmp_path)] == [True] * (not was_called)


class TwoDtypes(Regression):
    def __init__(self, main=torch.float32, other=torch.bfloat16):
        super().__init__("adamw")
        self.main = main
        self.other = other

    def model(self):
        return nn.Sequential(nn.Linear(6, 16).to(self.main), nn.Tanh(), nn.Linear(16, 1).to(self.other))

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch[0]).float(), batch[1].float())


@pytest.mark.filterwarnings("ignore:.*bfloat16:UserWarning")
@pytest.mark.parametrize("dtypes", [(torch.float32, torch.bfloat16), (torch.bfloat16, torch.float32)], ids=str)
def test_weights_that_were_cast_get_their_own_dtypes(tmp_path, monkeypatch, dtypes):
    task = TwoDtypes(*dtypes)
    with monkeypatch.context() as patch:
        patch.setattr("weft.engine.preflight.model.casting_precision", lambda *_: torch.enable_grad())
        interrupt(task, tmp_path, weft.AllReduce(autocast="bf16"), keep=1)
    assert {each.dtype for each in final_parameters(tmp_path).values()} == {dtypes[0]}
    store_as_format_1(tmp_path, "casts_under_autocast")

    result = weft.resume(tmp_path, task=task)
    assert (result.resumed_at, result.verified["differed"]) == (6, {})
    assert "restored_weights" in result.verified["checked"]
    assert final_parameters(tmp_path)["2.weight"].dtype == dtypes[1]
    assert list(map(step_of, list_checkpoints(tmp_path / "checkpoints"))) == [6, 12]
    assert ["keep the dtypes" in text for text in notices_in(tmp_path)] == [True]


@pytest.mark.filterwarnings("ignore:.*bfloat16:UserWarning")
def test_weights_that_were_not_cast_get_no_notice(tmp_path):
    interrupt(TwoDtypes(), tmp_path, weft.AllReduce(autocast="bf16"))
    store_as_format_1(tmp_path, "casts_under_autocast")
    weft.resume(tmp_path, task=TwoDtypes())
    assert notices_in(tmp_path) == []


@pytest.mark.full
@pytest.mark.multiprocess
def test_a_script_is_told_of_another_compression(tmp_path):
    def script():
        model = nn.Linear(100, 100)
        weft.attach().prepare(model, torch.optim.SGD(model.parameters(), lr=1.0))

    for start in range(3):
        on_workers(script, tmp_path, 3, "allreduce compress=int8")
        if start == 0:
            store_as_format_1(tmp_path / "run", "reduces_chunks")
    assert ["one chunk" in text for text in notices_in(tmp_path / "run")] == [True]
    assert json.loads((tmp_path / "run" / "config.json").read_text())["upgrades"] == []
