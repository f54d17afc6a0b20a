"""The models of the sweep, with their data and loss, in plain PyTorch. Nothing is downloaded."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
import transformers
from tests.architectures.shrinking import SPECIAL_TOKENS, VOCABULARY
from torch import Tensor, nn
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

Batch = dict[str, Tensor]
STEPS = 2
BATCH = 4
LENGTH = 12
IGNORED = -100
IMAGE_TOKEN = 9


def tokens(index: int) -> Batch:
    """Return a padded sequence. Its first label is ignored, so it has as many targets whether or not they are shifted."""
    mask = torch.arange(LENGTH) < LENGTH - index % 3
    ids = torch.randint(SPECIAL_TOKENS, VOCABULARY // 2, (LENGTH,))
    labels = ids.masked_fill(~mask, IGNORED)
    labels[0] = IGNORED
    return {"input_ids": ids, "attention_mask": mask.long(), "labels": labels}


def captioned_image(index: int) -> Batch:
    example = tokens(index)
    example["input_ids"][1:5] = IMAGE_TOKEN
    example["labels"][1:5] = IGNORED
    return example | {"pixel_values": torch.randn(3, 16, 16)}


def image_and_text(index: int) -> Batch:
    return {"input_ids": tokens(index)["input_ids"], "pixel_values": torch.randn(3, 16, 16)}


def spectrogram(index: int) -> Batch:
    return {"input_features": torch.randn(8, 20), "labels": tokens(index)["labels"]}


def waveform(index: int) -> Batch:
    return {"input_values": torch.randn(400), "labels": tokens(index)["input_ids"][:4]}


def noisy_image(index: int) -> Batch:
    return {"image": torch.randn(4, 8, 8), "timestep": torch.tensor(100 * index), "noise": torch.randn(4, 8, 8)}


def noisy_image_with_class(index: int) -> Batch:
    return noisy_image(index) | {"class_labels": torch.tensor(index % 4)}


def noisy_image_with_text(index: int) -> Batch:
    return noisy_image(index) | {"encoder_hidden_states": torch.randn(6, 32)}


def own_loss(model: nn.Module, batch: Batch) -> Tensor:
    return model(**batch).loss


def pair_loss(model: nn.Module, batch: Batch) -> Tensor:
    """Score only the matching pairs, because a contrastive loss would depend on how the batch is divided."""
    return F.softplus(-model(**batch).logits_per_image.diagonal()).mean()


def noise_loss(model: nn.Module, batch: Batch) -> Tensor:
    conditions = {name: value for name, value in batch.items() if name not in ("image", "noise")}
    return F.mse_loss(model(batch["image"], **conditions).sample, batch["noise"])


def count_targets(batch: Batch) -> int:
    return int((batch["labels"] != IGNORED).sum())


def count_rows(batch: Batch) -> int:
    return len(next(iter(batch.values())))


@dataclass(frozen=True)
class Recipe:
    """How to train one architecture.

    Attributes:
        head: The auto class of transformers that builds it, or its class in diffusers.
        settings: The arguments of its config.
        count: Returns the number of items over which ``loss`` averages.
    """

    head: str
    settings: dict[str, Any]
    example: Callable[[int], Batch] = tokens
    loss: Callable[[nn.Module, Batch], Tensor] = own_loss
    count: Callable[[Batch], int] = count_targets

    def build(self, lora: bool = False) -> nn.Module:
        torch.manual_seed(0)
        settings = copy.deepcopy(self.settings)
        if self.head.startswith("Auto"):
            config = transformers.AutoConfig.for_model(**settings)
            model = getattr(transformers, self.head).from_config(config, dtype=torch.float32)
        else:
            import diffusers

            model = getattr(diffusers, self.head)(**settings)
        if lora:
            import peft

            # With the default of zeros in B, the first step would give A no gradient.
            adapters = peft.LoraConfig(r=4, target_modules="all-linear", init_lora_weights=False)
            model = peft.get_peft_model(model, adapters)
        for module in model.modules():  # some rates are not in the config
            for name in ("p", "dropout_prob"):
                if isinstance(getattr(module, name, None), float):
                    setattr(module, name, 0.0)
        return model.train()

    def examples(self) -> list[Batch]:
        """Return the training examples in the order of their use, and then one batch for validation."""
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(1)
            return [self.example(index) for index in range((STEPS + 1) * BATCH)]


def optimizer(params: Any) -> torch.optim.Optimizer:
    return torch.optim.SGD(params, lr=0.01, momentum=0.9)


def causal(family: str, settings: dict[str, Any]) -> Recipe:
    return Recipe("AutoModelForCausalLM", {"model_type": family, **settings})


TOWER = {"hidden_size": 128, "intermediate_size": 512, "num_hidden_layers": 3, "num_attention_heads": 4}
VISION = TOWER | {"image_size": 16, "patch_size": 8}
TEXT = TOWER | {"vocab_size": VOCABULARY, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
SEQ2SEQ = {
    "vocab_size": VOCABULARY, "d_model": 128, "encoder_layers": 3, "decoder_layers": 3, "encoder_attention_heads": 4,
    "decoder_attention_heads": 4, "encoder_ffn_dim": 512, "decoder_ffn_dim": 512, "dropout": 0.0, "pad_token_id": 0,
    "bos_token_id": 1, "eos_token_id": 2, "decoder_start_token_id": 1,
}  # fmt: skip
LLAVA = {"model_type": "llava", "text_config": TEXT | {"model_type": "llama"}, "vision_config": VISION, "image_token_index": IMAGE_TOKEN}  # fmt: skip
IDEFICS = {
    "model_type": "idefics3", "text_config": TEXT | {"model_type": "llama"}, "vision_config": VISION,
    "image_token_id": IMAGE_TOKEN, "scale_factor": 1, "pad_token_id": 0,
}  # fmt: skip
CLIP = {"model_type": "clip", "text_config": TEXT, "vision_config": VISION, "projection_dim": 64}
WHISPER = SEQ2SEQ | {"model_type": "whisper", "num_mel_bins": 8, "max_source_positions": 10, "begin_suppress_tokens": None}  # fmt: skip
WAV2VEC = TEXT | {
    "model_type": "wav2vec2", "num_hidden_layers": 6, "conv_dim": (32, 32), "conv_stride": (5, 4), "conv_kernel": (10, 4),
    "num_conv_pos_embeddings": 8, "num_conv_pos_embedding_groups": 4, "layerdrop": 0.0, "attention_dropout": 0.0,
    "mask_time_prob": 0.0, "ctc_loss_reduction": "mean",
}  # fmt: skip
T5 = {
    "model_type": "t5", "vocab_size": VOCABULARY, "d_model": 128, "d_kv": 32, "d_ff": 512, "num_layers": 3, "num_heads": 4,
    "dropout_rate": 0.0, "decoder_start_token_id": 0,
}  # fmt: skip
UNET = {
    "sample_size": 8, "layers_per_block": 1, "block_out_channels": (32, 96), "norm_num_groups": 8, "cross_attention_dim": 32,
    "down_block_types": ("CrossAttnDownBlock2D", "DownBlock2D"), "up_block_types": ("UpBlock2D", "CrossAttnUpBlock2D"),
}  # fmt: skip
DIT = {"num_attention_heads": 4, "attention_head_dim": 32, "num_layers": 3, "sample_size": 8, "num_embeds_ada_norm": 4}
PIXART = {
    "num_attention_heads": 4, "attention_head_dim": 32, "num_layers": 4, "sample_size": 8, "out_channels": 4,
    "cross_attention_dim": 128, "caption_channels": 32,
}  # fmt: skip


def captioned_images(index: int) -> Batch:
    example = captioned_image(index)
    return example | {"pixel_values": example["pixel_values"][None]}


#: The models besides the causal language models.
OTHERS = {
    "Llava": Recipe("AutoModelForImageTextToText", LLAVA, captioned_image),
    "Idefics3": Recipe("AutoModelForImageTextToText", IDEFICS, captioned_images),
    "CLIP": Recipe("AutoModel", CLIP, image_and_text, pair_loss, count_rows),
    "Whisper": Recipe("AutoModelForSpeechSeq2Seq", WHISPER, spectrogram),
    "Wav2Vec2": Recipe("AutoModelForCTC", WAV2VEC, waveform, own_loss, count_rows),
    "T5": Recipe("AutoModelForSeq2SeqLM", T5),
    "BART": Recipe("AutoModelForSeq2SeqLM", SEQ2SEQ | {"model_type": "bart"}),
    "UNet2DCondition": Recipe("UNet2DConditionModel", UNET, noisy_image_with_text, noise_loss, count_rows),
    "DiT": Recipe("DiTTransformer2DModel", DIT, noisy_image_with_class, noise_loss, count_rows),
    "PixArt": Recipe("PixArtTransformer2DModel", PIXART, noisy_image_with_text, noise_loss, count_rows),
}
NAMES = [*MODEL_FOR_CAUSAL_LM_MAPPING_NAMES, *OTHERS]
