"""What training may do that rules out a switch of ``--pattern auto``, apart from changing attributes.

The preflight of another layout starts from a new task, so it does not see a write to a parameter that began later. That
layout may then reject the write, or apply it another number of times.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, cast

from weft.comm.link import all_gather_object
from weft.engine.context import Objection
from weft.engine.model.parameter_writes import WriteWatcher
from weft.engine.optimizers.epoch_schedule import EpochSchedule, scheduler_of
from weft.engine.optimizers.optimizer_state import options_of
from weft.engine.side_effects import undoing_side_effects
from weft.engine.state.saved_attributes import SavedAttributes
from weft.engine.state.schedule_replay import REMEDY
from weft.engine.state.schedule_trial import Point, copy_of, runs_users_code
from weft.engine.state.schedule_watcher import ScheduleWatcher
from weft.engine.state.task_hooks import TaskHooks
from weft.engine.state.unrestored_state import objection_to_switch
from weft.engine.step.exchange import WorkerModel
from weft.engine.step.forward_backward import ForwardBackward


class SwitchRisks:
    """Watches one worker's loss and schedule. Create it just before the task builds its scheduler."""

    def __init__(self, worker: WorkerModel) -> None:
        ctx = worker.ctx
        self.worker = worker
        self.ctx = ctx
        self._may_switch = ctx.config.auto is not None and ctx.config.restarts != 0
        self._start = Point({}, copy_of(options_of(worker.optimizer)), dict(vars(ctx.task)))
        self._schedule: ScheduleWatcher | None = None
        self._params = dict(worker.model.named_parameters()) if self._may_switch else {}
        self._why_written = ""

    def watch_schedule(self, schedule: Any) -> Callable[[], None]:
        """Return the function that advances ``schedule``, which may be None, after an update."""
        if schedule is None:
            return lambda: None
        if self._may_switch and runs_users_code(schedule):
            self._schedule = ScheduleWatcher(self.ctx, self.worker.optimizer, schedule, self._start)
            if not isinstance(schedule, EpochSchedule):
                return self._schedule.step
            schedule.step_scheduler = self._schedule.step
        return cast(Callable[[], None], schedule.step)

    def watching_writes(self, passes: ForwardBackward) -> AbstractContextManager[None]:
        """Return the context for the passes of a step, which notes a write to a parameter."""
        return self._noting_writes(passes) if self._may_switch and not self._why_written else nullcontext()

    @contextmanager
    def _noting_writes(self, passes: ForwardBackward) -> Iterator[None]:
        watcher = WriteWatcher()
        watcher.begin(self._params)
        try:
            yield
        finally:
            writes = watcher.end()
        if names := [*(write.name for write in writes), *passes.written_parameters]:
            self._why_written = (
                f"{type(self.ctx.task).__name__}.loss has written to parameter {names[0]!r}, which another plan "
                "may apply differently or reject. Move the write to the task's after_update(model)."
            )
            # The launcher remembers this for the workers that replace these after a failure.
            self.ctx.emit("switching", refusal=self._why_written, why_same_layout="", is_unasked=True)

    def objection(self, hooks: TaskHooks, attributes: SavedAttributes) -> Objection:
        """Return what rules out a switch on any worker. All ranks must call this together."""
        reasons = all_gather_object(self.worker.link, self._why_written or self._why_schedule_lost())
        if reason := next(filter(None, reasons), ""):
            return Objection(to_restart=reason)
        return objection_to_switch(self.worker, hooks, attributes)

    def _why_schedule_lost(self) -> str:
        watcher = self._schedule
        if watcher is None:
            return ""
        task = self.ctx.task
        kind = self.ctx.facts.task.schedule_state
        name = f"the {type(scheduler_of(watcher.schedule)).__name__} of {type(task).__name__}.schedule"
        if kind not in ("hidden", "unrepeatable", "untested"):  # a trial might advance those for good
            kind = "untested"
            with suppress(Exception), undoing_side_effects(task, self.worker.model):
                kind = "saved" if watcher.would_continue() else "hidden"
        return {
            "saved": "",
            "hidden": f"{name} has state that its state_dict() does not restore, as in a closure or a global "
            f"variable. {REMEDY}",
            "unrepeatable": f"{name} gives other rates each time, so a restart may not continue it. Compute them from "
            "the step, or from attributes of the scheduler.",
            "untested": f"{name} fails or changes a file without training, so a restart cannot be tested with it. "
            "Compute its rates from the step alone.",
        }[kind]
