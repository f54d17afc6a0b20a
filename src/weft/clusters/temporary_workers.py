"""Runs short jobs, such as the preflight step or a benchmark, in temporary worker processes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from weft import errors
from weft.clusters.base import LinkSpec, MemberSpec, Message, Output, Session
from weft.clusters.process_monitor import ProcessMonitor
from weft.errors import DeadlineExceeded, MemberFailed, TaskError, WeftError
from weft.resilience.failure_policy import Failure
from weft.utils.status import show_status
from weft.utils.tracebacks import for_user, frames_of_task, without_own_frames

SILENCE_S = 30.0  # added to the timeout, which already bounds every wait inside a worker


class OutputReceiver(Protocol):
    def on_output(self, member: int, text: str) -> None: ...


def _handler(observer: OutputReceiver, on_message: Callable[[dict[str, Any]], None]) -> Callable[[object], None]:
    def handle(event: object) -> None:
        if isinstance(event, Message) and event.data.keys() == {"status"}:
            show_status(event.data["status"])
        elif isinstance(event, Message):
            on_message(event.data)
        elif isinstance(event, Output):
            observer.on_output(event.member, event.text)

    return handle


def call(
    session: Session,
    observer: OutputReceiver,
    entry: str,
    payload: dict[str, Any],
    doing: str = "in the checks before training",
    who: str = "preflight",
    on_message: Callable[[dict[str, Any]], None] | None = None,
) -> dict[str, Any]:
    """Run ``entry`` in one temporary worker and return its merged messages. Raise an error if the worker fails.

    There is no timeout, because a model may be slow and the user can interrupt the wait.

    Args:
        entry: The function to run, as ``module:name``.
        payload: The input that ``entry`` finds in ``handle.spec.payload``.
        doing: The activity, as a phrase for error messages.
        who: The process's name in error messages.
        on_message: Receives each message as it arrives.
    """
    reply: dict[str, Any] = {}

    def receive(message: dict[str, Any]) -> None:
        reply.update(message)
        if on_message is not None:
            on_message(message)

    monitor = ProcessMonitor(session, [MemberSpec(-1, "preflight", entry, payload)], _handler(observer, receive))
    if monitor.run() is None:
        return reply
    (failure,) = monitor.record.failures
    error = _error_of(failure, monitor.exits[-1].error, doing, who)
    error.failure = failure
    raise error


def _error_of(failure: Failure, raised: dict[str, Any] | None, doing: str, who: str) -> WeftError:
    if raised is None or failure.is_device_fault:
        return MemberFailed(
            f"The {who} process{failure.where} exited unexpectedly: {failure.cause}",
            cause=failure.cause,
            signal=failure.signal,
            traceback=for_user(failure.traceback),
        )
    kind = raised.get("public_kind", failure.kind)
    is_foreign = not hasattr(errors, kind)
    if is_foreign and failure.is_out_of_memory:  # a library's frames would explain nothing
        text = f"The task does not fit in memory{failure.where} {doing}. {failure.cause}"
        return TaskError(f"{text}\n{frames_of_task(failure.traceback)}".rstrip())
    if is_foreign and failure.is_setup_error:
        return TaskError(f"The setup of the GPU{failure.where} failed {doing}. {failure.cause}")
    if is_foreign:
        return TaskError(f"The task failed{failure.where} {doing}:\n{without_own_frames(failure.traceback).rstrip()}")
    if failure.where:
        raised["message"] = f"On {failure.host}: {failure.message}"
    return errors.from_wire(raised | {"kind": kind})


def call_all(
    session: Session,
    observer: OutputReceiver,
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

    Args:
        entry: The function to run, as ``module:name``.
        payload: The input that ``entry`` finds in ``handle.spec.payload``.
        doing: The activity, as a phrase for error messages.
    """
    members = [MemberSpec(rank, "worker", entry, payload) for rank in range(links[0].world)]
    silence_s += links[0].deadline_s
    monitor = ProcessMonitor(session, members, _handler(observer, on_message), silence_s=silence_s)
    failure = monitor.run(links)
    if failure is not None:
        error = MemberFailed(
            f"Worker {failure.member}{failure.where} failed {doing}: {failure.cause}",
            member=failure.member,
            cause=failure.cause,
            signal=failure.signal,
            traceback=for_user(failure.traceback),
        )
        error.failure = failure
        raise error
    if monitor.timed_out:
        raise DeadlineExceeded(f"The workers did not respond for {silence_s:g} s {doing}.")
