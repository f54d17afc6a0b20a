"""Word vectors trained by skip-gram with negative sampling (Mikolov et al. 2013, arXiv 1310.4546).

The text is the source of Python's standard library or the user's file. Both embedding tables have sparse gradients, so
a step updates only the rows of the words in its batch.

Tokens are case-sensitive words and identifiers in any script, so ``os.path`` is two tokens. Validation uses entire
packages of the standard library, as in ``codelm``, or the last tenth of the user's file.

Unlike in word2vec, subsampling and window sizes are sampled once rather than every epoch. The learning rate is
constant, because Adagrad's steps already shrink.
"""

from __future__ import annotations

import collections
import functools
import math
import os
import re
import sysconfig
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from weft.data.seeding import keyed
from weft.data.tables.files import AUTO, check_encoding, open_file, read_text
from weft.errors import ConfigError, DataError, UnknownName
from weft.settings.options import check_positive
from weft.task import Defaults, Task
from weft.tasks.codelm import is_held_out, read_packages
from weft.tasks.sparse import Rule, check_rule, make_optimizer

Ints = npt.NDArray[np.int64]

WORD = re.compile(r"\b[^\W\d]\w*")
JOINERS = "\u200c\u200d"
NO_WIDTH = "\u200b"  # zero-width space, which separates words in Thai
MIN_COUNT = 5  # minimum count in the training text for a word to enter the vocabulary
HELD_OUT = 10  # the last tenth of a file is used for validation
NOISE_EXPONENT = 0.75  # negatives are sampled in proportion to count ** NOISE_EXPONENT
NO_FILE = "none"
LEARNING_RATES: dict[Rule, float] = {"adagrad": 0.1, "adam": 0.01, "sgd": 60.0}

# -- words


class Corpus(NamedTuple):
    words: list[str]  # (V,) most frequent first
    counts: Ints  # (V,) counts in the training text
    train: list[Ints]  # token IDs of each document, without out-of-vocabulary words
    test: list[Ints]


@functools.lru_cache(maxsize=1)
def read_corpus(path: Path | None, changed: int, vocabulary: int, encoding: str = AUTO) -> Corpus:
    """Tokenize a text, build its vocabulary, and return the training and validation documents as token IDs.

    Args:
        path: The text file, or None to use the source of Python's standard library.
        changed: The file's modification time. It is only part of the cache key, so that an edited file is read again.
        vocabulary: Maximum number of words in the vocabulary.
        encoding: Encoding of the file.
    """
    train, test = _documents(path, encoding)
    counts: collections.Counter[str] = collections.Counter()
    for document in train:
        counts.update(document)
    order = sorted(
        (word for word, count in counts.items() if count >= MIN_COUNT), key=lambda word: (-counts[word], word)
    )
    words = order[:vocabulary]
    number = {word: k for k, word in enumerate(words)}

    def numbers(documents: list[list[str]]) -> list[Ints]:
        return [np.array([number[w] for w in words if w in number], np.int64) for words in documents]

    return Corpus(words, np.array([counts[w] for w in words], np.int64), numbers(train), numbers(test))


def _documents(path: Path | None, encoding: str = AUTO) -> tuple[list[list[str]], list[list[str]]]:
    """Return the training and validation documents: packages of the standard library, or two parts of the file."""
    if path is not None:
        words = words_of(read_text(str(path), encoding))
        cut = len(words) - len(words) // HELD_OUT
        return [words[:cut]], [words[cut:]]
    packages = read_packages(Path(sysconfig.get_path("stdlib")))
    documents = {name: words_of(text.decode("utf-8", errors="replace")) for name, text in packages.items()}
    return (
        [words for name, words in documents.items() if not is_held_out(name)],
        [words for name, words in documents.items() if is_held_out(name)],
    )


