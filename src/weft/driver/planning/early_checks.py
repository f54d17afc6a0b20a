"""Gives the hosts work during the preflight, when they would be idle.

The other hosts import the preflight's libraries at once. They run their checks when the first host has built the task,
and ``HostCheck`` judges those. On each host, the workers then load their data. Once all hosts have built the task,
the link is measured.
"""

from __future__ import annotations

import time
from typing import Any

import msgspec

from weft.clusters.agents.session import CHECK, AgentSession, Node
from weft.clusters.base import MemberSpec, Message, Session, StopRequested
from weft.clusters.process_monitor import POLL_S
from weft.config import Config
from weft.driver.planning.auto_choices import MeasureResults
from weft.driver.planning.early_link import EarlyLink
from weft.driver.planning.host_resources import follows_speeds, record_memory, relative_speed
from weft.engine.facts import DataCost, Facts
from weft.engine.pattern import Pattern
from weft.errors import Interrupted, WeftError
from weft.job.spec import WORK, Job
from weft.patterns import registry
from weft.utils.start_timeline import mark_start
from weft.utils.status import report_status

CHECK_WAITS = 60  # a check may take this many times --deadline, beyond the time of the first host's preflight
SHORT_S = 0.5  # of CPU time, which is over before the preflight times anything
BUSY_SHARE = 0.25  # a call of ``data`` that computes less than this is mostly waiting
PROCESS_BYTES = 100 << 20  # that a waiting worker takes besides its data
MEMORY_SHARE = 0.25  # of the free memory. The checks need the rest.


def can_load_early(cost: DataCost, workers: int, threads: int) -> bool:
    """Return True if a host's ``workers`` can call ``data`` now, without disturbing the checks or their timings."""
    is_quiet = cost.cpu_s <= max(SHORT_S, BUSY_SHARE * cost.seconds)
    has_cores = cost.cores >= workers + (threads if cost.device == "cpu" else 1)
    fits = workers * (cost.nbytes + PROCESS_BYTES) <= MEMORY_SHARE * cost.free_bytes
    return fits and (is_quiet or has_cores) and not cost.needs_plan


