"""What cannot keep its experts in place is rejected before training, with the reason."""

from pathlib import Path

import pytest
import torch
from tests.support.patterns.experts import Experts, Mixture
from tests.support.reference import Regression
from torch.nn.utils.parametrize import register_parametrization

import weft
from weft import Sharded
from weft.patterns import registry


@pytest.mark.parametrize(
    ("name", "options", "workers", "message"),
    [
        ("sharded", {"experts": 0}, 2, "experts=0 is invalid"),
        ("sharded", {"experts": 3}, 4, r"does not divide .* \(4\). Use one of 1, 2, 4"),
        ("sharded", {"experts": 4, "replicas": 2}, 4, r"does not divide .* \(2\). Use one of 1, 2"),
        ("sharded", {"experts": 2, "offload": True}, 2, "not supported with offload=true"),
        ("localsgd", {"island": 2, "within": {"kind": "sharded", "experts": 2}}, 4, "within.experts=2"),
        ("tensor", {"experts": 2}, 2, "divides the workers of --pattern sharded"),
        ("pipeline", {"experts": 2}, 2, "divides the workers of --pattern sharded"),
        ("mesh", {"tensor": 2, "sharded": 2, "experts": 2}, 4, "divides the workers of --pattern sharded"),
    ],
)
def test_options(name, options, workers, message):
    with pytest.raises(weft.ConfigError, match=message):
        registry.build(name, options).roles(workers)


class WithBuffer(Experts):
    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("load", torch.zeros(self.num_experts))


class StoresLoad(Experts):
    def forward(self, tokens, indices, weights):
        self.load = indices.flatten().bincount(minlength=self.num_experts)
        return super().forward(tokens, indices, weights)


class Normalizes(Experts):
    def forward(self, tokens, indices, weights):
        return super().forward(tokens, indices, weights / weights.sum(1, keepdim=True))


class WithCapacity(Experts):
    """In training, an expert takes at most three times its fair share of the tokens."""

    def forward(self, tokens, indices, weights):
        chosen = torch.nn.functional.one_hot(indices.flatten(), self.num_experts)
        place = (chosen.cumsum(0) * chosen).sum(1).view_as(indices)
        is_kept = place <= max(16, 3 * indices.numel() / self.num_experts)
        return super().forward(tokens, indices, weights * is_kept if self.training else weights)


class NeedsTwoSlots(Experts):
    def forward(self, tokens, indices, weights):
        return super().forward(tokens, indices.view(-1, 2), weights.view(len(tokens), 2))


class FourthArgument(Experts):
    def __call__(self, tokens, indices, weights):
        return super().__call__(tokens, indices, weights, 1.0)

    def forward(self, tokens, indices, weights, scale):
        return scale * super().forward(tokens, indices, weights)


class Parametrized(Experts):
    def __init__(self, *args):
        super().__init__(*args)
        register_parametrization(self, "up", torch.nn.Tanh())


class Penalized(Mixture):
    def loss(self, model, batch):
        return super().loss(model, batch) + sum(p.square().sum() for p in model.parameters())


class GlobalNorm(torch.optim.SGD):
    def step(self, closure=None):
        gradients = [p.grad for group in self.param_groups for p in group["params"]]
        norm = torch.stack([each.norm() for each in gradients]).norm()
        torch._foreach_div_(gradients, norm.item())
        super().step()


class Normalized(Mixture):
    def optimizer(self, params):
        return GlobalNorm(params, lr=0.1)


class With(Mixture):
    def __init__(self, experts_class):
        super().__init__()
        self.experts_class = experts_class


class Planned(With):
    def tensor_plan(self, model):
        return {"blocks.*.sparse.experts": "experts"}


@pytest.mark.multiprocess
@pytest.mark.warm
@pytest.mark.parametrize(
    ("task", "message"),
    [
        (Regression(), "no module with an attribute num_experts"),
        (Mixture(1, top_k=1), r"its 1 expert\(s\) cannot be divided among 2 workers"),
        (With(WithBuffer), "has the buffer 'load'"),
        (With(StoresLoad), "writes to its attribute 'load'"),
        (With(Normalizes), "its output is not the sum"),
        (With(WithCapacity), "drops tokens"),
        (With(NeedsTwoSlots), "fails with only some of its experts"),
        (With(FourthArgument), "does not take tokens"),
        (With(Parametrized), "an adapter or a parametrization .* Adapt only other layers"),
        (Penalized(), "uses its parameters outside its forward pass"),
        (Normalized(), "puts the experts on a second one"),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) else "",
)
def test_tasks(tmp_path, task, message):
    with pytest.raises(weft.ConfigError, match=message):
        weft.run(task, Sharded(experts=2), workers=2, run_dir=tmp_path)


@pytest.mark.multiprocess
@pytest.mark.warm
def test_tensor_parallelism_splits_such_experts_in_another_way(tmp_path_factory):
    def notes(task):
        result = weft.run(task, weft.Tensor(), workers=2, steps=1, run_dir=tmp_path_factory.mktemp("run"))
        return Path(result.run_dir, "plan.json").read_text()

    assert "Whole experts on each worker: blocks.*.sparse.experts" in notes(Planned(Experts))
    assert "Whole experts" not in notes(With(Normalizes))
    with pytest.raises(weft.ConfigError, match="the style 'experts', but its output is not the sum"):
        notes(Planned(Normalizes))
