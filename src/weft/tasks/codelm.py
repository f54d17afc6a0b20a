"""Byte-level language modeling on the source of Python's standard library, validated on unseen packages.

The model follows GPT-2 (Radford et al. 2019), with pre-norm blocks and an output head tied to the embedding. Position
embeddings are learned or rotary.
"""

from __future__ import annotations

import functools
import math
import os
import sysconfig
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Final, Literal, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from weft.data.seeding import key_int
from weft.errors import ConfigError, TaskError, UnknownName
from weft.settings.options import check_not_negative, check_positive
from weft.task import Defaults, Task

VOCABULARY = 256

#: Excluded folders. Besides tests, these are `encodings` (generated tables, a tenth of all bytes) and `pydoc_data` (the
#: language reference as one string). Both differ so much from the rest that the validation loss would mostly reflect
#: which side of the split they are on.
LEFT_OUT = {"test", "tests", "idle_test", "encodings", "pydoc_data", "__pycache__"}
#: A dump of the build settings, which differs between machines.
BUILD_SETTINGS = "_sysconfigdata"

ADAM_BETAS = (0.9, 0.95)
WARMUP = 20  # warm up for 1/20 of the steps


class Shape(NamedTuple):
    width: int
    layers: int
    heads: int
    seq_len: int


SHAPES = {
    "tiny": Shape(96, 2, 3, 128),  # 0.26M parameters
    "small": Shape(256, 4, 4, 128),  # 3.3M
    "medium": Shape(512, 8, 8, 128),  # 25M
    "large": Shape(896, 12, 16, 128),  # 116M
    "wire": Shape(504, 2, 7, 16),  # 6.3M: 25 MB of float32 gradients with little compute
}


# -- data


def read_packages(root: Path) -> dict[str, bytes]:
    """Map the name of each top-level module or package under ``root`` to its concatenated source files."""
    files: list[tuple[str, ...]] = []
    for folder, inside, names in os.walk(root):
        # Skip folders that are not importable, such as site-packages, lib-dynload and config-3.11-x86_64.
        inside[:] = [name for name in inside if name.isidentifier() and name not in LEFT_OUT]
        place = Path(folder).relative_to(root).parts
        files += [(*place, name) for name in names if name.endswith(".py") and not name.startswith(BUILD_SETTINGS)]
    texts: dict[str, bytearray] = {}
    for parts in sorted(files):
        texts.setdefault(parts[0].removesuffix(".py"), bytearray()).extend(root.joinpath(*parts).read_bytes())
    return {name: bytes(text) for name, text in sorted(texts.items())}


def is_held_out(package: str) -> bool:
    """Return True if the package is used for validation. A hash of the name selects about one package in ten."""
    return key_int(0, "codelm", "held-out", package) % 10 == 0


class Corpus(NamedTuple):
    """The training or validation text, as uint8 windows of shape (N, seq_len + 1).

    Each window comes from one package. Consecutive windows overlap by one byte, so no byte is a target twice.
    """

    windows: Tensor
    owners: list[str]  # (N,) package of each window
    counts: np.ndarray[Any, np.dtype[np.int64]]  # (256,) occurrences of each byte value


@functools.lru_cache(maxsize=1)
def read_corpus(root: Path, seq_len: int) -> tuple[Corpus, Corpus]:
    """Return the training and validation corpora for the source files under ``root``."""
    texts = read_packages(root)
    train = {name: text for name, text in texts.items() if not is_held_out(name)}
    test = {name: text for name, text in texts.items() if is_held_out(name)}
    return cut(train, seq_len, root), cut(test, seq_len, root)


def cut(texts: dict[str, bytes], seq_len: int, root: Path) -> Corpus:
    pieces: list[np.ndarray[Any, np.dtype[np.uint8]]] = []
    owners: list[str] = []
    counts = np.zeros(VOCABULARY, np.int64)
    for name, text in texts.items():
        data = np.frombuffer(text, np.uint8)
        counts += np.bincount(data, minlength=VOCABULARY)
        if len(data) > seq_len:
            pieces.append(np.lib.stride_tricks.sliding_window_view(data, seq_len + 1)[::seq_len])
            owners += [name] * len(pieces[-1])
    if not pieces:
        raise TaskError(
            f"codelm found too little source code in {root}. The training and validation splits each need at least "
            f"one package with more than seq_len={seq_len} bytes. Use a smaller seq_len, or a Python whose standard "
            "library is installed as .py files."
        )
    return Corpus(torch.from_numpy(np.concatenate(pieces)), owners, counts)


