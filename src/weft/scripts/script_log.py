"""Writes the run folder of a script from its workers' messages.

This runs in `weft launch`. Under another launcher it runs in worker 0, and receives only that worker's messages.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
from pathlib import Path
from typing import Any

import msgspec

from weft.config import Config
from weft.errors import Interrupted, RunFolderError
from weft.events import Event, EventLog, read_recent_events
from weft.job.result import RunResult
from weft.machine.resource_limits import usable_cores
from weft.plan import Plan
from weft.report.bottleneck import RunSetup, diagnose
from weft.report.exporters import Observer, SilentObserver, exported
from weft.report.run_log import RunLog
from weft.report.totals import RunTotals
from weft.report.trackers.settings import given_options
from weft.scripts.request import SUPPORTED_OPTIONS
from weft.scripts.spec import say
from weft.storage.migrations import Traits, notices
from weft.storage.run_folder import ORIGIN, PLAN, RESULT, RunFolder
from weft.utils.manual_pages import with_page
from weft.utils.redaction import Redaction
from weft.utils.run_origin import Origin
from weft.utils.run_record import CodeVersion, RunRecord

KEPT_CHECKSUMS = 1000
DIVERGED = (
    "The workers' parameters differ, although DistributedDataParallel should keep them equal. Look for a backward "
    "pass that bypasses the wrapper, a last backward pass inside no_sync(), or an update that depends on the rank."
)
NOT_MEASURED = "unknown, because Weft cannot separate the time of NCCL, or of DDP's own all-reduce, from compute."


class Begin(msgspec.Struct, frozen=True, kw_only=True):
    """Worker 0's message that training is about to begin.

    Attributes:
        folder: The run folder, which the script may have chosen.
        trackers: The trackers' environment variables, which the script may have set.
        start: Where the script begins: "over" at step 0, at a "checkpoint" that it will name, or "unknown".
        from_step: The step at which an unmodified script resumes under ``--recover``.
    """

    folder: str
    config: Config
    plan: Plan
    trackers: dict[str, str]
    start: str
    from_step: int | None = None


class ScriptLog(RunLog):
    """The log of a script's run. Events are held back until the script begins to train.

    Attributes:
        begin: The latest ``Begin`` message, if any.
        result: The result, after ``close`` without an error.
    """

    def __init__(self, folder: RunFolder, observer: Observer, code: CodeVersion | None = None) -> None:
        super().__init__(folder, observer, RunTotals(0))
        self.begin: Begin | None = None
        self.result: RunResult | None = None
        self._main = observer
        self._exporters = contextlib.ExitStack()
        self._early: list[Event] | None = []
        self._code = code or CodeVersion()
        self._offset = 0
        self._checksums: dict[tuple[int, int], float] = {}
        self._started_s = time.monotonic()

    @property
    def logged(self) -> dict[str, float]:
        """The latest value of each metric."""
        return self.totals.script_metrics

    def on_message(self, message: dict[str, Any]) -> None:
        if "begin" in message:
            self._begin(msgspec.convert(message["begin"], Begin, strict=False))
        elif "event" in message:
            self.on_event(msgspec.convert(message["event"], Event))
        elif "checksum" in message:
            self._compare(*message["checksum"])

    def _compare(self, optimizer: int, step: int, checksum: float) -> None:
        """Warn once if two workers report different checksums of their parameters."""
        first = self._checksums.setdefault((optimizer, step), checksum)
        if len(self._checksums) > KEPT_CHECKSUMS:
            del self._checksums[next(iter(self._checksums))]
        if not math.isclose(first, checksum, rel_tol=1e-6):
            self.emit("warning", text=with_page(DIVERGED, "troubleshooting"), once=True)

    def hold_back(self) -> None:
        """Hold back events until the next ``Begin``, because the script is restarted."""
        self._early = []
        self._checksums.clear()

    def _begin(self, begin: Begin) -> None:
        if self.begin is None or begin.folder != self.begin.folder:
            self._open(begin)
        folder = self.folder
        is_again = RunFolder.holds_run(self.folder.path)
        upgrades = folder.config().upgrades if is_again else []
        early = self._early or []
        self._early = None
        self.begin = begin
        folder.began = True
        (folder.path / RESULT).unlink(missing_ok=True)
        folder.write_config(begin.config)
        folder.write(PLAN, begin.plan)
        record = RunRecord(task_options=Redaction(given_options(begin.config)).settings, code=self._code)
        folder.write(ORIGIN, Origin(record=record))
        self.observer.on_plan(begin.plan)
        # Without --recover, Weft cannot tell where an unmodified script resumes, so its steps continue the count.
        ticks = (e.step for e in read_recent_events(folder.events) if e.kind in ("ticks", "totals"))
        reached = max(ticks, default=0) if begin.start == "unknown" else 0
        self._offset = self.totals.step = reached if begin.from_step is None else begin.from_step
        self.emit("plan", text=f"{begin.plan.task} x {begin.plan.pattern}", is_attached=begin.start != "unknown")
        if is_again and begin.start != "checkpoint":
            reason = "the script had saved nothing" if begin.start == "over" else "the script was started again"
            lost_steps = max(0, reached - self._offset)
            self.emit("restarted", attempt=1, from_step=self._offset, lost_steps=lost_steps, reason=reason)
        for text in notices(msgspec.structs.replace(begin.config, upgrades=upgrades), Traits()).values():
            self.emit("warning", text=with_page(text, "compatibility"))
        for event in early:
            self.on_event(msgspec.structs.replace(event, time=time.time()))

    def _open(self, begin: Begin) -> None:
        self._exporters.close()
        if Path(begin.folder) != self.folder.path:
            self.__exit__()
            self.folder = RunFolder(Path(begin.folder))
            self._events = EventLog(self.folder.events)
            self.folder.logs.mkdir(exist_ok=True)
        os.environ.update(begin.trackers)
        self.observer = self._exporters.enter_context(exported(begin.config, self.folder, self._main))

    def on_event(self, event: Event) -> None:
        if self._early is not None:
            self._write_output(everything=event.kind == "failed")  # the error message quotes it
            self._early.append(event)
            return
        if self._offset and event.role == "worker" and event.kind != "failed":
            steps = {name: event.values[name] + self._offset for name in ("first", "last") if event.kind == "ticks"}
            event = msgspec.structs.replace(event, step=event.step + self._offset, values=event.values | steps)
        super().on_event(event)

    def close(self, error: BaseException | None) -> None:
        """Record how the run has ended."""
        with self, self._exporters:
            early = self._early or []
            self._early = None
            if self.begin is None:
                for event in filter(lambda event: event.kind == "warning", early):
                    self.observer.on_event(event)
                return
            for event in early:  # a restarted script may have had nothing left to train
                if event.kind in ("warning", "verified", "log"):
                    self.on_event(event)
            if error is None:
                self.result = self._result(self.begin)
                with contextlib.suppress(RunFolderError):  # the log has warned of the disk
                    self.folder.write(RESULT, self.result.as_json())
                self.emit("finished", seconds=self.result.seconds, metrics=self.logged)
            elif isinstance(error, KeyboardInterrupt | Interrupted):
                self.emit("stopped", reason="asked to")
            elif not self.totals.failures:
                values = {"cause": f"{type(error).__name__}: {error}", "traceback": ""}
                self.on_event(Event(kind="failed", member=0, step=self.totals.step, values=values))

    def _result(self, begin: Begin) -> RunResult:
        config = begin.config
        totals = self.totals
        bottleneck = ""
        if not measures_communication(begin.plan):
            bottleneck = NOT_MEASURED
        elif len(totals.spent) == config.workers and (transport := begin.plan.choices["link"]):
            setting = RunSetup(
                transport=transport,
                cores=max(1, int(usable_cores())),
                threads=config.threads,
                uses_gpus=any(member.device.startswith("cuda") for member in begin.plan.members),
                pattern=config.pattern,
                patterns=SUPPORTED_OPTIONS,
                is_script=True,
            )
            bottleneck = diagnose(totals.workers, setting).text
        return RunResult(
            loss=self.logged.get("loss", math.nan),
            train_loss=math.nan,
            metrics={name: value for name, value in self.logged.items() if name not in RunResult.__dataclass_fields__},
            steps=totals.step,
            seconds=time.monotonic() - self._started_s,
            examples_per_s=totals.speed.examples_per_s,
            bytes_sent=int(totals.total.bytes_sent),
            world=config.workers,
            run_dir=str(self.folder.path),
            bottleneck=bottleneck,
            verified=totals.findings.as_json() if totals.findings.rows() else {},
        )


def measures_communication(plan: Plan) -> bool:
    """Return False if the workers communicate in the background of a GPU, or without Weft."""
    return len(plan.members) == 1 or plan.choices["link"] not in ("", "nccl")


class Warnings(SilentObserver):
    def on_event(self, event: Event) -> None:
        if event.kind == "warning":
            say(f"warning: {event.values['text']}")
        elif event.kind == "tracker":
            say(event.values["text"])
