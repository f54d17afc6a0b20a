"""Shows the progress of a run that was started from Python, and forwards its events to the caller's observer."""

from __future__ import annotations

import sys
import threading
from collections.abc import Mapping
from contextlib import nullcontext
from types import TracebackType
from typing import Any, Self

from rich.console import Console

from weft.errors import ConfigError
from weft.events import Event
from weft.plan import Plan
from weft.report.exporters import Observer, OnlyWarnings
from weft.report.notebook import cell_console, in_notebook
from weft.report.run_display import RunDisplay, is_terminal
from weft.report.safe_console import SafeConsole
from weft.utils.status import status_to

METHODS = ("on_plan", "on_event", "on_output", "on_idle")


class ApiObserver(Observer):
    """An observer that forwards to the live display and to the caller's observer.

    Without an ``observer``, the run's warnings are issued as Python warnings instead of being displayed.
    """

    def __init__(self, observer: Observer | None, quiet: bool) -> None:
        if isinstance(observer, type):
            raise ConfigError(
                f"observer is the class {observer.__name__}. Pass an instance instead: {observer.__name__}()."
            )
        self._warns = observer is None
        self._observer = OnlyWarnings() if observer is None else observer
        if not any(hasattr(self._observer, method) for method in METHODS):
            raise ConfigError(
                f"observer={observer!r} has none of the methods {', '.join(METHODS)}. Pass an instance of a subclass "
                "of weft.Observer."
            )
        console = progress_console(quiet)
        self._display = RunDisplay(console, in_notebook()) if console else None
        self._status = status_to(self._display.on_status) if self._display else nullcontext()

    def __enter__(self) -> Self:
        self._status.__enter__()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._status.__exit__(None, None, None)
        if self._display:
            self._display.leave(error)

    def on_plan(self, plan: Plan) -> None:
        self._pass_on("on_plan", plan)

    def on_event(self, event: Event) -> None:
        if event.kind == "warning" and self._warns:
            self._observer.on_event(event)
        else:
            self._pass_on("on_event", event)

    def on_output(self, member: int, text: str) -> None:
        self._pass_on("on_output", member, text)

    def on_idle(self) -> None:
        self._pass_on("on_idle")

    def show_result(self, result: Mapping[str, Any]) -> None:
        if self._display:
            self._display.show_result(result)

    def _pass_on(self, method: str, *arguments: Any) -> None:
        for listener in (self._display, self._observer):
            if hear := getattr(listener, method, None):
                hear(*arguments)


def progress_console(quiet: bool) -> Console | None:
    """Return a console for the notebook or terminal, or None if there is neither.

    Only the main thread gets one, because the displays of concurrent runs would overwrite each other.
    """
    if quiet or threading.current_thread() is not threading.main_thread():
        return None
    if in_notebook():
        return cell_console()
    return SafeConsole(stderr=True) if is_terminal(sys.stderr) else None
