"""Measures the steps of an unmodified script."""

from __future__ import annotations

import time

from weft.comm.link import Link
from weft.engine.context import Context, StepReport
from weft.engine.step.traffic_meter import Meter


class StepClock:
    """Divides the time from one optimizer step to the next into compute, data loading, communication and waiting.

    If the script evaluates or saves a model after a step, the time until its next training forward pass is left out.
    Averaging rounds in that time still count, because they replace scheduled ones.

    Attributes:
        loading_s: The time spent in DataLoaders in this step.
        batch: The number of examples in the latest forward pass that no backward pass has followed yet.
    """

    def __init__(self) -> None:
        self.report = StepReport()
        self._models = Meter({})
        self._barriers = Meter({})
        self.loading_s = 0.0
        self.batch = 0
        self._began_s = time.perf_counter()
        self._is_between_steps = True
        self._is_paused = True

    def watch(self, models: list[Context], barriers: Link | None) -> None:
        links = {str(number): ctx.link for number, ctx in enumerate(models)}
        background = {f"{name} {id(ctx)}": link for ctx in models for name, link in ctx.groups.items()}
        self._models = Meter(links | background, background_groups=background)
        self._barriers = Meter({} if barriers is None else {"barriers": barriers})

    def pause(self) -> None:
        self._is_paused |= self._is_between_steps

    def end_round(self) -> StepReport | None:
        """Return the cost of the averaging round that has just ended, unless it is part of a step."""
        if not self._is_paused:
            return None
        self._models.end(report := StepReport())
        self._models.begin()
        return report

    def before_forward(self, examples: int) -> None:
        if self._is_paused:
            self._began_s = time.perf_counter()
            self.loading_s = 0.0
            self._barriers.begin()
        self._is_between_steps = self._is_paused = False
        self.batch = self.batch or examples

    def after_backward(self, world: int) -> None:
        self.report.examples += self.batch * world
        self.batch = 0

    def end_step(self) -> StepReport:
        report = self.report
        now_s = time.perf_counter()
        for meter in (self._models, self._barriers):
            meter.end(report)
            meter.begin()
        report.data_s = self.loading_s
        report.compute_s = max(1e-9, now_s - self._began_s - report.data_s - report.exchange_s - report.wait_s)
        self.report = StepReport()
        self.loading_s = 0.0
        self._began_s = now_s
        self._is_between_steps = True
        self._is_paused = False
        return report
