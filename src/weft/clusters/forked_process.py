"""The side of a fork server's child: its handle, and the two ways to run its entry point."""

from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NoReturn

import msgspec

from weft.clusters.base import (
    LinkSpec,
    MemberSpec,
    ProcessHandle,
    resolve,
)
from weft.clusters.gateway import LauncherStore, shared_client
from weft.clusters.links import GroupTransport
from weft.clusters.message_pipe import Closed, Pipe
from weft.clusters.network_namespace import NetworkNamespace
from weft.clusters.respawn_state import RespawnState
from weft.clusters.stack_dumps import serve_stacks, start_stack_thread
from weft.comm.flight_recorder import CallBoard, LastCall
from weft.comm.grace_period import EXTEND, GRACE
from weft.comm.link import WORLD
from weft.comm.nccl_teardown import TEARDOWN
from weft.errors import to_wire
from weft.machine.child_processes import handle_stop_signals
from weft.user_code.library_imports import reporting_imports

if TYPE_CHECKING:
    from weft.comm.endpoint import Endpoint
    from weft.comm.link import Link

STOP = signal.SIGRTMIN  # schedulers and users' scripts use SIGUSR1 and SIGUSR2
LEAVE = signal.SIGRTMAX - 2
SWITCH = signal.SIGRTMAX - 3


class ForkedProcessHandle(ProcessHandle):
    def __init__(
        self,
        spec: MemberSpec,
        pipe: Pipe,
        transports: Sequence[GroupTransport],
        board: CallBoard,
        respawn_state: RespawnState,
        stack_fd: int,
    ) -> None:
        self.spec = spec
        self._pipe = pipe
        self._sending = threading.RLock()  # the heartbeat has its own thread
        self._transports = transports
        self._board = board
        self._respawn_state = respawn_state
        self._stop = False
        signal.signal(STOP, self._on_stop)
        signal.signal(LEAVE, self._on_leave)
        signal.signal(SWITCH, self._on_switch)
        signal.siginterrupt(SWITCH, False)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {STOP, LEAVE})
        deadline_s = max((transport.spec.deadline_s for transport in transports), default=0.0)
        signal.signal(EXTEND, lambda *_: GRACE.extend(deadline_s))
        signal.siginterrupt(EXTEND, False)  # a script's native code may not expect EINTR
        self.stack_fd = stack_fd
        serve_stacks(stack_fd)
        if spec.streams is None:
            faulthandler.enable(stack_fd)

    def _on_stop(self, *_: object) -> None:
        self._stop = True

    def _on_leave(self, *_: object) -> None:
        self.is_leaving = True

    def _on_switch(self, *_: object) -> None:
        self.is_switch_requested = True

    def send(self, message: dict[str, Any]) -> None:
        with self._sending:
            self._pipe.send(message)

    def stop_requested(self) -> bool:
        return self._stop

    def record_call(self, call: LastCall) -> None:
        self.last_call = call
        self._board.write(self.spec.member, call)

    def sharing_imports(self) -> contextlib.AbstractContextManager[None]:
        return reporting_imports(lambda report: self.send({"importing": report}))

    def awaiting_start(self) -> Callable[[], None]:
        received = ThreadPoolExecutor(1, "standby")
        start = received.submit(self._read_start)  # the fork server must not wait until the data is loaded
        received.shutdown(wait=False)

        def wait() -> None:
            message = start.result()
            self.spec = msgspec.convert(message["spec"], MemberSpec)
            links = msgspec.convert(message["links"], list[LinkSpec])
            self._transports = [GroupTransport(link, ()) for link in links]

        return wait

    def _read_start(self) -> Any:
        while not (messages := self._pipe.read()):
            pass
        return messages[0]

    def remember(self, data: bytes) -> None:
        self._respawn_state.write(self.spec.member, data)

    @property
    def remembered(self) -> bytes | None:
        return self._respawn_state.read(self.spec.member) if self.spec.incarnation else None

    def link(self, group: str = WORLD) -> Link:
        transport, rank = self._find_group(group)
        return transport.link(rank)

    def endpoint(self, group: str = WORLD) -> Endpoint:
        transport, rank = self._find_group(group)
        return transport.endpoint(rank, self.spec.incarnation)

    def enter(self, namespace: NetworkNamespace) -> None:
        """Move this process into a network namespace, and use its address from now on."""
        namespace.enter()
        for transport in self._transports:
            transport.spec = replace(transport.spec, host=namespace.address)

    def rendezvous(self) -> tuple[LauncherStore, LinkSpec]:
        """Return the launcher's store and the group's description, for a process that opens its own links."""
        transport, _ = self._find_group(WORLD)
        return transport.store, transport.spec

    def _find_group(self, group: str) -> tuple[GroupTransport, int]:
        for transport in self._transports:
            rank = transport.spec.rank_of(self.spec.member)
            if transport.spec.group == group and rank is not None:
                return transport, rank
        raise LookupError(f"Process {self.spec.member} is not in a group named {group!r}.")


def rebuild_thread_pool() -> None:
    """Replace torch's thread pool, which a fork invalidates.

    torch would do it on first use, but without a lock. In the first backward pass, the autograd threads of several GPUs
    would race for it and abort the process.
    """
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(torch.get_num_threads())


def run_child(handle: ForkedProcessHandle, namespace: NetworkNamespace | None) -> NoReturn:
    """Run a forked child's entry point. Exit with ``os._exit`` to skip the fork server's exit handlers."""
    TEARDOWN.exits_on_error = True
    try:
        sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
        if handle.spec.device == "cpu":  # otherwise torch's optimizers create a CUDA context in every CPU worker
            os.environ["CUDA_VISIBLE_DEVICES"] = ""
        rebuild_thread_pool()
        if namespace is not None:
            if handle.spec.payload.get("gateway"):  # it cannot be reached from another namespace
                shared_client(handle.spec.payload["gateway"])
            handle.enter(namespace)
        start_stack_thread(handle.stack_fd)  # only now, because a process with threads cannot enter a user namespace
        resolve(handle.spec.entry)(handle)
    except BaseException as error:
        try:
            if not isinstance(error, Closed):  # otherwise the fork server is gone, so there is nowhere to report to
                handle.send({"raised": to_wire(error, traceback.format_exc())})
        finally:
            # Releasing the traceback would close the training loop, whose cleanup may wait for the other ranks.
            flush_and_exit(1)
    flush_and_exit(0)


def flush_and_exit(code: int) -> NoReturn:
    with contextlib.suppress(Exception):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code)


def run_program(handle: ForkedProcessHandle, namespace: NetworkNamespace | None) -> NoReturn:
    """Run the entry point of a child with ``Streams``. The child leaves through Python's normal shutdown."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    handle_stop_signals(signal.SIG_DFL)
    if namespace is not None:
        store, _ = handle.rendezvous()
        store.keep_open()  # the gateway cannot be reached from another namespace
        handle.enter(namespace)
    resolve(handle.spec.entry)(handle)
    sys.exit(0)
