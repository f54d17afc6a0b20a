"""A Hugging Face Trainer script that trains a small GPT-2 on the bytes of Python's argparse module."""

import argparse
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.002)
parser.add_argument("--epochs", type=float, default=1)
parser.add_argument("--width", type=int, default=128)
parser.add_argument("--accumulate", type=int, default=1)
parser.add_argument("--out", default="gpt2-bytes")
args = parser.parse_args()

set_seed(0)
text = torch.tensor(list(Path(argparse.__file__).read_bytes()))
examples = [{"input_ids": row, "labels": row} for row in text.unfold(0, 32, 32)]
config = GPT2Config(
    vocab_size=256, n_positions=32, n_embd=args.width, n_layer=2, n_head=4, bos_token_id=0, eos_token_id=0
)
settings = TrainingArguments(
    args.out,
    learning_rate=args.lr,
    num_train_epochs=args.epochs,
    per_device_train_batch_size=8,
    gradient_accumulation_steps=args.accumulate,
    eval_strategy="steps",
    eval_steps=0.1,
    save_strategy="no",
    report_to="none",
    use_cpu=not torch.cuda.is_available(),
)
train = [example for number, example in enumerate(examples) if number % 40]
trainer = Trainer(GPT2LMHeadModel(config), settings, train_dataset=train, eval_dataset=examples[::40])
trainer.train()
trainer.save_model()
