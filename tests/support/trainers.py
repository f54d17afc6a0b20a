"""Scripts for Hugging Face's trainers with tiny models, and what ``trainer.train()`` makes of them in one process."""

from __future__ import annotations

import random
import tempfile
from pathlib import Path

import numpy as np
import pytest
import torch

import weft

#: What ``weft.warm`` should import for these scripts.
MODULES = [
    "peft",
    "trl.trainer.sft_trainer",
    "trl.trainer.dpo_trainer",
    "trl.trainer.reward_trainer",
    *(f"transformers.models.{family}.modeling_{family}" for family in ("llama", "bert", "t5")),
]
KINDS = ["language", "classification", "seq2seq", "sft", "sft_packing", "sft_lora", "dpo", "reward"]
VOCABULARY = 64
#: Every part of the update has an effect. Adam's usual epsilon would magnify the rounding of tiny gradients.
ARGUMENTS = {
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "per_device_eval_batch_size": 3,
    "max_steps": 6,
    "learning_rate": 0.01,
    "adam_epsilon": 1e-3,
    "weight_decay": 0.1,
    "warmup_steps": 2,
    "lr_scheduler_type": "cosine",
    "max_grad_norm": 0.5,
    "data_seed": 3,  # the trainer and Weft then shuffle alike
    "bf16": False,
    "use_cpu": True,
    "disable_tqdm": True,
}


def make_tokenizer():
    import tokenizers
    import transformers

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"w{k}": k for k in range(VOCABULARY)}, "w2"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="w0", eos_token="w1", model_input_names=["input_ids", "attention_mask"]
    )


def make_llama(model_class="LlamaForCausalLM", **settings):
    import transformers

    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
    tokens = {"vocab_size": VOCABULARY, "pad_token_id": 0, "eos_token_id": 1, "bos_token_id": None}
    return getattr(transformers, model_class)(transformers.LlamaConfig(**sizes | tokens | settings))


def make_rows(count, seed, **lengths):
    """Return a dataset with one text of varying length for each of ``lengths``, which are the longest ones."""
    import datasets

    rng = random.Random(seed)

    def text(longest):
        return "".join(f"w{rng.randrange(3, VOCABULARY)} " for _ in range(rng.randint(2, longest)))

    return datasets.Dataset.from_list([{name: text(n) for name, n in lengths.items()} for _ in range(count)])


def accuracy(prediction):
    predicted = prediction.predictions.argmax(-1)
    # The second value changes with the order of the examples.
    return {"accuracy": (predicted == prediction.label_ids).mean(), "order": np.arange(len(predicted)) @ predicted}


def generated_tokens(prediction):
    tokens = prediction.predictions
    return {"tokens": tokens[tokens > 1].sum(), "labels": (prediction.label_ids > 0).sum()}


