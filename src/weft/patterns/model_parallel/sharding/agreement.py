"""A protocol that puts the collectives of a sharded model in one order, although each worker may need other ones.

A worker joins every collective that any worker needs. All workers first follow a common plan, which costs no
communication. A worker whose next request is not in the plan serves the rest of it, and then calls for a vote. The
others cannot miss that vote, because they also vote before they leave the pass or enter another kind of collective.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import torch

from weft.comm.link import Link
from weft.errors import Mismatch


class Request(NamedTuple):
    """A collective on one of FSDP's parameter groups."""

    group: int
    is_reduction: bool = False


#: Stands for a collective in which each worker has to take part by itself, such as ``weft.gather``.
BARRIER = Request(-1)
NUM_SIGNATURES = 2**30


class Agreement:
    """Orders the collectives of one pass. All workers on ``link`` must pass the same ``priorities`` and ``plan``.

    Args:
        priorities: All possible requests. A vote chooses the first one that a worker has made.
        serve: Joins a collective that this worker does not need.
        plan: The requests and barriers that the workers are expected to make. A wrong plan only costs time.
    """

    def __init__(
        self, link: Link, priorities: Sequence[Request], serve: Callable[[Request], None], plan: Iterable[Request] = ()
    ) -> None:
        self._link = link
        self._by_code = [BARRIER, *reversed(priorities)]
        self._codes = {request: code for code, request in enumerate(self._by_code)}
        self._serve = serve
        self._plan = deque(plan)

    def request(self, wanted: Request) -> None:
        """Serve the other workers until ``wanted`` is next. The caller must then issue that collective."""
        if not self._follow_plan(until=wanted):
            self._vote_until(self._codes[wanted])

    def barrier(self) -> None:
        """Serve the other workers until all of them have called this method."""
        self._follow_plan()
        if self._plan:
            self._plan.popleft()
        self._vote_until(self._codes[BARRIER])

    def finish(self, signature: int = 0) -> bool:
        """Serve the other workers until all have finished. Return True if all have passed the same ``signature``."""
        self._follow_plan()
        return self._vote_until(-1 - signature % NUM_SIGNATURES)

    def _follow_plan(self, until: Request | None = None) -> bool:
        """Serve the plan up to its next barrier. Return True if it stops earlier, because it has reached ``until``."""
        while self._plan and self._plan[0] != BARRIER:
            planned = self._plan.popleft()
            if planned == until:
                return True
            self._serve(planned)
        return False

    def _vote_until(self, code: int) -> bool:
        """Serve the winners of votes until ``code`` wins, or no requests are left. Return True if all votes were equal.

        Codes are positive for requests, zero for a barrier, and negative for workers that have finished.
        """
        while True:
            extremes = torch.tensor([code, -code], dtype=torch.int32, device="cpu")
            self._link.all_reduce([extremes], "max")
            highest, negated_lowest = extremes.tolist()
            is_unanimous: bool = highest == -negated_lowest
            if highest == 0 and not is_unanimous:
                raise Mismatch("Some workers have finished their pass, while others wait for their rows.")
            if highest == code or highest < 0:
                return is_unanimous
            self._serve(self._by_code[highest])
