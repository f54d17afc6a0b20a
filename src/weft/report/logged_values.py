"""Combines the sums of ``Task.log`` that the processes report into the means of each global batch."""

from __future__ import annotations

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any

from weft.events import Event, number
from weft.task_support.logged_values import TaskLog


class LoggedValues:
    """Holds a step's sums until all ``members`` have reported that step, with or without values."""

    def __init__(self, members: Iterable[int] = ()) -> None:
        self._reached: dict[int, int] = {}
        self._open = defaultdict[int, dict[int, Any]](dict)  # by step and member
        self._steps: list[int] = []  # a heap of the open steps
        self.regroup(members)

    def regroup(self, members: Iterable[int]) -> None:
        self._reached = {member: self._reached.get(member, 0) for member in members}
        self._members_at = Counter(self._reached.values())
        self._lowest = min(self._members_at, default=0)

    def _advance(self, member: int, step: int) -> None:
        """Record a member's progress. Search for the lowest step only after its last member has left it."""
        before = self._reached[member]
        self._reached[member] = step
        self._members_at[step] += 1
        self._members_at[before] -= 1
        if not self._members_at[before]:
            del self._members_at[before]
        if step < self._lowest or self._lowest not in self._members_at:
            self._lowest = min(self._members_at)

    def take(self, ticks: Event) -> Event | None:
        """Remove the sums from a "ticks" event. Return a "logged" event for the steps that are now complete, if any."""
        for step, sums in ticks.values.pop("own_logged", ()):
            if step not in self._open:
                heapq.heappush(self._steps, step)
            self._open[step][ticks.member] = sums
        complete = ticks.values["last"]
        if ticks.member in self._reached:
            self._advance(ticks.member, complete)
        if not self._open:
            return None
        if ticks.role == "worker" and self._reached:  # a server has already added up the sums of its workers
            complete = self._lowest

        series = defaultdict[str, list[Any]](list)
        while self._steps and self._steps[0] <= complete:
            step = heapq.heappop(self._steps)
            log = TaskLog()
            for _, sums in sorted(self._open.pop(step).items()):  # in rank order, so that timing changes nothing
                log.add({name: (number(total), weight) for name, (total, weight) in sums.items()})
            for name, mean in log.means().items():
                series[name].append([step, mean if math.isfinite(mean) else None])
        if not series:
            return None
        return Event(kind="logged", time=ticks.time, role="driver", step=step, values={"series": dict(series)})
