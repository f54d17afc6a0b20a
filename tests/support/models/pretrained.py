"""Tiny Hugging Face models with random weights in the hub's format, and a CSV file of texts."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefghijklmnopqrs"]
#: The embedding table dominates the model's size, so sending it is visible in the traffic.
SIZES = {"vocab_size": 20_000, "hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
#: Dropout is off, because workers sample different masks than a single process.
FAMILIES: dict[str, dict[str, Any]] = {
    "bert": {"intermediate_size": 32, "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0},
    "gpt2": {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0, "bos_token_id": 2, "eos_token_id": 3},
}


def save_model(family: str, folder: Path, **options: Any) -> None:
    import torch
    import transformers

    config = transformers.AutoConfig.for_model(
        family, **SIZES, **FAMILIES[family], max_position_embeddings=32, initializer_range=0.2
    )
    torch.manual_seed(0)
    transformers.AutoModel.from_config(config, **options).save_pretrained(folder)
    inputs = ["input_ids", "attention_mask", *["token_type_ids"] * (family == "bert")]
    vocab = {word: k for k, word in enumerate(WORDS)}
    transformers.BertTokenizer(vocab=vocab, model_input_names=inputs).save_pretrained(folder)


def save_texts(file: Path) -> None:
    """Write 60 texts of different lengths, so that only some batches are padded."""
    rng = random.Random(0)
    texts = [" ".join(rng.choices(WORDS[5:], k=rng.randint(3, 6))) for _ in range(60)]
    file.write_text("text,label\n" + "".join(f"{text},{'xyz'[ord(text[0]) % 3]}\n" for text in texts))
