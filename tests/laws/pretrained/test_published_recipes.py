"""Fine-tuning recipes on published checkpoints, compared with a plain PyTorch loop. The models are downloaded."""

import re
import shutil

import pytest
import safetensors.torch
import torch
import torch.nn.functional as F
from tests.support.reference import max_abs_difference
from torch import nn
from torch.utils.data import DataLoader, WeightedRandomSampler

import weft

pytestmark = [pytest.mark.soak, pytest.mark.multiprocess, pytest.mark.timeout(1800)]

STEPS = 3  # the last one follows a resume
EQUAL = 1e-9


class Recipe(weft.Task):
    """Without a sampler, every batch is the whole training set, so the plain loop needs nothing from Weft."""

    batch_size = 3  # two workers get uneven shares

    def model(self):
        torch.manual_seed(0)
        return self.build().double().train()

    def data(self):
        torch.manual_seed(1)
        examples = [self.example(index) for index in range(self.batch_size + 2)]
        return examples[:-2], examples[-2:]

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=1e-3, momentum=0.9)

    def plain_batches(self):
        return list(DataLoader(self.data()[0], self.batch_size)) * STEPS


class InBatchNegatives(Recipe):
    def build(self):
        from transformers import AutoModel

        return AutoModel.from_pretrained(
            "sentence-transformers/all-MiniLM-L6-v2", hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0
        )

    def example(self, index):
        return torch.randint(2000, 3000, (2, 4))  # (query, passage)

    def loss(self, model, batch):
        vectors = F.normalize(model(input_ids=batch.flatten(0, 1)).last_hidden_state.mean(1))
        scores = 20 * weft.gather(vectors[::2]) @ weft.gather(vectors[1::2]).T
        return F.cross_entropy(scores, torch.arange(len(scores)))

    def reload(self, run_dir):
        from transformers import AutoModel

        return AutoModel.from_pretrained(weft.export(run_dir, "huggingface").path)


#: From timm's names to those of transformers.
RESNET_NAMES = {
    r"^conv1": "resnet.embedder.embedder.convolution",
    r"^bn1": "resnet.embedder.embedder.normalization",
    r"^layer(\d)": lambda match: f"resnet.encoder.stages.{int(match[1]) - 1}.layers",
    r"conv(\d)": lambda match: f"layer.{int(match[1]) - 1}.convolution",
    r"bn(\d)": lambda match: f"layer.{int(match[1]) - 1}.normalization",
    r"downsample\.0": "shortcut.convolution",
    r"downsample\.1": "shortcut.normalization",
    r"^fc": "classifier.1",
}


class WeightedImages(Recipe):
    batch_size = 5

    def build(self):
        from huggingface_hub import hf_hub_download
        from transformers import ResNetConfig, ResNetForImageClassification

        config = ResNetConfig(layer_type="basic", depths=[2] * 4, hidden_sizes=[64, 128, 256, 512], num_labels=1000)
        model = ResNetForImageClassification(config)
        state = safetensors.torch.load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
        for old, new in RESNET_NAMES.items():
            state = {re.sub(old, new, name): tensor for name, tensor in state.items()}
        model.load_state_dict(state)
        return nn.SyncBatchNorm.convert_sync_batchnorm(model)

    def example(self, index):
        return torch.randn(3, 40, 40, dtype=torch.float64), index  # the last feature maps are 2 x 2

    def train_sampler(self, dataset):
        weights = torch.arange(1.0, len(dataset) + 1)
        return WeightedRandomSampler(weights, STEPS * self.batch_size, generator=torch.Generator().manual_seed(2))

    def plain_batches(self):
        train, _ = self.data()
        return DataLoader(train, self.batch_size, sampler=self.train_sampler(train))

    def loss(self, model, batch):
        images, labels = batch
        return F.cross_entropy(model(images).logits, labels)

    def reload(self, run_dir):
        from transformers import AutoModelForImageClassification

        return AutoModelForImageClassification.from_pretrained(weft.export(run_dir, "huggingface").path)


NEW_TOKENS = [50257, 50258, 50259]


