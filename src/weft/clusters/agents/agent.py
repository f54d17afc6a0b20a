"""The agent, which starts one host's processes on the launcher's command."""

from __future__ import annotations

import contextlib
import logging
import signal
import sys
import tempfile
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec

from weft.clusters.agents.keeper import KeeperProcess
from weft.clusters.agents.kept_copy import CODE, KeptCopy, discard_copy
from weft.clusters.agents.remote_storage import receive_file, send_file
from weft.clusters.agents.stored_runs import StoredRuns
from weft.clusters.channel import Channel
from weft.clusters.fork_server_client import ForkServerClient, here
from weft.clusters.gateway import Call, Gateway
from weft.config import TaskRef
from weft.errors import MemberFailed, WeftError
from weft.machine.descriptors import require_open_files, wait_ready
from weft.storage.run_folder import DATA, SPANS
from weft.user_code.pinned_sources import read_pattern_sources, read_sources
from weft.utils.redaction import Redaction
from weft.utils.run_origin import ProcessEnvironment
from weft.utils.safe_text import escape_controls

logger = logging.getLogger(__name__)

WAKE_S = 0.5  # the interval at which an agent checks for a stop signal


def payloads_of(command: dict[str, Any]) -> list[dict[str, Any]]:
    """Return a command's payloads. A process whose payload is None has that of the previous one."""
    return [member["payload"] for member in command.get("members", ()) if member["payload"] is not None]


class Agent(contextlib.ExitStack):
    """Passes the launcher's commands to a fork server, after filling in the values that depend on the host.

    Args:
        call: Calls the launcher.
        address: The address at which the other hosts reach this one.
        key: The path of the run's key file on this host, if there is one.
    """

    def __init__(self, fork_server: ForkServerClient, call: Call, address: str, key: str) -> None:
        super().__init__()
        self.fork_server = fork_server
        self.call = call
        self.address = address
        self.key = key
        self.gateway = self.enter_context(contextlib.closing(Gateway(call)))
        self.keeper = self.enter_context(contextlib.closing(KeeperProcess(call, address, key)))

    def execute(self, command: dict[str, Any]) -> None:
        for link in command.get("links", ()):
            link["gateway"] = self.gateway.name
            if not link["is_local"]:
                link.update(host=self.address, key=self.key)
        for payload in payloads_of(command):
            if "gateway" in payload:
                payload.update(gateway=self.gateway.name, key=self.key)
        count = len(command.get("members", ()))
        require_open_files(2 * count, f"Running {count} processes on one host")  # their connections to the gateway
        logger.debug("The agent at %s executes %r", self.address, command["do"])
        self.fork_server.send(command)


