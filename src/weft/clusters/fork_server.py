"""A single-threaded process that imports torch once and forks workers, so that they start in milliseconds.

The fork server never runs tensor operations, because forked children hang if their parent has used torch's thread
pools. It forks from its main thread, because the parent-death signal fires when the forking *thread* exits. To avoid
orphan processes, it kills all its descendants when the launcher exits, and the workers exit when it does.

Run it as ``python -m weft.clusters.fork_server FD PARENT_PID [bare]``, where FD is a socket connected to the launcher.
A bare server imports neither torch nor NumPy, so that a user's script can configure them as in a new interpreter.
``ForkServerClient`` is the client that sends it commands and receives its events.
"""

from __future__ import annotations

import contextlib
import importlib
import itertools
import os
import selectors
import signal
import socket
import sys
import time
import traceback
from dataclasses import dataclass
from functools import partial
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
    ProcessSnapshot,
)
from weft.clusters.debugger import Debugger
from weft.clusters.forked_process import LEAVE, STOP, ForkedProcessHandle, run_child, run_program
from weft.clusters.links import GroupTransport, namespace_for
from weft.clusters.message_pipe import Closed, Pipe
from weft.clusters.network_namespace import NetworkNamespace
from weft.clusters.oom_kills import POLL_S, OomKills
from weft.clusters.respawn_state import RespawnState
from weft.clusters.stack_dumps import collect_stacks, ignore_stack_requests
from weft.clusters.warm_server import WarmServer, importing, repeat_imports
from weft.clusters.worker_output import Capture, open_captures
from weft.comm.flight_recorder import CallBoard
from weft.errors import WeftError, to_wire
from weft.machine.child_processes import handle_stop_signals, kill_trees, survive_sigterm
from weft.machine.descriptors import allow_open_files, nonblocking_pipe, require_open_files
from weft.machine.linux import adopt_orphans, die_with_parent, process_state
from weft.machine.resource_limits import oom_kill_count
from weft.settings.options import load_validator
from weft.user_code.import_watch import when_imported
from weft.user_code.library_imports import ImportReport
from weft.user_code.pinned_sources import PINNED, pin
from weft.utils.lossy_output import drop_unwritable_output
from weft.utils.python_versions import default_to_fork

FROZEN_S = 1.5  # how long a child may be suspended
FROZEN_POLL_S = 0.1
FILES_PER_CHILD = 4  # for its messages, output, stacks and listening socket
BARE = "bare"
PARENT_DIED = signal.SIGPWR  # unlike SIGKILL, it leaves time to kill the processes that a task has started


@dataclass
class Child:
    member: int
    pid: int
    pipe: Pipe
    captures: list[Capture]  # of its stdout and stderr
    stack_fd: int  # read end of the pipe for stack dumps
    oom_kills_at_start: int
    error: dict[str, Any] | None = None
    is_killed_on_request: bool = False

    def close(self) -> None:
        self.pipe.close()
        for fd in (self.stack_fd, *(capture.fd for capture in self.captures)):
            os.close(fd)


