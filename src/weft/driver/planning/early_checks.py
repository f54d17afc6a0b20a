"""Runs the other hosts' checks during the preflight, when those hosts would be idle. ``HostCheck`` judges them."""

from __future__ import annotations

import time
from typing import Any

import msgspec

from weft.clusters.agents.session import CHECK, AgentSession, Node
from weft.clusters.base import Session, StopRequested
from weft.clusters.process_monitor import POLL_S
from weft.config import Config
from weft.errors import Interrupted, WeftError
from weft.job.spec import Job
from weft.utils.start_timeline import mark_start
from weft.utils.status import report_status

CHECK_WAITS = 60  # a check may take this many times --deadline, beyond the time of the first host's preflight


class EarlyChecks:
    """A context for one preflight. Afterward, each other host's ``check_events`` has a complete check or nothing."""

    def __init__(self, session: Session, config: Config, is_wanted: bool) -> None:
        self.job = Job(config=config, run_dir="", is_checked=True, is_timed=False)
        self.nodes: list[Node] = []
        self._has_started = False
        if is_wanted and isinstance(session, AgentSession) and not session.is_task_checked:
            self.session = session
            self.nodes = [session.node_of(workers[0]) for workers in session.hosts[1:]]

    def __enter__(self) -> EarlyChecks:
        for node in self.nodes:
            node.check_events = []
        return self

    def on_message(self, message: dict[str, Any]) -> None:
        """Start the checks once the preflight has built the task, so that its downloads and caches are complete."""
        if "built" in message and not self._has_started:
            self._has_started = True
            for node in self.nodes:
                self.session.start_check(node, msgspec.to_builtins(self.job))

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        # Also wait after a failed preflight. Another one may follow, and a host may be writing its own caches.
        has_failed = isinstance(error, WeftError) and error.failure is not None
        if self._running() and (error is None or has_failed):
            report_status("Waiting for the checks of the other hosts")
            self._wait()
            mark_start("planning")

    def _running(self) -> list[Node]:
        return [node for node in self.nodes if CHECK in node.running]

    def _wait(self) -> None:
        until = time.monotonic() + self.session.setup_s + CHECK_WAITS * self.job.config.deadline_s
        while running := self._running():
            if time.monotonic() > until:
                for node in running:
                    self.session.kill_check(node)
            if any(isinstance(event, StopRequested) for event in self.session.poll(POLL_S)):
                raise Interrupted("Stopped before training started. Nothing was lost.")
