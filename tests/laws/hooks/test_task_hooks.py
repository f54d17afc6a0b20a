"""A task's ``progress``, ``after_update`` and declared state, under every pattern."""

import copy

import cloudpickle
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from tests.support.preflight import facts_of
from tests.support.recipes import (
    STEPS,
    Recipe,
    assert_bit_equal,
    assert_equals_plain_loop,
    layout,
    replace_task,
    resume,
    run,
)
from tests.support.tiers import allow_warnings
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import weft
from weft.errors import Incompatible
from weft.testing import kill

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("split_finely", "strict_warnings")]

SPLIT = ["sharded", "tensor", "pipeline", "sharded_tensor", "pipeline_tensor"]


class Averaged(Recipe):
    """The loss depends on the progress and on an average of the weights, so the result shows any error in them."""

    def __init__(self):
        self.average = {}
        self.scale = 1.0

    def loss(self, model, batch):
        return super().loss(model, batch) * (self.scale + 0.1 * self.progress.step + 0.3 * self.progress.epoch)

    def after_update(self, model):
        lag = 0.0
        for name, p in model.named_parameters():
            self.average.setdefault(name, p.clone()).lerp_(p, 1 / (self.progress.step + self.progress.epoch))
            lag += float((self.average[name] - p).norm())
        self.scale = 1 / (1 + lag)

    def state_dict(self):
        return {"average": self.average, "scale": self.scale}

    def load_state_dict(self, state):
        self.average = state["average"]
        self.scale = state["scale"]


class WithTeacher(nn.Module):
    def __init__(self, student):
        super().__init__()
        self.student = student
        self.teacher = AveragedModel(student, multi_avg_fn=get_ema_multi_avg_fn(0.5)).requires_grad_(False)

    def forward(self, x):
        return self.student(x) if self.training else self.teacher(x)


class AverageInModel(Recipe):
    def model(self):
        return WithTeacher(super().model())

    def after_update(self, model):
        model.teacher.update_parameters(model.student)


class Constrained(Recipe):
    def model(self):
        model = super().model()
        model.register_buffer("gain", torch.ones((), dtype=torch.float64))
        return model

    def loss(self, model, batch):
        return super().loss(model, batch) * model.gain

    def after_update(self, model):
        model[0].up.weight.data.mul_(0.9).clamp_(-0.3, 0.3)
        model[1].up.weight.data = F.normalize(model[1].up.weight, dim=0)
        first, second = model[2].down.weight[0], model[2].down.weight[:, -1]
        first.zero_()
        model[2].down.weight.mul_(0.9)
        second.clamp_(-0.1, 0.1)
        model[0].down.bias.mul_(0.9).add_(0.01)
        model[1].down.bias += torch.linspace(0, 0.1, len(second))
        if self.progress.step > 2:
            model.gain = model.gain * self.progress.step / self.progress.total_steps


class Curriculum(Recipe):
    def collate(self, examples):
        batch = torch.utils.data.default_collate(examples)
        return batch | {"x": batch["x"] * (1 + self.progress.step / self.progress.total_steps)}


@pytest.mark.parametrize(
    ("task", "name"),
    [
        *((task, name) for task in (AverageInModel, Constrained) for name in ["allreduce", *SPLIT]),
        (Curriculum, "ps"),
    ],
)
def test_hook_equals_a_plain_loop(tmp_path, task, name):
    result, _ = run(task, name, tmp_path)
    assert_equals_plain_loop(result, task())


@pytest.mark.parametrize(
    "name", [pytest.param("allreduce", marks=pytest.mark.ci), *SPLIT, "accumulate", "localsgd", "gossip", "ps"]
)
def test_resumed_run_equals_a_plain_loop(tmp_path, name):
    _, first = run(Averaged, name, tmp_path, steps=4)
    result, second = resume(tmp_path)
    assert_equals_plain_loop(result, Averaged())
    assert first.plan.choices["hooks"] == "after_update, state_dict, load_state_dict"
    assert not any("resets" in note for note in first.plan.notes)
    assert not first.warnings + second.warnings


@pytest.mark.parametrize(
    ("before", "after"), [("sharded", "single"), ("single", "sharded"), ("tensor", "pipeline"), ("sharded", "ps")]
)
def test_state_survives_a_change_of_pattern(tmp_path, before, after):
    run(Averaged, before, tmp_path, steps=4)
    result, _ = resume(tmp_path, **layout(after))
    assert_equals_plain_loop(result, Averaged())


