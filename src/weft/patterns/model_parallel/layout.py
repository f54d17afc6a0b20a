"""The arrangement of workers on the axes of a device mesh. This module does not import torch.

From innermost to outermost, the axes are ``tensor`` (communicates within each block), ``sharded`` (once per block and
pass), ``pipeline`` (at stage boundaries) and ``data`` (once per step). Ranks are consecutive along the innermost axis,
so the workers that communicate most tend to share a host. ``pipeline`` and ``data`` can swap places, because a stage's
activations are often smaller than its gradients.

The experts of a mixture of experts have a second mesh over the same workers. Consecutive ranks divide them along its
``experts`` axis, and each such group holds one copy of them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from weft.engine.machines import host_by_rank
from weft.errors import ConfigError

DATA = "data"
PIPELINE = "pipeline"
SHARDED = "sharded"
TENSOR = "tensor"
AXES = (DATA, PIPELINE, SHARDED, TENSOR)  # outermost first, in the default order
EXPERTS = "experts"
EXPERT_COPIES = "expert copies"
EXPERT_AXES = (EXPERT_COPIES, EXPERTS)  # outermost first
#: Metadata of the ``sequence`` option, shared by the patterns that support tensor parallelism.
SEQUENCE = {
    "doc": (
        "With tensor parallelism, also split activations along the sequence (sequence parallelism). This uses less "
        "activation memory and more collectives."
    )
}


@dataclass(frozen=True)
class MeshLayout:
    """The number of workers along each axis of the device mesh, and the order of the axes.

    Workers that differ on the ``data`` or ``sharded`` axis train on different local batches. Workers that differ only
    on the ``pipeline`` or ``tensor`` axis share a local batch.

    Args:
        outermost: The axis whose coordinate changes least often with the rank. The others keep their default order.
        offloads: Whether the shards stay in host memory. FSDP then runs even on a ``sharded`` axis with one worker.
        experts: The number of workers that divide the experts among them. It divides ``sharded``.
    """

    data: int = 1
    pipeline: int = 1
    sharded: int = 1
    tensor: int = 1
    outermost: str = DATA
    offloads: bool = False
    experts: int = 1

    def __str__(self) -> str:
        """Format the axes in use, for example "data=2 x tensor=2". Stored runs identify their layout by this text."""
        text = " x ".join(f"{axis}={n}" for axis, n in self.sizes.items() if n > 1) or "one worker"
        return f"{text}, {EXPERTS}={self.experts}" if self.experts > 1 else text

    @property
    def sizes(self) -> dict[str, int]:
        """The size of each axis, outermost first."""
        axes = [self.outermost, *(axis for axis in AXES if axis != self.outermost)]
        return {axis: getattr(self, axis) for axis in axes}

    @property
    def expert_sizes(self) -> dict[str, int]:
        """The size of each axis of the experts' mesh, outermost first."""
        return {EXPERT_COPIES: self.world // self.experts, EXPERTS: self.experts}

    def _mesh_with(self, *axes: str) -> dict[str, int]:
        return self.sizes if set(axes).isdisjoint(EXPERT_AXES) else self.expert_sizes

    def size_of(self, axis: str) -> int:
        return self._mesh_with(axis)[axis]

    def carrier_of(self, axis: str) -> str:
        """Return the axis whose communication groups ``axis`` uses. Axes with the same workers share them."""
        if self.experts < self.sharded:
            return axis
        return {EXPERTS: SHARDED, EXPERT_COPIES: DATA}.get(axis, axis)

    def uses(self, axis: str) -> bool:
        if axis in EXPERT_AXES:
            return self.experts > 1 and self.carrier_of(axis) != DATA
        return self.sizes[axis] > 1 or (axis == SHARDED and self.offloads)

    @property
    def world(self) -> int:
        return self.data * self.pipeline * self.sharded * self.tensor

    @property
    def shares(self) -> int:
        return self.data * self.sharded

    @property
    def splits_model(self) -> bool:
        """Whether a worker's device holds only a part of the model."""
        return self.world > self.data or self.offloads

    @property
    def shards_parameters(self) -> bool:
        """Whether a worker holds its parameters as shards."""
        return self.uses(SHARDED) or self.uses(TENSOR)

    def place(self, rank: int) -> dict[str, int]:
        """Return the coordinate of ``rank`` on each axis."""
        places = dict(zip(EXPERT_AXES, divmod(rank, self.experts), strict=True)) if self.experts > 1 else {}
        for axis, n in reversed(self.sizes.items()):
            rank, places[axis] = divmod(rank, n)
        return places

    def local_batch_of(self, rank: int) -> int:
        place = self.place(rank)
        return place[DATA] * self.sharded + place[SHARDED]

    def groups(self, axis: str) -> list[tuple[int, ...]]:
        """Return the groups of ranks that differ only along ``axis``, each ordered by that coordinate."""
        offsets = self.ranks_at({other: [0] for other in self._mesh_with(axis) if other != axis})
        return [tuple(first + offset for offset in offsets) for first in self.ranks_at({axis: [0]})]

    def ranks_at(self, coordinates: Mapping[str, Sequence[int]]) -> tuple[int, ...]:
        """Return the ranks with the given ``coordinates`` on some axes, and any on the others."""
        ranks = [0]
        for axis, n in self._mesh_with(*coordinates).items():
            ranks = [rank * n + k for rank in ranks for k in coordinates.get(axis, range(n))]
        return tuple(ranks)

    def crossing(self, axis: str, hosts: Sequence[Sequence[int]]) -> list[tuple[int, ...]]:
        """Return the groups along ``axis`` that span several hosts. ``hosts`` lists the ranks on each host."""
        host_of = host_by_rank(hosts)
        return [ranks for ranks in self.groups(axis) if len({host_of.get(rank) for rank in ranks}) > 1]

    def check(self, workers: int) -> None:
        """Raise ConfigError unless the mesh has exactly ``workers`` ranks."""
        if self.world == 1 and workers != 1:
            axes = ", ".join(f"-o {axis}={workers}" for axis in AXES)
            raise ConfigError(
                f"No mesh layout was specified for the {workers} workers. Set the mesh axes so that their sizes "
                f"multiply to {workers} ({axes}, or a combination)."
            )
        if workers != self.world:
            raise ConfigError(
                f"The layout ({self}) needs {self.world} workers, but the run has {workers}. Use --workers "
                f"{self.world}, or axis sizes that multiply to {workers}."
            )
