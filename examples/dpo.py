"""Preference tuning of a language model with DPO (Rafailov et al. 2023) and LoRA. Requires the `pretrained` extra.

    weft run examples/dpo.py --workers 2
    weft run examples/dpo.py --workers 2 --data preferences.jsonl -t model=my-model

The data is JSON Lines or a table with the texts prompt, chosen and rejected. Without --data, the model learns to prefer
the right word from a list. The reference policy is the model without its adapter, so merge an earlier adapter into
the model first (docs/pretrained.md).
"""

import random
from functools import cached_property
from typing import Annotated

import peft
import torch
import torch.nn.functional as F
import transformers
from torch.nn.utils.rnn import pad_sequence

import weft
from weft.data import Schema, Shards

WORDS = "apple bird book cloud door fish house moon river ship stone tree"

transformers.logging.disable_progress_bar()


class DPO(weft.Task):
    defaults = weft.Defaults(batch=8, epochs=1)
    metric_goals = {"reward_accuracy": "max", "reward_margin": "max"}

    def __init__(
        self,
        model: Annotated[str, "a name on the Hugging Face hub, or a folder"] = "HuggingFaceTB/SmolLM2-135M-Instruct",
        data: Annotated[str, "JSON Lines or a table with prompt, chosen and rejected; default: generated pairs"] = "",
        system: Annotated[str, "the system message, or empty for the model's own"] = "Be brief.",
        beta: Annotated[float, "a higher value keeps the policy closer to the reference"] = 0.1,
        lr: Annotated[float | None, "default: 1e-5, or 1e-3 for the generated pairs"] = None,
        max_prompt_tokens: Annotated[int, "longer prompts lose their beginning"] = 512,
        max_completion_tokens: Annotated[int, "longer completions lose their end"] = 512,
    ):
        self.source = model
        self.file = data
        self.system = system
        self.beta = beta
        default_lr = 1e-5 if data else 1e-3
        self.lr = default_lr if lr is None else lr
        self.max_prompt_tokens = max_prompt_tokens
        self.max_completion_tokens = max_completion_tokens

    @cached_property
    def tokenizer(self):
        return transformers.AutoTokenizer.from_pretrained(self.source)

    def model(self):
        model = transformers.AutoModelForCausalLM.from_pretrained(self.source, dtype=torch.float32)
        for module in model.modules():
            if isinstance(module, torch.nn.Dropout):
                module.p = 0.0  # dropout would add noise to the ratio of policy and reference
        lora = peft.LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
        return peft.get_peft_model(model, lora).train()

    def data(self):
        rows = read_preferences(self.file) if self.file else preferences()
        pairs = [(self.encode(prompt, chosen), self.encode(prompt, rejected)) for prompt, chosen, rejected in rows]
        random.Random(0).shuffle(pairs)
        return pairs[len(pairs) // 5 :], pairs[: len(pairs) // 5]

    def encode(self, prompt, completion):
        """Return the tokens of a prompt and its completion, and labels that are -100 for the prompt."""
        if self.tokenizer.chat_template:
            messages = [{"role": "system", "content": self.system}] if self.system else []
            messages.append({"role": "user", "content": prompt})
            question = self.tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
        else:
            question = self.tokenizer.encode(f"{self.system}\n{prompt}\n")
        answer = [*self.tokenizer.encode(completion, add_special_tokens=False), self.tokenizer.eos_token_id]
        question = question[-self.max_prompt_tokens :]
        answer = answer[: self.max_completion_tokens]
        return torch.tensor(question + answer), torch.tensor([-100] * len(question) + answer)

    def collate(self, pairs):
        """Return tensors of shape (2 * pairs, length), in which each chosen row is followed by its rejected one."""
        tokens, labels = zip(*(sequence for pair in pairs for sequence in pair), strict=True)
        return {
            "input_ids": pad_sequence(tokens, batch_first=True),
            "attention_mask": pad_sequence([torch.ones_like(row) for row in tokens], batch_first=True),
            "labels": pad_sequence(labels, batch_first=True, padding_value=-100),
        }

    def num_examples(self, batch):
        return len(batch["labels"]) // 2  # the loss is a mean over pairs, not over rows or tokens

    def margins(self, model, batch):
        """Return the implicit reward of each chosen completion, minus that of the rejected one."""
        with torch.no_grad(), model.disable_adapter():
            reference = completion_log_probs(model, batch)
        rewards = self.beta * (completion_log_probs(model, batch) - reference)
        return rewards[0::2] - rewards[1::2]

    def loss(self, model, batch):
        margins = self.margins(model, batch)
        self.log("reward_margin", margins.mean())
        return -F.logsigmoid(margins).mean()

    def evaluate(self, model, batch):
        margins = self.margins(model, batch)
        return {
            "loss": (-F.logsigmoid(margins).sum(), len(margins)),
            "reward_accuracy": ((margins > 0).sum(), len(margins)),
            "reward_margin": (margins.sum(), len(margins)),
        }

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=self.lr)

    def schedule(self, optimizer, total_steps):
        return transformers.get_linear_schedule_with_warmup(optimizer, total_steps // 10, total_steps)


def completion_log_probs(model, batch):
    """Return the log-probability of each row's completion. The prompt and the padding do not count."""
    logits = model(input_ids=batch["input_ids"], attention_mask=batch["attention_mask"], use_cache=False).logits
    targets = F.pad(batch["labels"][:, 1:], (0, 1), value=-100)  # each position predicts the next token
    per_token = -F.cross_entropy(logits.flatten(0, 1), targets.flatten(), ignore_index=-100, reduction="none")
    return per_token.view_as(targets).sum(1)


def read_preferences(path):
    table = Shards(path, schema=Schema({"prompt": str, "chosen": str, "rejected": str})).read()
    return zip(table["prompt"], table["chosen"], table["rejected"], strict=True)


def preferences(count=120):
    """Yield (prompt, chosen, rejected) triples such as ("Last word: moon ship door", "door", "ship")."""
    rng = random.Random(0)
    for _ in range(count):
        words = rng.sample(WORDS.split(), rng.randint(3, 5))
        *others, last = words
        yield f"Last word: {' '.join(words)}", last, rng.choice(others)
