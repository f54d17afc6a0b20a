"""Helpers that run functions in daemon threads, so that a hung call cannot keep the process from exiting."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from typing import TypeVar

T = TypeVar("T")
R = TypeVar("R")


def in_background(work: Callable[[], T]) -> Future[T]:
    """Call ``work`` in a daemon thread."""
    future = Future[T]()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def in_parallel(work: Callable[[T], R], items: list[T], threads: int = 32) -> list[R]:
    """Map ``work`` over ``items`` in daemon threads. After an error, raise it once the running calls have ended."""
    if len(items) < 2:
        return [work(item) for item in items]
    futures = []
    running = set[Future[R]]()
    for item in items:
        if len(running) == threads:
            done, running = wait(running, return_when=FIRST_COMPLETED)
            if any(each.exception() for each in done):
                break
        futures.append(in_background(partial(work, item)))
        running.add(futures[-1])
    wait(running)
    return [each.result() for each in futures]
