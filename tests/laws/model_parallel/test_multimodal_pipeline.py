"""The vision-language and audio models of transformers train in a pipeline if only some examples need their tower."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from tests.support.reference import distance, train_reference
from tests.support.tiers import rest_soak
from torch.nn.utils.rnn import pad_sequence

import weft
from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("split_finely")]

BATCH, STEPS = 4, 4
LATE = "TTTTTTTTITTTIITI"  # I has an image or a clip, and T has only text
EARLY = "ITITTITTITIITTTT"
MARK, START, END = 60, 61, 62  # the tokens for features, and those around them
SIZES = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
TEXT = SIZES | {"vocab_size": 64, "num_hidden_layers": 4, "num_key_value_heads": 2, "pad_token_id": 0}
TEXT |= {"bos_token_id": 1, "eos_token_id": 2}
VISION = SIZES | {"num_hidden_layers": 3, "image_size": 8, "patch_size": 4}


def llava(library):
    config = library.LlavaConfig(
        text_config=library.LlamaConfig(**TEXT),
        vision_config=library.CLIPVisionConfig(**VISION),
        image_token_index=MARK,
    )
    return library.LlavaForConditionalGeneration(config)


def gemma3(library):
    config = library.Gemma3Config(
        text_config=TEXT | {"head_dim": 8}, vision_config=VISION, mm_tokens_per_image=4, image_token_index=MARK
    )
    return library.Gemma3ForConditionalGeneration(config)


def idefics3(library):
    config = library.Idefics3Config(
        text_config=TEXT, vision_config=VISION, scale_factor=1, image_token_id=MARK, pad_token_id=0
    )
    return library.Idefics3ForConditionalGeneration(config)


def qwen2_vl(library):
    rope = {"rope_type": "default", "mrope_section": [2, 1, 1], "rope_theta": 1e4}
    vision = {"depth": 3, "embed_dim": 16, "hidden_size": 16, "num_heads": 2, "patch_size": 2, "temporal_patch_size": 1}
    config = library.Qwen2VLConfig(
        text_config=TEXT | {"rope_parameters": rope},
        vision_config=vision,
        image_token_id=MARK,
        vision_start_token_id=START,
        vision_end_token_id=END,
    )
    return library.Qwen2VLForConditionalGeneration(config)


def qwen2_audio(library):
    audio = {"d_model": 16, "encoder_layers": 3, "encoder_attention_heads": 2, "encoder_ffn_dim": 16}
    audio |= {"num_mel_bins": 4, "max_source_positions": 8}
    config = library.Qwen2AudioConfig(audio_config=audio, text_config=TEXT, audio_token_index=MARK)
    return library.Qwen2AudioForConditionalGeneration(config)


def tower_inputs(build, images, ids):
    """Return what the model's processor would add to a batch with these (N, 3, 8, 8) ``images``."""
    if build is qwen2_vl:
        grid = torch.tensor([[1, 4, 4]] * len(images))
        return {"pixel_values": images.view(-1, 12), "image_grid_thw": grid, "mm_token_type_ids": (ids == MARK).long()}
    if build is qwen2_audio:
        mask = torch.ones(len(images), 16, dtype=torch.long)
        return {"input_features": images[:, 0].reshape(-1, 4, 16), "feature_attention_mask": mask}
    return {"pixel_values": images[:, None] if build is idefics3 else images}


class Chat(weft.Task):
    def __init__(self, build, kinds, variant=""):
        self.build = build
        self.kinds = kinds
        self.variant = variant

    def model(self):
        import transformers

        model = self.build(transformers).train()
        if self.variant == "checkpoints":
            model.gradient_checkpointing_enable()
        if self.variant == "lora":
            import peft

            return peft.get_peft_model(
                model, peft.LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False)
            )
        return model

    def data(self):
        generator = torch.Generator().manual_seed(0)
        examples = []
        for k, kind in enumerate(self.kinds):
            text = torch.randint(3, MARK, (4 + k % 3,), generator=generator)
            image = torch.randn(3, 8, 8, generator=generator)
            marks = torch.tensor([START, *[MARK] * 4, END])
            examples.append((torch.cat([marks, text]), image) if kind == "I" else (text, None))
        return examples, examples[4:]

    def collate(self, examples):
        ids = pad_sequence([text for text, _ in examples], batch_first=True)
        batch = {"input_ids": ids, "attention_mask": (ids != 0).long()}
        batch["labels"] = ids.masked_fill((ids == 0) | (ids >= MARK), -100)
        if self.build is gemma3:
            batch["token_type_ids"] = (ids == MARK).long()
        if images := [image for _, image in examples if image is not None]:
            batch |= tower_inputs(self.build, torch.stack(images), ids)
        return batch

    def num_examples(self, batch):
        return int((batch["labels"][:, 1:] != -100).sum())

    def train_sampler(self, dataset):
        return torch.utils.data.SequentialSampler(dataset)

    def loss(self, model, batch):
        return model(**batch).loss

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=0.01, eps=0.01, weight_decay=0.5)


CASES = {
    "llava, lora, late": (Chat(llava, LATE, "lora"), "zbv", 2),
    "llava, checkpoints, early": (Chat(llava, EARLY, "checkpoints"), "interleaved-1f1b", 3),
    "qwen2_vl, late": (Chat(qwen2_vl, LATE), "1f1b", 2),
    "qwen2_vl, early": (Chat(qwen2_vl, EARLY), "zbv", 3),
    "gemma3, checkpoints, late": (Chat(gemma3, LATE, "checkpoints"), "1f1b", 2),
    "gemma3, early": (Chat(gemma3, EARLY), "zbv", 3),
    "idefics3, late": (Chat(idefics3, LATE), "gpipe", 2),
    "idefics3, lora, early": (Chat(idefics3, EARLY, "lora"), "zbv", 3),
    "qwen2_audio, late": (Chat(qwen2_audio, LATE), "1f1b", 2),
    "qwen2_audio, early": (Chat(qwen2_audio, EARLY), "zbv", 3),
}


@pytest.fixture(scope="module")
def preloaded():
    pytest.importorskip("transformers")
    pytest.importorskip("peft")
    with weft.warm(preload=["transformers.models.llava.modeling_llava", "peft"]):
        yield


@pytest.mark.parametrize("name", rest_soak(list(CASES)))
def test_it_equals_one_process(tmp_path, preloaded, name):
    task, schedule, workers = CASES[name]
    pattern = weft.Pipeline(schedule=schedule, microbatches=2)
    weft.run(task, pattern, workers=workers, batch=BATCH, steps=STEPS, dtype="float64", restarts=0, run_dir=tmp_path)
    order = np.arange(STEPS * BATCH).reshape(STEPS, BATCH)
    expected = train_reference(task, steps=STEPS, batch=BATCH, joined=lambda: order)
    found = final_parameters(tmp_path)
    assert distance(found, {name: expected[name] for name in found}) <= 1e-6  # the models compute some parts in float32
