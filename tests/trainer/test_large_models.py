"""A trainer's models are trained and planned by processes that could not hold them."""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from tests.support import planned_runs
from tests.support.trainers import make_llama, make_tokenizer

transformers = pytest.importorskip("transformers")
pytest.importorskip("trl")

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(900)]

TASK = "tests.support.models.trainer_tasks:FromFolder"
OFFLINE = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "PYTHONPATH": str(Path(__file__).parents[2])}
ROOM_BYTES = 560_000_000  # beyond the imports


def weft(*arguments, limit_bytes):
    limit = partial(resource.setrlimit, resource.RLIMIT_DATA, (limit_bytes, limit_bytes))
    return planned_runs.weft(*map(str, arguments), env=os.environ | OFFLINE, preexec_fn=limit)


def import_bytes():
    code = "import psutil, trl; trl.SFTTrainer, trl.DPOTrainer; print(psutil.Process().memory_info().data)"
    return int(subprocess.check_output([sys.executable, "-c", code], timeout=300))


@pytest.mark.parametrize("dpo", [False, pytest.param(True, marks=pytest.mark.soak)], ids=["sft", "dpo"])
def test_training_under_a_memory_limit_below_the_training_state(dpo, tmp_path):
    folder, run = tmp_path / "model", tmp_path / "run"
    torch.manual_seed(0)
    model = make_llama(hidden_size=512, intermediate_size=1408, num_hidden_layers=12)
    assert 16 * model.num_parameters() > ROOM_BYTES
    model.save_pretrained(folder)
    make_tokenizer().save_pretrained(folder)

    limited = partial(weft, limit_bytes=import_bytes() + ROOM_BYTES)
    limited("run", TASK, "-t", f"folder={folder}", "-t", f"dpo={dpo}", "-p", "sharded", "-w", 4, "--run-dir", run)
    limited("export", run, "--to", "huggingface")

    assert any(
        "no worker ever holds all of it" in note for note in json.loads((run / "plan.json").read_text())["notes"]
    )
    generate = transformers.pipeline("text-generation", str(run / "huggingface"))
    assert generate("w5 w6", max_new_tokens=2)[0]["generated_text"].startswith("w5 w6")
    moved = (generate.model.lm_head.weight - model.lm_head.weight).abs().max()
    assert 1e-7 < moved < 1e-4  # two steps of Adam at TRL's learning rate


def test_an_8b_model_is_planned_without_its_weights(tmp_path):
    sizes = {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32, "vocab_size": 128256}
    heads = {"num_attention_heads": 32, "num_key_value_heads": 8}
    transformers.LlamaConfig(architectures=["LlamaForCausalLM"], **sizes, **heads).save_pretrained(tmp_path)
    make_tokenizer().save_pretrained(tmp_path)

    options = ["-t", f"folder={tmp_path}", "-t", "length=1000", "-t", "bf16=true"]
    plan = json.loads(
        weft("explain", TASK, *options, "--hardware", "8xH100", "--json", limit_bytes=planned_runs.LIMIT_BYTES)
    )
    assert plan["num_parameters"] == pytest.approx(8.03e9, rel=1e-3)
    assert plan["batch"] == 8
    assert not plan["missing"]
    best = plan["layouts"][0]
    assert best["fits"]
    assert best["gpu_memory"]["activations"] > 1000 * 4096 * 2
