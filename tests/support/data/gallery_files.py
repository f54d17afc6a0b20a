"""Tiny models, and data in each field's standard layout, for the gallery's examples that do not use images."""

import json
import random
import string
from pathlib import Path

import numpy as np
import pytest
import torch
from tests.support.models.pretrained import SIZES, WORDS, save_model

#: The options with which each example reads what ``write_files`` writes.
OPTIONS = {
    "speech.py": {"model": "whisper", "data": "recordings", "lr": 1e-3},
    "embeddings.py": {"model": "bert", "data": "pairs.csv"},
    "fine_tune.py:InstructionTune": {"model": "llama", "data": "instructions.jsonl"},
    "chat.py": {"model": "llama", "data": "instructions.jsonl"},
    "dpo.py": {"model": "llama", "data": "preferences.jsonl", "lr": 1e-3},
    "grpo.py": {"model": "llama", "data": "questions.csv", "lr": 1e-3, "group_size": 3, "max_completion_tokens": 3},
    "recommender.py": {"data": "ratings.csv"},
    "graphs.py": {"data": "RINGS", "width": 8},
}


def write_files():
    """Write all models and data to the current directory."""
    soundfile = pytest.importorskip("soundfile")
    save_model("bert", Path("bert"))
    save_llama("llama")
    save_whisper("whisper")
    write_graphs("RINGS")
    rng = random.Random(0)

    def text(most=8):
        return " ".join(rng.choices(WORDS[5:], k=rng.randint(3, most)))

    write_lines("pairs.csv", ["anchor,positive", *(f"{text()},{text()}" for _ in range(55))])
    write_lines("instructions.jsonl", [json.dumps({"prompt": text(60), "completion": text()}) for _ in range(55)])
    ratings = [f"{rng.randrange(20)},{7 * rng.randrange(30)},{rng.randint(4, 10) / 2},{n}" for n in range(210)]
    write_lines("ratings.csv", ["userId,movieId,rating,timestamp", *ratings])
    write_lines("recordings/metadata.csv", ["file_name,transcription", *(f"{n}.wav,{text()}" for n in range(35))])
    for n in range(35):
        soundfile.write(f"recordings/{n}.wav", np.sin(np.arange(2000 + 100 * n) * rng.random()), 8000)
    preferences = [{"prompt": text(20), "chosen": text(), "rejected": text()} for _ in range(35)]
    write_lines("preferences.jsonl", map(json.dumps, preferences))
    write_lines("questions.csv", ["prompt,answer", *(f"{text(20)},{text()}" for _ in range(35))])


def write_lines(path, lines):
    Path(path).parent.mkdir(exist_ok=True)
    Path(path).write_text("".join(f"{line}\n" for line in lines))


def write_graphs(name):
    """Write rings and paths in the TUDataset format, which counts nodes and graphs from 1."""
    labels = [1, -1] * 23
    owners = []
    edges = []
    for graph, label in enumerate(labels, 1):
        nodes = [len(owners) + 1 + n for n in range(3 + graph % 7)]
        owners += [graph] * len(nodes)
        for n in range(0 if label == 1 else 1, len(nodes)):
            edges += [f"{nodes[n - 1]}, {nodes[n]}", f"{nodes[n]}, {nodes[n - 1]}"]
    write_lines(f"{name}/{name}_A.txt", edges)
    write_lines(f"{name}/{name}_graph_indicator.txt", owners)
    write_lines(f"{name}/{name}_graph_labels.txt", labels)
    write_lines(f"{name}/{name}_node_labels.txt", [n % 3 for n in range(len(owners))])


def save_llama(folder):
    import transformers

    config = transformers.LlamaConfig(**SIZES | {"vocab_size": len(WORDS)}, intermediate_size=32, initializer_range=0.2)
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    tokenizer = transformers.BertTokenizer(vocab={word: k for k, word in enumerate(WORDS)}, eos_token="[SEP]")
    tokenizer.chat_template = "{% for message in messages %}{{ message.content }} {% endfor %}[CLS]"
    tokenizer.save_pretrained(folder)


def save_whisper(folder):
    import transformers

    names = ["endoftext", "startoftranscript", "en", "translate", "transcribe", "startofprev", "notimestamps"]
    special = [f"<|{name}|>" for name in names]
    vocab = {token: k for k, token in enumerate([*string.ascii_lowercase, "Ġ", *special])}
    transformers.WhisperTokenizer(vocab=vocab, merges=[], additional_special_tokens=special).save_pretrained(folder)
    transformers.WhisperFeatureExtractor(feature_size=8).save_pretrained(folder)

    ids = dict.fromkeys(["pad_token_id", "bos_token_id", "eos_token_id"], vocab["<|endoftext|>"])
    ids["decoder_start_token_id"] = vocab["<|startoftranscript|>"]
    sizes = {"layers": 1, "attention_heads": 1, "ffn_dim": 16}
    config = transformers.WhisperConfig(
        vocab_size=len(vocab),
        num_mel_bins=8,
        d_model=8,
        max_target_positions=24,
        init_std=0.5,
        begin_suppress_tokens=None,
        **{f"{part}_{name}": size for part in ("encoder", "decoder") for name, size in sizes.items()},
        **ids,
    )
    model = transformers.WhisperForConditionalGeneration(config)
    model.generation_config = transformers.GenerationConfig(
        is_multilingual=True,
        lang_to_id={"<|en|>": vocab["<|en|>"]},
        task_to_id={"transcribe": vocab["<|transcribe|>"]},
        no_timestamps_token_id=vocab["<|notimestamps|>"],
        **ids,
    )
    model.save_pretrained(folder)
