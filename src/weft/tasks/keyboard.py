"""Next-word prediction for a keyboard that suggests three words and keeps each user's text private.

The text is the docstrings of Python's standard library. Each top-level package or module acts as one user, and a fifth
of its docstrings is used for validation. The metric is the top-3 hit rate on in-vocabulary words.

The model is log-bilinear (Mnih & Hinton 2007). It sums position-specific embeddings of the two previous words and
applies a linear layer over the vocabulary.
"""

from __future__ import annotations

import functools
import re
import sysconfig
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from weft.data.seeding import keyed
from weft.errors import TaskError
from weft.settings.options import check_positive
from weft.task import Defaults, Task

# not installed everywhere
LEFT_OUT = {"test", "site-packages", "dist-packages", "pydoc_data", "idlelib", "__pycache__"}
TEXTS = re.compile(rb'"""(.*?)"""', re.DOTALL)
WORDS = re.compile(r"[a-z]+(?:'[a-z]+)?|[.!?]")
HELD_OUT = 5  # one in five of a user's texts is used for validation
MIN_WORDS = 400  # minimum number of words per user
CONTEXT = 2
SUGGESTED = 3
UNKNOWN, START = 0, 1  # token IDs for an out-of-vocabulary word and for the start of a text


class Texts(NamedTuple):
    """The examples of one split: context words (N, CONTEXT), next words (N,) and user indices (N,)."""

    before: Tensor
    following: Tensor
    owner: list[int]


class Corpus(NamedTuple):
    words: list[str]  # indexed by token ID
    people: list[str]
    train: Texts
    held_out: Texts


def read_people(root: Path) -> dict[str, list[list[str]]]:
    """Return the tokenized docstrings of each top-level package that has at least ``MIN_WORDS`` words."""
    people: dict[str, list[list[str]]] = {}
    for path in sorted(root.rglob("*.py")):
        inside = path.relative_to(root)
        if not LEFT_OUT.isdisjoint(inside.parts):
            continue
        person = inside.parts[0].removesuffix(".py").lstrip("_")
        texts = [WORDS.findall(text.decode("utf-8", "replace").lower()) for text in TEXTS.findall(path.read_bytes())]
        people.setdefault(person, []).extend(text for text in texts if len(text) > 1)
    return {person: texts for person, texts in sorted(people.items()) if sum(map(len, texts)) >= MIN_WORDS}


@functools.lru_cache(maxsize=1)
def read_corpus(vocabulary: int) -> Corpus:
    """Build a next-word corpus from the standard library's docstrings, using the ``vocabulary`` most common words."""
    root = Path(sysconfig.get_path("stdlib"))
    people = read_people(root)
    if len(people) < 2:
        raise TaskError(
            f"keyboard found no docstrings in {root}. Use a Python whose standard library is installed as .py files."
        )
    parts: tuple[list[tuple[int, list[str]]], list[tuple[int, list[str]]]] = ([], [])
    for number, (person, texts) in enumerate(people.items()):
        order = keyed(0, "keyboard", person).permutation(len(texts))
        for place, k in enumerate(order.tolist()):
            parts[place % HELD_OUT == 0].append((number, texts[k]))
    counts = Counter(word for _, text in parts[0] for word in text)
    words = ["?", "^", *(word for word, _ in counts.most_common(vocabulary))]
    place_of = {word: k for k, word in enumerate(words)}
    return Corpus(words, list(people), *(numbered(part, place_of) for part in parts))


def numbered(part: Iterable[tuple[int, list[str]]], place_of: dict[str, int]) -> Texts:
    unasked = {UNKNOWN, *(place_of[mark] for mark in ".!?" if mark in place_of)}
    before, following, owner = [], [], []
    for person, text in part:
        row = [START] * CONTEXT + [place_of.get(word, UNKNOWN) for word in text]
        for k in range(CONTEXT, len(row)):
            if row[k] not in unasked:
                before.append(row[k - CONTEXT : k])
                following.append(row[k])
                owner.append(person)
    return Texts(
        torch.from_numpy(np.asarray(before, np.int64)), torch.from_numpy(np.asarray(following, np.int64)), owner
    )


class NextWord(nn.Module):
    def __init__(self, words: int, dim: int) -> None:
        super().__init__()
        tables = [nn.Embedding.from_pretrained(0.1 * torch.randn(words, dim), freeze=False) for _ in range(CONTEXT)]
        self.before = nn.ModuleList(tables)
        self.next = nn.Linear(dim, words)

    def forward(self, before: Tensor) -> Tensor:  # (B, CONTEXT) -> logits (B, words)
        vector = sum(table(before[:, k]) for k, table in enumerate(self.before))
        logits: Tensor = self.next(vector)
        return logits


@dataclass
class Keyboard(Task):
    defaults: ClassVar[Defaults] = Defaults(batch=64, epochs=5)
    metric_goals = {"hit_rate": "max"}

    vocabulary: int = field(
        default=2000, metadata={"doc": "Vocabulary size. Only the most frequent words can be suggested."}
    )
    dim: int = field(default=32, metadata={"doc": "Dimension of the word embeddings."})
    lr: float = field(default=2.0, metadata={"doc": "Learning rate of SGD."})

    def __post_init__(self) -> None:
        for name in ("vocabulary", "dim", "lr"):
            check_positive(name, getattr(self, name))

    @property
    def corpus(self) -> Corpus:
        return read_corpus(self.vocabulary)

    def model(self) -> nn.Module:
        return NextWord(len(self.corpus.words), self.dim)

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        """Return the training and validation datasets. An example is ``CONTEXT`` word IDs and the next word's ID."""
        first, second = (TensorDataset(part.before, part.following) for part in self.corpus[2:])
        return first, second

    def client_of(self, index: int) -> str:
        return self.corpus.people[self.corpus.train.owner[index]]

    def held_out_client_of(self, index: int) -> str:
        return self.corpus.people[self.corpus.held_out.owner[index]]

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        before, following = batch
        return F.cross_entropy(model(before), following)

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=self.lr)

    def suggest(self, model: nn.Module, text: str) -> list[str]:
        """Return the three most likely words to follow ``text``, best first."""
        words = self.corpus.words
        place_of = {word: k for k, word in enumerate(words)}
        row = [START] * CONTEXT + [place_of.get(word, UNKNOWN) for word in WORDS.findall(text.lower())]
        return [words[k] for k in model(torch.tensor([row[-CONTEXT:]]))[0].topk(SUGGESTED).indices]

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, tuple[float | Tensor, float]]:
        before, following = batch
        logits = model(before)
        loss = F.cross_entropy(logits, following, reduction="sum")
        hits = (logits.topk(SUGGESTED).indices == following[:, None]).sum()
        return {"loss": (loss, len(following)), "hit_rate": (hits, len(following))}
