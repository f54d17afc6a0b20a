"""Automatic plans for common weight layouts, compared on two workers with the unsplit model."""

from __future__ import annotations

import copy

import pytest
import torch
import torch.nn.functional as F
from tests.support.comm.process_groups import ranks
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor
from torch.utils.checkpoint import checkpoint

import weft
from weft.driver.request import make_config
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.patterns.model_parallel.tensor.parallelize import parallelize_model, tensor_parallel_context
from weft.patterns.model_parallel.tensor.partition_plan import learn

VOCAB = 101
WIDTH = 36
TOKENS = torch.arange(120).view(12, 10) * 7 % VOCAB


class Layer(nn.Module):
    def __init__(self, compute, **members):
        super().__init__()
        self.compute = compute
        for name, member in members.items():
            setattr(self, name, member)

    def forward(self, x):
        return self.compute(self, x)


def weight(*shape):
    return nn.Parameter(0.1 * torch.randn(shape))


def transposed(inputs, outputs):
    return Layer(
        lambda m, x: torch.addmm(m.bias, x.flatten(0, 1), m.weight).view(*x.shape[:2], -1),
        weight=weight(inputs, outputs),
        bias=weight(outputs),
    )


def attend(projections, heads):
    q, k, v = (each.unflatten(-1, (heads, -1)).transpose(1, 2) for each in projections)
    return F.scaled_dot_product_attention(q, k, v).transpose(1, 2).flatten(2)


def attention(heads, context=lambda x: x):
    return Layer(
        lambda m, x: m.o(attend([m.q(x), m.k(context(x)), m.v(context(x))], heads)),
        **{name: nn.Linear(WIDTH, WIDTH) for name in "qkvo"},
    )


def fused():
    return Layer(
        lambda m, x: m.o(attend(m.qkv(x).relu_().chunk(3, -1), 2)),
        qkv=nn.Linear(WIDTH, 3 * WIDTH),
        o=nn.Linear(WIDTH, WIDTH),
    )


def experts(compute):
    return Layer(compute, up=weight(3, 41, WIDTH), down=weight(3, WIDTH, 41))


def derivative(inner):
    @torch.inference_mode(False)
    def compute(m, x):
        x = x.clone().requires_grad_()
        return torch.autograd.grad(m.inner(x).square().sum(), x, create_graph=True)[0]

    return Layer(compute, inner=inner)


class CustomProduct(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, matrix):
        ctx.save_for_backward(x, matrix)
        return x @ matrix

    @staticmethod
    def backward(ctx, grad):
        x, matrix = ctx.saved_tensors
        return grad @ matrix.T, x.flatten(0, 1).T @ grad.flatten(0, 1)


def clipped(m, x):
    if x.dtype == torch.float64:  # a branch that the trace does not see
        m.matrix.detach().clamp_(-0.1, 0.1)
    return x @ m.matrix


#: A builder for each layer, and the styles of its modules.
LAYERS = {
    "attention": (lambda: attention(2), "column column column row"),
    "cross-attention": (lambda: attention(2, lambda x: x[:, :4].sin()), "column column column row"),
    "odd heads": (lambda: attention(3), "unpaired " * 4),
    "transposed": (lambda: nn.Sequential(transposed(WIDTH, 48), nn.Tanh(), transposed(48, WIDTH)), "column row"),
    "fused": (fused, "unpaired unpaired"),
    "recomputed": (
        lambda: Layer(lambda m, x: checkpoint(m.inner, x, use_reentrant=False), inner=fused()),
        "unpaired unpaired",
    ),
    "encoder": (lambda: nn.TransformerEncoderLayer(WIDTH, 2, 48, 0.0, batch_first=True), "column row unpaired"),
    "expert loop": (
        lambda: experts(lambda m, x: sum(F.linear(x, m.up[k]).tanh() @ m.down[k].T for k in range(3))),
        "unpaired",
    ),
    "expert einsum": (
        lambda: experts(lambda m, x: torch.einsum("edh,bteh->btd", m.down, torch.einsum("...d,ehd->...eh", x, m.up))),
        "unpaired",
    ),
    "bags": (
        lambda: Layer(
            lambda m, x: m.table(TOKENS, per_sample_weights=x[..., 0])[:, None],
            table=nn.EmbeddingBag(VOCAB, WIDTH, mode="sum"),
        ),
        "unpaired",
    ),
    "second derivative": (
        lambda: derivative(derivative(nn.Sequential(nn.Linear(WIDTH, 48), nn.Tanh(), nn.Linear(48, WIDTH)))),
        "unpaired unpaired",
    ),
    "custom backward": (lambda: Layer(lambda m, x: CustomProduct.apply(x, m.matrix), matrix=weight(WIDTH, WIDTH)), ""),
    "clipped": (lambda: Layer(clipped, matrix=weight(WIDTH, WIDTH)), "unpaired"),
    "convolution": (lambda: nn.Conv1d(10, 10, 401, padding="same"), ""),
}


