"""Workers with too little memory for a pretrained model load only their shards, and train like a single process."""

from __future__ import annotations

import json
import os
import resource

import psutil
import pytest
import torch
from tests.support.reference import distance, train_reference

import weft
from weft.finished_run.difference import final_parameters
from weft.testing import kill

pytestmark = pytest.mark.usefixtures("split_finely")

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")


class Adapted(weft.Task):
    """LoRA on a Llama of 200 MB in float64. While a worker builds it, the kernel lets it allocate less than half."""

    ROOM_BYTES = 99_000_000

    def __init__(self, folder, pid_file):
        self.folder = folder
        self.pid_file = pid_file

    def model(self):
        # Let both libraries import all that they need before the limit applies.
        kind = transformers.LlamaForCausalLM
        sizes = {"vocab_size": 8, "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
        peft.get_peft_model(kind(transformers.LlamaConfig(**sizes, num_hidden_layers=1)), peft.LoraConfig())

        if not self.pid_file.exists():
            self.pid_file.write_text(str(os.getpid()))  # the first process is the preflight, which has no limit
        if self.pid_file.read_text() != str(os.getpid()):
            limit = psutil.Process().memory_info().data + self.ROOM_BYTES
            resource.setrlimit(resource.RLIMIT_DATA, (limit, resource.RLIM_INFINITY))
        return peft.get_peft_model(kind.from_pretrained(self.folder, dtype=torch.float32), peft.LoraConfig()).train()

    def optimizer(self, params):
        resource.setrlimit(resource.RLIMIT_DATA, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
        return torch.optim.SGD(params, lr=0.1)

    def data(self):
        rows = list(torch.randint(256, (20, 4), generator=torch.Generator().manual_seed(0)))
        return rows[:16], rows[16:]

    def loss(self, model, batch):
        return model(input_ids=batch, labels=batch).loss


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    config = transformers.LlamaConfig(
        vocab_size=256,
        hidden_size=512,
        intermediate_size=1360,
        num_hidden_layers=8,
        num_attention_heads=8,
        tie_word_embeddings=True,
        use_cache=False,
    )
    path = tmp_path_factory.mktemp("llama")
    transformers.LlamaForCausalLM(config).bfloat16().save_pretrained(path, max_shard_size="20MB")
    return path


@pytest.mark.soak
@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("pattern", "faults"),
    [
        pytest.param(weft.Mesh(sharded=2, tensor=2), [], id="mesh"),
        pytest.param(
            weft.Pipeline(schedule="1f1b", microbatches=2),
            [kill(rank=1, step=2)],
            id="pipeline with a restart",
        ),
    ],
)
def test_workers_load_only_their_shards(folder, tmp_path, pattern, faults):
    task = Adapted(folder, tmp_path / "preflight")
    settings = {"workers": 4, "dtype": "float64", "steps": 2, "batch": 4, "seed": 3, "save_every": 1}
    weft.run(task, pattern, run_dir=tmp_path / "run", faults=faults, restarts=len(faults), **settings)
    plan = json.loads((tmp_path / "run" / "plan.json").read_text())
    assert any("no worker ever holds all of it" in note for note in plan["notes"])
    expected = train_reference(Adapted(folder, tmp_path / "reference"), steps=2, batch=4, run_seed=3)
    assert distance(final_parameters(tmp_path / "run"), expected) <= 1e-5  # Llama's norms and loss use float32
