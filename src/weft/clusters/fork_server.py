"""A single-threaded process that imports torch once and forks workers, so that they start in milliseconds.

The fork server never runs tensor operations, because forked children hang if their parent has used torch's thread
pools. It forks from its main thread, because the parent-death signal fires when the forking *thread* exits. To avoid
orphan processes, the fork server exits when the launcher does, and the workers exit when the fork server does.

Run it as ``python -m weft.clusters.fork_server FD PARENT_PID [bare]``, where FD is a socket connected to the launcher.
A bare server imports neither torch nor NumPy, so that a user's script can configure them as in a new interpreter.
``ProcessSession`` is the client that sends it commands and receives its events.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import importlib
import os
import selectors
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NoReturn

import msgspec

from weft.clusters.base import LinkSpec, MemberSpec, ProcessHandle, resolve
from weft.clusters.gateway import LauncherStore
from weft.clusters.message_pipe import Closed, Pipe
from weft.clusters.network_namespace import NetworkNamespace
from weft.clusters.respawn_state import RespawnState
from weft.clusters.worker_output import Capture, open_captures
from weft.comm.flight_recorder import CallBoard, LastCall
from weft.comm.link import WORLD
from weft.errors import WeftError, to_wire
from weft.machine.child_processes import survive_sigterm
from weft.machine.descriptors import nonblocking_pipe, wait_ready
from weft.machine.linux import descriptor_path, die_with_parent, memory_file, process_state
from weft.machine.resource_limits import memory_left
from weft.settings.options import load_validator
from weft.utils.python_versions import default_to_fork

if TYPE_CHECKING:
    from weft.comm.endpoint import Endpoint
    from weft.comm.link import Link

STOP = signal.SIGUSR1
ASK = signal.SIGUSR2  # makes a process dump its stack, even inside a call that never returns
ASK_S = 0.5  # timeout for stack dumps
QUIET_S = 0.05  # a stack dump counts as complete after this long without new output
FROZEN_S, FROZEN_POLL_S = 1.5, 0.1  # how long a child may be suspended, and how often that is checked
BARE = "bare"
NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"


class GroupTransport:
    """The resources through which one process group communicates: shared memory, listening sockets or a store.

    They are created before the group's processes are forked, so that the processes inherit them. ``standings`` are the
    network namespaces to place the processes in, if any.
    """

    def __init__(self, spec: LinkSpec, standings: Sequence[NetworkNamespace] = ()) -> None:
        self.spec, self.standings = spec, standings
        self.members = spec.members or tuple(range(spec.world))
        self.launcher_store = LauncherStore(spec.gateway, spec.rendezvous, spec.deadline_s)
        self.region: Any = None
        self.listeners: list[socket.socket] = []
        self.where: list[tuple[str, int]] = []
        self.store = -1
        if spec.transport == "shm":
            from weft.comm.shm import Region

            most = memory_left() // (2 * spec.world)  # payloads that do not fit in the heap use sockets
            self.region = Region.create(spec.world, min(spec.nbytes, most) if spec.frames else spec.nbytes)
        if (spec.transport == "tcp" and not spec.rendezvous) or (self.region is not None and spec.frames):
            try:
                for rank in range(1 if spec.addresses else spec.world):
                    self.listeners.append(self._listen(rank, spec.host, spec.port + rank if spec.port else 0))
            except BaseException:
                self.close()
                raise
            self.where = [listener.getsockname()[:2] for listener in self.listeners]
        elif spec.transport in ("gloo", "nccl") and not spec.rendezvous:
            self.store = memory_file("weft-store")

    def _listen(self, rank: int, host: str, port: int) -> socket.socket:
        from weft.comm.tcp import listen

        if standing := self._standing(rank):
            return standing.listen(port)
        return listen(host, port, insecure=self.spec.insecure or bool(self.spec.key))

    def _standing(self, rank: int) -> NetworkNamespace | None:
        return namespace_for(self.spec.members[rank] if self.spec.members else rank, self.standings)

    def link(self, rank: int) -> Link:
        link = self._join(rank)
        link.deadline_s = self.spec.call_s
        return link

    def _join(self, rank: int) -> Link:
        spec = self.spec
        if spec.transport == "shm":
            from weft.comm.shm import ShmLink

            return ShmLink(self.region, rank, spec.deadline_s, members=spec.members)
        if spec.transport == "tcp" and not spec.rendezvous:
            from weft.comm.collectives import RingLink

            chosen: dict[str, Any] = {"collective": spec.collective, "speed": spec.speed}
            return RingLink(
                self.endpoint(rank), rank, spec.world, "tcp", spec.deadline_s, members=self.members, **chosen
            )
        if spec.transport in ("tcp", "hierarchical"):
            from weft.comm.hierarchical import join_by_store, join_hosts

            told: dict[str, Any] = {"address": spec.host, "deadline_s": spec.deadline_s, "members": spec.members}
            told |= {"collective": spec.collective, "speed": spec.speed, "key": spec.key}
            if spec.transport == "tcp":
                return join_by_store(
                    rank, range(spec.world), self.launcher_store, port=spec.port and spec.port + rank, **told
                )
            return join_hosts(rank, spec.hosts, self.launcher_store, nbytes=spec.nbytes, **told)
        if spec.transport == "none":
            from weft.comm.link import SoloLink

            return SoloLink()
        from weft.comm.hierarchical import torch_store_by_store
        from weft.comm.torch_distributed import TorchDistLink

        backend: Literal["gloo", "nccl"] = "nccl" if spec.transport == "nccl" else "gloo"
        meet: Any = descriptor_path(self.store)
        if spec.rendezvous:
            meet = torch_store_by_store(rank, self.members[0], self.launcher_store, spec.host, spec.deadline_s)
        limits = {"deadline_s": spec.deadline_s, "call_s": spec.call_s}
        standing = self._standing(rank)
        host = standing.address if standing else spec.host
        return TorchDistLink(rank, spec.world, backend=backend, store=meet, host=host, **limits)

    def endpoint(self, rank: int, incarnation: int = 0) -> Endpoint:
        """Return the endpoint of ``rank``, and close the inherited listeners of all other ranks."""
        from weft.comm.hierarchical import endpoint_by_store
        from weft.comm.shm import ShmEndpoint
        from weft.comm.tcp import TcpEndpoint

        spec = self.spec
        if spec.rendezvous:
            at = (spec.host, spec.port and spec.port + rank)
            return endpoint_by_store(
                self.members[rank], self.members, self.launcher_store, at, spec.deadline_s, spec.key, incarnation
            )
        addresses = self.addresses()
        member, listener = list(addresses)[rank], self.listeners[rank]
        for other in self.listeners:
            if other is not listener:
                other.close()
        if spec.addresses:
            everybody = {**spec.addresses, **addresses}
            return TcpEndpoint(
                member, listener, everybody, spec.deadline_s, rejoin=True, open_from=spec.open_from, key=spec.key
            )
        known: dict[str, Any] = {"incarnation": incarnation, "open_from": spec.open_from, "dials": not incarnation}
        known["key"] = spec.key
        if self.region is not None:
            ranks = {member: rank for rank, member in enumerate(addresses)}
            return ShmEndpoint(member, listener, addresses, self.region, ranks, spec.deadline_s, **known)
        return TcpEndpoint(member, listener, addresses, spec.deadline_s, **known)

    def addresses(self) -> dict[int, tuple[str, int]]:
        """Return the listening address of each process, keyed by its ID."""
        return dict(zip(self.members, self.where, strict=True))

    def mark_dead(self, member: int) -> None:
        if (rank := self.spec.rank_of(member)) is None:
            return
        if self.region is not None:
            self.region.mark_dead(rank)
        if self.spec.frames and self.listeners:
            self.listeners[rank].close()  # otherwise the kernel would keep accepting connections

    def listen_again(self, member: int) -> None:
        """Listen again on the address of an exited process. Raise AddressInUse if the port has been taken."""
        if self.spec.frames and self.listeners and (rank := self.spec.rank_of(member)) is not None:
            self.listeners[rank] = self._listen(rank, *self.where[rank])

    def close(self) -> None:
        for listener in self.listeners:
            listener.close()
        if self.region is not None:
            self.region.close()
        if self.store >= 0:
            os.close(self.store)
            self.store = -1


def namespace_for(member: int, standings: Sequence[NetworkNamespace]) -> NetworkNamespace | None:
    """Return the network namespace for process ``member``, chosen round-robin from the list ``standings``.

    Return None if the list is empty or ``member`` is negative, as it is for the preflight process. The process then
    stays in the fork server's namespace.
    """
    return standings[member % len(standings)] if standings and member >= 0 else None


class ForkedProcessHandle(ProcessHandle):
    def __init__(
        self,
        spec: MemberSpec,
        pipe: Pipe,
        transports: Sequence[GroupTransport],
        board: CallBoard,
        kept: RespawnState,
        answers: int,
    ) -> None:
        self.spec, self._pipe, self._transports, self._board, self._kept = spec, pipe, transports, board, kept
        self._stop = False
        signal.signal(STOP, self._on_stop)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {STOP})
        faulthandler.register(ASK, answers, all_threads=True)

    def _on_stop(self, *_: object) -> None:
        self._stop = True

    def send(self, message: dict[str, Any]) -> None:
        self._pipe.send(message)

    def stop_requested(self) -> bool:
        return self._stop

    def note(self, call: LastCall) -> None:
        self._board.write(self.spec.member, call)

    def keep(self, data: bytes) -> None:
        self._kept.write(self.spec.member, data)

    @property
    def before(self) -> bytes | None:
        return self._kept.read(self.spec.member) if self.spec.incarnation else None

    def link(self, group: str = WORLD) -> Link:
        transport, rank = self._place(group)
        return transport.link(rank)

    def endpoint(self, group: str = WORLD) -> Endpoint:
        transport, rank = self._place(group)
        return transport.endpoint(rank, self.spec.incarnation)

    def rendezvous(self) -> tuple[LauncherStore, LinkSpec]:
        """Return the launcher's store and the group's description, for a process that opens its own links."""
        transport, _ = self._place(WORLD)
        return transport.launcher_store, transport.spec

    def _place(self, group: str) -> tuple[GroupTransport, int]:
        for transport in self._transports:
            rank = transport.spec.rank_of(self.spec.member)
            if transport.spec.group == group and rank is not None:
                return transport, rank
        raise LookupError(f"Process {self.spec.member} is not in a group named {group!r}.")


@dataclass
class Child:
    member: int
    pid: int
    pipe: Pipe
    captures: list[Capture]  # of its stdout and stderr
    answers: int  # read end of the pipe for stack dumps
    has_group: bool  # whether it leads a process group
    error: dict[str, Any] | None = None

    def close(self) -> None:
        self.pipe.close()
        for fd in (self.answers, *(capture.fd for capture in self.captures)):
            os.close(fd)

    def kill_group(self) -> None:
        if self.has_group:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)


class ForkServer:
    def __init__(self, launcher: Pipe) -> None:
        self.launcher = launcher
        self.children: dict[int, Child] = {}
        self.transports: list[GroupTransport] = []
        self.standings: list[NetworkNamespace] = []
        self.board, self.kept = CallBoard([]), RespawnState([])
        self.pids: dict[int, int] = {}  # processes of the latest start, including those that have exited
        self.preload: list[str] = []
        self.suspended: dict[int, float] = {}  # the seconds for which each child has been stopped, by PID
        self.selector = selectors.DefaultSelector()
        self.wake_read, wake_write = nonblocking_pipe()
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.signal(ASK, signal.SIG_IGN)  # inherited, because ASK may arrive before a child's handler is set
        signal.pthread_sigmask(signal.SIG_BLOCK, {STOP})  # also inherited: STOP stays pending until then
        signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)
        self.selector.register(launcher, selectors.EVENT_READ, self._on_launcher)
        self.selector.register(self.wake_read, selectors.EVENT_READ, self._on_child_ended)

    def serve(self) -> None:
        while True:
            begun = time.monotonic()
            self.serve_once(FROZEN_POLL_S if self.suspended else None)
            # Count at most one interval, in case the whole job was suspended, including this process.
            self._watch_suspended(min(FROZEN_POLL_S, time.monotonic() - begun))

    def _watch_suspended(self, elapsed_s: float) -> None:
        for pid in list(self.suspended):
            self.suspended[pid] += elapsed_s
            if self.suspended[pid] >= FROZEN_S:
                del self.suspended[pid]
                self.launcher.send({"event": "frozen", "member": self.children[pid].member})

    def serve_once(self, timeout_s: float | None) -> None:
        """Wait up to ``timeout_s`` for events, and handle them.

        Child exits are handled last, because reaping a child closes pipes that other pending events may refer to.
        """
        ready = [key for key, _ in self.selector.select(timeout_s)]
        for key in sorted(ready, key=lambda key: key.fileobj == self.wake_read):
            key.data()

    def warm_up(self) -> None:
        """Import the modules that every worker needs, so that forked workers do not have to."""
        with importing():
            importlib.import_module("torch._dynamo")
            load_validator()
        self.serve_once(0)  # a preflight may have been requested in the meantime
        self._import(*self.preload)

    def _import(self, *modules: str) -> None:
        if new := [module for module in modules if module not in sys.modules]:
            with importing():
                for module in new:
                    with contextlib.suppress(ImportError):  # the process that needs the module reports the error
                        importlib.import_module(module)

    def _on_launcher(self) -> None:
        for command in self.launcher.read():
            if command["do"] == "start":
                self._start(command)
            elif command["do"] == "start again":
                self._respawn_child(msgspec.convert(command["members"][0], MemberSpec))
            elif command["do"] == "path":
                sys.path[:] = command["path"] or sys.path
                importlib.invalidate_caches()
                self.preload = command["preload"]
                with contextlib.suppress(OSError):  # if the folder was removed, stay in the current one
                    os.chdir(command["folder"])
            elif command["do"] == "spread":
                self.standings = msgspec.convert(command["standings"], list[NetworkNamespace])
            elif command["do"] == "signal":
                for child in self.children.values():
                    if command.get("member") in (None, child.member):
                        with contextlib.suppress(ProcessLookupError):
                            os.kill(child.pid, command["signal"])
            elif command["do"] == "ask":
                self._ask()
            elif command["do"] == "rest":
                self._close_transports()
                self.launcher.send({"event": "rests", "members": len(self.children)})

    def _start(self, command: dict[str, Any]) -> None:
        self._close_transports()
        try:
            for link in command["links"]:
                self.transports.append(GroupTransport(msgspec.convert(link, LinkSpec), self.standings))
        except Exception as error:
            self.launcher.send({"event": "refused", "error": to_wire(error, traceback.format_exc())})
            return
        for transport in self.transports:
            if transport.spec.open_from is not None:
                self.launcher.send({"event": "listens", "addresses": transport.addresses()})
        numbers = [member["member"] for member in command["members"]]
        self.board, self.kept, self.pids = CallBoard(numbers), RespawnState(numbers), {}
        members = msgspec.convert(command["members"], list[MemberSpec])
        self._import(*(module for member in members for module in member.imports))
        for member in members:
            self._fork(member)

    def _respawn_child(self, spec: MemberSpec) -> None:
        try:
            for transport in self.transports:
                transport.listen_again(spec.member)
            self._fork(spec)
        except WeftError as error:  # the port is taken or the fork failed; the others keep running
            told = {"code": 1, "signal": 0, "error": to_wire(error, traceback.format_exc())}
            for transport in self.transports:
                transport.mark_dead(spec.member)
            self.launcher.send({"event": "exited", "member": spec.member, **told})

    def _fork(self, spec: MemberSpec) -> None:
        ours, theirs = socket.socketpair()
        captures = open_captures(spec.streams, has_stdin=spec.member == 0)
        ends = [fd for capture in captures for fd in (capture.fd, capture.child_fd)]
        answers_read, answers_write = nonblocking_pipe()
        sys.stdout.flush()
        sys.stderr.flush()
        parent = os.getpid()
        try:
            pid = os.fork()
        except OSError as error:
            for fd in (*ends, answers_read, answers_write, ours.detach(), theirs.detach()):
                os.close(fd)
            raise WeftError(f"Cannot start process {spec.member}: {error.strerror}.") from error
        if pid == 0:
            die_with_parent(parent)
            if spec.member:
                ends.append(nothing := os.open(os.devnull, os.O_RDONLY))
                os.dup2(nothing, 0)
            for capture in captures:
                for stream in capture.streams:
                    os.dup2(capture.child_fd, stream)
            for fd in (*ends, answers_read, self.wake_read):
                os.close(fd)
            ours.close()
            for child in self.children.values():
                child.close()
            self.launcher.close()
            self.selector.close()
            standing = namespace_for(spec.member, self.standings)
            pipe = Pipe(theirs)
            handle = partial(ForkedProcessHandle, spec, pipe, self.transports, self.board, self.kept, answers_write)
            if spec.streams is None:
                run_child(spec, handle, pipe, standing)
            else:
                run_program(spec, handle, self.transports, standing)
        theirs.close()
        os.close(answers_write)
        child = Child(spec.member, pid, Pipe(ours), captures, answers_read, has_group=spec.streams is not None)
        self.children[pid] = child
        self.pids[spec.member] = pid
        self.selector.register(child.pipe, selectors.EVENT_READ, lambda: self._on_message(child))
        for capture in captures:
            os.close(capture.child_fd)
            self.selector.register(capture.fd, selectors.EVENT_READ, partial(self._on_output, child, capture))

    def _ask(self) -> None:
        """Send a stack trace of each child to the launcher.

        This waits at most ``ASK_S`` seconds, because a stopped child cannot respond.
        """
        asked = {child.answers: child for child in self.children.values() if child.member in self.pids}
        for child in asked.values():
            with contextlib.suppress(ProcessLookupError):
                os.kill(child.pid, ASK)
        stacks = {child.member: b"" for child in asked.values()}
        until = time.monotonic() + ASK_S
        while (left := until - time.monotonic()) > 0 and asked:
            whole = all(stacks[child.member] for child in asked.values())
            ready = wait_ready(asked, min(left, QUIET_S) if whole else left)
            if whole and not ready:
                break
            for answers in ready:
                if part := os.read(answers, 1 << 16):
                    stacks[asked[answers].member] += part
                else:  # the child has exited
                    del asked[answers]
        for member, pid in self.pids.items():
            alive = pid in self.children
            call, now = self.board.read(member), time.monotonic()
            data = {
                "pid": pid,
                "state": process_state(pid) if alive else "X",
                "stack": stacks.get(member, b"").decode(errors="replace"),
                "call": None if call is None else msgspec.to_builtins(call),
                "began_s": now - call.began if call is not None else 0.0,
                "ended_s": now - call.ended if call is not None and call.ended else None,
            }
            self.launcher.send({"event": "asked", "member": member, "data": data})

    def _close_transports(self) -> None:
        for transport in self.transports:
            transport.close()
        self.transports = []

    def _on_message(self, child: Child) -> None:
        try:
            self._forward(child, child.pipe.read())
        except Closed:
            self.selector.unregister(child.pipe)

    def _forward(self, child: Child, messages: list[dict[str, Any]]) -> None:
        for message in messages:
            if "raised" in message:
                child.error = message["raised"]
            else:
                self.launcher.send({"event": "message", "member": child.member, "data": message})

    def _on_output(self, child: Child, capture: Capture) -> bool:
        """Forward the child's output. Return True if more may be available."""
        self._send_output(child, output := capture.read())
        if capture.ended:
            self.selector.unregister(capture.fd)
        return bool(output) and not capture.ended

    def _send_output(self, child: Child, output: dict[str, Any] | None) -> None:
        if output:
            self.launcher.send(output | {"member": child.member})

    def _on_child_ended(self) -> None:
        with contextlib.suppress(BlockingIOError):
            os.read(self.wake_read, 4096)
        while self.children:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED | os.WCONTINUED)
            except ChildProcessError:
                return
            if pid == 0:
                return
            self.suspended.pop(pid, None)
            if pid in self.children and os.WIFSTOPPED(status):
                self.suspended[pid] = 0.0
            elif pid in self.children and not os.WIFCONTINUED(status):
                self._reap(self.children.pop(pid), status)

    def _reap(self, child: Child, status: int) -> None:
        for transport in self.transports:
            transport.mark_dead(child.member)
        self._forward(child, child.pipe.drain())
        child.kill_group()
        for capture in child.captures:
            while not capture.ended and self._on_output(child, capture):
                pass
            self._send_output(child, capture.end())
        for source in (child.pipe.fileno(), *(capture.fd for capture in child.captures)):
            if source in self.selector.get_map():
                self.selector.unregister(source)
        child.close()
        number = os.WTERMSIG(status) if os.WIFSIGNALED(status) else 0
        code = os.WEXITSTATUS(status) if os.WIFEXITED(status) else 1
        self.launcher.send(
            {"event": "exited", "member": child.member, "code": code, "signal": number, "error": child.error}
        )


