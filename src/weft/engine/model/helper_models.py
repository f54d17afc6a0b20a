"""A trained model together with the frozen ones that its loss needs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Self

from torch import nn


class ModelWithHelpers(nn.Module):
    """A module that holds ``model`` and helpers such as a reference model, so that Weft splits and saves all of them.

    The helpers keep their own modes, and a Hugging Face export omits them.
    """

    def __init__(self, model: nn.Module, helpers: Mapping[str, nn.Module]) -> None:
        super().__init__()
        self.model = model
        for name, helper in helpers.items():
            self.add_module(name, helper)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.model(*args, **kwargs)

    def train(self, mode: bool = True) -> Self:
        self.training = mode
        self.model.train(mode)
        return self
