"""Measures the links between the hosts while their checks run. ``resolve`` uses the results if they suffice."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from weft.clusters.agents.session import AgentSession
from weft.clusters.base import Exited, LinkSpec, MemberSpec, Message, SessionEvent, hosts_of
from weft.config import Config, Measurements
from weft.cost import HIERARCHICAL
from weft.driver.planning.auto_choices import MEASURE, Benchmark, MeasureResults, keys_of, ring_of
from weft.driver.planning.transport import pick_transport
from weft.engine.machines import Machines
from weft.errors import Incompatible
from weft.patterns import registry
from weft.utils.start_timeline import record_phase

MAX_DELAY = 0.25  # the share of its time that a measuring process may wait for a core
PROCESS = "link workers"  # in the timeline


class EarlyLink:
    """One measurement, whose processes run next to those of the checks.

    Attributes:
        running: The ranks that have not exited.
    """

    def __init__(self, session: AgentSession) -> None:
        self.session = session
        self.running: set[int] = set()
        self._results: MeasureResults | None = None

    @property
    def results(self) -> MeasureResults | None:
        """The speeds, or None if the measurement has not run, has failed or has lacked cores."""
        return None if self.running else self._results

    def start(self, config: Config) -> None:
        """Start the measurement if a new run on CPUs is going to need it, and has no codecs to time."""
        with suppress(Incompatible):  # the plan reports it
            benchmark = expected_benchmark(config, self.session)
            if config.measured or benchmark.is_codec_auto or not benchmark.is_needed():
                return
            request, links = benchmark.plan(self.session)
            payload = msgspec.to_builtins(request)
            self.running = set(range(config.workers))
            self._results = MeasureResults([], [], keys_of(links))
            record_phase(PROCESS, "measuring the link")
            members = [MemberSpec(rank, "worker", MEASURE, payload) for rank in sorted(self.running)]
            self.session.start(members, links, on_event=self.on_event)

    def on_event(self, event: SessionEvent) -> None:
        match event:
            case Message(_, {"delay": delay}) if delay > MAX_DELAY:
                self._results = None
            case Message(_, data) if self._results is not None:
                self._results.add(data)
            case Exited(member):
                self.running.discard(member)
                if event.failed:
                    self.cancel()
                if not self.running:
                    record_phase(PROCESS, "")

    def cancel(self) -> None:
        self._results = None
        for rank in self.running:
            self.session.kill(rank)


def expected_benchmark(config: Config, session: AgentSession) -> Benchmark:
    """Return the measurement that a run is likely to need, before anything is known about its task."""
    pattern = registry.pattern_of(config)
    workers = config.workers
    transport, _ = pick_transport(config, session, workers, "cpu")
    hosts = hosts_of(range(workers), session.hosts) if transport == HIERARCHICAL else ()
    link = LinkSpec(transport, workers, config.deadline_s, collective=config.collective, hosts=hosts)
    neighbours = {"ring": ring_of(workers)} if pattern.workload.num_stages(workers) > 1 else {}
    saved = Measurements(world=workers, transport=transport)
    return Benchmark(config, Machines(between_hosts=True), pattern, link, saved, neighbours)
