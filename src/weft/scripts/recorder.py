"""Records a script's run. Worker 0 writes the config, plan and events, and forwards metrics to the trackers."""

from __future__ import annotations

import contextlib
import math
import os
import time
from typing import Any

import msgspec

from weft.config import PLAN, Config, RunFolder
from weft.errors import RunFolderError
from weft.events import Event, EventLog
from weft.machine.resource_usage import Usage
from weft.patterns import registry
from weft.patterns.context import StepReport
from weft.patterns.facts import Facts
from weft.plan import MemberPlan, Plan
from weft.report.exporters import Observer, Silent, exported
from weft.resilience import checkpoint
from weft.runtime.reporter import SUMS, TICK_S, USAGE_S
from weft.scripts.request import say


class Warnings(Silent):
    def on_event(self, event: Event) -> None:
        if event.kind == "warning":
            say(f"warning: {event.values['text']}")
        elif event.kind == "tracker":
            say(event.values["text"])


class Recorder:
    """Writes the config, plan and events of a script's run to the run folder.

    Args:
        writes: Whether this process writes anything. This is True only on worker 0.
        locks: Whether to lock the run folder. This is False if the launcher already holds the lock.
    """

    def __init__(self, folder: RunFolder, config: Config, writes: bool, locks: bool) -> None:
        self.folder, self.config, self.writes = folder, config, writes
        self.step = 0
        self.logged: dict[str, float] = {}  # the latest value of each metric
        #: True if the folder has checkpoints that the script has not loaded.
        self.holds_earlier = writes and bool(checkpoint.list_checkpoints(folder.checkpoints))
        self._at_end = contextlib.ExitStack()
        self._observer: Observer = Silent()
        self._events: EventLog | None = None
        self._early: list[Event] = []  # events buffered until training starts
        self._plan: Plan | None = None
        self._reports: list[StepReport] = []
        self._warned: set[str] = set()
        self._usage = Usage()
        self._begun = self._ticked = self._sampled = time.monotonic()
        if writes:
            if locks:
                self._at_end.enter_context(folder.locked())
                self._at_end.callback(folder.remove_if_unused)
            self._observer = self._at_end.enter_context(exported(config, folder, Warnings()))

    def prepared(self, facts: Facts, batch: int, transport: str, sums: bool, quiet: bool) -> None:
        """Build and announce the plan. ``batch`` is the global batch size, or 0 if it is unknown."""
        if not self.writes or self._plan is not None:
            return
        self.config = config = msgspec.structs.replace(self.config, batch=batch)
        self._plan = plan_of(config, facts, transport)
        if config.workers > 1 and not quiet:
            options = "".join(f" {name}={value}" for name, value in changed_options(config).items())
            shared = f"each batch of {batch}" if batch else "each batch"
            say(
                f"{config.pattern}{options}: {config.workers} workers split {shared} and communicate over "
                f"{transport}. The loss is treated as a {'sum' if sums else 'mean'} over examples."
            )
        if not quiet:
            say(f"run folder {os.path.relpath(self.folder.path)}")
        if not self.holds_earlier:
            self.begin()

    def begin(self) -> None:
        """Start recording: write the config, the plan and any buffered events to the run folder."""
        self.holds_earlier = False
        if self._plan is None or self._events is not None:
            return
        folder = self.folder
        again = RunFolder.holds_run(folder.path) and not checkpoint.list_checkpoints(folder.checkpoints)
        folder.began = True
        folder.write_config(self.config)
        folder.write(PLAN, self._plan)
        self._events = self._at_end.enter_context(contextlib.closing(EventLog(folder.events)))
        self._observer.on_plan(self._plan)
        self.tell("plan", text=f"{self._plan.task} x {self._plan.pattern}")
        if again:
            self.tell("restarted", attempt=1, from_step=0, lost_steps=0, reason="the script had saved nothing")
        self.tell("started", pid=os.getpid())
        while self._early:
            self._write(self._early.pop(0))

    def check_may_train(self) -> None:
        if self.holds_earlier:
            raise RunFolderError(
                f"{str(self.folder.path)!r} holds checkpoints of an earlier run, but the script started training "
                "without loading one. Call run.load() before the loop to resume that run, or choose another "
                "--run-dir."
            )

    def tell(self, kind: str, /, **values: Any) -> None:
        if self.writes:
            self._write(Event(kind=kind, member=0, step=self.step, values=values))

    def _write(self, event: Event) -> None:
        if self._events is None:
            self._early.append(event)
            return
        try:
            self._events.write(event)
        except OSError as error:
            self.warn(
                f"Cannot write to {str(self.folder.path)!r}: {error.strerror}. Training continues, but parts of the "
                "run's history will be missing."
            )
        self._observer.on_event(event)

    def warn(self, text: str, about: str = "") -> None:
        """Log a warning unless it was logged before. Warnings with the same nonempty ``about`` count as duplicates."""
        if (about or text) not in self._warned:
            self._warned.add(about or text)
            self.tell("warning", text=text)

    def log(self, values: dict[str, float]) -> None:
        self.logged |= values
        self.tell("log", **values)

    def add(self, step: int, report: StepReport) -> None:
        self.step = step
        self._reports.append(report)
        if step == 1 or time.monotonic() - self._ticked >= TICK_S:
            self.flush()

    def flush(self) -> None:
        reports, self._reports, self._ticked = self._reports, [], time.monotonic()
        if reports and self.writes:
            sums = {name: float(sum(getattr(each, name) for each in reports)) for name in SUMS}
            self.tell("ticks", first=self.step - len(reports) + 1, last=self.step, **sums)
            if self._ticked - self._sampled >= USAGE_S:
                self._sampled = self._ticked
                self.tell("usage", **self._usage.sample())

    def close(self, error: BaseException | None) -> None:
        self.flush()
        if error is None:
            self.tell("finished", seconds=time.monotonic() - self._begun, metrics=self.logged)
        elif isinstance(error, KeyboardInterrupt):
            self.tell("stopped", reason="asked to")
        else:
            self.tell("failed", cause=f"{type(error).__name__}: {error}", traceback="")
        self.writes = False
        self._at_end.close()


def changed_options(config: Config) -> dict[str, Any]:
    asked, plain = registry.build(config.pattern, config.pattern_options), registry.build(config.pattern, {})
    return {name: value for name, value in vars(asked).items() if value != getattr(plain, name)}


def plan_of(config: Config, facts: Facts, transport: str) -> Plan:
    """Build the plan of a script's run. The step count is 0, because only the script knows how long it trains."""
    pattern = registry.build(config.pattern, config.pattern_options)
    does, examples = pattern.roles(config.workers)[0].does, config.batch // config.workers
    return Plan(
        task=config.task.name,
        pattern=config.pattern,
        tier=pattern.tier,
        answers=pattern.answers,
        cluster=config.cluster,
        steps=0,
        epochs=None,
        batch=config.batch,
        num_parameters=sum(math.prod(p.shape) for p in facts.params),
        num_trainable=sum(math.prod(p.shape) for p in facts.params if p.trainable),
        train_examples=None,
        test_examples=0,
        dtype=facts.params[0].dtype,
        members=[
            MemberPlan(
                role="worker", member=rank, device=facts.device, does=does, examples_per_step=examples, memory={}
            )
            for rank in range(config.workers)
        ],
        links=[],
        checkpoints=f"when the script calls run.save(), the last {config.keep} are kept",
        choices={"link": transport},
        notes=["Times and bytes are measured on worker 0."] * (config.workers > 1),
        config={k: v for k, v in msgspec.to_builtins(config).items() if k != "task"},
    )
