"""The option `outer`: what is done with how far workers have moved on average, when they have trained apart. Without torch."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import ClassVar

from weft.errors import ConfigError


@dataclass(frozen=True)
class Outer:
    """SGD on the mean delta of a period. A name, or a name and what differs: ``-o outer=diloco -o outer.lr=0.5``."""

    presets: ClassVar[Mapping[str, Outer]]

    lr: float = field(default=1.0, metadata={"doc": "1: the plain average"})
    momentum: float = field(default=0.0, metadata={"doc": "of the mean deltas"})
    nesterov: bool = field(default=False, metadata={"doc": "look ahead along the momentum"})

    def __post_init__(self) -> None:
        if not (self.lr > 0 and math.isfinite(self.lr)):
            raise ConfigError(f"outer.lr={self.lr} is not possible: give a positive number; 1 is the plain average.")
        if not 0 <= self.momentum < 1:
            raise ConfigError(f"outer.momentum={self.momentum} is not possible: from 0 (none) to below 1.")
        if self.nesterov and not self.momentum:
            raise ConfigError("outer.nesterov looks ahead along the momentum, and outer.momentum is 0: set it, as 0.9.")

    def __str__(self) -> str:
        names = [name for name, preset in self.presets.items() if preset == self]
        return names[0] if names else f"lr={self.lr:g} momentum={self.momentum:g} nesterov={self.nesterov}"


Outer.presets = {
    "average": Outer(),
    "slowmo": Outer(momentum=0.6),
    "diloco": Outer(lr=0.7, momentum=0.9, nesterov=True),
}
