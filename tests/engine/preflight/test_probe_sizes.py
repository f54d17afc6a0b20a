"""The preflight computes what the run computes, and finds the same on micro-batches and in bfloat16."""

from __future__ import annotations

import itertools
import time

import pytest
import torch
import torch.nn.functional as F
from tests.support.preflight import finding_about
from tests.support.reference import Regression
from torch import nn
from torch.utils.data import TensorDataset

import weft
from weft.driver.request import make_config
from weft.engine.preflight import step_cost, trial_optimizer
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.patterns.model_parallel.planning.facts import TensorFacts


def facts_of(task, pattern, batch=32):
    return preflight(
        PreflightRequest(task, pattern, make_config(task, pattern, "local", {}, {}, batch, 2, partition="shuffle"))
    )


class Blocks(Regression):
    def model(self):
        blocks = (nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 6)) for _ in range(2))
        return nn.Sequential(*blocks, nn.Linear(6, 1))

    def optimizer(self, params):
        return torch.optim.AdamW(params)


@pytest.mark.parametrize(
    "pattern",
    [
        weft.AllReduce(accumulate=8, autocast="bf16"),
        weft.LocalSGD(within=weft.AllReduce(accumulate=8, autocast="bf16")),
        weft.Sharded(accumulate=8, autocast="bf16"),
        weft.Tensor(accumulate=16, autocast="bf16"),
        weft.Pipeline(microbatches=16, autocast="bf16"),
    ],
    ids=lambda pattern: pattern.name,
)
@pytest.mark.usefixtures("small_heap")
def test_probes_use_microbatches_and_autocast(pattern, monkeypatch):
    monkeypatch.setattr(step_cost, "LIGHT_BYTES", 0)
    forward, backward = [], []

    class NeedsAutocast(Blocks):
        def loss(self, model, batch):
            x, y = batch
            loss = F.mse_loss(model(x.bfloat16()).float(), y)
            forward.append(len(x))
            if loss.requires_grad:
                loss.register_hook(lambda _: backward.append((len(x), torch.is_autocast_enabled("cpu"))))
            return loss

        def evaluate(self, model, batch):
            return {"mean": (model(batch[0].bfloat16()).double().sum(), len(batch[0]))}

    task = NeedsAutocast()
    assert facts_of(task, pattern).findings.about_loss == ""
    assert max(forward) <= 8  # a validation batch
    assert set(backward) <= {(1, False), (2, False)}
    assert "loss" not in vars(task)


@pytest.mark.usefixtures("small_heap")
def test_measurements_in_parts_equal_those_of_a_whole_step(monkeypatch):
    whole = facts_of(Blocks(), weft.Tensor())
    monkeypatch.setattr(trial_optimizer, "PART_BYTES", 100)
    parts = facts_of(Blocks(), weft.Tensor(accumulate=8))
    assert parts.profile.activation_bytes == whole.profile.activation_bytes
    assert TensorFacts.of(parts).all_reduce_bytes == TensorFacts.of(whole).all_reduce_bytes
    assert parts.optimizer.state_bytes == sum(2 * p.nbytes + 4 for p in Blocks().model().parameters())


def test_batch_norm_gets_two_examples():
    class Normed(Regression):
        def model(self):
            return nn.Sequential(nn.BatchNorm1d(6), nn.Linear(6, 1))

    assert facts_of(Normed(), weft.AllReduce(accumulate=16)).findings.least_examples == 2


def test_a_slow_machine_skips_no_check(monkeypatch):
    class RareWeight(Regression):
        depends_on_batch_division = True

        def data(self):
            weights = torch.ones(200)
            weights[150] = 50
            rows = list(TensorDataset(torch.randn(200, 6), weights))
            return rows, rows[:2]

        def loss(self, model, batch):
            x, weights = batch
            return (model(x)[:, 0].square() * weights).sum() / weights.sum()

        def evaluate(self, model, batch):
            return {}

    with monkeypatch.context() as patch:
        for clock in ("perf_counter", "monotonic"):
            patch.setattr(time, clock, itertools.count(step=100.0).__next__)
        facts = facts_of(RareWeight(), weft.AllReduce())
    assert "not over examples" in facts.findings.about_loss
    assert len(facts.data.samples) == 16


class LanguageModel(weft.Task):
    def __init__(self, kind: str, dtype: str, aux: bool = False, masked: bool = False, top: int = 2):
        self.top = top
        self.kind, self.dtype, self.aux, self.masked = kind, dtype, aux, masked

    def model(self):
        transformers = pytest.importorskip("transformers")
        config = transformers.AutoConfig.for_model(
            self.kind, vocab_size=256, hidden_size=64, intermediate_size=128, num_hidden_layers=2,
            num_attention_heads=4, num_key_value_heads=2, num_local_experts=4, output_router_logits=self.aux,
            router_aux_loss_coef=0.02, num_experts_per_tok=self.top,
        )  # fmt: skip
        return transformers.AutoModelForCausalLM.from_config(config).to(getattr(torch, self.dtype)).train()

    def data(self):
        ids = torch.randint(3, 256, (48, 12))
        labels = ids.masked_fill(torch.arange(12) < torch.randint(1, 10, (48, 1)), -100) if self.masked else ids
        return TensorDataset(ids[:40], labels[:40]), TensorDataset(ids[40:], labels[40:])

    def loss(self, model, batch):
        return model(input_ids=batch[0], labels=batch[1]).loss

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.05)


@pytest.mark.ci
@pytest.mark.parametrize(("dtype", "accumulate"), [("float32", 1), ("bfloat16", 1), ("bfloat16", 4)])
@pytest.mark.parametrize(
    "options",
    [
        {"kind": "mixtral", "aux": True, "masked": True},
        {"kind": "mixtral", "top": 1},
        {"kind": "llama", "masked": True},
        {"kind": "llama"},
    ],
    ids=["auxiliary loss", "experts", "masked", "dense"],
)
def test_a_language_model_needs_no_declaration(options, dtype, accumulate):
    task = LanguageModel(dtype=dtype, **options)
    findings = facts_of(task, weft.AllReduce(accumulate=accumulate), batch=8).findings
    assert (findings.weighting.kind, findings.weighting.is_uneven) == ("labels", task.masked)
    assert ("routers' auxiliary loss" in findings.about_loss, findings.is_divisible) == (task.aux, not task.aux)


@pytest.mark.full
@pytest.mark.parametrize("is_declared", [False, True])
def test_a_router_loss_hides_no_wrong_weight(is_declared):
    class ByRows(LanguageModel):
        loss_compares_examples = is_declared

        def num_examples(self, batch):
            return len(batch[0])

    assert "does not count what the loss" in finding_about(ByRows("mixtral", "float32", True, True), batch=8)


@pytest.mark.full
def test_texts_that_attend_to_each_other_in_a_packed_row_need_use_cache():
    class Packed(LanguageModel):
        options = {}

        def data(self):
            return [{"input_ids": torch.randint(256, (6 + k % 5,)).tolist()} for k in range(32)], None

        def collate(self, examples):
            return pytest.importorskip("transformers").DataCollatorWithFlattening()(examples)

        def loss(self, model, batch):
            return model(**batch, **self.options).loss

    task = Packed("llama", "float32")
    assert "use_cache=False" in finding_about(task, batch=8)
    task.options = {"use_cache": False}
    assert facts_of(task, weft.AllReduce(), batch=8).findings.is_divisible
