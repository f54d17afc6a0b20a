"""Recognizes a failed allocation, and tells the launcher what a process needs its memory for.

A process announces each phase when it begins, because it cannot report anything after the kernel has killed it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Literal

from weft.machine.library_errors import classify

#: "state" covers building the model and stepping the optimizer, and "passes" the forward and backward passes.
Phase = Literal["data", "state", "passes", "validation"]

_send: ContextVar[Callable[[dict[str, Any]], None] | None] = ContextVar("memory_listener", default=None)


def describes_out_of_memory(text: str) -> bool:
    """Return True if ``text``, which has an exception's class and message, reports a failed allocation."""
    return classify(text) in ("gpu memory", "host memory")


def is_out_of_memory(error: BaseException) -> bool:
    return describes_out_of_memory(f"{type(error).__name__}: {error}")


@contextmanager
def phases_to(send: Callable[[dict[str, Any]], None]) -> Iterator[None]:
    """Pass this thread's announcements to ``send``, as messages for the launcher."""
    token = _send.set(send)
    try:
        yield
    finally:
        _send.reset(token)


def begin_phase(phase: Phase) -> None:
    send = _send.get()
    if send is not None:
        send({"memory_phase": phase})


@contextmanager
def in_phase(phase: Phase) -> Iterator[None]:
    """Announce ``phase``, and return to "passes" after the block unless it raises."""
    begin_phase(phase)
    yield
    begin_phase("passes")
