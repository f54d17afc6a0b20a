"""The client side of `weft join`: request a place in a run, start a local worker, and forward its events."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import platform
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import msgspec

from weft.clusters import PRELOAD, pick_cluster
from weft.clusters.base import Exited, MemberSpec, Message, Output, Session
from weft.clusters.interrupts import Interrupts
from weft.clusters.message_pipe import Closed, Pipe
from weft.clusters.process_monitor import STOP_S, Polled, ProcessMonitor, Stopping, failure_of
from weft.comm.tcp import dial, keep_alive
from weft.comm.tls import secured
from weft.config import Config
from weft.driver.supervision.join_listener import (
    JoinListener,
    JoinRequest,
    Redirect,
    Refusal,
    address_text,
    reply_and_close,
)
from weft.driver.supervision.join_server import MEMBER_BYTES, Admission, EndNotice, Reservation
from weft.errors import CommError, ConfigError, Incompatible, Interrupted, MemberFailed, from_wire, reject_urls
from weft.job.references import make_task_ref
from weft.job.validation import join_address
from weft.report.lines import LineBuffer
from weft.utils.shell_commands import join_command
from weft.version import __version__

if TYPE_CHECKING:
    from weft.task import Task

CONNECT_S = 10.0
RETRY_S = 0.5
VERDICT_S = 10.0  # how long to wait for the run's status after the worker loses its peers


@dataclass(frozen=True)
class Stay:
    """The result of ``weft.join``.

    Attributes:
        member: The number that the run assigned to this worker.
        run: The name of the run.
        ended: True if the worker stayed until the run ended, and False if the user made it leave early.
    """

    member: int
    run: str
    ended: bool


def join(
    address: str,
    *,
    task: Task | None = None,
    threads: int | None = None,
    key: str = "",
    join_at: str = "",
    say: Callable[[str], None] = lambda line: None,
    interrupts: Interrupts | None = None,
) -> Stay:
    """Join a running job as a worker and train until it ends. This is the Python equivalent of ``weft join``.

    After Ctrl-C, the worker finishes its current local batch and leaves.

    Args:
        address: The "HOST:PORT" that the run listens on.
        task: The task instance, if the run was started with one. Otherwise the task is loaded by its name.
        threads: Compute threads. Defaults to the run's setting.
        key: The run's key file, if it has one.
        join_at: With ``gossip``, the "HOST" or "HOST:PORT" at which others can join through this machine. Defaults to a
            free port on the interface that reaches the run.
        say: A callback for status messages and the worker's output.
        interrupts: The signal handler to use. This is meant for the command line.

    Returns:
        The worker's number, the name of the run, and whether the worker stayed to the end.

    Raises:
        ConfigError: If the run rejects the request.
        CommError: If the run cannot be reached or the connection is lost.
        WeftError: If the worker fails.

    Example:
        weft.join("127.0.0.1:41234")
    """
    interrupts = interrupts or Interrupts()
    if threads is not None and threads < 1:
        raise ConfigError(f"threads={threads} is invalid. Use an integer of 1 or more.")
    reject_urls(key=key)
    redirector = JoinRedirector(join_at, key, say)
    with contextlib.closing(redirector), pick_cluster("local").open(PRELOAD) as session, interrupts:
        try:
            interrupts.training = True
            while True:
                attempt = JoinAttempt(session, address, task, threads, say, interrupts, key)
                if (stay := attempt.run(redirector)) is not None:
                    return stay
                address = attempt.address  # reconnect to the run directly, because the redirecting peer may have left
                redirector.answer()
                time.sleep(RETRY_S)
        finally:
            interrupts.training = False


class JoinRedirector:
    """A listener that redirects join requests to the run, so that workers can join through any peer.

    It keeps its address when the run restarts.
    """

    def __init__(self, join_at: str, key: str, say: Callable[[str], None]) -> None:
        self.at = join_address(join_at) if join_at else None
        self.key, self.say = key, say
        self.listener: JoinListener | None = None
        self.run_address = ""

    def open(self, to_run: Pipe, place: Admission) -> None:
        """Start listening for join requests if the run's workers are peers, as in gossip. Otherwise do nothing.

        Raises Incompatible if ``join_at`` was given for a run whose workers are not peers.
        """
        config, has_peers = place.job.config, place.link.open_from is not None
        if self.at is not None and not has_peers:
            raise Incompatible(
                "--join-at is supported only when joining a gossip run, where new workers can join through any peer. "
                f"This run uses the pattern {config.pattern_name!r}. Remove --join-at."
            )
        if has_peers and self.listener is None:
            self.run_address = address_text(*to_run.sock.getpeername()[:2])
            self.listener = JoinListener(self.at or (to_run.sock.getsockname()[0], 0), config.insecure, self.key)
            self.say(f"Others can also join through this machine: {join_command(self.listener.address, self.key)}")

    def answer(self) -> None:
        """Redirect all pending requests without blocking."""
        if self.listener is not None:
            for pipe, _ in self.listener.poll():
                reply_and_close(pipe, Redirect(self.run_address))

    def close(self) -> None:
        if self.listener is not None:
            self.listener.close()


class JoinAttempt:
    """One connection to a run, from the join request to the end of the run's current attempt."""

    def __init__(
        self,
        session: Session,
        address: str,
        task: Task | None,
        threads: int | None,
        say: Callable[[str], None],
        interrupts: Interrupts,
        key: str = "",
    ) -> None:
        self.key = key
        self.session, self.address, self.task, self.threads = session, address, task, threads
        self.say, self.interrupts = say, interrupts
        self.lines = LineBuffer()  # buffers the worker's output
        self.over: EndNotice | None = None

    def run(self, redirector: JoinRedirector, redirected: bool = False) -> Stay | None:
        """Join the run and train. Return None if the caller should try again, for example because the run restarts."""
        pipe = self.connect()
        with contextlib.closing(pipe):
            answer = self.ask(pipe)
            if isinstance(answer, Refusal):
                if answer.waits and not self.interrupts.count:
                    return None
                raise ConfigError(f"Cannot join the run at {self.address}: {answer.why}")
            if isinstance(answer, Admission):
                return self.stay(pipe, answer, redirector)
            if isinstance(answer, Reservation):
                return self.hold(pipe, answer, redirector)
        if redirected:
            raise CommError(
                f"The request to join was redirected to {self.address}, but that address belongs to another peer "
                "instead of the run's launcher. Use the HOST:PORT that the run printed."
            )
        self.say(f"{self.address} is a peer of the run at {answer.address}.")
        self.address = answer.address
        return self.run(redirector, redirected=True)

    def connect(self) -> Pipe:
        host, port = join_address(self.address)
        if not port:
            raise ConfigError(f"{self.address!r} has no port. Use the HOST:PORT that the run printed.")
        try:
            sock = secured(keep_alive(dial((host, port), CONNECT_S)), self.key, server_side=False)
            sock.settimeout(CONNECT_S)
            return Pipe(sock, MEMBER_BYTES)
        except CommError as error:
            raise CommError(
                f"{error.message.removesuffix('.')}. The run has ended, or the address is wrong. A run accepts new "
                "workers, and prints its address, only if it is started with: weft run ... --max-workers N"
            ) from error

    def ask(self, pipe: Pipe) -> Admission | Reservation | Refusal | Redirect:
        name = "" if self.task is None else type(self.task).__name__
        try:
            pipe.send(msgspec.to_builtins(JoinRequest(__version__, platform.node(), name)))
            until = time.monotonic() + CONNECT_S
            while (left := until - time.monotonic()) > 0 and pipe.ready(left):
                for message in pipe.read():
                    if "refused" in message:
                        return msgspec.convert(message["refused"], Refusal)
                    if "seat" in message:
                        return msgspec.convert(message["seat"], Reservation)
                    if "redirect" in message:
                        return msgspec.convert(message["redirect"], Redirect)
                    return msgspec.convert(message["place"], Admission, strict=False)
        except (Closed, KeyError, TypeError, msgspec.ValidationError) as error:
            detail = f" ({error})" if str(error) else ""
            key = "a different key file" if self.key else "a key file (--key)"
            raise CommError(
                f"The server at {self.address} closed the connection{detail}. Either the run requires {key}, or the "
                "server is not a Weft run."
            ) from error
        raise CommError(f"The server at {self.address} did not respond within {CONNECT_S:g} s.")

    def hold(self, pipe: Pipe, reservation: Reservation, redirector: JoinRedirector) -> Stay:
        """Stay connected while the launcher of a synchronous run starts and supervises the additional worker."""
        if self.threads is not None or redirector.at is not None:
            raise Incompatible(
                "This run starts the new worker itself, with its own settings. Remove --threads and --join-at."
            )
        self.say(
            f"Joined {reservation.name} as worker {reservation.member}. The run's launcher starts it. "
            "Press Ctrl-C to leave."
        )
        while self.over is None and not self.interrupts.count:
            pipe.ready(RETRY_S)
            self.read_end_notice(pipe)
        if self.over is not None and self.over.failed:
            raise CommError(f"The run has failed or is no longer reachable: {self.over.why}")
        return Stay(reservation.member, reservation.name, ended=self.over is not None)

    def stay(self, pipe: Pipe, place: Admission, redirector: JoinRedirector) -> Stay | None:
        config = self.own(place.job.config)
        job = msgspec.structs.replace(place.job, config=config)
        spec = MemberSpec(place.member, place.role, "weft.runtime.main:work", msgspec.to_builtins(job))
        self.say(f"Joined {place.name} as {place.role} {place.member}: {config.task.name} x {config.pattern_name}")
        redirector.open(pipe, place)
        environment = place.job.surroundings
        if self.task is not None:  # a local task instance resolves paths against this working directory
            environment = msgspec.structs.replace(environment, folder="")
        for note in self.session.restore_environment(environment):
            self.say(note)
        key = self.key and os.path.abspath(self.key)  # the worker uses the run's working directory

        def handle(event: object) -> None:
            match event:
                case Message(_, data):
                    self.forward(pipe, event=data["event"])
                case Output(member, text):
                    self.forward(pipe, output=text)
                    for line in self.lines.add(member, text):
                        self.say(line)
                case Exited(_, code, signal, error):
                    self.forward(
                        pipe, exited={"code": code, "signal": signal, "error": error}, left=monitor.is_stopping
                    )
                case Stopping():
                    self.say("Leaving after the current local batch. Press Ctrl-C again to leave immediately.")
                case Polled():
                    self.read_end_notice(pipe)
                    redirector.answer()
                    if self.over is not None or monitor.is_stopping:
                        monitor.kill_after(config.deadline_s + STOP_S)

        monitor = ProcessMonitor(
            self.session,
            [spec],
            handle,
            interrupts=self.interrupts,
            deadline_s=config.deadline_s,
            kills_frozen=False,  # the run continues without a frozen worker, and admits it again when it resumes
        )
        monitor.run([dataclasses.replace(place.link, key=key)])
        return self.end(pipe, place, monitor.exits[place.member], monitor.is_stopping)

    def own(self, config: Config) -> Config:
        """Return the run's config with this machine's task instance and thread count, if they were given.

        A pickled task in the received config is dropped, because data from the network must never be unpickled.
        """
        task = make_task_ref(self.task, {}) if self.task is not None else config.without_pickle().task
        if not (task.target or task.pickled):
            raise ConfigError(
                f"Cannot join the run at {self.address}: it does not specify where to import its task from. Pass an "
                "instance of the task to weft.join(..., task=...)."
            )
        changed: dict[str, Any] = {"task": task}
        if self.threads is not None:
            changed["threads"] = self.threads
        return msgspec.structs.replace(config, **changed)

    def read_end_notice(self, pipe: Pipe) -> None:
        if self.over is not None or not pipe.ready(0):
            return
        try:
            for message in pipe.read():
                self.over = msgspec.convert(message["over"], EndNotice)
        except (Closed, KeyError, TypeError, msgspec.ValidationError):
            self.over = EndNotice("the connection was closed", failed=True)
        if self.over is not None:
            self.session.request_stop()

    def forward(self, pipe: Pipe, **message: Any) -> None:
        if self.over is None:
            with contextlib.suppress(Closed):
                pipe.send(message)

    def end(self, pipe: Pipe, place: Admission, exited: Exited, was_asked: bool) -> Stay | None:
        failure = failure_of(exited, place.role)
        if failure.is_secondary and self.over is None and pipe.ready(VERDICT_S):  # the run may be restarting
            self.read_end_notice(pipe)
        if self.interrupts.count > 1:
            raise Interrupted(
                "This worker left the run immediately. The other workers will take over its unfinished work."
            )
        if self.over is not None and self.over.again:
            self.say(f"Joining again, because {self.over.why}.")
            return None
        if exited.error is not None and (self.over is None or not failure.is_secondary):
            raise from_wire(exited.error)
        if self.over is not None and self.over.failed:
            raise CommError(f"The run has failed or is no longer reachable: {self.over.why}")
        if exited.failed and self.over is None:
            raise MemberFailed(
                f"{place.role.capitalize()} {place.member} failed on this machine: {failure.cause}",
                member=place.member,
                cause=failure.cause,
            )
        return Stay(place.member, place.name, ended=not was_asked)
