"""Implicit-feedback recommendation that predicts which functions a source file calls.

Each file of Python's standard library is a user, and each name that it calls is an item. ``open(path)``,
``os.open(path)`` and ``self.open()`` all count as ``open``, and repeated calls count once. A fifth of each file's names
is held out and ranked among all names outside the file's training set. Always recommending the most popular names, such
as ``len`` and ``isinstance``, gives a recall@10 of about 0.2.

The model is matrix factorization with item biases (Koren et al. 2009), stored in embeddings with sparse gradients. Each
bias starts at the item's log frequency, so the vectors only have to learn deviations from popularity.

The loss is a sampled softmax with uniform negatives that are shared across the batch (Jean et al. 2015, arXiv
1412.2007). An L2 penalty on the file and name vectors of each example reduces overfitting.
"""

from __future__ import annotations

import ast
import functools
import math
import os
import sysconfig
import warnings
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from weft.data.seeding import keyed
from weft.errors import ConfigError, TaskError
from weft.settings.options import check_positive
from weft.task import Defaults, Task
from weft.tasks.sparse import Rule, check_rule, make_optimizer

#: Excluded folders. `test` and `pydoc_data` are not installed everywhere. The hundred generated files in `encodings`
#: call the same few names, which would inflate recall by about 0.07.
LEFT_OUT = {"test", "encodings", "pydoc_data", "__pycache__"}
MIN_FILES = 5  # minimum number of files that must call a name
MIN_NAMES = 5  # minimum number of such names that a file must call
HELD_OUT = 0.2  # fraction of each file's names that is used for validation
TOP = 10

LEARNING_RATES: dict[Rule, float] = {"adagrad": 0.1, "adam": 0.02, "sgd": 40.0}

# -- data


@functools.cache
def standard_library() -> Path:
    """Return the directory of Python's standard library."""
    return Path(sysconfig.get_path("stdlib"))


def read_calls(root: Path) -> dict[str, set[str]]:
    """Map the path of each Python file under ``root`` to the names it calls, skipping files that cannot be parsed."""
    calls: dict[str, set[str]] = {}
    for folder, inside, names in os.walk(root):
        inside[:] = [name for name in inside if name.isidentifier() and name not in LEFT_OUT]
        for path in (Path(folder, name) for name in names if name.endswith(".py")):
            try:
                calls[path.relative_to(root).as_posix()] = called(path.read_bytes())
            except (SyntaxError, ValueError):
                continue  # lib2to3's tests contain Python 2 code and invalid encodings
    return dict(sorted(calls.items()))


def called(source: bytes) -> set[str]:
    """Return the names that ``source`` calls. For example, ``a.b.c(d())`` calls ``c`` and ``d``."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # such as invalid escape sequences
        tree = ast.parse(source)
    functions = [node.func for node in ast.walk(tree) if isinstance(node, ast.Call)]
    return {f.id for f in functions if isinstance(f, ast.Name)} | {
        f.attr for f in functions if isinstance(f, ast.Attribute)
    }


class Table(NamedTuple):
    """A record of which of U source files call which of I function names.

    The boolean matrix ``known`` marks the calls that are used for training, and ``held`` marks those that are held out
    for validation.
    """

    files: list[str]
    names: list[str]
    known: Tensor  # (U, I) bool
    held: Tensor  # (U, I) bool
    pairs: Tensor  # (N, 2) int64: the (file, name) pairs in ``known``


def split(calls: Mapping[str, set[str]]) -> Table:
    """Drop rare names and files with few calls, then hold out a random fifth of each file's names for validation."""
    files_of = Counter(name for names in calls.values() for name in names)
    names = sorted(name for name, num in files_of.items() if num >= MIN_FILES)
    column = {name: k for k, name in enumerate(names)}
    columns = {file: sorted(column[name] for name in own if name in column) for file, own in calls.items()}
    files = [file for file, own in columns.items() if len(own) >= MIN_NAMES]
    known = np.zeros((len(files), len(names)), np.bool_)
    held = known.copy()
    for row, file in enumerate(files):
        shuffled = keyed(0, "recommend", "held-out", file).permutation(columns[file])
        cut = round(HELD_OUT * len(shuffled))
        held[row, shuffled[:cut]], known[row, shuffled[cut:]] = True, True
    return Table(files, names, torch.from_numpy(known), torch.from_numpy(held), torch.from_numpy(np.argwhere(known)))


@functools.lru_cache(maxsize=1)
def read_table(root: Path) -> Table:
    """Parse the Python files under ``root``, and return the table of which file calls which name."""
    table = split(read_calls(root))
    if not table.files:
        raise TaskError(
            f"recommend found too little source code in {root}. It needs a file that calls at least {MIN_NAMES} "
            f"common functions, where a function is common if {MIN_FILES} or more files call it. Use a Python whose "
            "standard library is installed as .py files."
        )
    return table


# -- model

START = 0.1  # standard deviation of the initial embeddings


