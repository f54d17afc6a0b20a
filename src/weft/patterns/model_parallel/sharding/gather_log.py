"""The log of a step's collectives, and of the parameters that it has used."""

from __future__ import annotations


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