class RemoteAgent(Agent):
    """An agent in another process than the launcher.

    Args:
        task: This process's own reference to the task, if it has one. Otherwise, the launcher's is used.
    """

    def __init__(
        self, fork_server: ForkServerClient, channel: Channel, address: str, key: str, task: dict[str, Any] | None
    ) -> None:
        super().__init__(fork_server, channel.call, address, key)
        self.channel = channel
        self.task = task
        self.copy: KeptCopy | None = None
        self._stored_runs = StoredRuns()
        self._sources = read_sources(msgspec.convert(task, TaskRef)) if task else {}
        self._script: dict[str, Any] | None = None  # the reference to the script of `weft launch`
        self._advice = ""  # on how to continue without the launcher
        self.callback(channel.inbox.close)
        self.callback(channel.close)
        self.callback(self._release_copy)
        self.callback(self.keeper.close)  # first, because it may be writing to the copy
        channel.handle = self._handle

    @cached_property
    def scratch(self) -> Path:
        """A temporary folder that stands in for the run folder."""
        return Path(self.enter_context(tempfile.TemporaryDirectory(prefix="weft-agent-")))

    def serve(self, stop_asked: Callable[[], bool]) -> dict[str, Any]:
        """Execute the launcher's commands until it sends the run's outcome, and return that.

        Raises:
            MemberFailed: If the launcher is lost.
        """
        has_asked = False
        while True:
            wait_ready([self.fork_server.fileno(), self.channel.inbox.fileno()], WAKE_S)
            if stop_asked() and not has_asked:
                has_asked = True
                logger.debug("Asking the launcher to stop, because this agent received a signal")
                self.channel.send({"event": "stop"})
            for message in self.fork_server.messages():
                if message["event"] == "exited":
                    self._send_spans(message["member"])
                self.channel.send(message)
            for _, command in self.channel.inbox.take():
                if command is None:
                    logger.debug("Killing this agent's processes, because the launcher is lost")
                    self.fork_server.abort()
                    raise MemberFailed(
                        f"Stopping, because the first host, which coordinates the run, is lost ({self.channel.lost}). "
                        f"{self._advice or 'Check its output for the cause.'}",
                        member=0,
                    )
                if command["do"] == "die":
                    signal.raise_signal(signal.SIGKILL)
                if command["do"] == "end":
                    return dict(command["outcome"])
                self.execute(command)

    def execute(self, command: dict[str, Any]) -> None:
        if command["do"] == "advice":
            self._advice = escape_controls(command["text"])
        elif command["do"] == "environment":
            wanted = msgspec.convert(command["wanted"], ProcessEnvironment)
            if command["here"] not in ("", here()):  # the user started this agent in another directory, so keep it
                wanted = msgspec.structs.replace(wanted, folder="")
            for note in self.fork_server.restore_environment(wanted):
                print(escape_controls(note), file=sys.stderr)
        else:
            if self.task and "members" in command:  # an agent that the user has started runs only its own code
                for pattern in {payload["config"]["pattern"] for payload in payloads_of(command)}:
                    self._sources = read_pattern_sources(pattern) | self._sources
                command["sources"] = self._sources
            if indexes := command.pop("indexes", b""):
                (self.scratch / DATA).write_bytes(indexes)
            for payload in payloads_of(command):
                self._localize(payload, command["sources"])
            super().execute(command)

    def _localize(self, payload: dict[str, Any], sources: dict[str, bytes]) -> None:
        config = payload["config"]
        task = config["task"]
        if "script" in payload:  # it may start new interpreters, which need real files
            self._script = self._script or self._task_on_disk(task, sources, self.scratch)
        config["task"] = self.task or self._script or task
        if config.get("key"):
            config["key"] = self.key
        if payload.get("run_dir"):
            payload["run_dir"] = str(self.scratch)

    def _task_on_disk(self, task: dict[str, Any], sources: dict[str, bytes], folder: Path) -> dict[str, Any]:
        return self.task or task | {"target": self._on_disk(task["target"], sources, folder)}

    def _on_disk(self, reference: str, sources: dict[str, bytes], folder: Path) -> str:
        """Return a reference to the same class in real files, which go to ``folder`` unless this host has them."""
        if self.task is not None or not reference.rpartition(":")[0].endswith(".py"):
            return reference
        with contextlib.suppress(OSError):
            if all(Path(path).read_bytes() == source for path, source in sources.items()):
                return reference
        for path, source in sources.items():
            copy = Path(f"{folder}/{CODE}{path}")
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(source)
        return f"{folder}/{CODE}{reference}"

    def _send_spans(self, member: int) -> None:
        for path in self.scratch.glob(f"{SPANS}/*-{member}.*"):
            with contextlib.suppress(OSError, WeftError), path.open("rb") as file:  # the trace then lacks this process
                send_file(lambda op, **args: self.call(op, client=0, **args), f"{SPANS}/{path.name}", file)
            path.unlink()

    def _handle(self, channel: Channel, op: str, args: dict[str, Any]) -> Any:
        """Answer the launcher's calls, which concern this host's snapshots and the runs on its disk."""
        if op == "keeper":
            return self.keeper(**args)
        if op == "stored runs":
            return self._stored_runs(**args)
        if op == "keep":
            self._release_copy()
            self.copy = KeptCopy.unless_shared(**args)
            return str(self.copy.folder.path) if self.copy else ""
        if op in ("release", "discard"):
            self._release_copy()
            return discard_copy(**args) if op == "discard" else None
        assert self.copy is not None
        if op == "settings":
            if Redaction(args["origin"]["record"]["task_options"]).found:  # the code may have one as a default
                (self.copy.folder.path / CODE).mkdir(0o700, exist_ok=True)
            task = self._task_on_disk(args["config"]["task"], args["sources"], self.copy.folder.path)
            pattern = self._on_disk(args["config"]["pattern"], args["sources"], self.copy.folder.path)
            return self.copy.write_settings(args["config"] | {"task": task, "pattern": pattern}, args["origin"])
        return receive_file(self.copy.folder.path, **args)

    def _release_copy(self) -> None:
        copy = self.copy
        self.copy = None
        if copy is not None:
            copy.close()
