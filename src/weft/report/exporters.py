"""Who listens to a run: the one that shows it to the user, and exporters that write or serve what it tells."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Protocol, runtime_checkable

from weft.config import SPANS, TENSORBOARD, TRACE, Config, RunFolder
from weft.errors import Interrupted
from weft.events import Event
from weft.plan import Plan
from weft.report.trackers import UPLOADED, check_trackers, trackers_of
from weft.report.trackers.upload_process import Uploads
from weft.utils.safe_text import sanitize
from weft.utils.tracebacks import PACKAGE


@runtime_checkable
class Observer(Protocol):
    """Hears what a run does. Derive from it, override what you need, and pass an instance: ``weft.run(..., observer=Mine())``.

    Its methods are called in the launcher, one at a time, and should return quickly. An exception in one ends the run.
    """

    def on_plan(self, plan: Plan) -> None:
        """Called once, before the workers start."""
        return None

    def on_event(self, event: Event) -> None:
        """Called for each event, in the order of events.jsonl. ``weft.events`` lists the kinds."""
        return None

    def on_output(self, member: int, text: str) -> None:
        """Called with what a process has printed, which need not be whole lines."""
        return None

    def on_idle(self) -> None:
        """Called while no event comes."""
        return None


class Silent(Observer):
    """An Observer that shows nothing."""


class OnlyWarnings(Silent):
    """For a Python program that asked for no view of the run: it hears of what may be wrong, by Python's own warnings."""

    def on_event(self, event: Event) -> None:
        if event.kind == "warning":
            warnings.warn(sanitize(event.values["text"]), stacklevel=_to_the_caller())


def _to_the_caller() -> int:
    """How far above ``on_event`` the program's own line stands, as ``warnings.warn`` counts."""
    frame, level = sys._getframe(1), 1
    while frame.f_back is not None and Path(frame.f_code.co_filename).is_relative_to(PACKAGE):
        frame, level = frame.f_back, level + 1
    return level


class Exporter(Protocol):
    """``name`` is its flag. ``choices``: what the plan should say of it (an address that was free)."""

    name: str
    choices: dict[str, str]

    def on_plan(self, plan: Plan) -> None: ...

    def on_event(self, event: Event) -> None: ...

    def close(self) -> None:
        """The run has ended, well or not."""


class Observers:
    """One observer and any number of exporters as one. An exporter that fails is warned of and left out: no run ends
    because a view of it did."""

    def __init__(self, main: Observer, exporters: list[Exporter]) -> None:
        self.main, self.exporters = main, exporters
        self.choices = {name: text for each in exporters for name, text in each.choices.items()}

    def on_plan(self, plan: Plan) -> None:
        self.main.on_plan(plan)
        self._each(lambda exporter: exporter.on_plan(plan))

    def on_event(self, event: Event) -> None:
        self.main.on_event(event)
        self._each(lambda exporter: exporter.on_event(event))

    def on_output(self, member: int, text: str) -> None:
        self.main.on_output(member, text)

    def on_idle(self) -> None:
        self.main.on_idle()

    def close(self) -> None:
        self._each(lambda exporter: exporter.close())
        self.exporters = []

    def _each(self, act: Callable[[Exporter], None]) -> None:
        for exporter in list(self.exporters):
            try:
                act(exporter)
            except Exception as error:
                self.exporters.remove(exporter)
                text = f"{exporter.name} gave up: {type(error).__name__}: {error}. The run itself goes on."
                self.main.on_event(Event(kind="warning", role="driver", values={"text": text}))


@contextmanager
def exported(config: Config, folder: RunFolder, main: Observer) -> Iterator[Observers]:
    """``main`` and what the run's config asks for besides. Raises ConfigError for what cannot be had, before any work."""
    check_trackers(config)
    trackers = trackers_of(config)
    uploads = Uploads([name for name in trackers if name in UPLOADED], folder, main.on_event)
    exporters: list[Exporter] = []
    try:
        if config.metrics_port >= 0:
            from weft.report.prometheus import MetricsServer

            exporters.append(MetricsServer(config.metrics_port))
        if "tensorboard" in trackers:
            from weft.report.trackers.tensorboard import TensorBoardWriter

            exporters.append(TensorBoardWriter(folder.path / TENSORBOARD, config))
        if config.trace:
            from weft.report.trace import TraceWriter

            exporters.append(TraceWriter(folder.path / SPANS, folder.path / TRACE, folder.events))
        observers = Observers(main, [*exporters, uploads])
    except BaseException:
        for exporter in exporters:
            exporter.close()
        raise
    try:
        yield observers
    except (Interrupted, KeyboardInterrupt):  # after a second Ctrl-C no worker says that it has stopped
        uploads.status = "stopped"
        raise
    finally:
        with closing(uploads):  # its processes end also if it was left out
            observers.close()