class EarlyChecks:
    """A context for one preflight. Afterward, each other host's ``check_events`` has a complete check or nothing."""

    def __init__(self, session: Session, config: Config, is_wanted: bool) -> None:
        self.config = config
        self.nodes: list[Node] = []
        self._device = ""  # of the workers, once the preflight has built the task
        self._built: set[Node] = set()
        self._facts: dict[Node, Facts | None] = {}
        self._link: EarlyLink | None = None
        self._has_spare_core = False  # next to the preflight, whose timings a measurement would otherwise falsify
        self._are_imports_safe = False
        self._has_forwarded = False
        self._variables: set[str] = set()  # that the preflight has set
        if is_wanted and isinstance(session, AgentSession) and not session.is_task_checked:
            self.session = session
            self.nodes = [session.node_of(workers[0]) for workers in session.hosts[1:]]
            self._importers = set(map(session.node_of, range(config.workers))) - {session.node_of(0)}

    @property
    def measures_speed(self) -> bool:
        return bool(self.nodes) and follows_speeds(self.config)

    def record_speeds(self, first: Facts) -> None:
        """Compare the other hosts' passes with those of the preflight, once the context has ended."""
        if self.nodes:
            self.session.node_of(0).speed = 1.0
        for node, facts in self._facts.items():
            node.speed = relative_speed(first.profile, facts.profile) if facts else 1.0

    @property
    def speeds(self) -> MeasureResults | None:
        return None if self._link is None else self._link.results

    def __enter__(self) -> EarlyChecks:
        for node in self.nodes:
            node.check_events = []
        if self.nodes:
            self.session.on_check_message = self._on_host_message
        return self

    def on_message(self, message: dict[str, Any]) -> None:
        """Handle a message of the preflight."""
        if not self.nodes:
            return
        self._are_imports_safe |= "imports_are_safe" in message
        self._variables.update(message.get("variables", ()))
        if "import" in message:
            self._has_forwarded = True
            for node in self._importers:
                self.session.forward_import(node, message)

        # The user's code runs on the other hosts only once its downloads and caches are complete.
        if "built" in message and not self._device:
            self._device = message["built"]["device"]
            self._has_spare_core = message["built"]["cores"] > self.config.threads
            job = Job(config=self.config, run_dir="", is_checked=True, is_timed=False)
            job = msgspec.structs.replace(job, measures_speed=self.measures_speed)
            for node in self.nodes:
                self.session.start_check(node, msgspec.to_builtins(job))
            self._on_host_message(self.session.node_of(0), message)

    def _on_host_message(self, node: Node, message: dict[str, Any]) -> None:
        if "built" not in message or node in self._built:
            return
        self._built.add(node)
        self._load_data(node, msgspec.convert(message["built"], DataCost))

        # No host downloads anything now. On GPUs, more processes would take memory that the checks may need.
        may_measure = self._device == "cpu" and self._has_spare_core and not self._pattern.capabilities.is_elastic
        if may_measure and len(self._built) > len(self.nodes):
            self._link = EarlyLink(self.session)
            self._link.start(self.config)

    @property
    def _pattern(self) -> Pattern:
        return registry.pattern_of(self.config)

    def _load_data(self, node: Node, cost: DataCost) -> None:
        """Start a host's workers, whose caches its own check has filled."""
        session = self.session
        config = msgspec.structs.replace(self.config, device=self._device)
        pattern = self._pattern
        ranks = next((ranks for ranks in session.hosts if session.node_of(ranks[0]) is node), ())
        if pattern.capabilities.is_elastic or not can_load_early(cost, len(ranks), config.threads):
            return  # elastic workers connect with a timeout, so they must start together
        role = pattern.roles(config.workers)[0]
        members = []
        for rank in ranks:
            job = Job(config=config, run_dir="", gpu=session.gpus[rank], stands_by=True)
            members.append(MemberSpec(rank, role.name, WORK, msgspec.to_builtins(job), imports=role.modules))
        session.stand_by(members)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if not self.nodes:
            return
        try:
            # Also wait after a failed preflight. Another one may follow, and a host may be writing its own caches.
            has_failed = isinstance(error, WeftError) and error.failure is not None
            if self._is_busy and (error is None or has_failed):
                awaited = "checks of the other hosts" if self._running() else "measurement of the link"
                report_status(f"Waiting for the {awaited}")
                self._wait()
                mark_start("planning")
        finally:
            self.session.on_check_message = lambda node, message: None
        self._facts = {node: record_memory(node) for node in self.nodes}
        if error is not None:  # another preflight may need the memory
            self.session.dismiss()
        if self._has_forwarded and not (self._are_imports_safe and all(map(self._has_same_variables, self.nodes))):
            for node in self._importers:
                self.session.drop_forwarded_imports(node)
                node.check_events = []

    def _has_same_variables(self, node: Node) -> bool:
        """Return False if the task sets other variables on that host, which its libraries should have seen."""
        messages = (event.data for event in node.check_events if isinstance(event, Message))
        return all(self._variables.issuperset(message.get("variables", ())) for message in messages)

    @property
    def _is_busy(self) -> bool:
        return bool(self._running() or (self._link and self._link.running))

    def _running(self) -> list[Node]:
        return [node for node in self.nodes if CHECK in node.running]

    def _wait(self) -> None:
        until = time.monotonic() + self.session.setup_s + CHECK_WAITS * self.config.deadline_s
        while self._is_busy:
            if time.monotonic() > until:
                for node in self._running():
                    self.session.kill_check(node)
                if self._link is not None:
                    self._link.cancel()
            if any(isinstance(event, StopRequested) for event in self.session.poll(POLL_S)):
                raise Interrupted("Stopped before training started. Nothing was lost.")
