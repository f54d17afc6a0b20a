"""The settings of local SGD's outer optimizer (the ``outer`` option). This module does not import torch."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from weft.engine.facts import OptimizerFacts
from weft.errors import ConfigError
from weft.utils.fields import option_field
from weft.utils.manual_pages import with_page


@dataclass(frozen=True)
class Outer:
    """The outer optimizer of local SGD, which runs SGD on the workers' mean parameter delta in each round.

    On the command line, name a preset ("average", "slowmo", "diloco" or "streaming") and override any of its fields:
    ``-o outer=diloco -o outer.lr=0.5``.

    Args:
        lr: The outer learning rate. 1 without momentum is plain averaging.
        momentum: The momentum of the mean deltas, at least 0 and below 1.
        nesterov: Whether to use Nesterov momentum.

    Raises:
        ConfigError: If a value is out of range, or if ``nesterov`` is set without momentum.

    Example:
        weft.LocalSGD(outer=weft.Outer(lr=0.7, momentum=0.9, nesterov=True))
    """

    presets: ClassVar[Mapping[str, Outer]]

    lr: float = option_field(1.0, "outer learning rate; 1 is plain averaging")
    momentum: float = option_field(0.0, "momentum of the mean deltas")
    nesterov: bool = option_field(False, "use Nesterov momentum")

    def __post_init__(self) -> None:
        if not 0 < self.lr < math.inf:
            raise ConfigError(f"outer.lr={self.lr} is invalid. Use a positive number; 1 is plain averaging.")
        if not 0 <= self.momentum < 1:
            raise ConfigError(f"outer.momentum={self.momentum} is invalid. Use a number of at least 0 and below 1.")
        if self.nesterov and not self.momentum:
            raise ConfigError(
                "outer.nesterov requires momentum, but outer.momentum is 0. Set outer.momentum, for example to 0.9."
            )

    def __str__(self) -> str:
        names = [name for name, preset in self.presets.items() if preset == self]
        return names[0] if names else f"lr={self.lr:g} momentum={self.momentum:g} nesterov={self.nesterov}"


#: Momentum whose first step is shorter than plain averaging's, so that it can be added to the momentum of SGD.
DAMPED = Outer(lr=0.5, momentum=0.7, nesterov=True)
MIN_DAMPED_PERIOD = 10


def momentum_warnings(outer: Outer, inner: OptimizerFacts, every: int) -> list[str]:
    """Warn of outer momentum on top of SGD's. DiLoCo is designed for Adam, whose steps are bounded."""
    is_damped = outer == DAMPED and every >= MIN_DAMPED_PERIOD
    if is_damped or not (outer.momentum and inner.name == "SGD" and inner.has_momentum):
        return []
    text = (
        f"Outer momentum ({outer.momentum:g}) on top of the momentum of the task's SGD can make training collapse, "
        "especially with a short period. Use -o outer=average, or give the task AdamW, SGD without momentum, or a "
        "much lower learning rate."
    )
    return [with_page(text, "local_sgd")]


Outer.presets = {
    "average": Outer(),
    "slowmo": Outer(momentum=0.6),
    "diloco": Outer(lr=0.7, momentum=0.9, nesterov=True),
    "streaming": Outer(lr=1.0, momentum=0.9, nesterov=True),
}
