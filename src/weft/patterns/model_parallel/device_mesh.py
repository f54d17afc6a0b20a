"""The arrangement of workers on the axes of a device mesh. This module does not import torch.

Ranks are numbered along the innermost axis first, so the workers that communicate most are adjacent and tend to share a
host. ``tensor`` communicates within a block, ``sharded`` at each block, ``pipeline`` at each stage boundary, and
``data`` once per step.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import astuple, dataclass

from weft.errors import ConfigError

DATA, PIPELINE, SHARDED, TENSOR = "data", "pipeline", "sharded", "tensor"
AXES = (DATA, PIPELINE, SHARDED, TENSOR)  # outermost first
#: Metadata of the ``sequence`` option, shared by the patterns that support tensor parallelism.
SEQUENCE = {
    "doc": (
        "With tensor parallelism, also split activations along the sequence (sequence parallelism). This uses less "
        "activation memory and more collectives."
    )
}


@dataclass(frozen=True)
class Layout:
    """The size of each mesh axis. Each coordinate on ``data`` and ``sharded`` has its own local batch."""

    data: int = 1
    pipeline: int = 1
    sharded: int = 1
    tensor: int = 1

    def __str__(self) -> str:
        """Format the axes of size greater than 1, for example "data=2 x tensor=2"."""
        return " x ".join(f"{axis}={n}" for axis, n in zip(AXES, self.degrees, strict=True) if n > 1) or "one worker"

    @property
    def degrees(self) -> tuple[int, ...]:
        return astuple(self)

    @property
    def world(self) -> int:
        return math.prod(self.degrees)

    @property
    def shares(self) -> int:
        return self.data * self.sharded

    def place(self, rank: int) -> dict[str, int]:
        """Return the coordinate of ``rank`` on each axis."""
        places = {}
        for axis, n in zip(reversed(AXES), reversed(self.degrees), strict=True):
            rank, places[axis] = divmod(rank, n)
        return places

    def rank(self, **places: int) -> int:
        result = 0
        for axis, n in zip(AXES, self.degrees, strict=True):
            result = result * n + places.get(axis, 0)
        return result

    def local_batch_of(self, rank: int) -> int:
        place = self.place(rank)
        return place[DATA] * self.sharded + place[SHARDED]

    def groups(self, axis: str) -> list[tuple[int, ...]]:
        """Return the groups of ranks that differ only along ``axis``, each ordered by that coordinate."""
        others = [(a, range(n)) for a, n in zip(AXES, self.degrees, strict=True) if a != axis]
        along = range(getattr(self, axis))
        return [
            tuple(self.rank(**dict(zip([a for a, _ in others], at, strict=True)), **{axis: k}) for k in along)
            for at in itertools.product(*(places for _, places in others))
        ]

    def crossing(self, axis: str, hosts: Sequence[Sequence[int]]) -> list[tuple[int, ...]]:
        """Return the groups along ``axis`` that span more than one of ``hosts``."""
        host_of = {rank: k for k, ranks in enumerate(hosts) for rank in ranks}
        return [ranks for ranks in self.groups(axis) if len({host_of.get(rank) for rank in ranks}) > 1]

    def check(self, workers: int) -> None:
        """Raise ConfigError unless the mesh has exactly ``workers`` ranks."""
        if workers != self.world == 1:
            axes = ", ".join(f"-o {axis}={workers}" for axis in AXES)
            raise ConfigError(
                f"No mesh layout was specified for the {workers} workers. Set degrees that multiply to {workers} "
                f"({axes}, or a combination)."
            )
        if workers != self.world:
            raise ConfigError(
                f"The layout ({self}) needs {self.world} workers, but the run has {workers}. Use --workers "
                f"{self.world}, or other degrees."
            )
