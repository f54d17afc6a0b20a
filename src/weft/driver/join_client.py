"""The client side of `weft join`, which requests a place in a run. ``joined_worker`` then runs the worker."""

from __future__ import annotations

import contextlib
import os
import platform
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from weft.clusters import PRELOAD, pick_cluster
from weft.clusters.agents.startup import START_TIMEOUT_S
from weft.clusters.base import Session
from weft.clusters.fork_server_client import here
from weft.clusters.interrupts import Interrupts
from weft.clusters.message_pipe import Closed, Pipe
from weft.clusters.port_token import token_for
from weft.comm.tcp import dial, keep_alive
from weft.comm.tls import secured
from weft.config import Config
from weft.driver.joined_worker import DependentWorker, GossipPeer, read_end_notice
from weft.driver.joiner_check import check_joiner
from weft.driver.peer_folder import PeerFolder
from weft.driver.supervision.join_listener import (
    JoinRequest,
    Redirect,
    Refusal,
    address_text,
)
from weft.driver.supervision.join_server import MEMBER_BYTES, Admission, JoinServer, Reservation
from weft.errors import CommError, ConfigError, Incompatible, reject_urls
from weft.job.references import make_task_ref
from weft.job.saving import Saving
from weft.job.spec import AttemptStart, Job
from weft.job.validation import join_address
from weft.report.exporters import Observer
from weft.storage.known_peers import known_peers
from weft.storage.run_folder import RunFolder
from weft.utils.shell_commands import join_command
from weft.version import __version__

if TYPE_CHECKING:
    from weft.task import Task

CONNECT_S = 10.0
RETRY_S = 0.5
ANSWERS: dict[str, Any] = {"place": Admission, "seat": Reservation, "refused": Refusal, "redirect": Redirect}


@dataclass(frozen=True)
class Stay:
    """The result of ``weft.join``.

    Attributes:
        member: The number that the run assigned to this worker.
        run: The name of the run.
        ended: True if the worker stayed until the run ended, and False if the user made it leave early.
        run_dir: The folder in which this machine has saved a gossip run, or "".
    """

    member: int
    run: str
    ended: bool
    run_dir: str = ""


def join(
    address: str | Sequence[str],
    *,
    task: Task | None = None,
    threads: int | None = None,
    key: str = "",
    join_at: str = "",
    run_dir: str | Path | None = None,
    start_timeout_s: float | None = None,
    say: Callable[[str], None] = lambda line: None,
    interrupts: Interrupts | None = None,
) -> Stay:
    """Join a running job as a worker and train until it ends. This is the Python equivalent of ``weft join``.

    After Ctrl-C, the worker finishes its current local batch and leaves.

    Args:
        address: The "HOST:PORT" that the run listens on, or several to try in turn.
        task: The task instance, if the run was started with one. Otherwise the task is loaded by its name.
        threads: Compute threads. Defaults to the run's setting.
        key: The run's key file, if it has one.
        join_at: With ``gossip``, the "HOST" or "HOST:PORT" at which others can join through this machine. Defaults to a
            free port on the interface that reaches the run.
        run_dir: With ``gossip``, a folder for this machine's own checkpoints, metrics and result. Without it, the
            machine saves into a new folder in runs/ once it has lost the first one.
        start_timeout_s: How long to wait for a run that does not listen yet. The default is 600 s.
        say: A callback for status messages and the worker's output.
        interrupts: The signal handler to use. This is meant for the command line.

    Returns:
        The worker's number, the name of the run, whether the worker stayed to the end, and its run folder.

    Raises:
        ConfigError: If the run rejects the request.
        CommError: If the run cannot be reached, or if it fails.
        WeftError: If the worker fails, or if this machine's data, model or loss differs from the run's.

    Example:
        weft.join("127.0.0.1:41234")
    """
    interrupts = interrupts or Interrupts()
    if threads is not None and threads < 1:
        raise ConfigError(f"threads={threads} is invalid. Use an integer of 1 or more.")
    wait_s = START_TIMEOUT_S if start_timeout_s is None else start_timeout_s
    if not wait_s >= 0:
        raise ConfigError(f"start-timeout={wait_s:g} is invalid. Use 0 or more seconds.")
    reject_urls(key=key, run_dir=str(run_dir or ""))
    addresses = [address] if isinstance(address, str) else list(address)
    if not addresses:
        raise ConfigError("There is no address to join at. Use the HOST:PORT that the run printed.")
    for each in addresses:
        if not join_address(each)[1]:
            raise ConfigError(f"{each!r} has no port. Use the HOST:PORT that the run printed.")
    join_address(join_at)
    if run_dir:  # a repeated command may name a machine that is gone
        addresses += known_peers(RunFolder(Path(run_dir)))

    with pick_cluster("local").open(PRELOAD) as session:
        return JoinClient(session, addresses, task, threads, say, interrupts, key, join_at, run_dir).run(wait_s)


