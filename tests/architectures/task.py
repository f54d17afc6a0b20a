"""The task that trains a recipe of the sweep. It gives Weft no hints about splitting."""

from __future__ import annotations

from typing import Any

import torch
from tests.architectures import models
from tests.architectures.models import BATCH, STEPS, Batch, Recipe

import weft


class Job(weft.Task):
    defaults = weft.Defaults(batch=BATCH, steps=STEPS)

    def __init__(self, recipe: Recipe, lora: bool) -> None:
        self.recipe = recipe
        self.lora = lora

    def model(self) -> torch.nn.Module:
        return self.recipe.build(self.lora)

    def data(self) -> tuple[Any, Any]:
        examples = self.recipe.examples()
        return examples[:-BATCH], examples[-BATCH:]

    def train_sampler(self, dataset: Any) -> Any:  # in order, so that the plain loop has the same batches
        return torch.utils.data.SequentialSampler(dataset)

    def loss(self, model: torch.nn.Module, batch: Batch) -> torch.Tensor:
        return self.recipe.loss(model, batch)

    def num_examples(self, batch: Batch) -> int:
        return self.recipe.count(batch)

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return models.optimizer(params)
