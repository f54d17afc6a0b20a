"""Measurement of this process's CPU, memory and GPU usage."""

from __future__ import annotations

import resource
import time
from typing import TYPE_CHECKING, Any

import psutil

from weft.machine.linux import (
    mapped_bytes,
    memory_counters,
    proportional_shared_bytes,
    reset_peak_memory,
    set_malloc_thresholds,
)

if TYPE_CHECKING:
    import torch


def private_bytes() -> int:
    """Return the resident memory of this process, without mapped files and shared memory such as snapshots."""
    memory = psutil.Process().memory_info()
    return int(memory.rss - getattr(memory, "shared", 0))


class Usage:
    """A sampler of this process's resource usage. Ranks that are threads of one process share its figures.

    ``cpu_percent`` covers all threads since the previous sample, and 100 means one core. ``peak_rss_bytes`` is the
    kernel's high-water mark, so it includes peaks between samples.
    """

    def __init__(self, device: torch.device | None = None) -> None:
        self._process = psutil.Process()
        self._wall = time.monotonic()
        self._cpu = time.process_time()
        self._device = device if device is not None and device.type == "cuda" else None
        self._has_gpu_utilization = True

    def sample(self) -> dict[str, Any]:
        """Return the current CPU, memory and GPU usage as the fields of a "usage" event."""
        wall = time.monotonic()
        cpu = time.process_time()
        elapsed = wall - self._wall
        percent = 100 * (cpu - self._cpu) / elapsed if elapsed > 0 else 0.0
        self._wall = wall
        self._cpu = cpu
        rss = self._process.memory_info().rss
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        values: dict[str, Any] = {
            "pid": self._process.pid,
            "cpu_percent": percent,
            "rss_bytes": rss,
            "peak_rss_bytes": max(peak, rss),  # the kernel updates the peak in batches
        }
        return values if self._device is None else values | self._gpu(self._device)

    def held_bytes(self) -> int:
        """Return the private main memory of this process, plus that of its tensors on the GPU."""
        held = private_bytes()
        if self._device is None:
            return held
        import torch

        return held + torch.cuda.memory_allocated(self._device)

    def _gpu(self, device: torch.device) -> dict[str, Any]:
        """Return this process's reserved GPU memory and, if nvidia-ml-py is installed, the device's utilization."""
        import torch

        values: dict[str, Any] = {
            "gpu_bytes": torch.cuda.memory_reserved(device),
            "peak_gpu_bytes": torch.cuda.max_memory_reserved(device),
        }
        if self._has_gpu_utilization:
            try:
                values["gpu_percent"] = torch.cuda.utilization(device)
            except Exception:  # nvidia-ml-py is missing, or the driver or MIG slice does not report it
                self._has_gpu_utilization = False
        return values


class PeakMemory:
    """A tracker of peak memory usage between calls to ``begin`` and ``end``, relative to the usage at construction.

    On a CPU, it measures resident memory without mapped files, and a page shared by n processes counts as 1/n of a
    page. On a GPU, it measures the memory allocated to tensors.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._before = self._now()
        self.peak_bytes = self.held_bytes = 0  # held_bytes is the usage at the last ``end``

    def include(self, host_bytes: int) -> None:
        """Count host memory that was allocated before construction. Freeing it would otherwise hide other usage."""
        if self._device.type != "cuda":
            self._before -= host_bytes

    def begin(self) -> None:
        if self._device.type == "cuda":
            import torch

            torch.cuda.reset_peak_memory_stats(self._device)
            return
        reset_peak_memory()

    def end(self) -> None:
        if self._device.type == "cuda":
            import torch

            peak = torch.cuda.max_memory_allocated(self._device)
            self.held_bytes = self._now() - self._before
        else:
            now = memory_counters()
            shared = _shared_memory(now)
            peak = now["VmHWM"] - now["RssFile"] - now["RssShmem"] + shared
            self.held_bytes = now["RssAnon"] + shared - self._before
        self.peak_bytes = max(self.peak_bytes, self.held_bytes, peak - self._before)

    def _now(self) -> int:
        if self._device.type == "cuda":
            import torch

            return torch.cuda.memory_allocated(self._device)
        now = memory_counters()
        return now["RssAnon"] + _shared_memory(now)

    @classmethod
    def of(cls, device: torch.device) -> PeakMemory | None:
        """Return a started tracker, or None if the kernel does not provide the statistics."""
        try:
            meter = cls(device)
            meter.begin()
        except (OSError, KeyError, ValueError):
            return None
        return meter


def _shared_memory(own: dict[str, int]) -> int:
    if not own["RssShmem"]:  # measuring it walks all of the process's pages
        return 0
    return max(0, proportional_shared_bytes() - mapped_bytes("weft-snapshot"))  # snapshots count toward the host


TOP_BYTES = 64 << 20
#: The largest values that glibc accepts for M_MMAP_THRESHOLD and for any parameter.
KEPT_BYTES = 32 << 20
NEVER = (1 << 31) - 1


def release_large_blocks(alone_bytes: int) -> None:
    """Make glibc return freed blocks of at least ``alone_bytes`` bytes to the kernel.

    By default, glibc keeps such blocks in its heap, which inflates a sharded worker's memory usage. This function has
    no effect with other allocators.
    """
    set_malloc_thresholds(alone_bytes, TOP_BYTES)  # trimming the heap after every small tensor would be slow


def retain_freed_memory() -> None:
    """Make glibc keep freed memory for reuse. Call this after all long-lived memory has been allocated.

    By default, glibc returns freed memory to the kernel between steps, and faulting it back in slows down the next
    step.
    """
    set_malloc_thresholds(KEPT_BYTES, NEVER)
