"""Fine-tuning of a Hugging Face model. Requires the `pretrained` extra (docs/pretrained.md).

The default task, FineTune, classifies texts. InstructionTune teaches a language model to answer prompts, with LoRA.

weft run examples/fine_tune.py --workers 2 -t train=lora --run-dir runs/lora
weft run examples/fine_tune.py:InstructionTune --workers 2 --data instructions.jsonl
python examples/fine_tune.py runs/lora my-adapter        # writes a folder for from_pretrained
"""

import argparse
import importlib.util
import json
import random
import re
import tempfile
from functools import cached_property
from pathlib import Path
from typing import Annotated, Literal

import peft
import torch
import transformers
from torch.nn.utils.rnn import pad_sequence

import weft
from weft.data import Schema, Shards
from weft.data.formats import Csv

PACKAGES = ("networkx", "numpy", "rich", "sympy")  # all are installed with Weft
WORDS = "apple bird book cloud door fish house moon river ship stone tree"
RATES = {"all": 1e-4, "head": 1e-2, "lora": 2e-3}

transformers.logging.disable_progress_bar()


class FineTune(weft.Task):
    defaults = weft.Defaults(batch=32, epochs=3)
    local_attributes = ("rows", "RATES")  # real sites have their own rows, and use the server's learning rate

    def __init__(
        self,
        model: Annotated[str, "a name on the Hugging Face hub, or a folder"] = "sentence-transformers/all-MiniLM-L6-v2",
        train: Literal["all", "head", "lora"] = "lora",
        data: Annotated[str, "a CSV file with the columns text and label; default: docstrings by package"] = "",
        lr: Annotated[float | None, "default: by what is trained"] = None,
        max_tokens: int = 32,
    ):
        self.source, self.train, self.file, self.max_tokens = model, train, data, max_tokens
        self.lr = RATES[train] if lr is None else lr

    @cached_property
    def rows(self):
        return read_csv(self.file) if self.file else docstrings()

    @cached_property
    def labels(self):
        return sorted({label for _, label in self.rows})

    @cached_property
    def tokenizer(self):
        tokenizer = transformers.AutoTokenizer.from_pretrained(self.source)
        if tokenizer.pad_token is None:  # GPT-2 and Llama have none
            tokenizer.pad_token = tokenizer.eos_token
        return tokenizer

    def model(self):
        model, loaded = transformers.AutoModelForSequenceClassification.from_pretrained(
            self.source,
            id2label=dict(enumerate(self.labels)),
            label2id={label: k for k, label in enumerate(self.labels)},
            pad_token_id=self.tokenizer.pad_token_id,
            problem_type="single_label_classification",
            dtype=torch.float32,
            ignore_mismatched_sizes=True,  # replace a head that was trained for other labels
            output_loading_info=True,
        )
        model.config.use_cache = False  # the cache is only needed for generation
        # Layers of the backbone that were not loaded are random, so they are trained and saved with the head.
        new = {key.rpartition(".")[0] for key in loaded["missing_keys"] if key.startswith(model.base_model_prefix)}
        if self.train == "head":
            model.base_model.requires_grad_(False)
            for name in new:
                model.get_submodule(name).requires_grad_(True)
        if self.train == "lora":
            lora = peft.LoraConfig(
                task_type="SEQ_CLS", r=8, lora_alpha=16, target_modules="all-linear", modules_to_save=sorted(new)
            )
            model = peft.get_peft_model(model, lora)
        return model.train()

    def data(self):
        examples = [(text, self.labels.index(label)) for text, label in self.rows]
        random.Random(0).shuffle(examples)
        return examples[len(examples) // 5 :], examples[: len(examples) // 5]

    def collate(self, examples):
        texts, labels = zip(*examples, strict=True)
        batch = self.tokenizer(
            list(texts), padding=True, truncation=True, max_length=self.max_tokens, return_tensors="pt"
        )
        batch["labels"] = torch.tensor(labels)
        return batch

    def loss(self, model, batch):
        return model(**batch).loss

    def evaluate(self, model, batch):
        output, labels = model(**batch), batch["labels"]
        correct = (output.logits.argmax(-1) == labels).sum()
        return {"loss": (output.loss * len(labels), len(labels)), "accuracy": (correct, len(labels))}

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=self.lr)

    def schedule(self, optimizer, total_steps):
        return transformers.get_linear_schedule_with_warmup(optimizer, total_steps // 10, total_steps)


class InstructionTune(weft.Task):
    defaults = weft.Defaults(batch=8, epochs=1)
    metric_goals = {"perplexity": "min", "exact_match": "max"}

    def __init__(
        self,
        model: Annotated[str, "a name on the Hugging Face hub, or a folder"] = "HuggingFaceTB/SmolLM2-135M-Instruct",
        data: Annotated[str, "JSON Lines or a table with prompt and completion; default: generated instructions"] = "",
        system: Annotated[str, "the system message, or empty for the model's own"] = "Be brief.",
        lr: float = 1e-3,
        max_tokens: Annotated[int, "longer examples lose their beginning"] = 1024,
    ):
        self.source = model
        self.file = data
        self.system = system
        self.lr = lr
        self.max_tokens = max_tokens

    @cached_property
    def tokenizer(self):
        return transformers.AutoTokenizer.from_pretrained(self.source)

    def model(self):
        model = transformers.AutoModelForCausalLM.from_pretrained(self.source, dtype=torch.float32)
        lora = peft.LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
        return peft.get_peft_model(model, lora).train()

    def data(self):
        pairs = read_instructions(self.file) if self.file else instructions()
        examples = [self.encode(prompt, completion) for prompt, completion in pairs]
        random.Random(0).shuffle(examples)
        return examples[len(examples) // 5 :], examples[: len(examples) // 5]

    def encode(self, prompt, completion):
        if self.tokenizer.chat_template:
            messages = [{"role": "system", "content": self.system}] if self.system else []
            messages.append({"role": "user", "content": prompt})
            question = self.tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
        else:
            question = self.tokenizer.encode(f"{self.system}\n{prompt}\n")
        answer = [*self.tokenizer.encode(completion, add_special_tokens=False), self.tokenizer.eos_token_id]
        tokens = torch.tensor(question + answer)
        labels = torch.tensor([-100] * len(question) + answer)  # the loss ignores the prompt
        return tokens[-self.max_tokens :], labels[-self.max_tokens :]

    def example_length(self, example):
        return len(example[0])  # Weft groups examples of similar length, which saves padding

    def collate(self, examples):
        tokens, labels = zip(*examples, strict=True)
        return {
            "input_ids": pad_sequence(tokens, batch_first=True),
            "attention_mask": pad_sequence([torch.ones_like(row) for row in tokens], batch_first=True),
            "labels": pad_sequence(labels, batch_first=True, padding_value=-100),
        }

    def loss(self, model, batch):
        return model(**batch, use_cache=False).loss

    def evaluate(self, model, batch):
        output = model(**batch, use_cache=False)
        targets = batch["labels"][:, 1:]
        count = int((targets != -100).sum())  # the loss is a mean over these tokens
        # Greedy decoding gives the exact completion if each of its tokens is the most likely one.
        matches = ((output.logits[:, :-1].argmax(-1) == targets) | (targets == -100)).all(1)
        return {"loss": (output.loss * count, count), "exact_match": (matches.sum(), len(matches))}

    def summarise(self, totals):
        total, count = totals["loss"]
        return super().summarise(totals) | {"perplexity": (total / count).exp()}

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=self.lr)

    def schedule(self, optimizer, total_steps):
        return transformers.get_linear_schedule_with_warmup(optimizer, total_steps // 10, total_steps)


def instructions(count=120):
    """Yield (prompt, completion) pairs about lists of words."""
    rng = random.Random(0)
    for _ in range(count):
        words = rng.sample(WORDS.split(), rng.randint(3, 7))
        answers = {"First word": words[0], "Last word": words[-1], "Add commas": ", ".join(words)}
        request = rng.choice(list(answers))
        yield f"{request}: {' '.join(words)}", answers[request]


def read_instructions(path):
    table = Shards(path, schema=Schema({"prompt": str, "completion": str})).read()
    return zip(table["prompt"], table["completion"], strict=True)


def docstrings(each=400):
    """Return (first line of a docstring, package) pairs, excluding lines that mention their package."""
    rows = {}
    for package in PACKAGES:
        files = Path(importlib.util.find_spec(package).origin).parent.rglob("*.py")
        source = "".join(file.read_text("utf-8") for file in files if file.parent.name != "tests")
        found = set(re.findall(r':\n +r?"""\s*([A-Z][^\n"]{25,}\.)(?:\n|""")', source))
        lines = sorted(line for line in found if package not in line.lower())
        rows |= dict.fromkeys(random.Random(0).sample(lines, min(each, len(lines))), package)
    return list(rows.items())


def read_csv(path):
    table = Shards(path, format=Csv(), schema=Schema({"text": str, "label": str})).read()
    return list(zip(table["text"], table["label"], strict=True))


def save_pretrained(run_dir, folder, merge=False):
    """Export a run's model, or its LoRA adapter, together with the tokenizer and the labels."""
    with tempfile.TemporaryDirectory() as temporary:
        exported = weft.export(run_dir, "huggingface", temporary if merge else folder, force=True)
        saved = json.loads(Path(run_dir, "config.json").read_text())["task"]
        is_classifier = not saved["target"].endswith(":InstructionTune")
        task = (FineTune if is_classifier else InstructionTune)(**saved["options"])
        if merge and is_classifier and task.train != "lora":
            raise weft.ConfigError(f"--merge needs an adapter, and this run had train={task.train}: leave it out.")
        if merge:
            model = task.model()
            model.load_adapter(exported.path, "default")
            model.merge_and_unload().save_pretrained(folder)
        elif is_classifier and task.train == "lora":
            task.model().config.save_pretrained(folder)  # an adapter alone does not store the labels
    task.tokenizer.save_pretrained(folder)
    return task.labels if is_classifier else None


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=save_pretrained.__doc__)
    parser.add_argument("run_dir")
    parser.add_argument("folder")
    parser.add_argument("--merge", action="store_true", help="add the adapter to the weights, and write a whole model")
    args = parser.parse_args()
    try:
        labels = save_pretrained(**vars(args))
        print(f"Wrote {args.folder}, for the labels {labels}." if labels else f"Wrote {args.folder}.")
    except weft.WeftError as error:
        parser.error(str(error))
