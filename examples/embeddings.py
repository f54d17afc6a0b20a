"""Sentence embeddings for retrieval, trained with in-batch negatives. Requires the `examples` extra.

    weft run examples/embeddings.py --workers 2
    weft run examples/embeddings.py --workers 2 --data pairs.csv

The table has the columns anchor and positive, such as a question and its answer. Without --data, the model learns to
match dates in two formats.
"""

import datetime
import random
from functools import cached_property
from typing import Annotated

import torch
import torch.nn.functional as F
import transformers

import weft
from weft.data import Schema, Shards

TEMPERATURE = 0.05

transformers.logging.disable_progress_bar()


class Embeddings(weft.Task):
    defaults = weft.Defaults(batch=32, epochs=1)
    metric_goals = {"mrr": "max", "recall_at_1": "max"}

    def __init__(
        self,
        model: Annotated[str, "a name on the Hugging Face hub, or a folder"] = "sentence-transformers/all-MiniLM-L6-v2",
        data: Annotated[str, "a table with the columns anchor and positive; default: generated dates"] = "",
        lr: float = 1e-4,
        max_tokens: int = 128,
    ):
        self.source = model
        self.file = data
        self.lr = lr
        self.max_tokens = max_tokens

    @cached_property
    def tokenizer(self):
        return transformers.AutoTokenizer.from_pretrained(self.source)

    def model(self):
        return transformers.AutoModel.from_pretrained(self.source, dtype=torch.float32).train()

    def data(self):
        pairs = read_pairs(self.file) if self.file else dates()
        random.Random(0).shuffle(pairs)
        cut = min(len(pairs) // 5, 2000)  # summarise compares every anchor with every positive
        return pairs[cut:], pairs[:cut]

    def collate(self, pairs):
        return [
            self.tokenizer(list(texts), padding=True, truncation=True, max_length=self.max_tokens, return_tensors="pt")
            for texts in zip(*pairs, strict=True)
        ]

    def loss(self, model, batch):
        # With weft.gather, the other workers' examples are negatives too, as they would be in a single process.
        anchors, positives = (weft.gather(embed(model, tokens)) for tokens in batch)
        return F.cross_entropy(anchors @ positives.T / TEMPERATURE, torch.arange(len(anchors), device=self.device))

    def evaluate(self, model, batch):
        anchors, positives = (embed(model, tokens) for tokens in batch)
        return {"anchors": weft.PerExample(anchors), "positives": weft.PerExample(positives)}

    def summarise(self, totals):
        similarity = totals["anchors"] @ totals["positives"].T
        ranks = (similarity >= similarity.diagonal()[:, None]).sum(1).double()  # ties count against the model
        return {"mrr": (1 / ranks).mean(), "recall_at_1": (ranks == 1).double().mean()}

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=self.lr)

    def schedule(self, optimizer, total_steps):
        return transformers.get_linear_schedule_with_warmup(optimizer, total_steps // 10, total_steps)


def embed(model, tokens):
    """Return the normalized mean of each text's token vectors."""
    vectors = model(**tokens).last_hidden_state * tokens["attention_mask"][..., None]
    return F.normalize(vectors.sum(1))


def read_pairs(path):
    table = Shards(path, schema=Schema({"anchor": str, "positive": str})).read()
    return list(zip(table["anchor"], table["positive"], strict=True))


def dates():
    """Return pairs such as ("March 7, 2021", "07.03.21")."""
    days = [datetime.date(2020, 1, 1) + datetime.timedelta(days=n) for n in range(1000)]
    return [(f"{day:%B} {day.day}, {day.year}", f"{day:%d.%m.%y}") for day in days]