def words_of(text: str) -> list[str]:
    """Split text in any script into words, keeping combining marks and Unicode joiners within their word.

    Formatting characters such as soft hyphens are removed, but a zero-width space ends a word.
    """
    if text.isascii():
        return WORD.findall(text)
    text = unicodedata.normalize("NFC", text)  # macOS writes accents as combining characters
    unseen = {ord(c): None for c in set(text) if unicodedata.category(c) == "Cf" and c not in JOINERS + NO_WIDTH}
    text = text.translate(unseen)
    marks = "".join(c for c in set(text) if unicodedata.category(c).startswith("M")) + JOINERS
    return re.findall(rf"(?<![\w{marks}])[^\W\d][\w{marks}]*", text)


def last_change(path: Path) -> int:
    """Return the file's modification time in nanoseconds. Raises DataError if the file cannot be read."""
    with open_file(str(path)) as file:
        return os.fstat(file.fileno()).st_mtime_ns


def pairs(documents: Sequence[Ints], chance: npt.NDArray[np.float64], window: int, rng: np.random.Generator) -> Ints:
    """Return the (center, context) pairs of the documents, with shape (N, 2).

    Frequent words are first subsampled: each occurrence is kept with probability ``chance[word]``. A window size from 1
    to ``window`` is then sampled for each center word, so closer words form more pairs.
    """
    found = [np.empty((0, 2), np.int64)]
    for words in documents:
        words = words[rng.random(len(words)) < chance[words]]
        reach = rng.integers(1, window + 1, len(words))
        for distance in range(1, min(window, len(words) - 1) + 1):
            both = np.column_stack([words[:-distance], words[distance:]])
            found += [both[reach[:-distance] >= distance], both[reach[distance:] >= distance, ::-1]]
    return np.concatenate(found)


def kept(counts: Ints, subsample: float) -> npt.NDArray[np.float64]:
    """Return the probability of keeping each word during subsampling (Mikolov et al. 2013, equation 5)."""
    return np.minimum(1, np.sqrt(subsample * counts.sum() / counts)) if subsample else np.ones(len(counts))


class Noise:
    """The noise distribution for negative sampling: unigram counts raised to the power 3/4."""

    def __init__(self, counts: Ints) -> None:
        weights = torch.from_numpy(counts).double() ** NOISE_EXPONENT
        self.upto = weights.cumsum(0) / weights.sum()  # (V,)

    def draw(self, num: int, each: int, generator: torch.Generator | None = None) -> Tensor:
        """Sample token IDs with shape (num, each)."""
        at = torch.rand(num, each, dtype=torch.float64, generator=generator)
        return torch.searchsorted(self.upto, at).clamp_(max=len(self.upto) - 1)


class Prepared(NamedTuple):
    """The training and validation data, in which each word is represented by its row in the embedding tables."""

    row: Tensor  # (V,) int64: embedding row of each word
    train: Tensor  # (N, 2) int32: center and context word
    test: Tensor  # (M, 2) int32
    negatives: Tensor  # (M, K) int32: sampled once, so that validation is deterministic
    noise: Noise
    auc_of_frequency: float


