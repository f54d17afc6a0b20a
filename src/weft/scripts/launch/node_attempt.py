"""Follows one start of a node's workers under torch's elastic agent.

Workers report to their own launcher through a Unix socket. The launchers relay these reports to the first node through
the rendezvous store, so Weft needs no port of its own.
"""

from __future__ import annotations

import contextlib
import os
import signal
import tempfile
import threading
import time
from collections import Counter, deque
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec

from weft.clusters.base import Exited, Message, ProcessSnapshot
from weft.clusters.gateway import Gateway
from weft.clusters.process_monitor import POLL_S, failure_of
from weft.clusters.stack_dumps import ANSWER_S, STACK_SIGNALS
from weft.driver.supervision.failures import FailedAttempt, log_failure
from weft.driver.supervision.hang_report import Hang
from weft.errors import WeftError
from weft.machine.linux import process_state
from weft.report.exporters import Observer
from weft.resilience.failure_policy import Failure, root_cause
from weft.scripts.launch.supervisor import error_of
from weft.scripts.node_handle import call_board, stack_file
from weft.scripts.script_log import ScriptLog
from weft.scripts.script_version import script_version
from weft.scripts.spec import DEADLINE_S, ScriptSpec
from weft.storage.run_folder import RunFolder

Report = Message | Exited | ProcessSnapshot
STACKS_S = 3.0  # how long a failed worker waits for the stacks of all nodes, because its exit ends the others
FROZEN_POLLS = 20
STORE_S = 10.0
MAX_BATCHES = 5000  # per poll, so that the agent gets its turn even if many nodes keep sending


class Mailbox:
    """A queue of reports from any node to the first one. Calls do nothing after a store error."""

    def __init__(self, store: Any) -> None:
        self._store = store
        with contextlib.suppress(RuntimeError):  # a custom store may not support this
            self._store = store.clone()  # the agent blocks its own connection while it waits for the other nodes
            self._store.set_timeout(timedelta(seconds=STORE_S))
        self._received = 0

    def _call(self, method: str, *args: Any) -> Any:
        try:
            return None if self._store is None else getattr(self._store, method)(*args)
        except RuntimeError:
            self._store = None
            return None

    def send(self, reports: list[Report]) -> None:
        if reports:
            self._call("set", f"reports/{self._call('add', 'sent', 1)}", msgspec.msgpack.encode(reports))

    def receive(self) -> list[Report]:
        reports = []
        for _ in range(MAX_BATCHES):
            key = f"reports/{self._received + 1}"
            if not (self._call("check", [key]) and (data := self._call("get", key))):
                break
            reports += msgspec.msgpack.decode(data, type=list[Report])
            self._received += 1
            self._call("delete_key", key)
        # Only worker 0 may name a folder or set environment variables.
        return [each for each in reports if not (isinstance(each, Message) and "begin" in each.data)]

    def close(self) -> None:
        self._store = None

    def request_stacks(self) -> None:
        self._call("set", "stacks", "1")

    def wants_stacks(self) -> bool:
        return bool(self._call("check", ["stacks"]))


