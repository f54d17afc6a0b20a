"""The log of a step's gathers, and the error for workers whose collectives differ."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from weft.errors import Mismatch
from weft.patterns.model_parallel.layout import MeshLayout

SAME_BLOCKS = (
    "The workers have called the same blocks, but need different collectives for their gradients. That happens if "
    "only some workers leave a parameter frozen when the loss returns. Freeze it on all workers, or use detach() "
    "instead"
)


class GatherLog:
    """Records the order of FSDP's collectives during a step, and which parameters receive a gradient."""

    def __init__(self) -> None:
        self.counting = True  # False during a placeholder batch, which has no real examples
        self.begin()

    def begin(self) -> None:
        """Reset the log for a new step."""
        self.order = 0  # hash of the sequence of collectives, compared across workers
        self.used: set[int] = set()  # parameter ids

    def note(self, block: int) -> None:
        self.order = (self.order * 1_000_003 + block + 1) % (2**31 - 1)

    def note_reduction(self, block: int) -> None:
        self.note(-2 - block)  # negative, so that it differs from every gather


@contextmanager
def explain_mismatch(layout: MeshLayout) -> Iterator[None]:
    """Add a hint to any ``Mismatch`` raised in this context, if parameters are sharded.

    The likely cause of such an error is that the workers' backward passes differ.
    """
    try:
        yield
    except Mismatch as error:
        if layout.sharded == 1:
            raise
        raise Mismatch(f"{SAME_BLOCKS}. Details: {error.message}", error.ranks) from error
