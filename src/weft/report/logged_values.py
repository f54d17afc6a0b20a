"""Combines the sums of ``Task.log`` that the processes report into the means of each global batch."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from weft.events import Event, number
from weft.task_log import TaskLog


class LoggedValues:
    """Holds a step's sums until all ``members`` have reported that step, with or without values."""

    def __init__(self, members: Iterable[int] = ()) -> None:
        self._reached = dict.fromkeys(members, 0)
        self._open = defaultdict[int, dict[int, Any]](dict)  # by step and member

    def regroup(self, members: Iterable[int]) -> None:
        self._reached = {member: self._reached.get(member, 0) for member in members}

    def take(self, ticks: Event) -> Event | None:
        """Remove the sums from a "ticks" event. Return a "logged" event for the steps that are now complete, if any."""
        for step, sums in ticks.values.pop("own_logged", ()):
            self._open[step][ticks.member] = sums
        complete = ticks.values["last"]
        if ticks.member in self._reached:
            self._reached[ticks.member] = complete
        if not self._open:
            return None
        if ticks.role == "worker":  # a server has already added up the sums of its workers
            complete = min(self._reached.values(), default=complete)

        steps = sorted(step for step in self._open if step <= complete)
        series = defaultdict[str, list[Any]](list)
        for step in steps:
            log = TaskLog()
            for _, sums in sorted(self._open.pop(step).items()):  # in rank order, so that timing changes nothing
                log.add({name: (number(total), weight) for name, (total, weight) in sums.items()})
            for name, mean in log.means().items():
                series[name].append([step, mean if math.isfinite(mean) else None])
        if not series:
            return None
        return Event(kind="logged", role="driver", step=steps[-1], values={"series": dict(series)})