@dataclass
class JoinClient:
    """Asks for a place in a run, and fills it. See ``join`` for the arguments."""

    session: Session
    addresses: list[str]  # the one that has answered last comes first
    task: Task | None
    threads: int | None
    say: Callable[[str], None]
    interrupts: Interrupts
    key: str = ""
    join_at: str = ""
    run_dir: str | Path | None = None
    observer: Observer | None = None  # see PeerFolder
    #: Returns the reason to pass over an address that has given this answer, or "".
    objection: Callable[[Admission | Reservation | Refusal], str] = lambda answer: ""
    has_connected: bool = False
    folder: PeerFolder | None = None
    server: JoinServer | None = None  # a gossip peer's own, which keeps its address when the run restarts

    @property
    def has_trained(self) -> bool:
        """Whether this machine has received the model, and has begun to record the run in its folder."""
        return self.folder is not None and self.folder.log is not None

    def run(self, wait_s: float = 0.0) -> Stay:
        """Train until the run ends. Wait up to ``wait_s`` for one of the addresses to accept a connection."""
        until = time.monotonic() + wait_s
        is_waiting = False
        with self.interrupts, contextlib.closing(self):
            while True:
                try:
                    if (stay := self.attempt()) is not None:
                        return stay
                except CommError as error:
                    if self.has_connected or self.interrupts.count or time.monotonic() >= until:
                        raise
                    if not is_waiting:
                        self.say(f"{error.message}\nWaiting up to {wait_s:g} s for the run to start (--start-timeout).")
                    is_waiting = True
                finally:
                    self.interrupts.training = False
                time.sleep(RETRY_S)

    def close(self) -> None:
        if self.server is not None:
            self.server.close()

    def attempt(self) -> Stay | None:
        """Join the run and train. Return None if the caller should try again, for example because the run restarts."""
        if self.server is not None:
            self.server.poll()
        pipe, answer = self.ask_any()
        with contextlib.closing(pipe):
            if isinstance(answer, Admission):
                return self.stay(pipe, answer)
            if isinstance(answer, Reservation):
                return self.hold(pipe, answer)
        if answer.waits and not self.interrupts.count:
            return None
        raise ConfigError(f"Cannot join the run at {self.addresses[0]}: {answer.why}")

    def ask_any(self) -> tuple[Pipe, Admission | Reservation | Refusal]:
        """Return the first answer that any address gives, with its connection."""
        errors: dict[str, str] = {}
        pending = [(address, False) for address in self.addresses]
        while pending:
            address, is_direct = pending.pop(0)
            if address in errors:
                continue
            try:
                pipe, answer = self.ask(address, is_direct)
            except CommError as error:
                errors[address] = error.message
                continue
            if not isinstance(answer, Redirect):
                if why := self.objection(answer):
                    errors[address] = f"Cannot join the run at {address}: {why}"
                    pipe.close()
                    continue
                self.addresses = list(dict.fromkeys([address, *self.addresses]))
                return pipe, answer
            pipe.close()
            if is_direct:
                errors[address] = f"The server at {address} only redirects. Use the HOST:PORT that the run printed."
            else:
                self.say(f"{address} is a peer of the run at {answer.address}.")
                pending[:0] = [(answer.address, True), (address, True)]
        raise CommError("\n".join(errors.values()))

    def connect(self, address: str) -> Pipe:
        try:
            plain = dial(join_address(address), CONNECT_S)
            self.has_connected = True
            sock = secured(keep_alive(plain), self.key, server_side=False)
            sock.settimeout(CONNECT_S)
            return Pipe(sock, MEMBER_BYTES)
        except CommError as error:
            raise CommError(
                f"{error.message.removesuffix('.')}. The run has not started or has ended, or the address is wrong. A "
                "run accepts new workers, and prints its address, only if it is started with: "
                "weft run ... --max-workers N"
            ) from error

    def ask(self, address: str, is_direct: bool) -> tuple[Pipe, Admission | Reservation | Refusal | Redirect]:
        name = "" if self.task is None else type(self.task).__name__
        pipe = self.connect(address)
        try:
            server = pipe.sock.getpeername()
            token = token_for(server)
            pipe.send(msgspec.to_builtins(JoinRequest(__version__, platform.node(), name, is_direct, token)))
            until = time.monotonic() + CONNECT_S
            while (left := until - time.monotonic()) > 0 and pipe.ready(left):
                for message in pipe.read():
                    (kind,) = message
                    if kind == "refused" and token_for(server) not in ("", token):  # the run has only just written it
                        pipe.close()
                        return self.ask(address, is_direct)
                    return pipe, msgspec.convert(message[kind], ANSWERS[kind], strict=False)
        except (Closed, OSError, KeyError, TypeError, ValueError, msgspec.ValidationError) as error:
            pipe.close()
            detail = f" ({error})" if str(error) else ""
            key = "a different key file" if self.key else "a key file (--key)"
            raise CommError(
                f"The server at {address} closed the connection{detail}. Either the run requires {key}, or the "
                "server is not a Weft run."
            ) from error
        pipe.close()
        raise CommError(f"The server at {address} did not respond within {CONNECT_S:g} s.")

    def hold(self, pipe: Pipe, reservation: Reservation) -> Stay:
        """Stay connected while the launcher of a synchronous run starts and supervises the additional worker."""
        if self.threads is not None or self.join_at or self.run_dir:
            raise Incompatible(
                "This run starts the new worker itself, with its own settings. Remove --threads, --join-at and "
                "--run-dir."
            )
        self.interrupts.training = True
        self.say(
            f"Joined {reservation.name} as worker {reservation.member}. The run's launcher starts it. "
            "Press Ctrl-C to leave."
        )
        over = None
        while over is None and not self.interrupts.count:
            over = read_end_notice(pipe, RETRY_S)
        if over is not None and over.failed:
            raise CommError(f"The run has failed or is no longer reachable: {over.why}")
        return Stay(reservation.member, reservation.name, ended=over is not None)

    def stay(self, pipe: Pipe, place: Admission) -> Stay | None:
        interface = address_text(pipe.sock.getsockname()[0], 0).removesuffix(":0")
        job = self.own_job(place.job, self.join_at or interface)
        config = job.config
        config.remember_secrets()
        for option, value in (("--join-at", self.join_at), ("--run-dir", self.run_dir)):
            if value and place.swarm is None:
                raise Incompatible(
                    f"{option} is supported only when joining a gossip run, whose peers are equal. This run uses the "
                    f"pattern {config.pattern_name!r}. Remove {option}."
                )
        folder = None
        if place.swarm:
            folder = PeerFolder(
                self.run_dir, place, job, self.say, self.session, self.interrupts, self.addresses, self.observer
            )
        self.folder = folder
        with folder or contextlib.nullcontext():
            check_joiner(self.session, pipe, place, job, self.say)
            self.interrupts.training = True
            self.say(f"Joined {place.name} as {place.role} {place.member}: {config.task.name} x {config.pattern_name}")
            if folder is None:
                worker = DependentWorker(self.session, pipe, place, job, self.say, self.interrupts)
            else:
                worker = GossipPeer(self.session, pipe, folder, self.listen(config), self.interrupts)
            if not worker.run():
                return None
            run_dir = str(folder.folder.path) if folder and folder.log else ""
        return Stay(place.member, place.name, ended=not worker.monitor.is_stopping, run_dir=run_dir)

    def listen(self, config: Config) -> JoinServer:
        if self.server is None:
            self.server = JoinServer(join_address(config.join_at), config.insecure, config.max_workers, config.key)
            self.say(f"Others can also join through this machine: {join_command(self.server.address, self.key)}")
        return self.server

    def own_job(self, job: Job, join_at: str) -> Job:
        """Return the job for this machine's worker, which writes to no place that another machine has named."""
        environment = job.surroundings
        if self.task is not None:  # a local task instance resolves paths against this working directory
            environment = replace(environment, folder="")
        for note in self.session.restore_environment(environment):
            self.say(note)
        if not os.path.isdir(environment.folder):
            environment = replace(environment, folder=here())
        return replace(
            job,
            config=replace(self.own(job.config), join_at=join_at),
            run_dir="",
            resume_from="",
            is_spread=False,
            saving=Saving(every=job.saving.every, nbytes=job.saving.nbytes),
            joins=job.joins or AttemptStart(),
            surroundings=environment,
        )

    def own(self, config: Config) -> Config:
        """Return the run's config with this machine's key, and its task instance and thread count if they were given.

        A pickled task in the received config is dropped, because data from the network must never be unpickled.
        """
        task = make_task_ref(self.task, {}) if self.task is not None else config.without_pickle().task
        if not (task.target or task.pickled):
            raise ConfigError(
                f"Cannot join the run at {self.addresses[0]}: it does not specify where to import its task from. Pass "
                "an instance of the task to weft.join(..., task=...)."
            )
        key = self.key and os.path.abspath(self.key)  # the worker uses the run's working directory
        return replace(config, task=task, key=key, threads=self.threads or config.threads)
