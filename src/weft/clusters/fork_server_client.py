"""The launcher's side of one fork server: start, signal and end the processes that it forks, and hear what they say."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import psutil

from weft.clusters.base import Asked, Exited, LinkSpec, Listens, MemberSpec, Message, Output, Session, SessionEvent
from weft.clusters.fork_server import STOP, encode_start
from weft.clusters.message_pipe import Closed, Pipe
from weft.clusters.network_namespace import Standing
from weft.errors import MemberFailed, from_wire
from weft.utils.run_origin import HASH_SEED, Surroundings, hash_seed_for

CLOSE_S = 1.0
REST_S = 10.0  # it answers once it has imported what it was asked to; a new one would import all of it again


class ProcessSession(Session):
    """``env``: what the processes find in their environment beside ours."""

    def __init__(self, preload: Sequence[str], env: Mapping[str, str] | None = None) -> None:
        self._preload, self._env = preload, env or {}
        self._spawn(hash_seed_for(os.environ))
        # a task given as an object is imported from where it was here
        self._send(path_now(preload))

    def _spawn(self, hash_seed: int) -> None:
        """The hash seed of a Python process is fixed when it starts, and those that it forks have the same."""
        self.hash_seed = hash_seed
        ours, theirs = socket.socketpair()
        # BLAS and OpenMP make their threads when first loaded; the fork server must have none
        own = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
        own[HASH_SEED] = str(hash_seed)
        if "OMP_WAIT_POLICY" not in os.environ:
            # else a thread looks for more work for 3 ms, on a core that another member needs
            own["GOMP_SPINCOUNT"] = os.environ.get("GOMP_SPINCOUNT", "1000")
        command = [sys.executable, "-m", "weft.clusters.fork_server", str(theirs.fileno()), str(os.getpid())]
        self._process = subprocess.Popen(
            command,
            pass_fds=[theirs.fileno()],
            env={**os.environ, **self._env, **own},
            start_new_session=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,  # what members print comes as messages
            stderr=None if sys.stderr else subprocess.DEVNULL,
        )
        theirs.close()
        self._pipe = Pipe(ours)

    def surround(self, wanted: Surroundings) -> list[str]:
        if wanted.hash_seed not in (None, self.hash_seed):
            self._pipe.close()
            self._kill()
            self._spawn(wanted.hash_seed)
        is_here = os.path.isdir(wanted.folder)
        self._send(path_now(self._preload, wanted.folder if is_here else ""))
        if is_here or not wanted.folder:
            return []
        return [f"the run began in {wanted.folder}, which is not here: the task's relative paths begin in {here()}"]

    def spread(self, standings: Sequence[Standing]) -> None:
        """Over hosts of their own: workers that are started from now on stand there in turn, and so do servers. Empty: all on this machine's network."""
        self._send({"do": "spread", "standings": msgspec.to_builtins(standings)})
        self.apart = bool(standings)

    @property
    def pid(self) -> int:
        return self._process.pid

    def start(self, members: Sequence[MemberSpec], links: Sequence[LinkSpec]) -> None:
        self._send(encode_start(members, links))

    def start_again(self, member: MemberSpec) -> bool:
        self._send({"do": "start again", "member": msgspec.to_builtins(member)})
        return True

    def request_stop(self) -> None:
        self._send({"do": "signal", "signal": int(STOP)})

    def ask(self) -> None:
        self._send({"do": "ask"})

    def kill(self) -> None:
        self._send({"do": "signal", "signal": int(signal.SIGKILL)})

    def poll(self, timeout_s: float) -> list[SessionEvent]:
        if not self._pipe.ready(timeout_s):
            return []
        try:
            return [translate(m) for m in self._pipe.read()]
        except Closed:
            raise self._gone() from None

    def close(self) -> None:
        """Kill the fork server's whole session: members, and what they may have started themselves."""
        self._pipe.close()  # the fork server sees it, kills its members, tidies up and ends
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(CLOSE_S)
        self._kill()

    def abort(self) -> None:
        """Kill all of its processes. From any thread: whoever polls the session then raises."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)

    def _kill(self) -> None:
        self.abort()
        self._process.wait()

    def rest(self) -> bool:
        """Be as if nothing had been started yet, for another run. False: it cannot, and is to be closed."""
        try:
            self.spread(())
            self._send({"do": "rest"})
            until = time.monotonic() + REST_S
            while (left := until - time.monotonic()) > 0 and self._pipe.ready(left):
                for message in self._pipe.read():  # what else comes is still of the run before
                    if message["event"] == "rests":
                        return not message["members"] and not self._started_by_members()
        except (Closed, MemberFailed):
            pass
        return False

    def wake(self, preload: Sequence[str]) -> bool:
        """After ``rest``. False: it has ended meanwhile, or another hash seed is wanted."""
        if self.hash_seed != hash_seed_for(os.environ):
            return False
        try:
            self._pipe.send(path_now(preload))
        except Closed:
            return False
        return self._process.poll() is None

    def _started_by_members(self) -> list[int]:
        """Processes of this session; the members are gone."""
        return [pid for pid in psutil.pids() if pid != self.pid and session_of(pid) == self.pid]

    def _send(self, command: dict[str, Any]) -> None:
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
        return MemberFailed(f"the supervisor of the workers (pid {self._process.pid}) died: {cause}", cause=cause)


def path_now(preload: Sequence[str], folder: str = "") -> dict[str, Any]:
    """Where members import from, and where relative paths begin (``folder``; "": as here)."""
    place = here()
    path = [entry or place for entry in sys.path]
    if folder and folder != place and place in path:
        path.insert(path.index(place), folder)  # the task's modules were found beside it
    return {"do": "path", "path": path, "preload": list(preload), "folder": folder or place}


def here() -> str:
    try:
        return os.getcwd()
    except OSError:  # it has been removed
        return ""


def session_of(pid: int) -> int:
    try:
        return os.getsid(pid)
    except (ProcessLookupError, PermissionError):
        return 0


def translate(message: dict[str, Any]) -> SessionEvent:
    """What a fork server says, as an event. Raises what it refused to do."""
    kind = message["event"]
    if kind == "message":
        return Message(message["member"], message["data"])
    if kind == "output":
        return Output(message["member"], message["text"])
    if kind == "asked":
        return msgspec.convert({"member": message["member"]} | message["data"], Asked)
    if kind == "listens":
        return Listens({int(member): (host, port) for member, (host, port) in message["addresses"].items()})
    if kind == "refused":
        raise from_wire(message["error"])
    return Exited(message["member"], message["code"], message["signal"], message["error"])
