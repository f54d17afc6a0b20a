"""Tasks that replace, freeze or wrap tensors and optimizers equal one process, or are rejected with the cause."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
from tests.support.reference import Regression, distance, train_full_batch, train_reference
from tests.support.tiers import rest_full
from torch import Tensor, nn

import weft
from weft import AllReduce, Federated, Gossip, LocalSGD, Mesh, ParameterServer, Pipeline, Sharded
from weft.engine.pattern import Pattern
from weft.errors import WeftError
from weft.finished_run.difference import final_parameters
from weft.testing import raise_error

pytestmark = pytest.mark.full

EXAMPLES, STEPS = 24, 8
EQUAL = 1e-9


class Center(nn.Module):
    """Subtracts a running mean, which it updates from step ``since`` on."""

    def __init__(self, how: str, since: int) -> None:
        super().__init__()
        self.how, self.since, self.calls = how, since, 0
        self.register_buffer("mean", torch.zeros(4))
        self.register_buffer("before", torch.zeros(4))

    def forward(self, x: Tensor) -> Tensor:
        centered = x - self.mean - 0.1 * self.before
        self.calls += self.training
        if self.training and self.calls > self.since:
            new = 0.8 * self.mean + 0.2 * x.detach().mean(0)
            if self.how == "in place":
                self.before.copy_(self.mean)
                self.mean.copy_(new)
            else:  # rebinds one buffer to the other's tensor
                self.before, self.mean = self.mean, new
        return centered


class Wrapper(torch.optim.Optimizer):
    """Wraps two optimizers, each with its own parameter groups."""

    def __init__(self, params: Iterable[nn.Parameter], shows: bool) -> None:
        params = list(params)
        matrices, rest = [p for p in params if p.ndim == 2], [p for p in params if p.ndim != 2]
        self.parts = [torch.optim.SGD(matrices, lr=0.02, momentum=0.9), torch.optim.AdamW(rest, lr=0.01)]
        super().__init__([{"params": matrices}, {"params": rest}], {})
        self.shows = shows
        if shows:
            self.param_groups = [group for part in self.parts for group in part.param_groups]

    def step(self, closure: Any = None) -> None:
        for part in self.parts:
            part.step()
            if self.shows:
                self.state.update(part.state)


class Variant(NamedTuple):
    buffers: str = "in place"  # how the buffers are updated
    since: int = 0  # the number of steps before their first update
    frozen: tuple[int, int] = (0, 0)  # the range of steps in which the first layer is frozen
    optimizer: str = "sgd"


class Task(weft.Task):
    def __init__(self, variant: Variant) -> None:
        self.variant, self.calls = variant, 0

    def model(self) -> nn.Module:
        torch.manual_seed(1)
        return nn.Sequential(
            Center(self.variant.buffers, self.variant.since), nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 1)
        )

    def data(self) -> tuple[Any, Any]:
        x = torch.randn(EXAMPLES, 4, generator=torch.Generator().manual_seed(0)) + torch.arange(EXAMPLES)[:, None] / 8
        pairs = list(zip(x, x.sum(1, keepdim=True), strict=True))
        return pairs, pairs[::4]

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        begin, end = self.variant.frozen
        if model.training and end:
            model[1].requires_grad_(not begin <= self.calls < end)
            self.calls += 1
        return (model(batch[0]) - batch[1]).pow(2).mean()

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        if self.variant.optimizer.startswith("wrapper"):
            return Wrapper(params, shows=self.variant.optimizer == "wrapper that shows")
        optimizer = torch.optim.SGD(params, lr=0.02, weight_decay=0.1)
        if self.variant.optimizer == "average":
            self.average = [p.detach().clone() for p in optimizer.param_groups[0]["params"]]
            optimizer.register_step_post_hook(self.take_average)
        return optimizer

    def take_average(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        for mean, p in zip(self.average, optimizer.param_groups[0]["params"], strict=True):
            mean.lerp_(p.detach(), 0.3)


def one_process(variant: Variant) -> dict[str, Tensor]:
    return train_full_batch(Task(variant), STEPS)


def train(path: Path, variant: Variant, pattern: Pattern, **more: Any) -> dict[str, Tensor]:
    given = {"workers": 2, "batch": EXAMPLES, "steps": STEPS, "dtype": "float64", "cluster": "inprocess"} | more
    weft.run(Task(variant), pattern=pattern, run_dir=path, **given)
    return final_parameters(path)


@pytest.mark.parametrize(
    "variant",
    [
        pytest.param(Variant("anew", since=3, frozen=(0, 4), optimizer="wrapper"), marks=pytest.mark.unit),
        Variant("anew", since=0, frozen=(3, 99), optimizer="average"),
        Variant("in place", since=3, frozen=(3, 99), optimizer="wrapper that shows"),
        Variant("in place", since=0, frozen=(0, 4), optimizer="sgd"),
    ],
)
def test_allreduce_equals_one_process(tmp_path: Path, variant: Variant) -> None:
    got = train(tmp_path, variant, AllReduce())
    assert distance(got, one_process(variant)) <= EQUAL


ONE_STEP = {"rounds": 0, "clients": 2, "local_steps": 1, "stack": "off"}
PATTERNS: dict[str, tuple[Pattern, dict[str, Any]]] = {
    "shared step": (AllReduce(shared_step="auto"), {"cluster": "local"}),
    "localsgd": (LocalSGD(every=1), {}),
    "gossip": (Gossip(graph="complete"), {}),
    "ps": (ParameterServer(), {}),
    "federated": (Federated(**ONE_STEP), {"partition": "contiguous"}),
    "sharded": (Sharded(), {"cluster": "local"}),
    "pipeline": (Pipeline(), {"cluster": "local"}),
}
NEVER = 99
CASES = {
    "buffers anew": Variant(buffers="anew"),
    "buffers later": Variant(buffers="anew", since=3),
    "frozen later": Variant(since=NEVER, frozen=(3, NEVER)),
    "thawed": Variant(since=NEVER, frozen=(0, 4)),
    "wrapper": Variant(since=NEVER, optimizer="wrapper that shows"),
    "average": Variant(since=NEVER, optimizer="average"),
    "buffers later, wrapper": Variant(buffers="anew", since=3, optimizer="wrapper that shows"),
    "all at once": Variant(buffers="anew", since=3, frozen=(3, 6), optimizer="average"),
}


@pytest.mark.parametrize(
    ("name", "case"),
    [
        ("localsgd", "buffers later"),
        ("localsgd", "thawed"),
        ("gossip", "buffers anew"),
        ("gossip", "frozen later"),
        ("ps", "buffers anew"),
        ("ps", "thawed"),
        ("ps", "wrapper"),
        ("federated", "buffers anew"),
        ("federated", "frozen later"),
        pytest.param("shared step", "all at once", marks=pytest.mark.multiprocess),
        pytest.param("sharded", "buffers later, wrapper", marks=pytest.mark.multiprocess),
        pytest.param("sharded", "thawed", marks=pytest.mark.multiprocess),
    ],
)
def test_other_patterns_equal_one_process(tmp_path: Path, name: str, case: str) -> None:
    pattern, more = PATTERNS[name]
    assert distance(train(tmp_path, CASES[case], pattern, **more), one_process(CASES[case])) <= EQUAL


@pytest.mark.parametrize(
    ("name", "case", "cause"),
    [
        *((name, "buffers later", "first to write to buffer") for name in ("gossip", "ps", "federated")),
        *((name, "average", "average of the weights") for name in ("localsgd", "gossip", "ps", "federated")),
        pytest.param("pipeline", "buffers later", "first to write to buffer", marks=pytest.mark.multiprocess),
        pytest.param("pipeline", "frozen later", "freezes parameter", marks=pytest.mark.multiprocess),
    ],
)
def test_other_patterns_reject_unsupported_changes(tmp_path: Path, name: str, case: str, cause: str) -> None:
    pattern, more = PATTERNS[name]
    with pytest.raises(WeftError, match=cause):
        train(tmp_path, CASES[case], pattern, **more)


@pytest.mark.ci
@pytest.mark.parametrize("optimizer", rest_full(["wrapper", "wrapper that shows"]))
def test_nested_optimizers_survive_a_resume(tmp_path: Path, optimizer: str) -> None:
    variant = Variant(buffers="anew", optimizer=optimizer)
    with pytest.raises(WeftError):
        train(tmp_path, variant, AllReduce(), save_every=4, faults=[raise_error(rank=0, step=6)])
    weft.resume(tmp_path, task=Task(variant))
    assert distance(final_parameters(tmp_path), one_process(variant)) <= EQUAL


class ExternalParameter(Task):
    """The loss uses a parameter outside the model. With ``given``, the optimizer gets it too."""

    def __init__(self, given: bool = False, fixed: bool = False) -> None:
        super().__init__(Variant(since=NEVER))
        self.given, self.scale = given, nn.Linear(1, 1)
        self.scale.train(not fixed)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return (self.scale(model(batch[0])) - batch[1]).pow(2).mean()

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD([*params, *(self.scale.parameters() if self.given else ())], lr=0.01)


class Unfreezes(Task):
    def model(self) -> nn.Module:
        model = super().model()
        model[1].requires_grad_(False)
        return model


class Replaces(Task):
    """Replaces the last layer, or its weight, at step ``at``."""

    def __init__(self, what: str = "parameter", at: int = 3) -> None:
        super().__init__(Variant(since=NEVER))
        self.what, self.at = what, at

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        self.calls += model.training
        if model.training and self.calls == self.at:
            if self.what == "parameter":
                model[3].weight = nn.Parameter(torch.ones_like(model[3].weight.detach()))
            else:
                model[3] = nn.Linear(6, 1, dtype=torch.float64)
        return super().loss(model, batch)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("pattern", "what"), [(Sharded(), "parameter"), (Mesh(sharded=2), "module")], ids=["sharded", "mesh"]
)
def test_sharded_model_rejects_replaced_modules_and_parameters(tmp_path: Path, pattern: Pattern, what: str) -> None:
    with pytest.raises(WeftError, match=f"Replaces replaces {what} '3.*in place"):
        weft.run(
            Replaces(what, at=STEPS),
            pattern=pattern,
            workers=2,
            batch=EXAMPLES,
            steps=STEPS,
            run_dir=tmp_path,
            dtype="float64",
        )


class Activated(nn.Module):
    def __init__(self, layer: nn.Module, function: Any) -> None:
        super().__init__()
        self.layer = layer
        self.function = function

    def forward(self, x: Tensor) -> Tensor:
        return self.function(self.layer(x))


class SwitchesCode(Regression):
    """Moves each block's layer into a new module in the first call, as BigBird does for short sequences."""

    def __init__(self, is_block: bool = False) -> None:
        super().__init__()
        self.is_block = is_block

    def model(self) -> nn.Module:
        blocks = [Activated(nn.Linear(*sizes), torch.relu) for sizes in ((6, 64), (64, 64), (64, 64), (64, 1))]
        return nn.Sequential(*(block if self.is_block else Activated(block, torch.clone) for block in blocks))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        places = model.named_children() if self.is_block else [("layer", block.layer) for block in model]
        for block, (name, old) in list(zip(model, places, strict=True)):
            if old.function is torch.relu:
                setattr(model if self.is_block else block, name, Activated(old.layer, torch.tanh))
        return super().loss(model, batch)


