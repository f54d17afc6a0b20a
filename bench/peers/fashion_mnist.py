"""The reader of Fashion-MNIST (Xiao, Rasul and Vollgraf, 2017; copyright Zalando SE, MIT license).

The files come from Debian's package dataset-fashion-mnist, or from the folder in the variable FASHION_MNIST.
"""

from __future__ import annotations

import gzip
import os
from pathlib import Path

import torch

FOLDER = Path(os.environ.get("FASHION_MNIST", "/usr/share/datasets/fashion-mnist"))
MEAN, STD = 73.0, 90.0  # of the training pixels


def read(split: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the uint8 images, of shape (n, 28, 28), and the labels of the split "train" or "t10k"."""
    images = read_idx(FOLDER / f"{split}-images-idx3-ubyte.gz", header_bytes=16)
    labels = read_idx(FOLDER / f"{split}-labels-idx1-ubyte.gz", header_bytes=8)
    return images.view(-1, 28, 28), labels.long()


def read_idx(path: Path, header_bytes: int) -> torch.Tensor:
    if not path.exists():
        raise FileNotFoundError(
            f"{path} does not exist. Run `apt install dataset-fashion-mnist`, or set FASHION_MNIST to a folder with "
            "the four files of the dataset."
        )
    return torch.frombuffer(bytearray(gzip.decompress(path.read_bytes())[header_bytes:]), dtype=torch.uint8)
