"""Measurement of a worker's peak memory during its first steps."""

from __future__ import annotations

from weft.engine.context import Context, StepReport
from weft.machine.allocator import reuse_memory_between_steps
from weft.machine.resource_usage import PeakMemory

MEMORY_STEPS = 3  # steps over which peak memory is measured; optimizer state exists only from the second


class MemoryMeter:
    """Reports the peak memory of the first steps, and then lets the allocator keep freed memory between steps.

    Args:
        max_steps: The most steps that this worker will run, if that is known.
    """

    def __init__(self, ctx: Context, memory: PeakMemory | None, max_steps: int = MEMORY_STEPS) -> None:
        self.ctx = ctx
        self.memory = memory
        self.steps_left = min(max_steps, MEMORY_STEPS)
        # A split model has its own settings, and in-process workers share the allocator with the user's program.
        self.tunes_allocator = not ctx.pattern.capabilities.splits_model and ctx.config.cluster != "inprocess"

    def begin(self) -> None:
        if self.memory is not None:
            self.memory.begin()

    def end(self, report: StepReport, may_be_last: bool) -> None:
        """Finish measuring a step. If the worker may not run another one, report the peak so far."""
        self.steps_left -= 1
        if self.memory is not None:
            self.memory.end()
            if may_be_last or self.steps_left == 0:
                report.memory = (self.memory.peak_bytes, self.memory.held_bytes)
        if self.steps_left == 0:
            self.memory = None
            if self.tunes_allocator:
                reuse_memory_between_steps(self.ctx.device.type, self.ctx.config.pattern)