class ForkServer:
    def __init__(self, launcher: Pipe, is_copy: bool = False) -> None:
        self.launcher = launcher
        self.is_copy = is_copy
        self.copy: WarmServer | None = None
        self.task: object = None  # the task and the sources of the latest start that had a task
        self.children: dict[int, Child] = {}
        self.transports: list[GroupTransport] = []
        self.namespaces: list[NetworkNamespace] = []
        self.board = CallBoard([])
        self.respawn_state = RespawnState([])
        self.pids: dict[int, int] = {}  # processes of the latest start, including those that have exited
        self.preload: list[str] = []
        self.terminal: list[int] = []  # the launcher's input and output, for debuggers
        self.suspended: dict[int, float] = {}  # the seconds for which each child has been stopped, by PID
        self.oom_kills = OomKills(oom_kill_count)
        self.selector = selectors.DefaultSelector()
        self.wake_read, wake_write = nonblocking_pipe()
        signal.signal(signal.SIGCHLD, lambda *_: None)
        ignore_stack_requests()
        signal.pthread_sigmask(signal.SIG_BLOCK, {STOP, LEAVE})  # they stay pending in a child until it handles them
        signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)
        self.selector.register(launcher, selectors.EVENT_READ, self._on_launcher)
        self.selector.register(self.wake_read, selectors.EVENT_READ, self._on_child_ended)

    def serve(self) -> None:
        while True:
            begun = time.monotonic()
            timeout_s = FROZEN_POLL_S if self.suspended else POLL_S
            self.serve_once(timeout_s if self.children else None)
            self.oom_kills.poll()
            # Count at most one interval, in case the whole job was suspended, including this process.
            self._watch_suspended(min(FROZEN_POLL_S, time.monotonic() - begun))

    def _watch_suspended(self, elapsed_s: float) -> None:
        for pid in list(self.suspended):
            self.suspended[pid] += elapsed_s
            if self.suspended[pid] >= FROZEN_S:
                del self.suspended[pid]
                self.launcher.send(Frozen(self.children[pid].member))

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
        new = [module for module in modules if module not in sys.modules]
        if new:
            with importing():
                for module in new:
                    with contextlib.suppress(Exception):  # the process that needs the module reports the error
                        importlib.import_module(module)

    def _on_launcher(self) -> None:
        for command in self.launcher.read():
            if "sources" in command:
                pin(command["sources"])
            if not self._passes_to_copy(command):
                self._run_command(command)

    def _run_command(self, command: dict[str, Any]) -> None:
        match command:
            case {"do": "start", "members": members, "links": links}:
                for previous, member in itertools.pairwise(members):
                    if member["payload"] is None:
                        member["payload"] = previous["payload"]
                self._start(msgspec.convert(members, list[MemberSpec]), msgspec.convert(links, list[LinkSpec]))
            case {"do": "respawn", "members": [member]}:
                self._respawn(msgspec.convert(member, MemberSpec))
            case {"do": "path"}:
                sys.path[:] = command["path"] or sys.path
                importlib.invalidate_caches()
                self.preload = command["preload"]
                with contextlib.suppress(OSError):  # if the folder was removed, stay in the current one
                    os.chdir(command["folder"])
            case {"do": "namespaces"}:
                self.namespaces = msgspec.convert(command["namespaces"], list[NetworkNamespace])
            case {"do": "signal"}:
                self.signal(command["signal"], command["member"])
            case {"do": "terminal"}:
                self.terminal = command["fds"]
                for fd in self.terminal:
                    os.set_inheritable(fd, False)
            case {"do": "tell"}:
                self._tell(command["member"], command["text"])
            case {"do": "dump stacks"}:
                self._dump_stacks()
            case {"do": "reset"}:
                self.close_transports()
                self.namespaces = []
                self.launcher.send({"event": "reset", "members": len(self.children)})

    def _passes_to_copy(self, command: dict[str, Any]) -> bool:
        """Send ``command`` to the warm copy if that is in charge. Return True if there is nothing else to do."""
        action = command["do"]
        if action == "start" and "config" in command["members"][0]["payload"]:
            self.task = (command["members"][0]["payload"]["config"].get("task"), dict(PINNED))
        copy = self.copy
        if copy is None:
            return False
        if action in ("path", "reset") or copy.task != self.task:
            self._close_copy()
            return False

        if action == "start" and not copy.is_serving:
            problem = copy.start_serving()
            if problem:
                text = f"Each process imports the task's libraries again, because {problem}."
                self.launcher.send(Output(command["members"][0]["member"], text))
                self._close_copy()
                return False
            self.selector.register(copy.pipe, selectors.EVENT_READ, partial(self._on_copy, copy))
            copy.pipe.send({"do": "namespaces", "namespaces": self.namespaces})
        if copy.is_serving:
            copy.pipe.send(command)
        return copy.is_serving and action != "namespaces"

    def _on_copy(self, copy: WarmServer) -> None:
        if copy is not self.copy:  # it was closed after this event arrived
            return
        try:
            messages = copy.pipe.read()
        except Closed:  # the launcher watches only this process, so it must die too
            kill_descendants()
            os.kill(os.getpid(), signal.SIGKILL)
        for message in messages:
            self.launcher.send(message)

    def _on_import(self, report: ImportReport) -> None:
        if self.copy is None and report.environ and not self.is_copy:
            with contextlib.suppress(OSError):
                self.copy = WarmServer(self.task, partial(self._run_copy, os.getpid()))
        if self.copy is not None:
            self.copy.follow(report)

    def _run_copy(self, parent: int, original: Pipe) -> None:
        die_with_parent(parent)
        self._close_inherited()
        adopt_orphans()
        repeat_imports(original)
        server = ForkServer(original, is_copy=True)
        server.terminal = self.terminal
        signal.signal(PARENT_DIED, server.exit)
        with contextlib.suppress(Closed):
            server.serve()
        server.exit()

    def _close_copy(self) -> None:
        copy = self.copy
        self.copy = None
        if copy is not None:
            if copy.is_serving:
                self.selector.unregister(copy.pipe)
            copy.close()

    def _close_inherited(self) -> None:
        """Drop this server's signal handlers and descriptors in a process that it has just forked."""
        signal.signal(PARENT_DIED, signal.SIG_DFL)
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        os.close(self.wake_read)
        for child in self.children.values():
            child.close()
        self.launcher.close()
        self.selector.close()

    def signal(self, number: int, member: int | None = None) -> None:
        """Send a signal to process ``member``, or to all children."""
        for child in self.children.values():
            if member in (None, child.member):
                child.is_killed_on_request |= number == signal.SIGKILL
                with contextlib.suppress(ProcessLookupError):
                    os.kill(child.pid, number)

    def _tell(self, member: int, text: str) -> None:
        for child in self.children.values():
            if child.member == member:
                with contextlib.suppress(Closed):
                    child.pipe.send(text)

    def _start(self, members: list[MemberSpec], links: list[LinkSpec]) -> None:
        # Create what the children inherit.
        self.close_transports()
        self.transports = [GroupTransport(link, self.namespaces) for link in links]
        try:
            require_open_files(FILES_PER_CHILD * len(members), f"Running {len(members)} processes on one host")
            for transport in self.transports:
                transport.allocate()
        except Exception as error:
            self.close_transports()
            self.launcher.send({"event": "rejected", "error": to_wire(error, traceback.format_exc())})
            return
        for transport in self.transports:
            if transport.spec.open_from is not None:
                self.launcher.send(ListenAddresses(transport.addresses))
        ids = [spec.member for spec in members]
        self.board = CallBoard(ids)
        self.respawn_state = RespawnState(ids)
        if links:  # a joining worker may start during ``warm_up``, whose imports would then hold up its events
            self._import(*self.preload)
        for spec in members:
            self._import(*spec.imports)

        self.pids = {}
        for spec in members:
            self._fork(spec)

    def _respawn(self, spec: MemberSpec) -> None:
        try:
            for transport in self.transports:
                transport.listen_again(spec.member)
            self._fork(spec)
        except WeftError as error:  # the port is taken or the fork failed; the others keep running
            for transport in self.transports:
                transport.mark_dead(spec.member)
            self.launcher.send(Exited(spec.member, code=1, error=to_wire(error, traceback.format_exc())))

    def _fork(self, spec: MemberSpec) -> None:
        ours, theirs = socket.socketpair()
        captures = open_captures(spec.streams, has_stdin=spec.member == 0)
        ends = [fd for capture in captures for fd in (capture.fd, capture.child_fd)]
        stack_read, stack_write = nonblocking_pipe()
        sys.stdout.flush()
        sys.stderr.flush()
        parent = os.getpid()
        oom_kills_at_start = self.oom_kills.update()
        try:
            pid = os.fork()
        except OSError as error:
            for fd in (*ends, stack_read, stack_write, ours.detach(), theirs.detach()):
                os.close(fd)
            raise WeftError(f"Cannot start process {spec.member}: {error.strerror}.") from error
        if pid == 0:
            os.setpgid(0, 0)
            die_with_parent(parent)
            self._close_inherited()

            # The child redirects its standard streams.
            if spec.member:
                devnull = os.open(os.devnull, os.O_RDONLY)
                os.dup2(devnull, 0)
                ends.append(devnull)
            for capture in captures:
                for stream in capture.streams:
                    os.dup2(capture.child_fd, stream)
            for fd in (*ends, stack_read):
                os.close(fd)
            ours.close()
            pipe = Pipe(theirs)
            handle = ForkedProcessHandle(spec, pipe, self.transports, self.board, self.respawn_state, stack_write)
            when_imported("pdb", Debugger(spec, handle.send, pipe, self.terminal).install)
            run = run_child if spec.streams is None else run_program
            run(handle, namespace_for(spec.member, self.namespaces))

        # The parent watches the child's messages and output.
        theirs.close()
        os.close(stack_write)
        child = Child(spec.member, pid, Pipe(ours), captures, stack_read, oom_kills_at_start)
        self.children[pid] = child
        self.pids[spec.member] = pid
        self.selector.register(child.pipe, selectors.EVENT_READ, lambda: self._on_message(child))
        for capture in captures:
            os.close(capture.child_fd)
            self.selector.register(capture.fd, selectors.EVENT_READ, partial(self._on_output, child, capture))

    def _dump_stacks(self) -> None:
        """Send the state and the stacks of each child to the launcher."""
        states = {pid: process_state(pid) for pid in self.children}  # first, because a signal wakes them
        stacks = collect_stacks({child.stack_fd: pid for pid, child in self.children.items()})
        for member, pid in self.pids.items():
            snapshot = ProcessSnapshot.take(
                member,
                pid,
                state=states.get(pid, "X"),
                stack=stacks.get(pid, ""),
                call=self.board.read(member),
            )
            self.launcher.send(snapshot)

    def exit(self, *_: object) -> None:
        try:
            self._close_copy()
            kill_descendants()
            self.close_transports()
        finally:
            os._exit(0)  # the launcher may be waiting, and interpreter shutdown is slow with torch loaded

    def close_transports(self) -> None:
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
            elif "importing" in message:
                self._on_import(msgspec.convert(message["importing"], ImportReport))
            else:
                self.launcher.send(Message(child.member, message))

    def _on_output(self, child: Child, capture: Capture) -> bool:
        """Forward the child's output. Return True if more may be available."""
        output = capture.read()
        self._send_output(child, output)
        if capture.ended:
            self.selector.unregister(capture.fd)
        return bool(output) and not capture.ended

    def _send_output(self, child: Child, output: dict[str, Any] | None) -> None:
        if output:
            self.launcher.send(output | {"member": child.member})

    def _on_child_ended(self) -> None:
        with contextlib.suppress(BlockingIOError):
            os.read(self.wake_read, 4096)
        while True:  # adopted orphans must be reaped too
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

        # Kill what the child has started. A process that has left its group may be any child's, so it goes last.
        with contextlib.suppress(OSError):
            os.killpg(child.pid, signal.SIGKILL)
        if not self.children:
            kill_descendants()
        for capture in child.captures:
            while not capture.ended and self._on_output(child, capture):
                pass
            self._send_output(child, capture.end())
        for source in (child.pipe.fileno(), *(capture.fd for capture in child.captures)):
            if source in self.selector.get_map():
                self.selector.unregister(source)
        stack = ""
        with contextlib.suppress(BlockingIOError):
            stack = os.read(child.stack_fd, 1 << 16).decode(errors="replace").partition("\nExtension modules")[0]
        child.close()
        number = os.WTERMSIG(status) if os.WIFSIGNALED(status) else 0
        code = os.WEXITSTATUS(status) if os.WIFEXITED(status) else 1
        is_unexpected_kill = number == signal.SIGKILL and not child.is_killed_on_request
        is_oom_kill = is_unexpected_kill and self.oom_kills.claim(child.oom_kills_at_start)
        self.launcher.send(
            Exited(child.member, code=code, signal=number, error=child.error, stack=stack, is_oom_kill=is_oom_kill)
        )


