"""Deferred initialization of models from transformers and peft, compared with the models that they build eagerly."""

from __future__ import annotations

import os
import shutil

import pytest
import safetensors.torch
import torch

from weft.engine.model.deferred_init import DeferredInit, why_not
from weft.errors import TaskError

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("small_heap")]

SIZES = {
    "vocab_size": 512,
    "hidden_size": 256,
    "intermediate_size": 512,
    "num_hidden_layers": 2,
    "num_attention_heads": 8,
    "use_cache": False,
}


def llama(**options):
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES | options))


def load(folder, **options):
    return transformers.AutoModelForCausalLM.from_pretrained(folder, **options)


def lora(model, **options):
    return peft.get_peft_model(model, peft.LoraConfig(target_modules="all-linear", **options))


def resized(model, size=515, **options):
    model.resize_token_embeddings(size, **options)
    return model


def speech_encoder():
    """Return a model with weight_norm in its positional embedding."""
    return transformers.Wav2Vec2Model(transformers.Wav2Vec2Config(**SIZES, conv_dim=[8] * 7))


def load_file(folder):
    model = llama()
    model.load_state_dict(safetensors.torch.load_file(folder / "model.safetensors"))
    return model


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    root = tmp_path_factory.mktemp("saved")
    llama().bfloat16().save_pretrained(root / "bf16")
    llama().save_pretrained(root / "shards", max_shard_size="1MB")
    lora(load(root / "shards"), r=48, init_lora_weights=False).save_pretrained(root / "adapter")
    experts = transformers.MixtralConfig(**SIZES, num_local_experts=2)
    transformers.MixtralForCausalLM(experts).save_pretrained(root / "experts")
    tied = llama(tie_word_embeddings=True)
    tied.save_pretrained(root / "tied")
    state = {name: tensor.clone() for name, tensor in tied.state_dict().items()}
    tied.config.save_pretrained(root / "twice")
    safetensors.torch.save_file(state, root / "twice" / "model.safetensors")
    tied.config.save_pretrained(root / "pickled")
    torch.save(state, root / "pickled" / "pytorch_model.bin")
    speech_encoder().save_pretrained(root / "speech")
    return root


MODELS = {
    "config": lambda root: llama(tie_word_embeddings=True, pad_token_id=0),
    "stored dtype": lambda root: load(root / "bf16"),
    "converted": lambda root: load(root / "bf16", dtype=torch.float32),
    "shards": lambda root: load(root / "shards", device_map="cpu"),
    "tied": lambda root: load(root / "tied").cpu().to("cpu").double(),
    "tied and stored twice": lambda root: load(root / "twice"),
    "fused experts": lambda root: load(root / "experts"),
    "new head": lambda root: transformers.LlamaForSequenceClassification.from_pretrained(root / "tied", num_labels=99),
    "new adapter": lambda root: lora(load(root / "bf16"), r=48, modules_to_save=["lm_head"]),
    "saved adapter": lambda root: peft.PeftModel.from_pretrained(load(root / "shards"), root / "adapter"),
    "adapter folder": lambda root: load(root / "adapter"),
    "merged": lambda root: peft.PeftModel.from_pretrained(load(root / "shards"), root / "adapter").merge_and_unload(),
    "added tokens": lambda root: lora(resized(load(root / "tied"))),
    "added tokens, untied": lambda root: resized(load(root / "bf16"), pad_to_multiple_of=64),
    "added tokens, biased head": lambda root: resized(transformers.PhiForCausalLM(transformers.PhiConfig(**SIZES))),
    "added tokens, few old ones": lambda root: resized(llama(vocab_size=100)),
    "added tokens, many old ones": lambda root: resized(llama(vocab_size=2000), 2100),
    "removed tokens": lambda root: resized(load(root / "shards"), 500),
    "weight_norm": lambda root: speech_encoder(),
    "loaded weight_norm": lambda root: transformers.AutoModel.from_pretrained(root / "speech"),
    "trunc_normal_": lambda root: transformers.ViTModel(transformers.ViTConfig(**SIZES)),
    "load_file": lambda root: load_file(root / "bf16"),
}


@pytest.mark.parametrize("name", MODELS)
def test_deferred_model_equals_eager_model(saved, name):
    torch.manual_seed(0)
    eager = MODELS[name](saved)
    rng_state = torch.get_rng_state()
    torch.manual_seed(0)
    with DeferredInit() as deferred:
        model = MODELS[name](saved)
    assert torch.equal(torch.get_rng_state(), rng_state)
    assert all(p.is_meta for p in model.parameters() if p.numel() >= 256 * 256)
    tensors = dict([*model.named_parameters(), *model.named_buffers()])
    deferred.materialize(tensors.values())
    torch.testing.assert_close(tensors, dict([*eager.named_parameters(), *eager.named_buffers()]), rtol=0, atol=0)
    torch.manual_seed(0)
    assert why_not(lambda: MODELS[name](saved), eager) == ""


def test_pickled_weights_are_reported(saved):
    reason = why_not(lambda: load(saved / "pickled"), load(saved / "pickled"))
    assert "safetensors" in reason
    assert f"{__file__}:{load.__code__.co_firstlineno + 1}," in reason


@pytest.mark.parametrize("size", [0, 100, 100_000])
def test_truncated_file_is_named(saved, tmp_path, size):
    path = shutil.copy(saved / "bf16" / "model.safetensors", tmp_path)
    os.truncate(path, size)
    original = safetensors.torch.safe_open
    with pytest.raises(TaskError, match=r"model\.safetensors .* truncated"), DeferredInit():
        safetensors.torch.load_file(path)
    assert safetensors.torch.safe_open is original
