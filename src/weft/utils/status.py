"""Messages about what a run is doing before it trains. They are only displayed, and never reach a user's observer."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from weft.utils.start_timeline import mark_start

_listener: ContextVar[Callable[[str], None] | None] = ContextVar("status_listener", default=None)


def report_status(text: str) -> None:
    """Announce a phase, such as "Loading the data", to the user and to the timeline of the start."""
    mark_start(text[0].lower() + text[1:])
    show_status(text)


def show_status(text: str) -> None:
    """Display ``text`` if this thread has a listener."""
    listener = _listener.get()
    if listener is not None:
        listener(text)


@contextmanager
def status_to(listener: Callable[[str], None]) -> Iterator[None]:
    """Send this thread's status messages to ``listener``."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)