def make_trainer(kind, trainer_class=None, extra=None, **arguments):
    """Create a trainer as a user's script would. ``extra`` has further keywords for its constructor."""
    import transformers

    arguments = ARGUMENTS | arguments
    tokenizer = make_tokenizer()
    extra = {"processing_class": tokenizer, **(extra or {})}

    def sets(prepare=lambda rows: rows, **lengths):
        return {
            "train_dataset": prepare(make_rows(36, 0, **lengths)),
            "eval_dataset": prepare(make_rows(7, 1, **lengths)),
        }

    def mapped(function):
        return lambda rows: rows.map(function)

    if kind == "language":
        collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
        parts = sets(mapped(lambda row: tokenizer(row["text"])), text=20) | {"data_collator": collator}
        args = transformers.TrainingArguments(**arguments)
        return (trainer_class or transformers.Trainer)(make_llama(), args, **parts | extra)
    if kind == "classification":
        sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
        no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
        config = transformers.BertConfig(
            vocab_size=VOCABULARY, num_labels=3, initializer_range=0.2, **sizes, **no_dropout
        )
        parts = sets(mapped(lambda row: {**tokenizer(row["text"]), "label": len(row["text"]) % 3}), text=20)
        model = transformers.BertForSequenceClassification(config)
        args = transformers.TrainingArguments(**arguments)
        return (trainer_class or transformers.Trainer)(model, args, **parts | {"compute_metrics": accuracy} | extra)
    if kind == "seq2seq":
        sizes = {"d_model": 32, "d_kv": 8, "d_ff": 64, "num_layers": 2, "num_heads": 4}
        config = transformers.T5Config(vocab_size=VOCABULARY, dropout_rate=0.0, decoder_start_token_id=0, **sizes)
        model = transformers.T5ForConditionalGeneration(config)
        parts = sets(mapped(lambda row: tokenizer(row["source"], text_target=row["target"])), source=12, target=9)
        parts |= {
            "data_collator": transformers.DataCollatorForSeq2Seq(tokenizer, model),
            "compute_metrics": generated_tokens,
        }
        args = transformers.Seq2SeqTrainingArguments(predict_with_generate=True, generation_max_length=5, **arguments)
        return transformers.Seq2SeqTrainer(model, args, **parts | extra)

    import peft
    import trl

    arguments = {"pad_to_multiple_of": None} | arguments
    if kind == "dpo":
        parts = sets(prompt=6, chosen=9, rejected=9)
        return trl.DPOTrainer(make_llama(), make_llama(), trl.DPOConfig(**arguments), **parts | extra)
    if kind == "reward":
        model = make_llama("LlamaForSequenceClassification", num_labels=1)
        return trl.RewardTrainer(model, trl.RewardConfig(**arguments), **sets(chosen=12, rejected=12) | extra)
    if kind == "sft_packing":
        arguments |= {"packing": True, "max_length": 24}
    if kind == "sft_lora":
        extra["peft_config"] = peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear")
    parts = sets(prompt=8, completion=12)
    return (trainer_class or trl.SFTTrainer)(make_llama(), trl.SFTConfig(**arguments), **parts | extra)


class Script(weft.TrainerTask):
    """The task for ``make_trainer``."""

    def __init__(self, kind="sft", trainer_class=None, extra=dict, **arguments):
        self.kind = kind
        self.trainer_class = trainer_class
        self.extra = extra
        self.arguments = arguments

    def trainer(self):
        return make_trainer(self.kind, self.trainer_class, self.extra(), **self.arguments)


def train_alone(task, batch=8, **arguments):
    """Return the trainer of a ``Script`` after its own ``train()``, on whole global batches without accumulation."""
    import transformers

    whole = {"per_device_train_batch_size": batch, "gradient_accumulation_steps": 1, "logging_steps": 1}
    with tempfile.TemporaryDirectory() as folder:
        transformers.set_seed(task.arguments.get("seed", 42))
        arguments = task.arguments | whole | {"output_dir": folder} | arguments
        trainer = make_trainer(task.kind, task.trainer_class, task.extra(), **arguments)
        trainer.initial = {name: p.detach().clone() for name, p in trainer.model.named_parameters()}
        trainer.train()
    return trainer


def update_error(weights, trainer):
    """Return the distance of ``weights`` from the trainer's, relative to the distance that its training has covered."""
    trained = dict(trainer.model.named_parameters())
    prefix = "" if trained.keys() <= weights.keys() else "model."  # next to a reference model or a teacher

    def norm(others):
        return torch.cat([(others(name) - p).flatten() for name, p in trained.items()]).norm().item()

    return norm(lambda name: weights[prefix + name]) / norm(trainer.initial.get)


@pytest.fixture(scope="module", autouse=True)
def trainer_libraries(tmp_path_factory):
    """Skip a module without TRL, and start its runs offline, in an empty folder, with the libraries imported."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HUB_OFFLINE", "1")
        patch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
        pytest.importorskip("trl")
        patch.chdir(Path(tmp_path_factory.mktemp("trainer")))
        with weft.warm(MODULES):
            yield
