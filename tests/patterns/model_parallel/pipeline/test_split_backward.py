"""A schedule splits the backward pass only if that keeps the gradients."""

import pytest
import torch
from tests.support.reference import Regression, train_reference
from torch import nn

import weft
from weft.errors import ConfigError
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.pipeline import stage_profiler
from weft.patterns.model_parallel.pipeline.backward import input_gradient
from weft.patterns.model_parallel.pipeline.preflight import learn

pytestmark = pytest.mark.usefixtures("split_finely")


class Gain(torch.autograd.Function):
    """Computes ``x * gain``. Its backward pass is correct if it runs once, but may have the side effect ``effect``."""

    @staticmethod
    def forward(ctx, x, gain, effect):
        ctx.x = x.detach().clone()
        ctx.gain = gain.detach()
        ctx.effect = effect
        return x * gain

    @staticmethod
    def backward(ctx, grad):
        of_gain = (grad * ctx.x).sum(0)
        of_x = grad * ctx.gain
        if ctx.effect == "overwrites its gradient":
            grad.data.copy_(of_x)
        if ctx.effect == "frees its input":
            del ctx.x
        return of_x, of_gain, None


class FusedLoss(torch.autograd.Function):
    """Computes the mean of ``(x @ weight) ** 2`` together with its gradients, and later scales those in place."""

    @staticmethod
    def forward(ctx, x, weight):
        y = x @ weight
        ctx.gradients = (2 * y @ weight.T / len(x), 2 * x.T @ y / len(x))
        return y.square().mean()

    @staticmethod
    def backward(ctx, grad):
        return tuple(each.mul_(grad).clone() for each in ctx.gradients)


class Block(nn.Module):
    def __init__(self, effect):
        super().__init__()
        self.effect = effect
        self.gain = nn.Parameter(torch.ones(6))  # multiplying by it twice does nothing until it is trained
        self.linear = nn.Linear(6, 6)

    def forward(self, x):
        return self.linear(Gain.apply(x, self.gain, self.effect)).tanh()


class Fused(Regression):
    def __init__(self, effect):
        super().__init__()
        self.effect = effect

    def model(self):
        model = nn.Sequential(*(Block(self.effect) for _ in range(4)))
        model.head = nn.Parameter(torch.randn(6, 1))
        return model

    def loss(self, model, batch):
        hidden = model(batch[0])
        if self.effect == "rescales its saved gradients":
            return FusedLoss.apply(hidden, model.head)
        return (hidden @ model.head - batch[1]).square().mean()


@pytest.mark.full
@pytest.mark.parametrize(
    ("effect", "dtype", "reason"),
    [
        ("none", torch.float32, ""),
        ("none", torch.bfloat16, ""),
        ("overwrites its gradient", torch.float32, ".gain would be off by"),
        ("overwrites its gradient", torch.bfloat16, ".gain would be off by"),
        ("rescales its saved gradients", torch.float32, "head would be off by"),
        ("frees its input", torch.float32, "has no attribute 'x'"),
    ],
)
def test_the_preflight_compares_the_split_pass_with_the_unsplit_one(effect, dtype, reason, monkeypatch):
    monkeypatch.setattr(stage_profiler, "MAX_PASSES", 2)
    torch.manual_seed(0)
    task = Fused(effect)
    model = task.model().to(dtype)
    batch = [each.to(dtype) for each in task.data()[0][:12]]
    unsplit = learn(task, model, batch, batch).unsplit
    assert reason in unsplit
    assert bool(unsplit) == bool(reason)
    assert all(block.gain.eq(1).all() for block in model)


@pytest.mark.ci
@pytest.mark.multiprocess
def test_auto_avoids_a_wrong_split_pass_and_an_explicit_schedule_is_rejected(tmp_path):
    task = Fused("overwrites its gradient")
    settings = {"workers": 2, "steps": 5, "batch": 24, "dtype": "float64"}
    with pytest.raises(ConfigError, match=r"schedule=zbv .* would be off by .* Use -o schedule=auto"):
        weft.run(task, weft.Pipeline(schedule="zbv"), run_dir=tmp_path / "zbv", **settings)
    with pytest.warns(UserWarning, match="Schedules that split the backward pass were excluded"):
        result = weft.run(task, weft.Pipeline(), run_dir=tmp_path / "auto", **settings)
    assert list(result.verified["repaired"]) == ["split_backward"]
    torch.testing.assert_close(final_parameters(result.run_dir), train_reference(task, steps=5, batch=24))


@pytest.mark.multiprocess
def test_a_correct_split_pass_is_reported_as_checked(tmp_path):
    result = weft.run(Fused("none"), weft.Pipeline(schedule="zbv"), workers=2, steps=1, batch=24, run_dir=tmp_path)
    assert "split_backward" in result.verified["checked"]
    assert not result.verified["repaired"]


@pytest.mark.full
def test_zero_gradients_leave_the_split_pass_unchecked():
    task = Fused("none")
    model = task.model().float()
    batch = [each.float() for each in task.data()[0][:12]]
    task.loss = lambda model, batch: 0 * (model(batch[0]) @ model.head).mean()
    assert "zero" in learn(task, model, batch, batch).why_split_unchecked


def test_an_error_in_the_input_gradient_keeps_its_type():
    def run_out_of_memory(gradient):
        raise torch.OutOfMemoryError("CUDA out of memory.")

    layer = nn.Linear(2, 2)
    x = torch.ones(3, 2, requires_grad=True)
    hidden = layer(x)
    hidden.register_hook(run_out_of_memory)
    with pytest.raises(torch.OutOfMemoryError):
        input_gradient([hidden.tanh()], [torch.ones(3, 2)], [x], list(layer.parameters()))


@pytest.mark.parametrize("is_shared_last", [False, True])
def test_a_module_that_is_called_several_times_gets_its_gradient_once(is_shared_last):
    first, second, between, shared = (nn.Linear(3, 3).double() for _ in range(4))
    modules = [first, second, between, shared] if is_shared_last else [shared, first, second, between]
    weights = [p for module in modules for p in module.parameters()]
    images = torch.randn(2, 3, dtype=torch.float64)
    x = torch.randn(3, dtype=torch.float64, requires_grad=True)

    def loss():
        hidden = between(x * first(shared(images[0]))).tanh()
        return (hidden * second(shared(images[1]))).sum()

    expected = torch.autograd.grad(loss(), [x, *weights])
    back, later = input_gradient([loss()], [torch.ones((), dtype=torch.float64)], [x], weights, allows_reuse=True)
    later()
    torch.testing.assert_close([*back, *(p.grad for p in weights)], list(expected))
