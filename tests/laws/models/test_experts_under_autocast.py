"""Autocast covers the grouped matrix products of a mixture of experts."""

from __future__ import annotations

import pytest
import torch
from tests.support.patterns.sites import Clinic, Consortium
from tests.support.preflight import facts_of
from torch import nn

import weft
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.planning.facts import ShardingFacts

STEPS, BATCH = 2, 4
SIZES = {"vocab_size": 32, "hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "use_cache": False}

pytestmark = pytest.mark.full


class Qwen(weft.Task):
    """A Qwen3-MoE that fails unless its experts' hidden activations have 16 bits, or ``dtype``."""

    def __init__(self, dtype: str = "bfloat16", implementation: str = "grouped_mm"):
        self.dtype = dtype
        self.implementation = implementation

    def model(self):
        import transformers

        experts = {"num_experts": 4, "num_experts_per_tok": 4, "moe_intermediate_size": 12}
        config = transformers.Qwen3MoeConfig(**SIZES, **experts, num_key_value_heads=2, initializer_range=0.2)
        torch.manual_seed(0)
        model = transformers.AutoModelForCausalLM.from_config(config, experts_implementation=self.implementation)
        for layer in model.model.layers:
            layer.mlp.experts.act_fn = CheckedActivation(getattr(torch, self.dtype))
        return model

    def data(self):
        tokens = torch.randint(32, (STEPS * BATCH + 4, 6), generator=torch.Generator().manual_seed(0))
        return tokens[4:], tokens[:4]

    def train_sampler(self, dataset):
        return torch.utils.data.SequentialSampler(dataset)

    def loss(self, model, batch):
        return model(input_ids=batch, labels=batch).loss

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)


class CheckedActivation(nn.SiLU):
    def __init__(self, dtype):
        super().__init__()
        self.dtype = dtype

    def forward(self, x):
        assert x.dtype == self.dtype or not torch.is_autocast_enabled(x.device.type), f"The experts use {x.dtype}."
        return super().forward(x)


@pytest.mark.multiprocess
@pytest.mark.usefixtures("split_finely")
@pytest.mark.parametrize(
    ("pattern", "settings"),
    [
        (weft.AllReduce(autocast="bf16", recompute=True), {"check_equivalence": 1}),
        (weft.Sharded(autocast="bf16"), {}),
        (weft.Tensor(autocast="bf16"), {}),
        (weft.Pipeline(autocast="bf16"), {}),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
def test_experts_train_like_those_of_a_plain_loop_with_one_product_per_expert(tmp_path, pattern, settings):
    with weft.warm(["transformers.models.qwen3_moe.modeling_qwen3_moe"]):
        weft.run(Qwen(), pattern, workers=2, batch=BATCH, steps=STEPS, run_dir=tmp_path, quiet=True, **settings)

    task = Qwen(implementation="eager")
    model = task.model()
    initial = {name: p.detach().clone() for name, p in model.named_parameters()}
    optimizer = task.optimizer(model.parameters())
    for batch in task.data()[0].split(BATCH):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            loss = task.loss(model, batch)
        loss.backward()
        optimizer.step()
    trained = final_parameters(tmp_path)
    for name, p in model.named_parameters():
        assert (trained[name] - p).norm() <= 0.1 * (p - initial[name]).norm(), name


@pytest.mark.usefixtures("split_finely")
def test_sharded_gathers_the_experts_in_16_bits():
    facts = facts_of(Qwen(), weft.Sharded(autocast="bf16"), batch=BATCH)
    experts = {p.name for p in facts.model.params if ".experts." in p.name}
    assert len(experts) == 4
    assert experts <= set(ShardingFacts.of(facts).gathered_in_half)


class Experts(nn.Module):
    """Two experts, which both get every example. Their outputs are added to a float32 tensor in place."""

    def __init__(self, needs_float32):
        super().__init__()
        self.weight = nn.Parameter(torch.linspace(-1, 1, 2 * 8 * 8).view(2, 8, 8))
        self.needs_float32 = needs_float32

    def forward(self, x):
        x = nn.functional.pad(x, (0, 2))
        rows = torch.arange(len(x)).repeat(2)
        outputs = torch._grouped_mm(x[rows], self.weight, offs=len(x) * torch.tensor([1, 2], dtype=torch.int32))
        DTYPES.add(outputs.dtype)
        return torch.zeros_like(x).index_add_(0, rows, outputs if self.needs_float32 else outputs.float())[:, :1]


DTYPES = set()  # of the products in this process


class OwnExperts(Clinic):
    def model(self):
        return Experts(needs_float32=False)


class NeedsFloat32(Clinic):
    def model(self):
        return Experts(needs_float32=True)


def test_a_task_that_needs_float32_products_keeps_them_and_is_told_so(tmp_path):
    settings = {"workers": 2, "steps": 3, "cluster": "inprocess"}
    with pytest.warns(UserWarning, match="autocast does not apply to the grouped matrix products.*index_add_"):
        weft.run(NeedsFloat32(), weft.AllReduce(autocast="bf16"), run_dir=tmp_path / "autocast", **settings)
    weft.run(NeedsFloat32(), run_dir=tmp_path / "float32", **settings)
    assert torch.equal(*(final_parameters(tmp_path / name)["weight"] for name in ("autocast", "float32")))


def test_sites_compute_experts_in_16_bits(tmp_path):
    pattern = weft.Federated(rounds=1, autocast="bf16")
    with Consortium(tmp_path) as sites:
        server = sites.make_server(pattern, OwnExperts(), dtype="auto")
        for name in sites.logs:
            sites.start_site(name, task=OwnExperts)
        answers = sites.ask(dict.fromkeys(sites.logs, server.offer))
        sites.present = [name for name, answer in answers.items() if not server.admit(name, answer)]
        DTYPES.clear()
        sites.train(1)
    assert {torch.bfloat16} == DTYPES
