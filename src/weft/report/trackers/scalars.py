"""Conversion of a run's events to the named scalars that every tracker logs."""

from __future__ import annotations

from typing import NamedTuple

from weft.events import Event, losses_of
from weft.report.summary import SHARES, ThroughputMeter, number


class Row(NamedTuple):
    step: int
    time: float
    values: dict[str, float]


class Scalars:
    """A converter from a run's events to rows of named scalars for experiment trackers.

    Pass the events in order. Steps that are repeated after a restart produce rows again.
    """

    def __init__(self) -> None:
        self._loss_step = self._speed_step = 0
        self._speed = ThroughputMeter()

    def rows(self, event: Event) -> list[Row]:
        if (step := rollback_step(event)) is not None:
            self._loss_step = self._speed_step = step
            self._speed = ThroughputMeter()
        self._speed.add(event)
        rows = []
        for step, loss in losses_of(event):
            if step > self._loss_step:  # all ranks report the same loss
                self._loss_step = step
                rows.append(Row(step, event.time, {"train/loss": loss}))
        values = _values(event)
        if event.kind == "ticks" and event.step > self._speed_step and self._speed.examples_per_s:
            self._speed_step = event.step
            values["train/examples_per_s"] = self._speed.examples_per_s
        if values:
            rows.append(Row(event.step, event.time, {name: float(number(v)) for name, v in values.items()}))
        return rows


def rollback_step(event: Event) -> int | None:
    """Return the step from which training starts or restarts at this event, or None for any other event.

    A "plan" event marks a new launch and gives 0. If that launch resumes a run, a "resumed" event with the actual step
    follows.
    """
    match event.kind:
        case "plan":
            return 0
        case "resumed":
            return int(event.values["step"])
        case "restarted":
            return int(event.values["from_step"])
    return None


def _values(event: Event) -> dict[str, float | None]:
    values, who = event.values, f"{event.role}-{event.member}"
    match event.kind:
        case "ticks":
            seconds = {f"time/{name}/{who}": values.get(key, 0.0) for name, key in SHARES.items()}
            return seconds | {f"bytes_sent/{who}": values.get("bytes_sent", 0.0)}
        case "usage":
            return {f"usage/{name}/{who}": value for name, value in values.items() if name != "pid"}
        case "eval":
            return {f"eval/{name}": value for name, value in values.items()}
        case "privacy":
            return {"privacy/epsilon": values["epsilon"]}
        case "log":
            return dict(values)
    return {}
