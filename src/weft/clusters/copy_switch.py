"""Decides whether a fork server or its warm copy executes a command, and feeds the copy its imports."""

from __future__ import annotations

import contextlib
import os
import selectors
import signal
from functools import partial
from typing import Any, Protocol

import msgspec

from weft.clusters.base import Message, Output
from weft.clusters.children import Child, Standby, kill_descendants
from weft.clusters.message_pipe import Closed, Pipe
from weft.clusters.network_namespace import NetworkNamespace
from weft.clusters.warm_server import WarmServer
from weft.user_code.library_imports import ImportReport
from weft.user_code.pinned_sources import PINNED


class Server(Protocol):
    """The members of a ``ForkServer`` that the switch uses."""

    is_copy: bool
    launcher: Pipe
    selector: selectors.DefaultSelector
    children: dict[int, Child]
    standby: Standby
    namespaces: list[NetworkNamespace]

    def import_preload(self) -> None: ...

    def run_copy(self, parent: int, original: Pipe) -> None: ...


class CopySwitch:
    """A fork server's copy, if it has one. The copy takes over with the first start after its imports."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.copy: WarmServer | None = None
        self.task: object = None  # the task and the sources of the latest start that had a task

    def takes(self, command: dict[str, Any]) -> bool:
        """Send ``command`` to the warm copy if that is in charge. Return True if there is nothing else to do."""
        action: str = command["do"]
        is_start = action in ("start", "stand by")
        if is_start and "config" in command["members"][0]["payload"]:
            self.task = (command["members"][0]["payload"]["config"].get("task"), dict(PINNED))
        if action == "follow":
            self._follow(msgspec.convert(command["report"], ImportReport), command["is_first"])
            return True
        copy = self.copy
        if copy is None:
            return False
        if is_start and copy.task is None:
            copy.task = self.task
        is_outdated = action == "drop forwarded imports" and copy.is_forwarded
        if is_outdated or action in ("path", "reset") or copy.task not in (None, self.task):
            self.close()
            return False

        if is_start:
            first = command["members"][0]
            is_early = command.get("is_early", False)
            problem = self._why_unsafe(copy, is_early)
            if problem and is_early:  # the copy may be running a check, so only a later start rejects it
                return action == "stand by"
            if problem:
                self._reject(problem, first["member"])
                return False
            self._hand_over(copy, first["entry"])
        if copy.is_serving:
            copy.pipe.send(command)
        is_for_both = action in ("namespaces", "dismiss") or (bool(self.server.children) and not is_start)
        return copy.is_serving and not is_for_both

    def _why_unsafe(self, copy: WarmServer, is_early: bool) -> str:
        """Return why the copy must not start processes, or "". ``is_early`` means during the preflight."""
        if copy.is_verified:
            return ""
        return (
            copy.verify(self.server.launcher.send) if is_early or copy.is_forwarded else "the preflight did not finish"
        )

    def _hand_over(self, copy: WarmServer, entry: str) -> None:
        server = self.server
        if server.standby.is_awaited_by(entry):  # they were forked before there was a copy
            server.standby.dismiss()
        if not copy.is_serving:
            copy.is_serving = True
            server.selector.register(copy.pipe, selectors.EVENT_READ, partial(self._relay, copy))
            copy.pipe.send({"do": "namespaces", "namespaces": server.namespaces})

    def _reject(self, problem: str, member: int) -> None:
        text = f"Each process imports the task's libraries again, because {problem}."
        self.server.launcher.send(Output(member, text))
        self.close()

    def _relay(self, copy: WarmServer) -> None:
        if copy is not self.copy or not copy.pipe.ready(0):  # it was closed or verified after this event arrived
            return
        try:
            messages = copy.pipe.read()
        except Closed:  # the launcher watches only this process, so it must die too
            kill_descendants()
            os.kill(os.getpid(), signal.SIGKILL)
        for message in messages:
            if message["event"] != "verified":  # a reply that came after its timeout
                self.server.launcher.send(message)

    def on_import(self, report: ImportReport, member: int) -> None:
        """Let a copy repeat an import of the preflight, and pass the report on for the other hosts."""
        is_first = self.copy is None and report.environ and not self.server.is_copy
        if is_first:
            self._fork(self.task)
        copy = self.copy
        if copy is None or copy.is_forwarded:
            return
        if report.module:
            copy.follow(report)
            portable = msgspec.structs.replace(report, environ=None)  # it may hold secrets
            self.server.launcher.send(Message(member, {"import": portable, "is_first": bool(is_first)}))
        elif problem := copy.verify(self.server.launcher.send, report.files):
            self._reject(problem, member)
        else:
            self.server.launcher.send(Message(member, {"imports_are_safe": True}))

    def _follow(self, report: ImportReport, is_first: bool) -> None:
        """Let a copy repeat an import of the first host's preflight."""
        if is_first and not self.server.children:
            self.close()
            self.server.import_preload()
            self._fork(task=None)
        if self.copy is not None and self.copy.is_forwarded:
            self.copy.follow(report)

    def _fork(self, task: object) -> None:
        with contextlib.suppress(OSError):
            self.copy = WarmServer(task, partial(self.server.run_copy, os.getpid()))

    def close(self) -> None:
        copy = self.copy
        self.copy = None
        if copy is not None:
            if copy.is_serving:
                self.server.selector.unregister(copy.pipe)
            copy.close()
