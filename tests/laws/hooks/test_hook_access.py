"""What ``after_update`` sees of an update, layers that are frozen for a while, and the comparison of the replicas."""

import pytest
import torch
from tests.support.recipes import WIDTH, Recipe, assert_bit_equal, assert_equals_plain_loop, resume, run
from tests.support.tiers import allow_warnings
from torch import nn

import weft

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("split_finely", "strict_warnings")]


class ReadsGradients(Recipe):
    def after_update(self, model):
        self.norm_sum = sum(float(p.grad.norm()) for p in model.parameters())


class Optimistic(Recipe):
    """Keeps each gradient for one step without copying it."""

    def __init__(self):
        self.previous = {}

    def after_update(self, model):
        for name, p in model.named_parameters():
            p.sub_(0.01 * (p.grad - self.previous.get(name, p.grad)) / (1 + p.grad.norm()))
            self.previous[name] = p.grad


@pytest.mark.parametrize("name", ["allreduce", "sharded", "data_tensor"])
def test_hook_reads_the_gradient_of_the_global_batch(tmp_path, name):
    result, _ = run(Optimistic, name, tmp_path)
    assert_equals_plain_loop(result, Optimistic())


class OverflowsOnOneWorker(Recipe):
    def model(self):
        model = super().model()
        model.register_buffer("overflows", torch.zeros(()))
        return model

    def loss(self, model, batch):
        loss = super().loss(model, batch)
        if loss.requires_grad and self.progress.epoch == 1 and 11 in batch["id"]:
            loss.register_hook(lambda gradient: gradient * torch.inf)
        return loss

    def after_update(self, model):
        model.overflows += not model[0].up.weight.grad.isfinite().all()


def test_all_workers_see_an_overflow(tmp_path):
    result, _ = run(OverflowsOnOneWorker, "allreduce", tmp_path, pattern_options={"autocast": "fp16"})
    assert result.model().overflows == 1
    assert not result.verified["differed"]


class ResetsMomentum(Recipe):
    def optimizer(self, params):
        self.stepper = torch.optim.SGD(params, lr=0.05, momentum=0.9)
        return self.stepper

    def after_update(self, model):
        for p in model.parameters():
            if self.progress.step % 3 == 0 and p in self.stepper.state:
                self.stepper.state[p]["momentum_buffer"].zero_()


class ResetsOwnState(ResetsMomentum):
    def after_update(self, model):
        for p in self.stepper.param_groups[0]["params"]:
            self.stepper.state[p]["momentum_buffer"].mul_(0.5)
        if self.progress.step == 3:
            self.stepper.state.clear()


class EditsState(Recipe):
    kind = torch.optim.Adam

    def optimizer(self, params):
        self.stepper = self.kind(params, lr=0.01)
        return self.stepper

    def after_update(self, model):
        state = self.stepper.state
        masked, replaced, dropped = (block.up.weight for block in model)
        state[masked]["exp_avg"][masked.abs() < 0.2] = 0
        state[replaced]["exp_avg"] = state[replaced]["exp_avg"].roll(1, 0)
        state[replaced]["exp_avg_sq"] = state[replaced]["exp_avg_sq"] * 2
        if self.progress.step % 3 == 0:
            del state[dropped]


class EditsCustomState(EditsState):
    class kind(torch.optim.Adam):
        """An unknown optimizer, which steps DTensors instead of local shards."""


@pytest.mark.parametrize(
    ("task", "name"),
    [(EditsState, "sharded"), (EditsState, "tensor"), (EditsCustomState, "sharded"), (ResetsOwnState, "pipeline")],
)
def test_hook_edits_the_optimizer_state_of_a_split_model(tmp_path, task, name):
    run(task, name, tmp_path, steps=4)
    result, messages = resume(tmp_path)
    assert_equals_plain_loop(result, task())
    assert not messages.warnings


class Wide(ResetsMomentum):
    """The preflight steps a model of this size in parts, and frees the state of each."""

    def model(self):
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(WIDTH, 1500), nn.Linear(1500, 1500), nn.Linear(1500, WIDTH)).double()

    def loss(self, model, batch):
        return super().loss(model, batch) / 100

    def after_update(self, model):
        for p in model.parameters():
            self.stepper.state[p]["momentum_buffer"].lerp_(p.grad, 0.5)


def test_preflight_of_a_large_model_shows_gradients_and_state(tmp_path):
    result, _ = run(Wide, "sharded", tmp_path, workers=2)
    assert_equals_plain_loop(result, Wide())


@pytest.mark.parametrize(
    ("task", "name", "message"),
    [
        (ReadsGradients, "pipeline", "only one stage"),
        (ResetsMomentum, "ps", "after_update needs self.stepper"),
    ],
)
def test_what_a_pattern_cannot_show_is_rejected(tmp_path, task, name, message):
    with pytest.raises(weft.WeftError, match=message):
        run(task, name, tmp_path)


