"""Measures the steps of a script's training loop."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence

from torch.optim import Optimizer

from weft.comm.link import WORLD, Link
from weft.engine.context import StepReport
from weft.engine.step.traffic_meter import Meter
from weft.scripts.recorder import Recorder


class LoopTimer:
    """Collects the time, traffic, examples and learning rates of the current step."""

    def __init__(self, link: Link, recorder: Recorder) -> None:
        self._recorder = recorder
        self._meter = Meter({WORLD: link})
        self._report = StepReport()
        self._step_started_at = time.perf_counter()
        self._batch_requested_at = self._step_started_at

    def measure_links(self, links: Mapping[str, Link], background: Collection[str]) -> None:
        """Measure ``links`` from now on. Time on those named in ``background`` does not count toward a step."""
        self._meter = Meter(links, background)

    def request_batch(self) -> None:
        self._batch_requested_at = time.perf_counter()

    def receive_batch(self) -> None:
        self._report.data_s += time.perf_counter() - self._batch_requested_at

    def add_examples(self, examples: int) -> None:
        self._report.examples += examples

    def add_exchange(self, seconds: float) -> None:
        self._report.exchange_s += seconds

    def record_rates(self, optimizers: Sequence[Optimizer]) -> None:
        self._report.record_rates(*optimizers)

    def end_step(self, step: int) -> None:
        """Report the current step under the number ``step``, and start the next one."""
        report = self._report
        now = time.perf_counter()
        self._meter.end(report)

        # The script's own code is not timed, so whatever remains counts as compute.
        elapsed_s = now - self._step_started_at
        measured_s = report.data_s + report.exchange_s + report.wait_s
        report.compute_s = max(0.0, elapsed_s - measured_s)
        self._recorder.add(step, report)

        self._report = StepReport()
        self._step_started_at = now
        self._meter.begin()