class Tokens(weft.Task):
    """One layer between an embedding and a tied head, with an odd vocabulary."""

    def __init__(self, layer: str, plan=None):
        self.layer = layer
        self.plan = plan

    def model(self):
        torch.manual_seed(0)
        model = Layer(
            lambda m, tokens: m.head(m.embed(tokens) + m.layer(m.embed(tokens))),
            embed=nn.Embedding(VOCAB, WIDTH, padding_idx=70),
            layer=LAYERS[self.layer][0](),
            head=nn.Linear(WIDTH, VOCAB),
        )
        model.embed.weight = model.head.weight
        return model

    def data(self):
        return list(TOKENS), list(TOKENS)

    def loss(self, model, batch):
        return F.cross_entropy(model(batch).flatten(0, 1), batch.roll(1, dims=1).flatten())

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)

    def tensor_plan(self, model):
        return self.plan


def plan_of(task):
    return learn(task, task.model(), TOKENS, 2, held_out=[TOKENS])


def results(task, model):
    task.loss(model, TOKENS).backward()
    found = {n: p.grad.full_tensor() if isinstance(p, DTensor) else p.grad for n, p in model.named_parameters()}
    with torch.no_grad():
        return {task.layer: found | {"logits": model.eval()(TOKENS)}}


@pytest.mark.multiprocess
def test_split_layers_match_the_unsplit_model():
    plans = {name: plan_of(Tokens(name)) for name in LAYERS}
    for name, plan in plans.items():
        assert sorted(plan.styles.values()) == sorted(["embedding", "head", *LAYERS[name][1].split()]), name
    # The query, key and value projections share one all-reduce of their input's gradient.
    assert plans["attention"].exchanges == plans["convolution"].exchanges + 2

    def compare(link):
        mesh = init_device_mesh("cpu", (2,))
        for name, plan in plans.items():
            task = Tokens(name)
            model = task.model().double()
            expected = results(task, copy.deepcopy(model))
            parallelize_model(model, plan, mesh)
            with tensor_parallel_context(plan):
                actual = results(task, model)
            torch.testing.assert_close(actual, expected, rtol=1e-9, atol=1e-12)

    for outcome in ranks(2, compare, deadline_s=120.0):
        outcome.get()


def test_a_plan_may_use_the_names_of_transformers():
    asked = {"*.qkv": "colwise_gather_output", "*.o": "rowwise_split_input", "head": "replicated_with_grad_allreduce"}
    assert plan_of(Tokens("fused", asked)).styles == {"layer.qkv": "unpaired", "layer.o": "row"}


class ReadsWeight(Tokens):
    def evaluate(self, model, batch):
        return {"largest": (model.layer.o.weight.detach().numpy().max(), 1)}


def test_a_weight_that_evaluation_needs_in_full_stays_replicated():
    plan = plan_of(ReadsWeight("attention"))
    assert list(plan.unsharded_reasons) == ["layer.o.weight"]
    assert "layer.q.weight" in plan.parameters
    with pytest.raises(weft.errors.Incompatible, match="fails to train or evaluate"):
        plan_of(ReadsWeight("attention", {"layer.o": "row"}))


@pytest.mark.parametrize(("pattern", "share"), [(weft.Tensor(), "96%"), (weft.Sharded(), "50%")])
@pytest.mark.usefixtures("small_heap")
def test_the_plan_states_the_parameter_fraction_and_warns_if_it_is_high(pattern, share):
    task = Tokens("convolution")  # 40,110 parameters, and 3,737 in the vocabulary
    config = make_config(task, pattern, "local", {}, {}, 4, 2, partition="shuffle")
    facts = preflight(PreflightRequest(task, pattern, config))
    notes = " ".join(pattern.notes(facts, config))
    warnings = " ".join(pattern.resolver.warnings(facts, config))
    assert f"Each worker holds {share} of the parameters." in notes
    assert ("because conv1d needs the full tensor" in notes) == ("--pattern sharded" in warnings) == (share == "96%")
