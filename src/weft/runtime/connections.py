"""The links and the endpoint of one process, wrapped for hang reports, tracing and fault injection."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import torch

from weft.clusters.base import ProcessHandle
from weft.comm.endpoint import Endpoint
from weft.comm.fault_injection import Fault, FaultyLink, inject_faults
from weft.comm.flight_recorder import recorder
from weft.comm.group_link import GroupLink, PeerGroup
from weft.comm.link import WORLD, Link
from weft.comm.trace_spans import Spans, local_clock
from weft.comm.tracing import TracedLink, measure_clock
from weft.engine.pattern import Pattern
from weft.errors import CommError, PeerFailed
from weft.job.spec import Job
from weft.resilience.failure_policy import Failure
from weft.runtime.reporter import Reporter
from weft.storage.run_folder import SPANS
from weft.utils.manual_pages import with_page


class Connections:
    """Connects a process to each of its groups. ``cleanup`` closes the connections.

    Attributes:
        links: The link of each group that runs collectives, by name.
        endpoint: The endpoint for messages, if the pattern uses one.
        is_late: Whether this process was respawned, or has joined a running job.
    """

    endpoint: Endpoint | None = None
    can_regroup = False

    def __init__(
        self,
        handle: ProcessHandle,
        job: Job,
        pattern: Pattern,
        reporter: Reporter,
        device: torch.device,
        cleanup: contextlib.ExitStack,
    ) -> None:
        self.handle = handle
        self.config = job.config
        self.reporter = reporter
        self.rank = handle.spec.member
        self.is_late = handle.spec.incarnation > 0 or job.joins is not None
        self.faults = [Fault.from_dict(fault) for fault in job.config.faults]
        self.spans: Spans | None = None
        self._faulty_link: FaultyLink | None = None  # the most recent one

        links = self._connect(job, pattern, cleanup)

        # Add the instruments.
        for name, link in links.items():
            self._record_calls(name, link)
        if job.config.trace and not self.is_late:
            clock = measure_clock(links[WORLD], device, local_clock())
            folder = Path(job.run_dir) / SPANS
            self.spans = Spans(
                folder,
                handle.spec.role,
                self.rank,
                clock,
                lambda text: reporter.send("warning", text=with_page(text, "options")),
            )
            cleanup.callback(self.spans.close)
        if self.faults and self.endpoint is not None and not self.can_regroup:
            inject_faults(self.endpoint, self.faults, step=self.current_step)
        self.links = {name: self._wrap(link, self.faults) for name, link in links.items()}

    def _connect(self, job: Job, pattern: Pattern, cleanup: contextlib.ExitStack) -> dict[str, Link]:
        """Open the endpoint if the pattern needs one, and return the unwrapped links by the names of their groups."""
        assert job.facts is not None
        groups = [g for g in pattern.groups(job.facts, self.config.workers) if self.rank in g.members or job.joins]
        if any(group.uses_endpoint for group in groups):
            self.endpoint = cleanup.enter_context(closing_with_reason(self.handle.endpoint(), self.is_late))
        links = {
            g.name: cleanup.enter_context(contextlib.closing(self.handle.link(g.name)))
            for g in groups
            if not g.uses_endpoint
        }
        self.can_regroup = self.endpoint is not None and pattern.capabilities.has_peer_collectives
        if self.can_regroup and not self.is_late:
            links[WORLD] = self._group_link(PeerGroup(0, tuple(range(self.config.workers))))
        return links

    def current_step(self) -> int:
        return self.reporter.step + 1

    def regroup(self, group: PeerGroup) -> Link:
        """Return the link of a group that has formed after peers left or joined."""
        link = self._group_link(group)
        self._record_calls(WORLD, link)
        faults = self.faults
        if self._faulty_link is not None:
            faults = [fault for fault in faults if fault.step is None or self._faulty_link.is_pending(fault)]
        return self._wrap(link, faults)

    def _group_link(self, group: PeerGroup) -> Link:
        assert self.endpoint is not None
        return GroupLink(self.endpoint, group, self.config.deadline_s, self.config.collective)

    def _record_calls(self, name: str, link: Link) -> None:
        link.traffic.on_call = recorder(name, self.handle.record_call, step=self.current_step)

    def _wrap(self, link: Link, faults: list[Fault]) -> Link:
        if self.spans is not None:
            link = TracedLink(link, self.spans)
        if faults:
            link = self._faulty_link = FaultyLink(link, faults, step=self.current_step, rank=self.rank)
        return link


@contextlib.contextmanager
def closing_with_reason(endpoint: Endpoint, is_late: bool) -> Iterator[Endpoint]:
    """Close ``endpoint`` on exit. After an error, tell the peers the cause and whether they can continue training.

    ``is_late`` is True for a process that was restarted or joined a running job. The peers always continue without such
    a process.
    """
    try:
        yield endpoint
    except BaseException as error:
        if isinstance(error, CommError):
            endpoint.close(error)
        else:
            failure = Failure(endpoint.member, kind=type(error).__name__, message=str(error))
            kind = CommError if failure.is_isolated(is_late) else PeerFailed
            endpoint.close(kind(failure.cause, (endpoint.member,)))
        raise
    endpoint.close()
