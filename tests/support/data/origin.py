"""A task file in two working directories, for tests of a run's origin."""

from __future__ import annotations

from pathlib import Path

#: Reads a file by a relative path, and numbers its words in the iteration order of a set.
TASK = """
import torch, weft

class Words(weft.Task):
    defaults = weft.Defaults(batch=20, epochs=4)

    def model(self):
        return torch.nn.Embedding(60, 4)

    def data(self):
        words = open("words.txt").read().split()
        number = {word: k for k, word in enumerate(set(words))}
        pairs = [(torch.tensor(number[w]), torch.tensor(len(w) % 4)) for w in words]
        return pairs, pairs[::3]

    def loss(self, model, batch):
        word, kind = batch
        return torch.nn.functional.cross_entropy(model(word), kind)

    def optimizer(self, params):
        return torch.optim.Adam(params, lr=0.1)
"""


def two_folders(inside: Path) -> tuple[Path, Path]:
    """Return a folder with the task and its data, and an empty folder."""
    first, other = inside / "first", inside / "other"
    first.mkdir()
    other.mkdir()
    (first / "task.py").write_text(TASK)
    (first / "words.txt").write_text(" ".join("abcdef"[k % 6] * (1 + k // 6) + "xyz"[k % 3] for k in range(60)))
    return first, other