class LooksAtGradients(Recipe):
    def after_update(self, model):
        print(sum(p.grad.norm() for p in model.parameters() if p.grad is not None))


class ClearsGradients(Recipe):
    def after_update(self, model):
        model.zero_grad()


@pytest.mark.parametrize(
    ("task", "name", "message"),
    [
        (LooksAtGradients, "ps", "only the servers have the gradient"),
        (LooksAtGradients, "federated", "has no gradient"),
        (ClearsGradients, "ps", ""),
        (ResetsMomentum, "pipeline", "only its own state"),
        (ResetsMomentum, "federated", "fresh optimizer"),
        (ResetsMomentum, "robust", "the momentum is not there"),
    ],
)
@allow_warnings("after_update (reads|uses)")
def test_a_misleading_value_warns_once(tmp_path, task, name, message):
    warnings = [text for text in run(task, name, tmp_path)[1].warnings if text.startswith("after_update")]
    assert [message in text for text in warnings] == [True] * bool(message)


class FrozenByLoss(Recipe):
    def loss(self, model, batch):
        model[0].requires_grad_(self.progress.step >= 5)
        model[1].requires_grad_(self.progress.step < 2)
        return super().loss(model, batch)


class FrozenByHook(Recipe):
    def after_update(self, model):
        if self.progress.step in (1, 5):
            model[0].requires_grad_(self.progress.step == 5)


class UnfrozenOnce(Recipe):
    def optimizer(self, params):
        params = list(params)
        params[0].requires_grad_(False)
        return super().optimizer(params)

    def loss(self, model, batch):
        if self.progress.step == 1:
            model.requires_grad_(True)
        return super().loss(model, batch)


OVERLAP = {"link": "tcp", "pattern_options": {"overlap": "on"}}


@pytest.mark.parametrize(
    ("task", "name", "settings"),
    [
        *((task, "allreduce", OVERLAP) for task in (FrozenByLoss, FrozenByHook, UnfrozenOnce)),
        *((FrozenByLoss, name, {}) for name in ("allreduce", "localsgd", "ps")),
        *((FrozenByHook, name, {}) for name in ("data_sharded", "tensor", "gossip")),
        pytest.param(FrozenByHook, "allreduce", {"device": "cuda"}, marks=pytest.mark.gpus(3)),
    ],
)
def test_layer_that_is_frozen_for_a_while_resumes(tmp_path, task, name, settings):
    run(task, name, tmp_path, steps=4, **settings)
    result, messages = resume(tmp_path)
    assert_equals_plain_loop(result, task())
    assert not messages.warnings


def test_clients_resume_with_a_frozen_layer(tmp_path):
    expected, _ = run(FrozenByHook, "federated", tmp_path / "twin")
    run(FrozenByHook, "federated", tmp_path / "run", steps=4)
    assert_bit_equal(resume(tmp_path / "run")[0], expected)


class WritesLocalStatistic(Recipe):
    """From the fifth step, it writes values that depend on the local batch and add up to zero."""

    def model(self):
        model = super().model()
        model.register_buffer("balance", torch.zeros(WIDTH, dtype=torch.float64))
        model[1].down.bias.requires_grad_(False)
        return model

    def loss(self, model, batch):
        self.load = batch["x"].mean(0)
        return super().loss(model, batch)

    def after_update(self, model):
        if self.progress.step >= 5:
            model.balance += self.load - self.load.mean()
            model[1].down.bias += self.load - self.load.mean()


@pytest.mark.parametrize(
    ("name", "device"),
    [
        *((name, "cpu") for name in ("allreduce", "data_sharded", "data_pipeline")),
        pytest.param("data_sharded", "cuda", marks=pytest.mark.gpus(4)),
    ],
)
@allow_warnings("changes self.load")
def test_different_buffers_and_frozen_parameters_stop_the_run(tmp_path, name, device):
    with pytest.raises(weft.TaskError, match=r"After step 7.*1\.down\.bias.*balance.*depends_on_batch_division"):
        run(WritesLocalStatistic, name, tmp_path, device=device)


class WritesAveragedStatistic(WritesLocalStatistic):
    """Follows the error's advice, and has other buffers that must not cause one."""

    norm = nn.BatchNorm1d

    def model(self):
        model = super().model()
        model.register_buffer("mask", torch.full((4, 4), -torch.inf).triu(1))
        model.register_buffer("cache", torch.zeros(WIDTH), persistent=False)
        return model

    def after_update(self, model):
        model.balance += model[0].norm.running_mean[:WIDTH]
        model.cache.copy_(self.load)


@pytest.mark.parametrize("name", ["allreduce", "sharded", "pipeline"])
@allow_warnings("changes self.load")
def test_synchronized_buffers_are_equal(tmp_path, name):
    result, _ = run(WritesAveragedStatistic, name, tmp_path, batch=16, workers=2)
    assert "equal_replicas" in result.verified["checked"]
    assert "equal_replicas" not in result.verified["differed"] | result.verified["not_checked"]
