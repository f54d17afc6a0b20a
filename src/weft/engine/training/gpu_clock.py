"""Timing of a training step on a GPU, and the one point of the step at which the host waits for it."""

from __future__ import annotations

import time
from collections import defaultdict
from itertools import pairwise

import torch
from torch import Tensor

from weft.comm.link import Link


class GpuClock:
    """A lap timer that uses device events, because the host runs ahead of the GPU.

    The host waits only for a step's last loss. Its backward pass is queued by then, so the GPU stays busy while the
    host queues the optimizer step and loads the next batch. The laps after that loss are read in the next step.

    Args:
        is_blocking: Wait for the GPU after each lap, so that the host's clock is correct too.
    """

    def __init__(self, device: torch.device, link: Link, is_blocking: bool) -> None:
        self.device, self.link, self.is_blocking = device, link, is_blocking
        self.laps: list[tuple[str, torch.Event]] = []
        self._awaited = 0  # the number of laps up to the latest fetch

    def lap(self, phase: str) -> None:
        """Attribute the GPU's time since the previous lap to ``phase``."""
        event = torch.Event(self.device, enable_timing=True)
        event.record()
        self.laps.append((phase, event))
        if self.is_blocking:
            self.link.wait_for_gpu(event)

    def fetch(self, loss: Tensor) -> Tensor:
        """End a forward pass. Return a host tensor that holds ``loss`` after the next ``wait``."""
        fetched = loss.detach().to("cpu", non_blocking=True)
        self.lap("compute")
        self._awaited = len(self.laps)
        return fetched

    def wait(self) -> None:
        """Wait for the latest ``fetch`` of this step, or for the latest lap if there was none."""
        self._awaited = self._awaited or len(self.laps)
        self.link.wait_for_gpu(self.laps[self._awaited - 1][1])

    def read(self) -> defaultdict[str, float]:
        """Wait, and return the seconds per phase of the laps that have ended since the previous call."""
        self.wait()
        seconds = defaultdict[str, float](float)
        for (_, begin), (phase, end) in pairwise(self.laps[: self._awaited]):
            seconds[phase] += begin.elapsed_time(end) / 1000
        self.laps, self._awaited = self.laps[self._awaited - 1 :], 0
        return seconds


def synchronized_time() -> float:
    """Wait for this process's GPU, if it uses one, and return ``time.perf_counter()``."""
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
    return time.perf_counter()