@functools.lru_cache(maxsize=1)
def prepare(
    path: Path | None,
    changed: int,
    vocabulary: int,
    rows: int,
    window: int,
    negatives: int,
    subsample: float,
    test_pairs: int,
    encoding: str = AUTO,
) -> Prepared:
    """Build and cache the training pairs, and the validation pairs with their fixed negatives."""
    corpus = read_corpus(path, changed, vocabulary, encoding)
    num = len(corpus.words)
    if rows and rows < num:
        raise ConfigError(
            f"rows={rows} is too small, because each of the {num} words in the vocabulary needs its own embedding "
            f"row. Increase rows, set vocabulary to at most {rows}, or use rows=0 for one row per word."
        )
    # Scatter the words as hashing would. Otherwise, the first shard of the table would hold all the rows in use.
    row = keyed(0, "wordvec", "rows").permutation(rows)[:num] if rows else np.arange(num)
    chance = kept(corpus.counts, subsample)
    train, test = (
        pairs(documents, chance, window, keyed(0, "wordvec", side))
        for side, documents in (("train", corpus.train), ("held-out", corpus.test))
    )
    if not len(train) or not len(test):
        raise DataError(
            (
                f"{path or 'The standard library'} has too little text to form word pairs for both training and "
                f"validation. Only words that occur at least {MIN_COUNT} times in the training split are used. Add "
                "more text"
            )
            + ("." if path else ", or use a Python whose standard library is installed as .py files.")
        )
    some = min(test_pairs, len(test))
    test = test[np.arange(some) * len(test) // some]
    noise = Noise(corpus.counts)
    drawn = noise.draw(some, negatives, torch.Generator().manual_seed(0))
    frequency = torch.from_numpy(corpus.counts)
    wins = win_rate(frequency[torch.from_numpy(test[:, 1:])], frequency[drawn])

    def as_rows(words: Ints) -> Tensor:
        return torch.from_numpy(row[words].astype(np.int32))

    return Prepared(
        torch.from_numpy(row),
        as_rows(train),
        as_rows(test),
        as_rows(drawn.numpy()),
        noise,
        float(wins.mean()),
    )


def win_rate(true: Tensor, false: Tensor) -> Tensor:
    """For each example, return the fraction of negatives that score lower than the positive. A tie counts as half.

    Args:
        true: Positive scores, with shape (B, 1).
        false: Negative scores, with shape (B, K).
    """
    return ((true > false).double() + 0.5 * (true == false)).mean(1)


# -- model


class SkipGram(nn.Module):
    """The skip-gram model. ``vector`` holds the word vectors, and ``nearby`` holds the context vectors."""

    def __init__(self, rows: int, dim: int) -> None:
        super().__init__()
        start = (torch.rand(rows, dim) - 0.5) / dim  # initialized as in word2vec, with zero context vectors
        self.vector = nn.Embedding.from_pretrained(start, freeze=False, sparse=True)
        self.nearby = nn.Embedding.from_pretrained(torch.zeros(rows, dim), freeze=False, sparse=True)

    def forward(self, words: Tensor, others: Tensor) -> Tensor:  # (B,), (B, C) -> scores (B, C)
        # Unlike bmm, this gives identical words bit-identical scores, so that they tie. It is also faster.
        scores: Tensor = (self.nearby(others) * self.vector(words)[:, None]).sum(2)
        return scores


# -- task


@dataclass
class WordVec(Task):
    """Skip-gram training. An example is a (center, context) pair, and its loss sums over the pair and its negatives.

    ``auc`` is the probability that a validation pair's context word scores higher than a negative.
    """

    defaults: ClassVar[Defaults] = Defaults(batch=2048, epochs=1)
    metric_goals = {"auc": "max"}

    text: str = field(default=NO_FILE, metadata={"doc": "Text file to train on. none uses Python's standard library."})
    dim: int = field(default=64, metadata={"doc": "Dimension of the word vectors."})
    vocabulary: int = field(
        default=50_000,
        metadata={
            "doc": f"Maximum vocabulary size. The most frequent words that occur at least {MIN_COUNT} times are kept."
        },
    )
    rows: int = field(
        default=0,
        metadata={
            "doc": (
                "Rows per embedding table. 0 uses one per word. In a larger table, the words are scattered and the "
                "other rows are unused."
            )
        },
    )
    window: int = field(default=5, metadata={"doc": "Maximum number of context words on each side."})
    negatives: int = field(default=5, metadata={"doc": "Number of negative samples per pair."})
    subsample: float = field(
        default=1e-3,
        metadata={"doc": "Frequency above which words are randomly subsampled. 0 disables subsampling."},
    )
    rule: Rule = field(default="adagrad", metadata={"doc": "Optimizer. adam uses torch.optim.SparseAdam."})
    lr: float = field(
        default=0,
        metadata={
            "doc": (
                "Learning rate. 0 uses the optimizer's default "
                f"({', '.join(f'{k} {v:g}' for k, v in LEARNING_RATES.items())})."
            )
        },
    )
    test_pairs: int = field(
        default=20_000, metadata={"doc": "Maximum number of validation pairs, spaced evenly over the validation text."}
    )

    encoding: str = field(
        default=AUTO,
        metadata={"doc": "Encoding of the text file, such as cp1252. auto uses the byte-order mark or UTF-8."},
    )

    def __post_init__(self) -> None:
        check_rule(self.rule)
        check_encoding(self.encoding)
        if self.encoding != AUTO and self.text == NO_FILE:
            raise ConfigError(f"encoding={self.encoding!r} requires a text file. Add text=FILE, or remove the option.")
        for name in ("dim", "vocabulary", "window", "negatives", "test_pairs"):
            check_positive(name, getattr(self, name))
        for name, meaning in (
            ("rows", "one row per word"),
            ("subsample", "no subsampling"),
            ("lr", "the optimizer's default"),
        ):
            if not 0 <= (value := getattr(self, name)) < math.inf:
                raise ConfigError(f"{name}={value} is invalid. Use a positive number, or 0 for {meaning}.")
        self.lr = self.lr or LEARNING_RATES[self.rule]
        self._path = None if self.text == NO_FILE else Path(self.text)
        self._changed = 0 if self._path is None else last_change(self._path)

    def model(self) -> nn.Module:
        return SkipGram(self.rows or len(self._prepared().row), self.dim)

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        """Return the training and validation datasets.

        An example is a (center, context) pair of words, given as embedding indices. Each validation example also has a
        fixed set of negatives.
        """
        prepared = self._prepared()
        return TensorDataset(prepared.train), TensorDataset(prepared.test, prepared.negatives)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return nats(*self._scores(model, batch)).mean()

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return make_optimizer(self.rule, params, self.lr)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, tuple[float | Tensor, float]]:
        true, false = self._scores(model, batch)
        return {"loss": (nats(true, false).sum(), len(true)), "auc": (win_rate(true, false).sum(), len(true))}

    def notes(self) -> dict[str, float]:
        return {
            "loss of knowing nothing": (1 + self.negatives) * math.log(2),
            "auc of frequency alone": self._prepared().auc_of_frequency,
        }

    def neighbours(self, model: nn.Module, word: str, k: int = 10) -> list[tuple[str, float]]:
        """Return the ``k`` nearest words with their cosine similarity. Raises UnknownName for an unknown ``word``."""
        words = self.corpus().words
        if word not in words:
            raise UnknownName.of("word", word, words, shown=[*words[:10], f"... ({len(words)} in total)"])
        at, row = words.index(word), self._prepared().row.to(next(model.parameters()).device)
        with torch.no_grad():
            vectors = F.normalize(model.get_submodule("vector")(row), dim=1)  # (V, D)
            cosines = vectors @ vectors[at]
            cosines[at] = -math.inf
            best = cosines.topk(min(k, len(words) - 1))
        return [(words[i], c) for i, c in zip(best.indices.tolist(), best.values.tolist())]

    def corpus(self) -> Corpus:
        return read_corpus(self._path, self._changed, self.vocabulary, self.encoding)

    def _scores(self, model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
        """Return the scores of the context words (B, 1) and of the negatives (B, K).

        Validation batches include their negatives. For training batches, they are sampled with torch's global
        generator.
        """
        pair, *brought = batch
        words, near = pair.long().unbind(1)
        if brought:
            false = brought[0].long()
        else:
            prepared = self._prepared()
            false = prepared.row[prepared.noise.draw(len(pair), self.negatives)].to(words.device)
        scores = model(words, torch.column_stack([near, false]))
        return scores[:, :1], scores[:, 1:]

    def _prepared(self) -> Prepared:
        return prepare(
            self._path,
            self._changed,
            self.vocabulary,
            self.rows,
            self.window,
            self.negatives,
            self.subsample,
            self.test_pairs,
            self.encoding,
        )


def nats(true: Tensor, false: Tensor) -> Tensor:
    """Return each example's negative-sampling loss (Mikolov et al. 2013, equation 4), with shape (B,).

    Args:
        true: Positive scores, with shape (B, 1).
        false: Negative scores, with shape (B, K).
    """
    return F.softplus(-true).sum(1) + F.softplus(false).sum(1)
