"""Deferred, block-by-block initialization is bitwise equal to eager initialization."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tests.support.reference import Regression, distance, train_reference
from tests.support.split import STEPS, train
from torch import nn

from weft import Mesh
from weft.patterns.model_parallel.replica.deferred_init import DeferredInit, all_tensors, why_not
from weft.tasks.codelm import CodeLM


def then_changed() -> nn.Module:
    """Weights are sampled, overwritten, scaled, written through views and copied from each other.

    Buffers are computed.
    """
    model = nn.Sequential(nn.Linear(300, 300), nn.Embedding(300, 300, padding_idx=2), nn.Linear(300, 300))
    first, second, third = (module.weight for module in model)  # type: ignore[union-attr]
    nn.init.normal_(first, std=0.3)
    with torch.no_grad():
        first[:100].mul_(0.5)
        third.copy_(second.t() + first)
        second.view(-1)[::7] = 4.0
    model.register_buffer("noise", torch.randn(300, 300) + first.detach().mean())
    model.register_buffer("order", torch.randperm(50_000))
    return model


def with_its_own_generator() -> nn.Module:
    model = nn.Linear(300, 300)
    nn.init.normal_(model.weight, generator=torch.Generator().manual_seed(4))
    return model


def with_default_dtype() -> nn.Module:
    previous = torch.get_default_dtype()
    torch.set_default_dtype(torch.bfloat16)
    try:
        return nn.ParameterList([torch.ones(300, 300)])
    finally:
        torch.set_default_dtype(previous)


def unseeded() -> nn.Module:
    return nn.ParameterList([torch.full((300, 300), np.random.default_rng().random())])


def reads_weight_values() -> nn.Module:
    model = nn.Linear(300, 300)
    model.scale = float(model.weight.detach().std())  # type: ignore[assignment]
    return model


def from_numpy() -> nn.Module:
    model = nn.Linear(300, 300)
    model.weight.data.copy_(torch.from_numpy(np.random.default_rng(0).normal(size=(300, 300))))
    return model


def orthogonal() -> nn.Module:
    model = nn.Linear(300, 300)
    nn.init.orthogonal_(model.weight)
    return model


def shares_memory() -> nn.Module:
    model = nn.Linear(300, 300)
    model.register_buffer("same", model.weight.data)
    return model


def keeps_a_mask() -> nn.Module:
    model = nn.Linear(300, 300)
    model.mask = torch.ones(300, 300).tril()
    return model


def made(make: Callable[[], nn.Module]) -> tuple[nn.Module, torch.Tensor]:
    torch.manual_seed(1)
    return make(), torch.get_rng_state()


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: CodeLM(size="small").model(), marks=pytest.mark.full),
        pytest.param(lambda: CodeLM(size="small").model().to(torch.float64), marks=pytest.mark.full),
        lambda: nn.TransformerEncoder(nn.TransformerEncoderLayer(256, 4, 512, batch_first=True), 2),
        lambda: nn.utils.parametrizations.weight_norm(nn.Linear(300, 300)),
        then_changed,
        orthogonal,
        with_default_dtype,
        lambda: nn.Linear(300, 300, device="meta").to_empty(device="cpu").apply(nn.Linear.reset_parameters),
        with_its_own_generator,
    ],
)
@pytest.mark.usefixtures("small_heap")
def test_deferred_init_equals_eager_init_in_any_order(make: Callable[[], nn.Module]) -> None:
    truth, drawn = made(make)
    with DeferredInit() as deferred:
        model, drawn_late = made(make)
    assert torch.equal(drawn, drawn_late), "who draws next draws the same"
    late = list(all_tensors(model))
    assert any(tensor.is_meta for _, tensor in late)
    for name, tensor in reversed(late):
        deferred.materialize([tensor])
        assert torch.equal(tensor, dict(all_tensors(truth))[name])
    assert torch.equal(drawn, torch.get_rng_state())
    torch.manual_seed(1)
    assert why_not(make, truth) == ""


def test_tied_parameters_stay_tied() -> None:
    def tied() -> Any:
        model: Any = nn.ModuleDict({"a": nn.Embedding(300, 300), "b": nn.Linear(300, 300)})
        model["b"].weight = model["a"].weight
        model.also = [model["a"].weight]
        return model

    with DeferredInit() as deferred:
        model = tied()
    deferred.materialize(model.parameters())
    assert model["a"].weight is model["b"].weight is model.also[0]
    assert isinstance(model["a"].weight, nn.Parameter)
    assert not model["a"].weight.is_meta
    assert model["a"].weight.requires_grad


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (reads_weight_values, "_local_scalar_dense"),
        (unseeded, "different values"),
        (from_numpy, "outside PyTorch"),
        (lambda: nn.LSTM(256, 256), "weakref"),
        (shares_memory, "share storage"),
        (keeps_a_mask, "besides the model's parameters"),
    ],
)
def test_init_that_cannot_be_deferred_is_detected(make: Callable[[], nn.Module], says: str) -> None:
    truth, _ = made(make)
    torch.manual_seed(1)
    assert says in why_not(make, truth)


class LargeBlocks(Regression):
    def model(self) -> nn.Module:
        blocks = [nn.Sequential(nn.Linear(128, 128), nn.Tanh(), nn.Linear(128, 128)) for _ in range(2)]
        return nn.Sequential(nn.Linear(6, 128), *map(Residual, blocks), nn.Linear(128, 1))

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=1e-3)


class Residual(nn.Module):
    def __init__(self, inner: nn.Module) -> None:
        super().__init__()
        self.inner = inner

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.inner(x)


@pytest.mark.multiprocess
@pytest.mark.parametrize("axis", ["data", "tensor"])
def test_deferred_stages_on_a_mesh_train_like_one_process(tmp_path: Path, axis: str) -> None:
    trained = train(tmp_path, LargeBlocks(), Mesh(pipeline=2, schedule="1f1b", **{axis: 2}), 4)
    assert "no worker ever holds all of it" in (tmp_path / "plan.json").read_text()
    assert distance(trained, train_reference(LargeBlocks(), steps=STEPS, batch=24, run_seed=3)) <= 1e-9