class Factors(nn.Module):
    def __init__(self, num_files: int, popularity: Tensor, dim: int) -> None:
        """Create the embeddings. ``popularity`` (I,) holds the initial bias of each name."""
        super().__init__()
        num_names = len(popularity)
        self.file = nn.Embedding.from_pretrained(START * torch.randn(num_files, dim), freeze=False, sparse=True)
        self.name = nn.Embedding.from_pretrained(START * torch.randn(num_names, dim), freeze=False, sparse=True)
        self.bias = nn.Embedding.from_pretrained(popularity[:, None], freeze=False, sparse=True)

    def forward(self, files: Tensor, names: Tensor, others: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Score a batch of (file, name) pairs, and score each file against a shared set of negatives.

        Args:
            files: File indices, with shape (B,).
            names: Index of a name that each file calls, with shape (B,).
            others: Name indices of the negatives, with shape (C,).

        Returns:
            The positive scores (B, 1), the negative scores (B, C), and the squared L2 norm of each pair's embeddings
            (B,) for regularization.
        """
        file, name = self.file(files), self.name(names)
        own: Tensor = (file * name).sum(1, keepdim=True) + self.bias(names)
        lengths: Tensor = file.square().sum(1) + name.square().sum(1)
        return own, self.score(file, others), lengths

    def score(self, file: Tensor, names: Tensor) -> Tensor:  # (B, D), (C,) -> (B, C)
        scores: Tensor = file @ self.name(names).T + self.bias(names).T
        return scores


# -- task


@dataclass
class Recommend(Task):
    """Recommendation of called names. A training example is a (file, name) pair, and its loss includes the L2 penalty.

    A validation example is an entire file. Its loss is the mean cross-entropy of its held-out names among all names
    outside its training set. ``recall@10`` is the fraction of held-out names in the top ten, averaged over files.
    """

    defaults: ClassVar[Defaults] = Defaults(batch=256, epochs=15)
    metric_goals = {f"recall@{TOP}": "max"}

    dim: int = field(default=64, metadata={"doc": "Dimension of the embeddings."})
    negatives: int = field(default=256, metadata={"doc": "Number of negatives sampled per batch. 0 uses all names."})
    decay: float = field(
        default=0.1,
        metadata={"doc": "L2 penalty on the file and name embeddings of each example. 0 disables it."},
    )
    rule: Rule = field(default="adagrad", metadata={"doc": "Optimizer. adam uses torch.optim.SparseAdam."})
    lr: float = field(
        default=0,
        metadata={
            "doc": (
                "Peak learning rate, which decays linearly to 0. 0 uses the optimizer's default "
                f"({', '.join(f'{k} {v:g}' for k, v in LEARNING_RATES.items())})."
            )
        },
    )

    def __post_init__(self) -> None:
        check_rule(self.rule)
        check_positive("dim", self.dim)
        for name, meaning in (("negatives", "all names"), ("decay", "no penalty"), ("lr", "the optimizer's default")):
            if not 0 <= (value := getattr(self, name)) < math.inf:
                raise ConfigError(f"{name}={value} is invalid. Use a positive number, or 0 for {meaning}.")
        self.lr = self.lr or LEARNING_RATES[self.rule]

    def model(self) -> nn.Module:
        known = self.table().known
        return Factors(len(known), known.sum(0).add(1).log(), self.dim)

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        """Return the training and validation datasets.

        A training example is a (file, name) pair. A validation example is a file index and two boolean masks over all
        names, which mark the file's training names and its held-out names.
        """
        table = self.table()
        held_out = TensorDataset(torch.arange(len(table.files)), table.known, table.held)
        return TensorDataset(*table.pairs.unbind(1)), held_out

    def client_of(self, index: int) -> int:
        """Return the file that a training example comes from."""
        return int(self.table().pairs[index, 0])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        files, names = batch
        total = len(self.table().names)
        drawn = self.negatives or total
        others = torch.randint(total, (drawn,)) if self.negatives else torch.arange(total)
        others = others.to(names.device)
        own, false, lengths = model(files, names, others)
        # Each negative represents total / drawn names. Mask the positive, which is already in the denominator.
        false = (false + math.log(total / drawn)).masked_fill(others == names[:, None], -math.inf)
        nats = torch.cat([own, false], 1).logsumexp(1) - own.squeeze(1)
        loss: Tensor = (nats + self.decay * lengths).mean()
        return loss

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return make_optimizer(self.rule, params, self.lr)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> torch.optim.lr_scheduler.LRScheduler:
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0.0, 1 - step / total_steps))

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, tuple[float | Tensor, float]]:
        factors = cast(Factors, model)
        files, known, held = batch
        scores = factors.score(factors.file(files), torch.arange(known.shape[1], device=files.device))
        scores = scores.masked_fill(known, -math.inf)
        nats = scores.logsumexp(1, keepdim=True) - scores  # (B, I)
        loss = nats.where(held, 0.0).sum(1) / held.sum(1)
        return {"loss": (loss.sum(), len(files)), f"recall@{TOP}": (recall(scores, held).sum(), len(files))}

    def notes(self) -> dict[str, float]:
        table = self.table()
        popularity = table.known.sum(0).double().expand(table.known.shape).masked_fill(table.known, -math.inf)
        num = table.held.sum(1)
        return {
            f"recall@{TOP} of the most called names": float(recall(popularity, table.held).mean()),
            f"the highest possible (of some files more than {TOP} are held out)": float(
                (num.clamp(max=TOP) / num).mean()
            ),
        }

    def table(self) -> Table:
        return read_table(standard_library())


def recall(scores: Tensor, held: Tensor) -> Tensor:
    """Return, for each row, the fraction of its relevant items that are among its ``TOP`` highest scores.

    ``scores`` and the boolean mask ``held``, which marks the relevant items, both have shape (B, I).
    """
    best = scores.topk(min(TOP, scores.shape[1]), dim=1).indices
    found: Tensor = held.gather(1, best).sum(1).double() / held.sum(1)
    return found