@contextlib.contextmanager
def importing() -> Iterator[None]:
    """Make imports inside this block safe and cheap for a process that forks afterward.

    Garbage collection is disabled during the block, and all objects are frozen at its end. Otherwise the collector
    would slow down the imports and make forked children copy shared memory pages.

    Some modules look for GPUs on import, but CUDA must not be initialized before a fork. PYTORCH_NVML_BASED_CUDA_CHECK
    prevents that. The variable is set only during the block, because it also makes torch count GPUs that it cannot use.
    """
    gc.disable()
    was_set = NVML_CHECK in os.environ
    os.environ.setdefault(NVML_CHECK, "1")
    try:
        yield
    finally:
        if not was_set:
            os.environ.pop(NVML_CHECK, None)
        gc.freeze()
        gc.enable()


def run_child(
    spec: MemberSpec, handle: Callable[[], ProcessHandle], pipe: Pipe, standing: NetworkNamespace | None
) -> NoReturn:
    """Run a forked child's entry point. Exit with ``os._exit`` to skip the fork server's exit handlers."""
    code = 1
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
        if spec.device == "cpu":  # otherwise torch's optimizers create a CUDA context in every CPU worker
            os.environ["CUDA_VISIBLE_DEVICES"] = ""
        if standing is not None:
            standing.enter()
        resolve(spec.entry)(handle())
        code = 0
    except Closed:
        pass  # the fork server is gone, so there is nowhere to report to
    except BaseException as error:
        with contextlib.suppress(Closed):
            pipe.send({"raised": to_wire(error, traceback.format_exc())})
    finally:
        with contextlib.suppress(Exception):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)