class PreferencesWithNewTokens(Recipe):
    def build(self):
        import peft
        from transformers import AutoModelForCausalLM

        base = AutoModelForCausalLM.from_pretrained(
            "distilbert/distilgpt2", attn_pdrop=0.0, embd_pdrop=0.0, resid_pdrop=0.0
        )
        base.resize_token_embeddings(NEW_TOKENS[-1] + 1)
        config = peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True, trainable_token_indices=NEW_TOKENS)
        return peft.get_peft_model(base, config)

    def example(self, index):
        pair = torch.randint(1000, (2, 3))  # (preferred, other)
        pair[:, 1] = NEW_TOKENS[index % len(NEW_TOKENS)]
        return pair

    def margin(self, model, pairs):
        tokens = pairs.flatten(0, 1)
        scores = model(input_ids=tokens[:, :-1]).logits.log_softmax(-1).gather(-1, tokens[:, 1:, None]).sum((1, 2))
        return scores[::2] - scores[1::2]

    def loss(self, model, batch):
        with torch.no_grad(), model.disable_adapter():
            reference = self.margin(model, batch)
        return -F.logsigmoid(0.1 * (self.margin(model, batch) - reference)).mean()

    def reload(self, run_dir):
        import peft
        from transformers import AutoModelForCausalLM

        folder = weft.export(run_dir, "huggingface").path
        return peft.PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(f"{folder}/base"), folder)


AUDIO_POSITIONS = 8  # instead of 1,500, for which every clip must be padded to 30 seconds


class Transcription(Recipe):
    def build(self):
        from transformers import AutoModelForSpeechSeq2Seq

        model = AutoModelForSpeechSeq2Seq.from_pretrained("openai/whisper-tiny")
        encoder = model.model.encoder
        positions = encoder.embed_positions.weight.data[:AUDIO_POSITIONS].clone()
        encoder.embed_positions = nn.Embedding.from_pretrained(positions)
        model.config.max_source_positions = AUDIO_POSITIONS
        return model

    def example(self, index):
        features = torch.randn(80, 2 * AUDIO_POSITIONS, dtype=torch.float64)
        return {"input_features": features, "labels": torch.randint(1000, (3,))}

    def loss(self, model, batch):
        return model(**batch).loss

    def reload(self, run_dir):
        from transformers import AutoModelForSpeechSeq2Seq

        return AutoModelForSpeechSeq2Seq.from_pretrained(weft.export(run_dir, "huggingface").path)


#: Each recipe with its model-parallel pattern.
RECIPES = {
    "minilm": (InBatchNegatives, "tensor"),
    "resnet18": (WeightedImages, "sharded"),
    "distilgpt2": (PreferencesWithNewTokens, "sharded"),
    "whisper": (Transcription, "pipeline"),
}


def train_plainly(task):
    model = task.model()
    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    optimizer = task.optimizer(trained.values())
    for batch in task.plain_batches():
        before = {name: p.detach().clone() for name, p in trained.items()}
        optimizer.zero_grad()
        task.loss(model, batch).backward()
        optimizer.step()
        assert max_abs_difference(trained, before) > 1000 * EQUAL, "The comparison would miss a wrong step."
    return model.state_dict()


@pytest.fixture
def run_dir(tmp_path):
    yield tmp_path / "run"
    shutil.rmtree(tmp_path)  # gigabytes


@pytest.mark.parametrize(
    ("name", "pattern"), [(name, pattern) for name, (_, split) in RECIPES.items() for pattern in ("allreduce", split)]
)
def test_recipe_trains_resumes_and_exports_like_a_plain_loop(run_dir, name, pattern):
    pytest.importorskip("peft")
    recipe, _ = RECIPES[name]
    expected = train_plainly(recipe())

    job = {"workers": 2, "batch": recipe.batch_size, "device": "cpu", "deadline_s": 600, "save_every": 0}
    weft.run(recipe(), pattern, **job, steps=STEPS - 1, run_dir=run_dir)
    assert pattern == "allreduce" or "initialized block by block" in (run_dir / "plan.json").read_text()
    result = weft.resume(run_dir, task=recipe(), steps=STEPS)
    assert result.resumed_at == STEPS - 1
    assert not any(result.verified[outcome] for outcome in ("differed", "repaired", "not_checked")), result.verified

    assert max_abs_difference(result.model(task=recipe()).state_dict(), expected) <= EQUAL
    assert max_abs_difference(recipe().reload(run_dir).state_dict(), expected) <= EQUAL