@pytest.mark.multiprocess
@pytest.mark.usefixtures("split_finely")
@pytest.mark.parametrize("pattern", ["sharded", "tensor", "pipeline"])
def test_a_split_model_may_move_its_layers_into_a_new_module(tmp_path: Path, pattern: str) -> None:
    weft.run(SwitchesCode(), pattern, workers=2, steps=3, run_dir=tmp_path, dtype="float64")
    assert distance(final_parameters(tmp_path), train_reference(SwitchesCode(), steps=3, batch=24)) < EQUAL


@pytest.mark.multiprocess
@pytest.mark.usefixtures("split_finely")
@pytest.mark.parametrize("pattern", ["sharded", "pipeline"])
def test_a_block_itself_cannot_be_replaced(tmp_path: Path, pattern: str) -> None:
    with pytest.raises(WeftError, match="SwitchesCode replaces module '0'"):
        weft.run(SwitchesCode(is_block=True), pattern, workers=2, steps=3, run_dir=tmp_path)


class Grows(Task):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if model.training:
            model[0].mean = torch.cat([model[0].mean, batch[0][0]])
        return (model[1:](batch[0]) - batch[1]).pow(2).mean()


@pytest.mark.unit
@pytest.mark.parametrize(
    ("task", "cause"),
    [
        (ExternalParameter(), "'weight' of Linear.*not in the model.*Add it to the model"),
        (ExternalParameter(given=True), "'weight' of Linear.*Add it to the model"),
        (
            Unfreezes(Variant(since=NEVER, frozen=(0, 3))),
            "Step 4 unfreezes parameter '1.weight'.*Leave requires_grad=True in model",
        ),
        (Replaces(), "Step 3 replaces or removes parameter '3.weight'"),
        (Grows(Variant(since=NEVER)), "changes the shape of buffer '0.mean'.*final shape"),
    ],
)
def test_state_that_would_not_be_trained_or_saved_is_rejected(tmp_path: Path, task: weft.Task, cause: str) -> None:
    with pytest.raises(WeftError, match=f"(?s){cause}"):
        weft.run(task, workers=2, batch=EXAMPLES, steps=STEPS, cluster="inprocess", run_dir=tmp_path)


def test_loss_can_use_an_external_module_in_eval_mode(tmp_path: Path) -> None:
    """A perceptual loss uses a pretrained network in this way."""
    assert weft.run(
        ExternalParameter(fixed=True), workers=2, batch=EXAMPLES, steps=2, cluster="inprocess", run_dir=tmp_path
    )
