"""A link with simulated peers, for testing a distributed model in a single process."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor

from weft.comm.link import Op, SoloLink


class SimulatedPeers(SoloLink):
    """A fake link for one of ``world`` workers, which counts the bytes of each collective instead of sending them."""

    def __init__(self, world: int, rank: int = 0) -> None:
        super().__init__()
        self.rank = rank
        self.world = world
        self.repeats: Callable[[], int] = lambda: 1  # how many times the current collective counts
        self.reset_counters()

    def reset_counters(self) -> None:
        self.calls = 0
        self.reduced = 0  # bytes all-reduced
        self.gathered = 0  # bytes that this worker contributed to all-gathers
        self.scattered = 0  # input bytes of reduce-scatters

    def all_reduce(self, buffers: Sequence[Tensor], op: Op = "sum") -> None:
        self.calls += self.repeats()
        self.reduced += self.repeats() * sum(t.nbytes for t in buffers)

    def all_gather(self, tensor: Tensor) -> list[Tensor]:
        self.calls += self.repeats()
        self.gathered += self.repeats() * tensor.nbytes
        return [tensor.detach().clone() for _ in range(self.world)]

    def all_gather_into(self, whole: Tensor, mine: Tensor) -> None:
        for row, part in zip(whole, self.all_gather(mine), strict=True):
            row.copy_(part)

    def reduce_scatter(self, mine: Tensor, inputs: Tensor) -> None:
        self.calls += self.repeats()
        self.scattered += self.repeats() * inputs.nbytes
        mine.copy_(inputs[self.rank])