@pytest.mark.gpus(3)
@pytest.mark.parametrize("name", ["allreduce", "sharded"])
def test_state_returns_to_the_gpu(tmp_path, name):
    run(Averaged, name, tmp_path, steps=4, device="cuda")
    assert_equals_plain_loop(resume(tmp_path)[0], Averaged())


class PerWorker(Averaged):
    """Its state also depends on the examples of its worker."""

    seen = 0

    def loss(self, model, batch):
        if model.training:
            self.seen += int(batch["id"].sum())
        return super().loss(model, batch) / (1 + self.seen / 100)

    def state_dict(self):
        return super().state_dict() | {"seen": self.seen}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.seen = state["seen"]


@pytest.mark.parametrize("name", ["allreduce", "sharded", "data_tensor", "localsgd", "islands"])
def test_kill_restores_the_state_of_each_worker(tmp_path, name):
    expected, _ = run(PerWorker, name, tmp_path / "twin", save_every=4)
    result, messages = run(PerWorker, name, tmp_path / "run", faults=[kill(rank=1, step=6)], restarts=1, save_every=4)
    assert "failed" in messages.kinds
    assert_bit_equal(result, expected)


@pytest.mark.parametrize("name", ["gossip", "ps", "federated"])
def test_resume_restores_the_state_of_each_worker(tmp_path, name):
    expected, _ = run(PerWorker, name, tmp_path / "twin", save_every=4)
    run(PerWorker, name, tmp_path / "run", steps=4)
    assert_bit_equal(resume(tmp_path / "run")[0], expected)


@allow_warnings("state of worker 0")
def test_resize_reports_that_it_takes_the_state_of_worker_0(tmp_path):
    run(PerWorker, "allreduce", tmp_path, steps=4)
    _, messages = resume(tmp_path, workers=2)
    assert any("state of worker 0" in text for text in messages.warnings)
    assert any("state of worker 0" in text for text in messages.plan.notes)


class LateCurriculum(Recipe):
    """Only one example reads the progress, so the preflight does not notice it."""

    def collate(self, examples):
        scaled = [row | {"x": row["x"] * self.progress.step} if row["id"] == 11 else row for row in examples]
        return torch.utils.data.default_collate(scaled)


@pytest.mark.parametrize("task", [Curriculum, LateCurriculum])
@allow_warnings("starts no processes", "restarts its loaders")
def test_loaders_never_use_an_outdated_progress(tmp_path, task):
    result, messages = run(task, "single", tmp_path, loaders=2)
    assert_equals_plain_loop(result, task())
    assert any("progress" in text for text in messages.warnings)


def test_equivalence_check_calls_the_hook(tmp_path):
    result, _ = run(Constrained, "sharded", tmp_path, check_equivalence=STEPS)
    assert_equals_plain_loop(result, Constrained())


class Rounds(Recipe):
    def data(self):
        columns = [torch.utils.data.default_collate(rows) for rows in super().data()]
        return [torch.utils.data.TensorDataset(each["x"], each["y"]) for each in columns]

    def loss(self, model, batch):
        return F.mse_loss(model(batch[0]), batch[1]) / (1 + self.progress.step)


def test_clients_see_the_current_round(tmp_path):
    options = {"clients": 4, "local_steps": 1, "rounds": 600}
    result, _ = run(Rounds, "federated", tmp_path, pattern_options=options, steps=None, workers=1)
    task = Rounds()
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    for number in range(options["rounds"]):
        optimizer.zero_grad()
        (task.loss(model, task.data()[0].tensors) / (1 + number)).backward()
        optimizer.step()
    torch.testing.assert_close(result.model().state_dict(), model.state_dict(), rtol=0, atol=1e-9)


class LateWrite(Recipe):
    def after_update(self, model):
        if self.progress.step == 3:
            model[0].up.bias.data.zero_()


class CopiedInOptimizer(Averaged):
    def optimizer(self, params):
        self.average = {name: p.detach().clone() for name, p in params.named_parameters()}
        return super().optimizer(params)


class CopiedInModel(Averaged):
    def model(self):
        model = super().model()
        self.average = copy.deepcopy(model.state_dict())
        return model


