"""A neural field that learns a photograph from 16 sensors, each of which sees one patch.

The model maps pixel coordinates to RGB values (Tancik et al. 2020, arXiv 2006.10739). Examples are ordered by patch, so
with 16 workers and ``--partition contiguous``, each worker learns the other patches only through communication. The
photograph is scikit-learn's china.jpg (by danielbuechele on Flickr, CC BY 2.0).
"""

from __future__ import annotations

import importlib.util
import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Literal

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from weft.errors import TaskError
from weft.settings.options import check_positive
from weft.task import Defaults, Task

PHOTOGRAPH = "china.jpg"
HEIGHT, WIDTH = 64, 96
PATCHES = 4  # per side
FREQUENCIES = 64


def read_photograph() -> Tensor:
    """Return the downscaled photograph, with shape (HEIGHT, WIDTH, 3) and values in [0, 1]."""
    spec = importlib.util.find_spec("sklearn")
    if spec is None or spec.origin is None or importlib.util.find_spec("PIL") is None:
        raise TaskError(
            "The field task requires scikit-learn and Pillow. Install them with `pip install scikit-learn pillow`."
        )
    from PIL import Image

    with Image.open(Path(spec.origin).parent / "datasets" / "images" / PHOTOGRAPH) as image:
        small = image.convert("RGB").resize((WIDTH, HEIGHT), Image.Resampling.BOX)
    return torch.from_numpy(np.asarray(small, dtype=np.float32) / 255)


def places() -> Tensor:
    """Return the pixel coordinates, with shape (HEIGHT, WIDTH, 2) and values in [-1, 1]."""
    rows, columns = torch.linspace(-1, 1, HEIGHT), torch.linspace(-1, 1, WIDTH)
    return torch.stack(torch.meshgrid(rows, columns, indexing="ij"), dim=-1)


def by_patch(image: Tensor) -> Tensor:
    """Reshape an image to (PATCHES ** 2, pixels per patch, channels)."""
    height, width, channels = HEIGHT // PATCHES, WIDTH // PATCHES, image.shape[-1]
    cut = image.view(PATCHES, height, PATCHES, width, channels).transpose(1, 2)
    return cut.reshape(PATCHES**2, height * width, channels)


class FourierFeatures(nn.Module):
    """A layer that encodes 2D coordinates as sines and cosines at random frequencies.

    Without this encoding, the network learns only a blurred image.
    """

    def __init__(self, finest: float) -> None:
        super().__init__()
        self.frequencies: Tensor
        self.register_buffer("frequencies", finest * torch.randn(2, FREQUENCIES))

    def forward(self, place: Tensor) -> Tensor:  # (B, 2) -> (B, 2 * FREQUENCIES)
        angles = math.pi * place @ self.frequencies
        return torch.cat([angles.sin(), angles.cos()], dim=-1)


@dataclass
class Field(Task):
    """Image regression. The ``psnr`` metric is the peak signal-to-noise ratio in decibels."""

    defaults: ClassVar[Defaults] = Defaults(batch=1024, epochs=150)
    metric_goals: ClassVar[dict[str, Literal["min", "max"]]] = {"psnr": "max"}

    hidden: int = field(default=64, metadata={"doc": "Width of the two hidden layers."})
    finest: float = field(
        default=4.0, metadata={"doc": "Frequency scale of the Fourier features. Higher values capture finer detail."}
    )
    lr: float = field(default=0.01, metadata={"doc": "Peak learning rate of Adam."})

    def __post_init__(self) -> None:
        for name in ("hidden", "finest", "lr"):
            check_positive(name, getattr(self, name))

    def model(self) -> nn.Module:
        h = self.hidden
        layers = [FourierFeatures(self.finest), nn.Linear(2 * FREQUENCIES, h), nn.ReLU(), nn.Linear(h, h), nn.ReLU()]
        return nn.Sequential(*layers, nn.Linear(h, 3), nn.Sigmoid())

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        """Return the training and validation pixels. Every fourth pixel is used for validation."""
        xy, colours = by_patch(places()), by_patch(read_photograph())
        held_out = torch.arange(xy.shape[1]) % 4 == 0
        return (
            TensorDataset(xy[:, ~held_out].reshape(-1, 2), colours[:, ~held_out].reshape(-1, 3)),
            TensorDataset(xy[:, held_out].reshape(-1, 2), colours[:, held_out].reshape(-1, 3)),
        )

    def client_of(self, index: int) -> int:
        """Return the patch that a training pixel belongs to."""
        return index // (HEIGHT * WIDTH * 3 // 4 // PATCHES**2)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        place, colour = batch
        return F.mse_loss(model(place), colour)

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.Adam(params, lr=self.lr)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> torch.optim.lr_scheduler.LRScheduler:
        return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total_steps)

    def summarise(self, totals: dict[str, tuple[Tensor, float]]) -> dict[str, float | Tensor]:
        metrics = super().summarise(totals)
        return metrics | {"psnr": -10 * math.log10(max(float(metrics["loss"]), 1e-10))}

    def picture(self, model: nn.Module) -> Tensor:
        colours: Tensor = model(places().view(-1, 2).to(next(model.parameters())))
        return colours.view(HEIGHT, WIDTH, 3)
