"""Experts that stay in place on GPUs: results, traffic and memory."""

import json

import pytest
import torch
from tests.support.patterns.experts import Mixture, planned_and_sent
from tests.support.patterns.gpu_runs import EQUAL, JOB, rewind
from tests.support.reference import distance, train_reference
from tests.support.state_equality import assert_same

import weft
from weft import Sharded, Tensor
from weft.events import read_events
from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm, pytest.mark.usefixtures("split_finely")]


def row(name, pattern, workers, tier="full"):
    return pytest.param(pattern, workers, id=name, marks=[getattr(pytest.mark, tier), pytest.mark.gpus(workers)])


@pytest.mark.parametrize(
    ("pattern", "workers"),
    [
        row("experts", Sharded(experts=2, clip_norm=0.1, recompute=True), 2, "ci"),
        row("copies", Sharded(experts=2, clip_norm=0.1), 4),
        row("replicas", Sharded(experts=2, replicas=2, accumulate=2), 4),
        row("tensor", Tensor(sequence=True), 2),
    ],
)
def test_equals_one_process_and_resumes_exactly(tmp_path, pattern, workers):
    task = Mixture(unused=1)
    result = weft.run(task, pattern, workers=workers, run_dir=tmp_path, device="cuda", save_every=3, **JOB)
    trained = {name: tensor.clone() for name, tensor in final_parameters(tmp_path).items()}
    sizes = {"steps": JOB["steps"], "batch": JOB["batch"], "run_seed": JOB["seed"]}
    assert distance(trained, train_reference(task, clip=pattern.clip_norm, **sizes)) <= EQUAL
    assert "split_blocks" in result.verified["checked"]

    rewind(tmp_path)
    weft.resume(tmp_path, task=task)
    assert_same(final_parameters(tmp_path), trained)


@pytest.mark.gpus(2)
def test_sent_bytes_match_the_plan(tmp_path):
    planned, sent = planned_and_sent(tmp_path, Mixture(16, top_k=4), Sharded(experts=2), 2, device="cuda")["world"]
    assert sent == pytest.approx(planned, rel=0.1)


class Qwen(weft.Task):
    def model(self):
        import transformers

        sizes = {"vocab_size": 64, "hidden_size": 64, "num_hidden_layers": 3, "num_attention_heads": 2, "head_dim": 32}
        experts = {"num_experts": 32, "num_experts_per_tok": 4, "moe_intermediate_size": 64}
        config = transformers.Qwen3MoeConfig(**sizes, **experts, num_key_value_heads=2, use_cache=False)
        return transformers.AutoModelForCausalLM.from_config(
            config, experts_implementation="eager"
        )  # the simulator lacks the others

    def data(self):
        tokens = torch.randint(64, (160, 16))
        return tokens[8:], tokens[:8]

    def loss(self, model, batch):
        return model(input_ids=batch, labels=batch).loss

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=1e-3, foreach=False)


@pytest.mark.gpus(2)
@pytest.mark.warm("transformers.models.qwen3_moe.modeling_qwen3_moe")
@pytest.mark.parametrize("options", [{}, {"recompute": True}, {"autocast": "bf16"}], ids=str)
def test_the_plan_predicts_the_memory(tmp_path, options):
    weft.run(Qwen(), Sharded(experts=2, **options), workers=2, steps=3, batch=32, run_dir=tmp_path, device="cuda")
    planned = sum(json.loads((tmp_path / "plan.json").read_text())["members"][0]["memory"].values())
    measured = max(
        event.values["peak_bytes"] for event in read_events(tmp_path / "events.jsonl") if event.kind == "memory"
    )
    assert planned == pytest.approx(measured, rel=0.25)