def kill_descendants() -> None:
    """Kill the workers and what they have started. The fork server's own helpers are in its group, and stay."""
    kill_trees(child.pid for child in psutil.Process().children() if os.getpgid(child.pid) != os.getpgrp())


def main() -> None:
    fd = int(sys.argv[1])
    parent = int(sys.argv[2])
    is_bare = BARE in sys.argv[3:]
    die_with_parent(parent, by=PARENT_DIED)
    adopt_orphans()
    allow_open_files()  # for the children too, whose process groups each connect to all ranks
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the launcher decides what Ctrl-C means
    launcher = Pipe(socket.socket(fileno=fd))
    pid = os.getpid()
    os.set_inheritable(fd, False)
    if is_bare:
        handle_stop_signals(lambda *_: None)
    else:
        drop_unwritable_output()  # stderr is the launcher's
        survive_sigterm()
        default_to_fork()
        with importing():
            import torch
        torch.set_num_threads(1)
    fork_server = ForkServer(launcher)
    signal.signal(PARENT_DIED, fork_server.exit)
    try:
        if not is_bare:
            fork_server.warm_up()
        fork_server.serve()
    except Closed:
        if os.getpid() != pid:  # a child that has lost the fork server
            os._exit(1)
        fork_server.exit()


if __name__ == "__main__":
    main()