class NodeAttempt:
    """Collects the workers' reports in a background thread, because the agent owns the main one.

    Args:
        folder: The run folder on the first node, and None on the others.

    Attributes:
        pids: The process of each of this node's ranks.
        notes: The workers' messages other than errors, merged.
    """

    def __init__(self, spec: ScriptSpec, store: Any, folder: RunFolder | None, observer: Observer) -> None:
        self.spec = spec
        self.pids: dict[int, int] = {}
        self.notes: dict[str, Any] = {}
        self.log: ScriptLog | None = None
        self._at_end = contextlib.ExitStack()
        if folder is not None:
            self._at_end.enter_context(folder.locked())
            self._at_end.callback(folder.remove_if_unused)
            self.log = ScriptLog(folder, observer, script_version(spec))
        self._scratch = Path(self._at_end.enter_context(tempfile.TemporaryDirectory(prefix="weft-node-")))
        self._host = os.uname().nodename if len(spec.hosts) > 1 else ""
        self._mailbox = Mailbox(store)
        self._inbox = deque[Report]()
        self._exits: dict[int, Exited] = {}
        self._snapshots: dict[int, ProcessSnapshot] = {}
        self._last_events: dict[int, tuple[float, int]] = {}
        self._suspended = Counter[int]()  # consecutive polls, by rank
        self._has_dumped = False
        self._error: BaseException | None = None  # of the background thread
        self._lock = threading.Lock()
        self._ended = threading.Event()
        self.gateway = Gateway(self._on_call)
        self._at_end.callback(self.gateway.close)
        threading.Thread(target=self._follow, name="relay", daemon=True).start()

    def _on_call(self, op: str, client: int, rank: int = 0, data: dict[str, Any] | None = None) -> Any:
        if op == "start":
            return msgspec.to_builtins(self.spec), str(self._scratch)
        if data is not None and "error" in data:
            exited = Exited(rank, code=1, error=data["error"], host=self._host)
            self._inbox.append(exited)
            if failure_of(exited, "worker").is_unexplained:
                self._ended.wait(STACKS_S)
        elif data is not None:
            self._inbox.append(Message(rank, data))
        return None

    def _follow(self) -> None:
        try:
            while not self._ended.wait(POLL_S):
                with self._lock:
                    if not self._ended.is_set():
                        self._relay()
                        self._kill_frozen()
        except BaseException as error:
            self._error = error

    def update(self, statuses: Mapping[int, int]) -> None:
        """Pass on all reports so far, and the exit statuses of any failed workers."""
        if self._error is not None:
            raise self._error
        # The agent ends the remaining workers with SIGTERM.
        first = {rank: status for rank, status in statuses.items() if status != -signal.SIGTERM} or statuses
        for rank, status in first.items():
            self._inbox.append(Exited(rank, code=max(0, status), signal=max(0, -status), host=self._host))
        with self._lock:
            self._relay()

    def disconnect(self) -> None:
        """Relay the last reports, and stop using the store."""
        with self._lock:
            self._relay()
            self._mailbox.close()

    def _relay(self) -> None:
        if not self._has_dumped and self._mailbox.wants_stacks():
            self._has_dumped = True
            self._inbox += self._take_snapshots()
        reports = [self._inbox.popleft() for _ in range(len(self._inbox))]
        if self.log is None:
            self._mailbox.send(reports)
        else:
            reports += self._mailbox.receive()
        for report in reports:
            self._handle(report)
        if self.log is not None:
            self.log.on_idle()

    def _handle(self, report: Report) -> None:
        match report:
            case Exited(rank):
                self._exits.setdefault(rank, report)
                if failure_of(report, "worker").is_unexplained:
                    self._mailbox.request_stacks()
            case ProcessSnapshot(rank):
                self._snapshots[rank] = report
            case Message(rank, data):
                self.notes |= data
                if "event" in data:
                    self._last_events[rank] = time.monotonic(), data["event"]["step"]
                if self.log is not None:
                    self.log.on_message(data)

    def _take_snapshots(self) -> list[ProcessSnapshot]:
        states = {rank: process_state(pid) for rank, pid in self.pids.items()}  # first, because the signal wakes them
        ready = [rank for rank in states if stack_file(self._scratch, rank).exists()]
        for number in STACK_SIGNALS:
            for rank in ready:
                if not stack_file(self._scratch, rank).stat().st_size:
                    self._signal(rank, number)
            time.sleep(ANSWER_S)
        stacks = {rank: stack_file(self._scratch, rank).read_text(errors="replace") for rank in ready}
        calls = {rank: call_board(self._scratch, rank).read(rank) for rank in ready}
        return [
            ProcessSnapshot.take(rank, self.pids[rank], state, stacks.get(rank, ""), calls.get(rank))
            for rank, state in states.items()
        ]

    def _kill_frozen(self) -> None:
        if not self.spec.restarts:
            return
        for rank, pid in self.pids.items():
            self._suspended[rank] = self._suspended[rank] + 1 if process_state(pid) == "T" else 0
            if self._suspended[rank] == FROZEN_POLLS:
                self._signal(rank, signal.SIGKILL)

    def _signal(self, rank: int, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pids[rank], number)

    def _failure(self) -> FailedAttempt | None:
        failures = [failure_of(exited, "worker") for exited in self._exits.values()]
        # The agents end the other workers after a failure, so these exits do not explain it.
        if any(each.is_unexplained for each in failures):
            failures = [each for each in failures if not self._was_running(each)]
        if not failures:
            return None
        culprit = root_cause(failures, [rank for rank, each in self._snapshots.items() if each.is_stopped])
        hang = None
        if culprit.is_unexplained and self._snapshots and self.log is not None:
            hang = Hang(
                missing=culprit,
                failures=failures,
                snapshots=self._snapshots,
                deadline_s=self.notes.get("deadline_s", self.spec.request.deadline_s or DEADLINE_S),
                steps={rank: step for rank, (_, step) in self._last_events.items()},
                silent_s={rank: time.monotonic() - when for rank, (when, _) in self._last_events.items()},
            )
        return FailedAttempt(culprit, failures, hang, time.monotonic())

    def _was_running(self, failure: Failure) -> bool:
        snapshot = self._snapshots.get(failure.member)
        return bool(failure.signal) and snapshot is not None and snapshot.state not in "XZ"

    def close(self, error: BaseException | None) -> WeftError | None:
        """Record how the attempt has ended, and return the failure of its workers, if any."""
        self._ended.set()
        with self._lock, self._at_end:
            self._mailbox.close()
            self._relay()
            failure = None
            if error is not None and (failed := self._failure()) is not None:
                exited = self._exits.get(failed.culprit.member)
                failure = error_of(failed, exited.error if exited else None, "", "", seen=range(self.spec.workers))
                if self.log is not None:
                    log_failure(failed, self.log)
            if self.log is not None:
                self.log.close(failure or error)
            return failure
