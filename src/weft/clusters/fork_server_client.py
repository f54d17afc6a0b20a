"""The launcher's client for a fork server, which starts, signals and stops processes and relays their events."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any

import msgspec
import psutil

from weft.clusters.base import (
    Exited,
    Frozen,
    LinkSpec,
    ListenAddresses,
    MemberSpec,
    Message,
    Output,
    Printed,
    ProcessSnapshot,
    Session,
    SessionEvent,
)
from weft.clusters.fork_server import BARE, STOP, encode_start
from weft.clusters.message_pipe import Closed, Pipe
from weft.clusters.network_namespace import NetworkNamespace
from weft.errors import MemberFailed, from_wire
from weft.utils.run_origin import HASH_SEED, ProcessEnvironment, hash_seed_for

CLOSE_S = 1.0
REST_S = 10.0  # the server replies only after its imports, which a new server would have to repeat


class ProcessSession(Session):
    """A session backed by one fork server.

    Args:
        preload: The modules to import besides torch, or None for a bare server, which runs users' scripts.
        env: Extra environment variables for the processes.
        shares_stdin: Whether process 0 reads this process's standard input.
    """

    def __init__(
        self, preload: Sequence[str] | None, env: Mapping[str, str] | None = None, shares_stdin: bool = False
    ) -> None:
        self._preload, self._env, self._shares_stdin = preload, env or {}, shares_stdin
        self._spawn(hash_seed_for(os.environ))
        # Share our sys.path, so that a task passed as an object can be imported there.
        self.send(path_command(preload))

    def _spawn(self, hash_seed: int) -> None:
        """Start the fork server. Its hash seed is fixed at startup, and its children inherit it."""
        self.hash_seed = hash_seed
        ours, theirs = socket.socketpair()
        # BLAS and OpenMP create threads when they are loaded, and the fork server must stay single-threaded.
        own = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
        if "OMP_WAIT_POLICY" not in os.environ:
            # By default, an idle OpenMP thread spins for 3 ms on a core that another worker needs.
            own["GOMP_SPINCOUNT"] = os.environ.get("GOMP_SPINCOUNT", "1000")
        command = [sys.executable, "-m", "weft.clusters.fork_server", str(theirs.fileno()), str(os.getpid())]
        if self._preload is None:
            command, own = [sys.executable, "-u", *command[1:], BARE], {}
        self._process = subprocess.Popen(
            command,
            pass_fds=[theirs.fileno()],
            env={**os.environ, **self._env, **own, HASH_SEED: str(hash_seed)},
            start_new_session=True,
            stdin=None if self._shares_stdin else subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,  # worker output arrives as events
            stderr=None if sys.stderr else subprocess.DEVNULL,
        )
        theirs.close()
        self._pipe = Pipe(ours)

    def restore_environment(self, wanted: ProcessEnvironment) -> list[str]:
        if wanted.hash_seed not in (None, self.hash_seed):
            self._pipe.close()
            self._kill()
            self._spawn(wanted.hash_seed)
        is_here = os.path.isdir(wanted.folder)
        self.send(path_command(self._preload, wanted.folder if is_here else ""))
        if is_here or not wanted.folder:
            return []
        return [
            (
                f"The run was started in {wanted.folder}, which does not exist here. The task's relative paths are "
                f"resolved against {here()}."
            )
        ]

    def spread(self, standings: Sequence[NetworkNamespace]) -> None:
        """Place future processes in the given network namespaces, round-robin. An empty sequence turns this off."""
        self.send({"do": "spread", "standings": msgspec.to_builtins(standings)})
        self.apart = bool(standings)

    @property
    def pid(self) -> int:
        return self._process.pid

    def start(self, members: Sequence[MemberSpec], links: Sequence[LinkSpec]) -> None:
        self.send(encode_start(members, links))

    def respawn_process(self, member: MemberSpec) -> bool:
        self.send(encode_start([member], ()) | {"do": "start again"})
        return True

    def request_stop(self) -> None:
        self.signal(STOP)

    def signal(self, number: int) -> None:
        self.send({"do": "signal", "signal": int(number)})

    def ask(self) -> None:
        self.send({"do": "ask"})

    def kill(self, member: int | None = None) -> None:
        self.send({"do": "signal", "signal": int(signal.SIGKILL), "member": member})

    def poll(self, timeout_s: float) -> list[SessionEvent]:
        return [translate(message) for message in self.messages(timeout_s)]

    def fileno(self) -> int:
        return self._pipe.fileno()

    def messages(self, timeout_s: float = 0.0) -> list[dict[str, Any]]:
        """Return the fork server's pending messages as they are, waiting up to ``timeout_s`` for the first."""
        try:
            return self._pipe.read() if self._pipe.ready(timeout_s) else []
        except Closed:
            raise self._gone() from None

    def close(self) -> None:
        """Kill the fork server's process group, including any processes that workers started."""
        self._pipe.close()  # makes the fork server kill its children, clean up and exit
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(CLOSE_S)
        self._kill()

    def abort(self) -> None:
        """Kill the fork server and its workers. This is safe to call from any thread, and makes ``poll`` raise."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)

    def _kill(self) -> None:
        self.abort()
        self._process.wait()

    def rest(self) -> bool:
        """Reset the fork server for another run. Return False if it cannot be reused and must be closed."""
        try:
            self.spread(())
            self.send({"do": "rest"})
            until = time.monotonic() + REST_S
            while (left := until - time.monotonic()) > 0 and self._pipe.ready(left):
                for message in self._pipe.read():  # other events belong to the previous run
                    if message["event"] == "rests":
                        return not message["members"] and not self._started_by_members()
        except (Closed, MemberFailed):
            pass
        return False

    def wake(self, preload: Sequence[str]) -> bool:
        """Prepare an idle fork server for a new run.

        Return False if it cannot be reused, because it has exited or was started with a different hash seed.
        """
        if self.hash_seed != hash_seed_for(os.environ):
            return False
        try:
            self._pipe.send(path_command(preload))
        except Closed:
            return False
        return self._process.poll() is None

    def _started_by_members(self) -> list[int]:
        """Return the PIDs of any processes that the workers started and left running."""
        return [pid for pid in psutil.pids() if pid != self.pid and session_of(pid) == self.pid]

    def send(self, command: dict[str, Any]) -> None:
        try:
            self._pipe.send(command)
        except Closed:
            raise self._gone() from None

    def _gone(self) -> MemberFailed:
        deadline = time.monotonic() + 2
        while self._process.poll() is None and time.monotonic() < deadline:
            time.sleep(0.01)
        code = self._process.returncode
        cause = f"killed by {signal.Signals(-code).name}" if code is not None and code < 0 else f"exit status {code}"
        return MemberFailed(f"The supervisor of the workers (pid {self._process.pid}) died: {cause}.", cause=cause)


def path_command(preload: Sequence[str] | None, folder: str = "") -> dict[str, Any]:
    """Return the fork server command that sets the workers' ``sys.path``, working directory and preloaded modules.

    The path is copied from this process, except to a bare server. The working directory is ``folder``, or the current
    one if that is empty.
    """
    place = here()
    path = [entry or place for entry in sys.path]
    if folder and folder != place and place in path:
        path.insert(path.index(place), folder)  # the task's modules were originally found there
    if preload is None:
        path, preload = [], ()
    return {"do": "path", "path": path, "preload": list(preload), "folder": folder or place}


def here() -> str:
    try:
        return os.getcwd()
    except OSError:  # the working directory was removed
        return ""


def session_of(pid: int) -> int:
    try:
        return os.getsid(pid)
    except (ProcessLookupError, PermissionError):
        return 0


def translate(message: dict[str, Any]) -> SessionEvent:
    """Convert a fork server message to an event, or raise the error that it reports for a rejected command."""
    kind = message["event"]
    if kind == "message":
        return Message(message["member"], message["data"])
    if kind == "output":
        return Output(message["member"], message["text"])
    if kind == "printed":
        return Printed(message["member"], message["stream"], message["data"])
    if kind == "frozen":
        return Frozen(message["member"])
    if kind == "asked":
        return msgspec.convert({"member": message["member"]} | message["data"], ProcessSnapshot)
    if kind == "listens":
        return ListenAddresses({int(member): (host, port) for member, (host, port) in message["addresses"].items()})
    if kind == "refused":
        raise from_wire(message["error"])
    return Exited(message["member"], message["code"], message["signal"], message["error"])


@cache
def spawner_thread(pid: int) -> ThreadPoolExecutor:
    """Return the single-thread executor that starts long-lived children. The cache holds one executor per ``pid``.

    Such a child dies when the thread that started it exits, so it must be started from a long-lived thread.
    """
    return ThreadPoolExecutor(1, "fork-servers")
