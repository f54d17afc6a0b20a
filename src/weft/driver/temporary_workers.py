"""Runs short jobs, such as the preflight step or a benchmark, in temporary worker processes."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Sequence
from typing import Any

from weft import errors
from weft.clusters.base import Exited, LinkSpec, MemberSpec, Message, Output, Session, StopRequested, WorkerCall
from weft.errors import DeadlineExceeded, Interrupted, MemberFailed, TaskError
from weft.report.exporters import Observer
from weft.resilience.failure_policy import Failure, root_cause
from weft.utils.tracebacks import for_user

GRACE_S = 1.0  # how long to wait for the root cause after secondary failures
SILENCE_S = 30.0  # added to the timeout, which already bounds every wait inside a worker


def call(
    session: Session,
    observer: Observer,
    entry: str,
    payload: dict[str, Any],
    doing: str = "in its first step",
    who: str = "preflight",
) -> dict[str, Any]:
    """Run ``entry`` in one temporary worker and return its reply. Raise an error if the worker fails."""
    ask = WorkerCall(session, lambda output: observer.on_output(output.member, output.text))
    ended = ask(entry, payload)
    where = failure_of(ended, who).where
    if ended.error is not None:
        error = errors.from_wire(ended.error | {"message": f"On {ended.host}: " * bool(where) + ended.error["message"]})
        if not hasattr(errors, ended.error["kind"]):
            raise TaskError(f"The task failed{where} {doing}:\n{for_user(ended.error['traceback']).rstrip()}")
        raise error
    if ended.failed:
        failure = failure_of(ended, who)
        raise MemberFailed(f"The {who} process exited unexpectedly: {failure.cause}", cause=failure.cause)
    return ask.reply


def call_all(
    session: Session,
    observer: Observer,
    entry: str,
    payload: dict[str, Any],
    links: Sequence[LinkSpec],
    on_message: Callable[[dict[str, Any]], None],
    doing: str = "while measuring the link",
    silence_s: float = SILENCE_S,
) -> None:
    """Run ``entry`` in one temporary worker per rank of the first link, and pass their messages to ``on_message``.

    Raises MemberFailed for the worker that caused a failure, and DeadlineExceeded if all workers are silent for
    ``silence_s`` longer than the link's timeout.
    """
    world, deadline_s = links[0].world, links[0].deadline_s
    session.start([MemberSpec(m, "worker", entry, payload) for m in range(world)], links)
    alive, failures, killed = set(range(world)), list[Failure](), False
    heard = first_failure = time.monotonic()
    while alive:
        for event in session.poll(0.1):
            if isinstance(event, Message):
                heard = time.monotonic()
                on_message(event.data)
            elif isinstance(event, Output):
                observer.on_output(event.member, event.text)
            elif isinstance(event, StopRequested):
                raise Interrupted(
                    f"Stopped before training started (by a signal to rank {event.rank}). Nothing was lost."
                )
            elif isinstance(event, Exited):
                alive.discard(event.member)
                if event.failed and not killed:
                    first_failure = first_failure if failures else time.monotonic()
                    failures.append(failure_of(event, "worker"))
        now = time.monotonic()
        known = failures and (not root_cause(failures).is_secondary or now - first_failure > GRACE_S)
        if alive and not killed and (known or now - heard > deadline_s + silence_s):
            session.kill()
            killed = True
    if failures:
        failure = root_cause(failures)
        raise MemberFailed(
            f"Worker {failure.member}{failure.where} failed {doing}: {failure.cause}",
            member=failure.member,
            cause=failure.cause,
            traceback=for_user(failure.traceback),
        )
    if killed:
        raise DeadlineExceeded(f"The workers did not respond for {deadline_s + silence_s:g} s {doing}.")


def failure_of(event: Exited, role: str) -> Failure:
    error = event.error or {}
    name = signal.Signals(event.signal).name if event.signal else ""
    return Failure(
        event.member,
        role,
        event.code,
        event.signal,
        name,
        error.get("kind", ""),
        error.get("message", ""),
        error.get("traceback", ""),
        tuple(error.get("ranks", ())),
        host=event.host,
        lost=event.lost,
    )