@pytest.mark.parametrize("name", ["sharded", "pipeline"])
def test_average_may_start_from_the_initial_weights(tmp_path, name):
    run(CopiedInModel, name, tmp_path, steps=4)
    assert_equals_plain_loop(resume(tmp_path)[0], CopiedInModel())


class Staged(Recipe):
    """Changes settings that it does not declare, and reads the progress in its optimizer and scheduler."""

    scale = 1.0

    def loss(self, model, batch):
        return self.scale * super().loss(model, batch)

    def after_update(self, model):
        model[0].requires_grad_(not 2 <= self.progress.step < 6)
        if self.progress.step == 3:
            self.scale = 0.5

    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1 - self.progress.step / 10)


@pytest.mark.parametrize("name", ["allreduce", "sharded", "ps"])
def test_settings_and_schedule_survive_an_extension(tmp_path, name):
    run(Staged, name, tmp_path, steps=4)
    assert_equals_plain_loop(resume(tmp_path)[0], Staged())


class Annealed(Recipe):
    def model(self):
        class Gain(nn.Module):
            def __init__(self, progress):
                super().__init__()
                self.progress = progress

            def forward(self, x):
                return x * (1 + self.progress.step + self.progress.epoch) / self.progress.total_steps

        return super().model().append(Gain(self.progress))


def test_returned_model_has_the_final_progress(tmp_path):
    result, _ = run(Annealed, "single", tmp_path)
    assert result.model()[-1](1.0) == (1 + STEPS + 2) / STEPS


class CalledInLoss(Recipe):
    def loss(self, model, batch):
        self.after_update(model)
        return super().loss(model, batch)

    def after_update(self, model):
        pass


class CalledByOptimizer(Recipe):
    first_step = 0

    def optimizer(self, params):
        optimizer = super().optimizer(params)
        optimizer.register_step_post_hook(lambda *_: self.progress.step >= self.first_step and self.after_update(None))
        return optimizer

    def after_update(self, model):
        pass


class CalledLater(CalledByOptimizer):
    first_step = 3


@pytest.mark.parametrize("task", [CalledInLoss, CalledByOptimizer])
def test_the_preflight_rejects_an_own_call_of_the_hook(task):
    with pytest.raises(weft.TaskError, match=r"after_update itself.* Rename it"):
        facts_of(task(), batch=4)


@pytest.mark.parametrize("name", ["allreduce", "gossip", "ps"])
def test_a_later_own_call_ends_the_run_and_keeps_its_checkpoints(tmp_path, name):
    with pytest.raises(weft.MemberFailed, match=r"after_update itself.* Rename it") as caught:
        run(CalledLater, name, tmp_path, save_every=2, restarts=3)
    assert "Not restarted" in caught.value.message
    assert [path.name for path in (tmp_path / "checkpoints").iterdir()] == ["step-00000002"]

    replace_task(tmp_path, CalledLater, Recipe)
    assert_equals_plain_loop(resume(tmp_path)[0], Recipe())


class Recursive(Recipe):
    def after_update(self, model):
        cloudpickle.dumps(self)
        super().after_update(model)
        for child in model.children():
            self.after_update(child)


def test_the_hook_may_call_itself(tmp_path):
    result, _ = run(Recursive, "allreduce", tmp_path)
    assert_equals_plain_loop(result, Recursive())


class Measured(Recipe):
    def train_sampler(self, examples):
        return range(0, len(examples), 2)

    def data(self):
        train, validation = super().data()
        self.epoch_size = len(self.train_sampler(train))
        return train, validation

    def loss(self, model, batch):
        self.log("odd", (batch["id"] % 2).sum())
        return super().loss(model, batch)


def test_sampler_that_the_task_calls_is_a_hook(tmp_path):
    result, messages = run(Measured, "single", tmp_path)
    assert {row["train_odd"] for row in result.history()} == {0}
    assert any("Measured.train_sampler chooses batches" in note for note in messages.plan.notes)


class GrowingSampler(Recipe):
    def train_sampler(self, dataset):
        return torch.utils.data.SequentialSampler(range(1 + self.progress.epoch))

    def loss(self, model, batch):
        self.log("size", len(batch["x"]))
        return super().loss(model, batch)


def test_sampler_that_reads_the_epoch_is_created_again(tmp_path):
    run(GrowingSampler, "single", tmp_path, steps=4)
    assert [row["train_size"] for row in resume(tmp_path)[0].history()] == list(range(1, STEPS + 1))


