"""The Fashion-MNIST jobs of quality.py, auto.py and time_to_accuracy.py."""

from __future__ import annotations

from typing import Any, Literal

import torch
import torch.nn.functional as F
from fashion_mnist import MEAN, STD, read
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import weft


class Classifier(weft.Task):
    def logits(self, model: nn.Module, images: Tensor) -> Tensor:
        raise NotImplementedError

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        images, labels = batch
        return F.cross_entropy(self.logits(model, images), labels)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        images, labels = batch
        logits = self.logits(model, images)
        return {
            "loss": (F.cross_entropy(logits, labels, reduction="sum"), len(labels)),
            "error": ((logits.argmax(1) != labels).sum(), len(labels)),
        }


class Mlp(Classifier):
    """Trains a network with two hidden layers from scratch."""

    defaults = weft.Defaults(batch=256, epochs=3)

    def __init__(self, kind: Literal["sgd", "adamw"] = "sgd") -> None:
        self.kind = kind

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 10))

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        return TensorDataset(*read("train")), TensorDataset(*read("t10k"))

    def logits(self, model: nn.Module, images: Tensor) -> Tensor:
        return model((images.flatten(1) - MEAN) / STD)

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        if self.kind == "sgd":
            return torch.optim.SGD(params, lr=0.1, momentum=0.9, weight_decay=5e-4, fused=True)
        return torch.optim.AdamW(params, lr=3e-3, fused=True)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total_steps)


class Cnn(Mlp):
    """Trains a small VGG from scratch. Most of its 1.7M parameters are in one linear layer."""

    def model(self) -> nn.Module:
        def stage(inputs: int, width: int) -> nn.Module:
            first, second = nn.Conv2d(inputs, width, 3, padding=1), nn.Conv2d(width, width, 3, padding=1)
            return nn.Sequential(first, nn.ReLU(), second, nn.GroupNorm(4, width), nn.ReLU(), nn.MaxPool2d(2))

        head = nn.Sequential(nn.Flatten(), nn.Linear(64 * 7 * 7, 512), nn.ReLU(), nn.Linear(512, 10))
        return nn.Sequential(stage(1, 32), stage(32, 64), head)

    def logits(self, model: nn.Module, images: Tensor) -> Tensor:
        return model((images[:, None] - MEAN) / STD)

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.02, momentum=0.9, fused=True)


class FineTune(Classifier):
    """Fine-tunes all 22M parameters of a pretrained vision transformer, on images of 56 by 56 pixels."""

    def __init__(self, validation_examples: int = 400) -> None:
        self.validation_examples = validation_examples

    def model(self) -> nn.Module:
        from transformers import AutoModelForImageClassification

        name = "facebook/dinov2-small"
        return AutoModelForImageClassification.from_pretrained(name, num_labels=10, use_mask_token=False).train()

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        validation = (each[: self.validation_examples] for each in read("t10k"))
        return TensorDataset(*read("train")), TensorDataset(*validation)

    def logits(self, model: nn.Module, images: Tensor) -> Tensor:
        pixels = F.interpolate((images[:, None] - MEAN) / STD, size=56, mode="bilinear")
        return model(pixel_values=pixels.expand(-1, 3, -1, -1)).logits

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.AdamW(params, lr=3e-5, fused=True)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        def factor(step: int) -> float:
            warmup = 10 * (step + 1) / total_steps
            return min(warmup, 1 - step / total_steps)

        return torch.optim.lr_scheduler.LambdaLR(optimizer, factor)


class LongFineTune(FineTune):
    def __init__(self) -> None:
        super().__init__(validation_examples=2000)