def entropy(counts: np.ndarray[Any, np.dtype[np.int64]]) -> float:
    """Return the unigram entropy of the byte ``counts``, in nats per byte."""
    p = counts[counts > 0] / counts.sum()
    return float(-(p * np.log(p)).sum())


# -- model

LEARNED: Final = "learned"
ROTARY: Final = "rotary"
ROTARY_BASE = 10_000.0  # the longest wavelength is about 2 pi times this many bytes


@functools.lru_cache(maxsize=8)
def angles(length: int, dim: int, dtype: torch.dtype, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return the cosines and sines of the rotary angles, each of shape (length, dim / 2)."""
    rates = ROTARY_BASE ** (-torch.arange(0, dim, 2, dtype=torch.float64) / dim)
    turns = torch.arange(length, dtype=torch.float64)[:, None] * rates
    return turns.cos().to(device, dtype), turns.sin().to(device, dtype)


def rotated(x: Tensor) -> Tensor:
    """Apply rotary position embeddings (Su et al. 2021, arXiv 2104.09864) to ``x`` of shape (..., T, dim).

    Elements k and k + dim / 2 are rotated as a pair, by an angle proportional to the position.
    """
    cos, sin = angles(x.shape[-2], x.shape[-1], x.dtype, x.device)
    a, b = x.chunk(2, dim=-1)
    return torch.cat((a * cos - b * sin, b * cos + a * sin), dim=-1)


class Block(nn.Module):
    def __init__(self, width: int, heads: int, rotary: bool) -> None:
        super().__init__()
        self.heads, self.rotary = heads, rotary
        self.norm1, self.norm2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:  # (B, T, D) -> (B, T, D)
        b, t, d = x.shape
        # Each head's query, key and value are adjacent, so the layer can be sharded by head.
        q, k, v = self.qkv(self.norm1(x)).view(b, t, self.heads, 3, d // self.heads).permute(3, 0, 2, 1, 4)
        if self.rotary:
            q, k = rotated(q), rotated(k)
        y = F.scaled_dot_product_attention(q, k, v, is_causal=True)  # (B, heads, T, D / heads)
        x = x + self.out(y.transpose(1, 2).reshape(b, t, d))
        x = x + self.down(F.gelu(self.up(self.norm2(x))))
        return x


class ByteTransformer(nn.Module):
    def __init__(self, width: int, layers: int, heads: int, seq_len: int, positions: str = LEARNED) -> None:
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, width)
        self.position = nn.Embedding(seq_len, width) if positions == LEARNED else None
        self.blocks = nn.ModuleList(Block(width, heads, positions == ROTARY) for _ in range(layers))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, VOCABULARY, bias=False)
        self.head.weight = self.embed.weight
        self._initialise(layers)

    def _initialise(self, layers: int) -> None:
        """Initialize the weights as in GPT-2, which scales down the residual projections according to the depth."""
        for name, p in self.named_parameters():
            if name.endswith(("out.weight", "down.weight")):
                nn.init.normal_(p, std=0.02 / math.sqrt(2 * layers))
            elif p.dim() == 2:
                nn.init.normal_(p, std=0.02)
            elif name.endswith("bias"):
                nn.init.zeros_(p)

    def forward(
        self, tokens: Tensor
    ) -> Tensor:  # (B, T) int64 -> logits (B, T, 256); learned positions require T <= seq_len
        x = self.embed(tokens)
        if self.position is not None:
            x = x + self.position.weight[: tokens.shape[1]]
        for block in self.blocks:
            x = block(x)
        logits: Tensor = self.head(self.norm(x))
        return logits


# -- task


@dataclass
class ByteLM(Task):
    """Base class for byte-level language modeling tasks. Subclasses provide the data.

    An example is a window of seq_len + 1 bytes, and a batch is ``(windows,)``.
    """

    defaults: ClassVar[Defaults] = Defaults(batch=16, epochs=None, steps=300)
    metric_goals = {"loss": "min"}

    size: Literal["tiny", "small", "medium", "large", "wire"] = field(
        default="small",
        metadata={
            "doc": (
                "Model size: 0.26M, 3.3M, 25M or 116M parameters. wire has 6.3M (25 MB of gradients) and needs little "
                "compute."
            )
        },
    )
    layers: int = field(default=0, metadata={"doc": "Number of transformer blocks. 0 uses the default for the size."})
    positions: Literal["learned", "rotary"] = field(default=LEARNED, metadata={"doc": "Type of position embedding."})
    seq_len: int = field(default=0, metadata={"doc": "Context length in bytes. 0 uses 128, or 16 for size=wire."})
    lr: float = field(
        default=1e-3, metadata={"doc": "Peak learning rate of AdamW, with a short warmup and cosine decay to 0."}
    )
    test_windows: int = field(
        default=256, metadata={"doc": "Maximum number of validation windows, spaced evenly over the validation text."}
    )
    weight_decay: float = field(default=0.01, kw_only=True, metadata={"doc": "Weight decay of AdamW."})

    def __post_init__(self) -> None:
        if self.size not in SHAPES:
            raise UnknownName.of("model size", self.size, SHAPES)
        if self.positions not in (LEARNED, ROTARY):
            raise UnknownName.of("position embedding", self.positions, (LEARNED, ROTARY))
        for name in ("seq_len", "layers"):
            if (value := getattr(self, name)) < 0:
                raise ConfigError(
                    f"{name}={value} is invalid. Use a positive number, or 0 for the model size's default."
                )
        for name in ("lr", "test_windows"):
            check_positive(name, getattr(self, name))
        check_not_negative("weight_decay", self.weight_decay)
        self.seq_len = self.seq_len or SHAPES[self.size].seq_len
        self.layers = self.layers or SHAPES[self.size].layers

    def model(self) -> nn.Module:
        return ByteTransformer(
            *SHAPES[self.size]._replace(layers=self.layers, seq_len=self.seq_len), positions=self.positions
        )

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        """Return the mean next-byte cross-entropy, in nats per byte."""
        logits, targets = self._predict(model, batch)
        return F.cross_entropy(logits, targets)

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        # The fused step is several times faster, even on CPU.
        return torch.optim.AdamW(params, lr=self.lr, betas=ADAM_BETAS, weight_decay=self.weight_decay, fused=True)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> torch.optim.lr_scheduler.LRScheduler:
        warmup = total_steps // WARMUP

        def scale(step: int) -> float:
            if step < warmup:
                return (step + 1) / warmup
            done = (step - warmup) / max(1, total_steps - warmup)
            return 0.5 * (1 + math.cos(math.pi * min(1.0, done)))

        return torch.optim.lr_scheduler.LambdaLR(optimizer, scale)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, tuple[float | Tensor, float]]:
        """Return the totals for ``loss``, in nats per byte, and for next-byte ``accuracy``."""
        logits, targets = self._predict(model, batch)
        loss = F.cross_entropy(logits, targets, reduction="sum")
        return {"loss": (loss, len(targets)), "accuracy": ((logits.argmax(1) == targets).sum(), len(targets))}

    @staticmethod
    def _predict(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
        """Return the logits (B * T, 256) and the target bytes (B * T,)."""
        (windows,) = batch
        tokens = windows.long()
        logits = model(tokens[:, :-1])
        return logits.view(-1, VOCABULARY), tokens[:, 1:].reshape(-1)


@dataclass
class CodeLM(ByteLM):
    """Language modeling on the standard library of the running interpreter.

    All workers of a run, and all runs that are compared, must use the same Python version.
    """

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        train, test = self._corpus()
        total = len(test.windows)
        num = min(self.test_windows, total)
        return TensorDataset(train.windows), TensorDataset(test.windows[torch.arange(num) * total // num])

    def notes(self) -> dict[str, float]:
        return {"unigram entropy of the held-out text (nats/byte)": entropy(self._corpus()[1].counts)}

    def client_of(self, index: int) -> str:
        """Return the package that a training example comes from."""
        return self._corpus()[0].owners[index]

    def _corpus(self) -> tuple[Corpus, Corpus]:
        return read_corpus(Path(sysconfig.get_path("stdlib")), self.seq_len)
