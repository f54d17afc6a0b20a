"""Measurement of a worker's peak memory during its first steps."""

from __future__ import annotations

from weft.engine.context import Context, StepReport
from weft.machine.allocator import reuse_memory_between_steps
from weft.machine.resource_usage import PeakMemory

MEMORY_STEPS = 3  # steps over which peak memory is measured; optimizer state exists only from the second


class MemoryMeter:
    """Reports the peak memory of the first steps, and then lets the allocator keep freed memory between steps."""

    def __init__(self, ctx: Context, memory: PeakMemory | None, completed_steps: int) -> None:
        self.ctx = ctx
        self.memory = memory
        self.last_step = min(ctx.total_steps, completed_steps + MEMORY_STEPS)
        # A split model has its own settings, and in-process workers share the allocator with the user's program.
        self.tunes_allocator = not ctx.pattern.capabilities.splits_model and ctx.config.cluster != "inprocess"

    def begin(self) -> None:
        if self.memory is not None:
            self.memory.begin()

    def end(self, report: StepReport, step: int, is_last: bool) -> None:
        """Finish measuring ``step``. ``is_last`` means that the run ends or stops after it."""
        if self.memory is not None:
            self.memory.end()
            if is_last or step == self.last_step:
                report.memory = (self.memory.peak_bytes, self.memory.held_bytes)
                self.memory = None
        if step == self.last_step and self.tunes_allocator:
            reuse_memory_between_steps(self.ctx.device.type, self.ctx.config.pattern)
