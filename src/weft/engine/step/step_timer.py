"""Timing of the phases of a training step, and the one point of a step at which the host waits for a GPU."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable
from itertools import pairwise

import torch
from torch import Tensor

from weft.comm.link import Link
from weft.comm.trace_spans import Spans
from weft.engine.context import StepReport

PHASES = ("data", "forward", "backward", "pipeline", "optimizer")


class Phase:
    """A reusable context that times one phase of a step. A generator would cost a small model several percent."""

    __slots__ = ("_began_s", "_name", "_on_end")

    def __init__(self, name: str, on_end: Callable[[str, float], None]) -> None:
        self._name = name
        self._on_end = on_end

    def __enter__(self) -> None:
        self._began_s = time.perf_counter()

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        if error_type is None:
            self._on_end(self._name, self._began_s)


class StepTimer:
    """Measures a step with the host's clock, and adds its phases to the trace if the run has one.

    Attributes:
        optimizer_s: The duration of the latest optimizer step.
        exchange_s: The GPU's latest time between a backward pass and the optimizer step, if it is measured.
    """

    def __init__(self, spans: Spans | None) -> None:
        self.spans = spans
        self.optimizer_s = 0.0
        self.exchange_s: float | None = None
        self._began_s = 0.0
        self._data_s = 0.0
        self._phases = {name: Phase(name, self._end_phase) for name in PHASES}

    def begin(self, step: int) -> None:
        """Start step number ``step``, counting from 1."""
        if self.spans is not None:
            self.spans.step = step
        self._data_s = 0.0
        self._began_s = time.perf_counter()

    def phase(self, name: str) -> Phase:
        return self._phases[name]

    def _end_phase(self, name: str, began_s: float) -> None:
        ended_s = time.perf_counter()
        if name == "data":
            self._data_s += ended_s - began_s
        elif name == "optimizer":
            self.optimizer_s = ended_s - began_s
        if self.spans is not None:
            self.spans.add(name, began_s, ended_s)

    def fetch(self, loss: Tensor) -> Tensor:
        """End a forward pass. Return a host tensor that holds ``loss`` after the next ``wait``."""
        return loss.detach()

    def wait(self) -> None:
        """Wait until the fetched losses can be read."""

    def end_gradients(self, report: StepReport) -> None:
        """Record the time since ``begin`` in ``report``."""
        report.data_s = self._data_s
        report.compute_s = time.perf_counter() - self._began_s - report.data_s


class GpuStepTimer(StepTimer):
    """Measures a step in laps between device events, because the host runs ahead of the GPU.

    The host waits only for a step's last loss. Its backward pass is queued by then, so the GPU stays busy while the
    host queues the optimizer step and loads the next batch. The laps after that loss are read in the next step. In a
    traced run, the host waits after each lap, so that its own clock is correct too.
    """

    #: The lap that ends with each phase. ``fetch`` ends the lap of a forward pass.
    LAPS = {"data": "data", "backward": "compute", "optimizer": "optimizer"}

    def __init__(self, spans: Spans | None, device: torch.device, link: Link) -> None:
        super().__init__(spans)
        self.device = device
        self.link = link
        self._laps: list[tuple[str, torch.Event]] = []
        self._awaited = 0  # the number of laps up to the latest fetch

    def _lap(self, name: str) -> None:
        """Attribute the GPU's time since the previous lap to ``name``."""
        event = torch.Event(self.device, enable_timing=True)
        event.record()
        self._laps.append((name, event))
        if self.spans is not None:
            self.link.wait_for_gpu(event)

    def begin(self, step: int) -> None:
        super().begin(step)
        self._lap("between steps")

    def phase(self, name: str) -> Phase:
        if name == "optimizer":
            self._lap("exchange")
        return super().phase(name)

    def _end_phase(self, name: str, began_s: float) -> None:
        if name in self.LAPS:
            self._lap(self.LAPS[name])
        if self.spans is not None:
            self.spans.add(name, began_s, time.perf_counter())

    def fetch(self, loss: Tensor) -> Tensor:
        fetched = loss.detach().to("cpu", non_blocking=True)
        self._lap("compute")
        self._awaited = len(self._laps)
        return fetched

    def wait(self) -> None:
        """Wait for the latest ``fetch`` of this step, or for the latest lap if there was none."""
        self._awaited = self._awaited or len(self._laps)
        _, event = self._laps[self._awaited - 1]
        self.link.wait_for_gpu(event)

    def end_gradients(self, report: StepReport) -> None:
        self._lap("compute")
        self.wait()

        # Read the laps that have ended since the previous step.
        seconds = defaultdict[str, float](float)
        for (_, begin), (name, end) in pairwise(self._laps[: self._awaited]):
            seconds[name] += begin.elapsed_time(end) / 1000
        self._laps = self._laps[self._awaited - 1 :]
        self._awaited = 0

        report.data_s = seconds["data"]
        report.compute_s = seconds["compute"]
        self.optimizer_s = seconds["optimizer"]
        self.exchange_s = seconds["exchange"]


def synchronized_time() -> float:
    """Wait for this process's GPU, if it uses one, and return ``time.perf_counter()``."""
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
    return time.perf_counter()