def run_program(
    spec: MemberSpec,
    handle: Callable[[], ProcessHandle],
    transports: Sequence[GroupTransport],
    standing: NetworkNamespace | None,
) -> NoReturn:
    """Run the entry point of a child with ``Streams``. The child leaves through Python's normal shutdown."""
    os.setpgid(0, 0)
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGCHLD, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    if standing is not None:
        for transport in transports:
            transport.launcher_store.keep_open()  # the gateway cannot be reached from another namespace
            transport.spec = replace(transport.spec, host=standing.address)
        standing.enter()
    resolve(spec.entry)(handle())
    sys.exit(0)


def main() -> None:
    fd, parent, is_bare = int(sys.argv[1]), int(sys.argv[2]), BARE in sys.argv[3:]
    die_with_parent(parent)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the launcher decides what Ctrl-C means
    launcher, pid = Pipe(socket.socket(fileno=fd)), os.getpid()
    os.set_inheritable(fd, False)
    if is_bare:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    else:
        survive_sigterm()
        default_to_fork()
        with importing():
            import torch
        torch.set_num_threads(1)
    fork_server = ForkServer(launcher)
    try:
        if not is_bare:
            fork_server.warm_up()
        fork_server.serve()
    except Closed:
        if os.getpid() != pid:  # a child that has lost the fork server
            os._exit(1)
        for child in fork_server.children.values():
            with contextlib.suppress(ProcessLookupError):
                os.kill(child.pid, signal.SIGKILL)
            child.kill_group()
        fork_server._close_transports()
        os._exit(0)  # the launcher is waiting, and interpreter shutdown is slow with torch loaded


def encode_start(members: Sequence[MemberSpec], links: Sequence[LinkSpec]) -> dict[str, Any]:
    return {"do": "start", "members": msgspec.to_builtins(members), "links": msgspec.to_builtins(links)}


if __name__ == "__main__":
    main()
