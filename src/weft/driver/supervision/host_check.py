"""Runs the preflight on each host before it trains, and admits it by the rules of ``admission``."""

from __future__ import annotations

import time

import msgspec

from weft.clusters.agents.session import AgentSession, Node
from weft.clusters.base import Exited, Message, StopRequested
from weft.clusters.interrupts import Interrupts
from weft.clusters.process_monitor import POLL_S, failure_of
from weft.driver.planning.early_checks import CHECK_WAITS
from weft.driver.planning.host_resources import record_memory
from weft.driver.planning.prepare import Prepared
from weft.driver.supervision.admission import LOSS, Noise, compare, noise_between
from weft.engine.facts import Facts
from weft.errors import Interrupted, WeftError
from weft.job.spec import Job
from weft.report.run_log import RunLog
from weft.utils.manual_pages import with_page
from weft.utils.start_timeline import mark_start
from weft.verification import Check, Verifier

ROUNDS = 3  # a task with an unseeded generator may repeat its loss by chance
RETRY_S = 5.0
WARN_WAITS = 5


class HostCheck:
    """Checks all hosts at the start of a run, and each host that returns or joins while the others train."""

    def __init__(self, session: AgentSession, prepared: Prepared, log: RunLog) -> None:
        self.session = session
        self.log = log
        self.expect(prepared)
        self.verifier = Verifier(log.emit)
        self.noise = Noise(frozenset([LOSS]))  # until a host has repeated the preflight
        self._due_at: dict[Node, float] = {}  # of the running checks
        self._retry_at = 0.0

    def expect(self, prepared: Prepared) -> None:
        """Check hosts with the settings of ``prepared``, against the findings of its preflight."""
        self.expected = prepared.facts
        self.expected_early = prepared.early_facts or prepared.facts
        # "auto" may hide a lost GPU.
        config = msgspec.structs.replace(prepared.config, device=prepared.facts.machines.device)
        self.job = Job(
            config=config, run_dir=str(self.log.folder.path), is_checked=True, is_timed=False, measures_rounding=True
        )

    def check_all(self, interrupts: Interrupts) -> None:
        """Raise an error if a host keeps differing from the first. Its workers report any other problem."""
        nodes = [self.session.node_of(workers[0]) for workers in self.session.hosts]
        first = next((node for node in self.session.nodes if node.capacity), nodes[0])
        others = nodes[1:] if nodes[0] is first else nodes
        if not others or self.session.is_task_checked or self._admit_early(others):
            return
        if first not in nodes:  # --pattern auto leaves it idle, but its data is still the one that counts
            nodes = [first, *nodes]
        mark_start("checking the hosts again")
        problem = self._find_difference(nodes, interrupts)
        if not problem:
            return
        if all(self._find_difference(nodes, interrupts) for _ in range(1, ROUNDS)):
            raise problem
        self._warn(f"{problem} Training continues, because the difference did not repeat.")

    def _admit_early(self, nodes: list[Node]) -> bool:
        """Admit the hosts if all have reproduced the preflight while it ran, which also shows that it is not random."""
        expected = self.expected_early
        noise = Noise(rounding=expected.profile.loss_rounding)
        verdicts = []
        for node in nodes:
            facts = self._outcome(node)
            if (
                not isinstance(facts, Facts)
                or facts.machines.device != expected.machines.device
                or noise_between(expected, facts).random
            ):
                return False
            verdicts.append(compare(node.name, expected, facts, noise))
        if any(verdict.error for verdict in verdicts):
            return False
        self.noise = noise
        for verdict in verdicts:
            verdict.report(self.log.emit)
        return True

    def _find_difference(self, nodes: list[Node], interrupts: Interrupts) -> WeftError | None:
        results: dict[Node, Facts | str | None] = dict.fromkeys(nodes)
        while not all(results.values()):
            results = {node: result or self._result(node) for node, result in results.items()}
            self.log.on_idle()
            if any(isinstance(event, StopRequested) for event in self.session.poll(POLL_S)) or interrupts.count:
                raise Interrupted("Stopped before training started. Nothing was lost.")

        for node, result in results.items():
            if node not in self.session.nodes:
                continue  # the resize reports its loss
            if not isinstance(result, Facts):
                self._warn(f"The host check failed on {node.name}: {result}")
                self.verifier.skipped(Check.HOST_LOSSES, f"The check did not complete on {node.name}.")
            elif node is nodes[0]:
                self.noise = noise_between(self.expected, result)
            elif problem := self._compare(node, result):
                return problem
        return None

    def poll(self) -> None:
        """Advance the checks of new hosts, and admit those that pass."""
        for node in self.session.nodes:
            if node.state != "new" or time.monotonic() < self._retry_at:
                continue
            result = self._result(node) if node.slots else ""
            problem = self._compare(node, result) if isinstance(result, Facts) else result
            if problem:
                self._retry_at = time.monotonic() + RETRY_S
                self._warn(f"Host {node.name} is not ready, and Weft keeps trying: {problem}")
            elif result is not None:
                node.state = "ready"
                self.session.change = f"host {node.name} joined"

    def _result(self, node: Node) -> Facts | str | None:
        """Start a check unless one is running. Return its facts or its error, or None until it has ended."""
        session = self.session
        if node not in self._due_at:
            self._due_at[node] = time.monotonic() + session.setup_s
            session.start_check(node, msgspec.to_builtins(self.job))
        result = self._outcome(node)
        if result is not None:
            del self._due_at[node]
            record_memory(node)
            return result
        waits = (time.monotonic() - self._due_at[node]) / self.job.config.deadline_s
        if waits > WARN_WAITS:
            self._warn(f"Waiting for the check of host {node.name}.")
        if waits > CHECK_WAITS:
            session.kill_check(node)
        return None

    def _outcome(self, node: Node) -> Facts | str | None:
        match node.check_events:
            case [*_, Message(_, data), Exited()] if "facts" in data:  # status messages come first
                self.session.setup_s = max(self.session.setup_s, data["seconds"])
                return msgspec.convert(data["facts"], Facts, strict=False)
            case [*_, Exited() as exited]:
                return failure_of(exited, "preflight").cause
        return None

    def _compare(self, node: Node, facts: Facts) -> WeftError | None:
        """Return why the host must not train, or None."""
        verdict = compare(node.name, self.expected, facts, self.noise)
        if verdict.error is None:
            verdict.report(self.log.emit)
        return verdict.error

    def _warn(self, text: str) -> None:
        self.log.emit("warning", text=with_page(text, "faults"), once=True)
