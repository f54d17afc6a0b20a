"""Consumers of a run's events: the observer, and the exporters that write or serve its metrics."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Protocol, runtime_checkable

from weft.config import Config
from weft.errors import Interrupted
from weft.events import Event
from weft.plan import Plan
from weft.report.trackers import UPLOADED, check_trackers, trackers_of
from weft.report.trackers.upload_process import Uploads
from weft.storage.run_folder import SPANS, TRACE, RunFolder
from weft.utils.manual_pages import with_page
from weft.utils.safe_text import sanitize
from weft.utils.tracebacks import PACKAGE


@runtime_checkable
class Observer(Protocol):
    """Callbacks for the progress of a run.

    Subclass it and override the methods you need. They are called in the launcher, one at a time, and should return
    quickly. An exception in a callback ends the run.

    Example:
        >>> class PrintMetrics(weft.Observer):
        ...     def on_event(self, event):
        ...         if event.kind == "eval":
        ...             print(event.step, event.values)
        >>> weft.run("digits", observer=PrintMetrics())
    """

    def on_plan(self, plan: Plan) -> None:
        """Called once, before the workers start."""
        return None

    def on_event(self, event: Event) -> None:
        """Called for each event, in the order of events.jsonl. ``weft.events`` lists the kinds."""
        return None

    def on_output(self, member: int, text: str) -> None:
        """Called with text that process number ``member`` has printed. The text may start or end in mid-line."""
        return None

    def on_idle(self) -> None:
        """Called periodically, about ten times per second during training, even if no events arrive."""
        return None


class SilentObserver(Observer):
    """An Observer that shows nothing."""


class OnlyWarnings(SilentObserver):
    """The default observer of the Python API. It issues the run's warnings as Python warnings."""

    def on_event(self, event: Event) -> None:
        if event.kind == "warning":
            warnings.warn(sanitize(event.values["text"]), stacklevel=_caller_stacklevel())


def _caller_stacklevel() -> int:
    """Return the ``stacklevel`` that makes ``warnings.warn`` attribute a warning to the first caller outside Weft."""
    frame = sys._getframe(1)
    level = 1
    while frame.f_back is not None and Path(frame.f_code.co_filename).is_relative_to(PACKAGE):
        frame = frame.f_back
        level = level + 1
    return level


class Exporter(Protocol):
    """The interface of an object that writes or serves a run's events, for example to TensorBoard or Prometheus.

    Attributes:
        name: The name to use in warnings, usually the command-line flag that enables the exporter.
        choices: Entries to show in the run's plan, such as the address that the exporter listens on.
    """

    name: str
    choices: dict[str, str]

    def on_plan(self, plan: Plan) -> None: ...

    def on_event(self, event: Event) -> None: ...

    def close(self) -> None:
        """Called when the run has ended, whether or not it succeeded."""


class Observers:
    """An observer that forwards to the main observer and to the exporters.

    An exporter that raises is dropped with a warning, so it cannot end the run.
    """

    def __init__(self, main: Observer, exporters: list[Exporter]) -> None:
        self.main = main
        self.exporters = exporters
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
                text = f"{exporter.name} failed and was disabled: {type(error).__name__}: {error}. The run continues."
                self.main.on_event(Event(kind="warning", role="driver", values={"text": with_page(text, "trackers")}))


@contextmanager
def exported(config: Config, folder: RunFolder, main: Observer) -> Iterator[Observers]:
    """Yield an observer that forwards to ``main`` and to the exporters that ``config`` enables.

    The exporters are closed on exit. Raise ConfigError if one of them cannot be started.
    """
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

            exporters.append(TensorBoardWriter(folder, config))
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
    except (Interrupted, KeyboardInterrupt):  # after a second Ctrl-C, no worker sends a "stopped" event
        uploads.status = "stopped"
        raise
    finally:
        with closing(uploads):  # end the upload processes even if this exporter was dropped
            observers.close()