class GathersInHook(Recipe):
    def after_update(self, model):
        weft.gather(torch.ones(1))


class KeepsOldData(Recipe):
    def after_update(self, model):
        weight = model[0].up.weight
        old = weight.data
        weight.data = old.clamp(-0.1, 0.1)
        weight.add_(old)


class LengthInData(Recipe):
    def data(self):
        self.length = self.progress.total_steps
        return super().data()


@pytest.mark.parametrize(
    ("task", "name", "message"),
    [
        (Constrained, "localsgd", "after_update writes to '0.up.weight'"),
        (LateWrite, "gossip", "after_update writes to '0.up.bias'"),
        (CopiedInOptimizer, "pipeline", "copies the model into self.average"),
        (GathersInHook, "allreduce", "Gather in loss"),
        (KeepsOldData, "sharded", "old value of p.data"),
        (LengthInData, "single", "total_steps"),
    ],
)
def test_unsupported_use_is_rejected(tmp_path, task, name, message):
    with pytest.raises(weft.WeftError, match=message):
        run(task, name, tmp_path)


class Setting(Recipe):
    def __init__(self, scale: float = 1.0):
        self.scale = scale

    def loss(self, model, batch):
        return self.scale * super().loss(model, batch)

    def state_dict(self):
        return {"secret scale": self.scale}

    def load_state_dict(self, state):
        self.scale = state["secret scale"]


def test_changed_option_applies_unless_training_has_changed_the_state(tmp_path):
    run(Setting, "sharded", tmp_path, steps=4)
    assert resume(tmp_path, task_options={"scale": 0.0})[0].loss == 0


@allow_warnings("is not used as a hook")
def test_differential_privacy_rejects_the_hook_and_stores_no_state(tmp_path):
    private = {"clients": 3, "local_steps": 1, "privacy": {"level": "client", "epsilon": 8.0}}
    with pytest.raises(Incompatible, match="differential privacy"):
        run(Averaged, "federated", tmp_path / "hook", pattern_options=private)
    _, messages = run(Setting, "federated", tmp_path / "state", pattern_options=private)
    assert any("state_dict is not used" in text for text in messages.warnings)
    assert not any(b"secret scale" in path.read_bytes() for path in tmp_path.glob("state/checkpoints/*/*"))


class Unsavable(Setting):
    def state_dict(self):
        return {"counts": np.zeros(3)}


@allow_warnings("resets the task's state")
def test_state_that_cannot_be_saved_warns(tmp_path):
    _, messages = run(Unsavable, "sharded", tmp_path)
    assert any("counts is a ndarray" in text for text in messages.warnings)


class Counting(Recipe):
    calls = 0

    def loss(self, model, batch):
        self.calls += model.training
        return super().loss(model, batch) / (1 + self.calls)


class DeclaredCounting(Counting):
    def state_dict(self):
        return {"calls": self.calls}

    def load_state_dict(self, state):
        self.calls = state["calls"]


def test_a_resume_that_adds_a_state_dict_keeps_the_saved_attributes(tmp_path):
    expected, _ = run(Counting, "allreduce", tmp_path / "twin")
    folder = tmp_path / "run"
    run(Counting, "allreduce", folder, steps=2)
    replace_task(folder, Counting, DeclaredCounting)
    resume(folder, steps=4)
    assert_bit_equal(resume(folder)[0], expected)


def test_a_resume_may_add_after_update(tmp_path):
    run(Recipe, "single", tmp_path, steps=2)
    replace_task(tmp_path, Recipe, LateWrite)
    assert_equals_plain_loop(resume(tmp_path)[0], LateWrite())


class Batched(Recipe):
    def train_sampler(self, dataset):
        return [[0, 1, 2], [3, 4, 5]]


@pytest.mark.parametrize("task", [Measured, Batched])
def test_a_resume_continues_once_an_added_sampler_is_renamed(tmp_path, task):
    run(Recipe, "single", tmp_path, steps=2)
    replace_task(tmp_path, Recipe, task)
    with pytest.raises(Incompatible, match=r"saved without a train_sampler.* Rename"):
        resume(tmp_path)
    replace_task(tmp_path, task, Recipe)
    assert_equals_plain_loop(resume(tmp_path)[0], Recipe())
