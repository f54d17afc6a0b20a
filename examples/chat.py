"""Instruction tuning of a chat model with TRL's SFTTrainer and LoRA. Requires the `examples` extra.

    weft run examples/chat.py --workers 2
    weft run examples/chat.py --workers 2 --data conversations.jsonl -t model=my-model

The data is JSON Lines in a format that SFTTrainer reads, such as messages, or prompt and completion. Without --data,
the model learns to answer requests about lists of words. The method `trainer` is an ordinary TRL script, up to
trainer.train() (docs/trainer.md).
"""

import random
from typing import Annotated

import datasets
import peft
import torch
import transformers
import trl

import weft

WORDS = "apple bird book cloud door fish house moon river ship stone tree"

datasets.disable_progress_bars()
transformers.logging.disable_progress_bar()


class Chat(weft.TrainerTask):
    def __init__(
        self,
        model: Annotated[str, "a name on the Hugging Face hub, or a folder"] = "HuggingFaceTB/SmolLM2-135M-Instruct",
        data: Annotated[str, "JSON Lines with messages, or prompt and completion; default: generated requests"] = "",
        lr: float = 1e-3,
    ):
        self.source = model
        self.file = data
        self.lr = lr

    def trainer(self):
        rows = datasets.Dataset.from_json(self.file) if self.file else datasets.Dataset.from_list(list(conversations()))
        split = rows.train_test_split(test_size=0.2, seed=0)
        args = trl.SFTConfig(
            learning_rate=self.lr,
            num_train_epochs=1,
            per_device_train_batch_size=4,
            bf16=torch.cuda.is_available(),  # TRL's default is True, which is very slow on most CPUs
            activation_checkpointing=False,  # Weft recomputes activations if memory runs out
        )
        return trl.SFTTrainer(
            self.source,
            args,
            train_dataset=split["train"],
            eval_dataset=split["test"],
            peft_config=peft.LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear"),
        )


def conversations(count=120):
    """Yield requests such as "Last word: moon ship door", with their answers."""
    rng = random.Random(0)
    for _ in range(count):
        words = rng.sample(WORDS.split(), rng.randint(3, 7))
        answers = {"First word": words[0], "Last word": words[-1], "Add commas": ", ".join(words)}
        request = rng.choice(list(answers))
        yield {
            "prompt": [{"role": "user", "content": f"{request}: {' '.join(words)}"}],
            "completion": [{"role": "assistant", "content": answers[request]}],
        }
