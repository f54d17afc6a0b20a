"""A plan needs only the config of a pretrained model, and equals the plan with the weights."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace
from tests.support.command_line import weft_command
from tests.support.traces import shapes_of

import weft
from weft.engine.preflight.shapes.stand_in_weights import without_weights
from weft.errors import Incompatible
from weft.finished_run.difference import final_parameters

pytestmark = pytest.mark.full

#: The embedding and the MLP are large enough to be deferred.
SIZES = {"vocab_size": 2048, "hidden_size": 256, "intermediate_size": 1024, "num_hidden_layers": 2}
COMMIT = "0" * 40


@pytest.fixture(autouse=True)
def pretrained(tmp_path, monkeypatch):
    """Save a model in full/. Put its config into bare/, and into a cache of the Hub as weft/bare."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    transformers = pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    config = transformers.LlamaConfig(**SIZES, num_attention_heads=4, tie_word_embeddings=True, use_cache=False)
    model = transformers.LlamaForCausalLM(config).bfloat16()
    model.save_pretrained("full")
    repository = Path("cache/models--weft--bare")
    for folder in (Path("bare"), repository / "snapshots" / COMMIT):
        folder.mkdir(parents=True)
        shutil.copy("full/config.json", folder)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(COMMIT)
    return model


def load(source, **options):
    import transformers

    return transformers.AutoModelForCausalLM.from_pretrained(
        source, cache_dir="cache", local_files_only=True, **options
    )


def with_lora(model):
    peft = pytest.importorskip("peft")
    return peft.get_peft_model(model, peft.LoraConfig(target_modules=["q_proj"]))


def with_own_config(source):
    import transformers

    return load(source, config=transformers.LlamaConfig(**SIZES, num_attention_heads=4, tie_word_embeddings=True))


def quantized(source):
    pytest.importorskip("bitsandbytes")
    import transformers

    return with_lora(load(source, quantization_config=transformers.BitsAndBytesConfig(load_in_4bit=True)))


class Tune(weft.Task):
    def __init__(self, make, source):
        self.make, self.source = make, source

    def model(self):
        return self.make(self.source).train()

    def data(self):
        return list(torch.ones(16, 8, dtype=torch.int64)), None

    def loss(self, model, batch):
        return model(input_ids=batch, labels=batch).loss

    def optimizer(self, params):
        return torch.optim.AdamW(params)


@pytest.mark.parametrize(
    ("make", "source"),
    [
        pytest.param(load, "bare", id="folder"),
        pytest.param(load, "weft/bare", id="cache"),
        pytest.param(lambda source: load(source, dtype=torch.float32, num_hidden_layers=1), "bare", id="overrides"),
        pytest.param(with_own_config, "bare", id="config"),
        pytest.param(lambda source: with_lora(load(source)), "bare", id="lora"),
        pytest.param(quantized, "bare", id="quantized"),
    ],
)
def test_the_config_gives_the_same_shapes_as_the_weights(make, source):
    expected = shapes_of(Tune(make, "full"))
    found = without_weights(lambda: shapes_of(Tune(make, source)))
    assert found.passes
    assert found.facts.model == expected.facts.model
    assert replace(found, facts=None) == replace(expected, facts=None)
    with pytest.raises(OSError, match="file named"):  # transformers is as it was
        make(source)


def features(model):
    return model(torch.arange(4)[None]).logits


def test_nothing_that_a_run_could_read_comes_from_stand_ins(pretrained):
    assert torch.equal(without_weights(lambda: features(load("full"))), features(load("full")))
    without_weights(lambda: load("full").save_pretrained("merged"))
    without_weights(lambda: torch.save(load("full").state_dict(), "weights.pt"))
    for state in (load("merged").state_dict(), torch.load("weights.pt")):
        torch.testing.assert_close(state, pretrained.state_dict(), rtol=0, atol=0)


def test_a_stand_in_that_the_task_keeps_is_never_run():
    kept = {}
    with pytest.raises(Incompatible, match="global variable"):
        without_weights(lambda: features(kept.setdefault("model", load("full"))))


TASK = """
import torch, transformers, weft

class Tune(weft.Task):
    defaults = weft.Defaults(batch=4, steps=1)

    def __init__(self):
        self.teacher = transformers.AutoModelForCausalLM.from_pretrained("bare").requires_grad_(False)

    def model(self):
        return transformers.AutoModelForCausalLM.from_pretrained("bare", dtype=torch.float32).train()

    def data(self):
        return list(torch.randint(32, (8, 8))), None

    def loss(self, model, batch):
        return model(input_ids=batch, labels=batch).loss

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=1e-5)
"""


@pytest.mark.multiprocess
def test_the_printed_command_starts_from_the_pretrained_weights(pretrained):
    Path("tune.py").write_text(TASK)
    plan = weft.explain("tune.py", hardware="1xT4")
    words = shlex.split(plan.command)
    assert words[:3] == ["weft", "run", "tune.py"]

    shutil.copy("full/model.safetensors", "bare")
    words[words.index("cuda")] = "cpu"
    done = weft_command(*words[1:], "--run-dir", "run")
    assert done.returncode == 0, done.stderr
    trained = final_parameters(Path("run"))
    for name, initial in pretrained.named_parameters():
        assert 0 < (trained[name] - initial.float()).abs().max() < 2e-5, name
