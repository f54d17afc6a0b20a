"""Restarts of one process while the others continue. ``supervisor.run_attempts`` restarts the whole run."""

from __future__ import annotations

import dataclasses
import logging
import time
from collections import Counter
from collections.abc import Sequence

import msgspec

from weft.clusters.base import MemberSpec, Session
from weft.driver.restart_limit import RestartLimit
from weft.events import Event
from weft.job.spec import Job
from weft.resilience.failure_policy import Failure

logger = logging.getLogger(__name__)

PAUSE_S = 0.5  # backoff per recent restart of the same process, in case the cause is transient


class ProcessRestarts:
    """Restarts individual failed processes while the others keep training.

    Processes are restarted one at a time, so that each can connect to those that were restarted before it.
    """

    def __init__(self, session: Session, job: Job, members: Sequence[MemberSpec], limit: RestartLimit) -> None:
        self.session = session
        self.job = job
        self.members = members
        self.limit = limit
        self.checkpoint = job.resume_from  # from which a restarted process loads the shared state
        self.starting: int | None = None  # the process that was restarted and is not ready yet
        self._waiting: list[int] = []
        self._not_before = self._late_at = 0.0
        self._incarnations = Counter[int]()  # the number of restarts of each process

    @property
    def is_pending(self) -> bool:
        return bool(self._waiting)

    def on_event(self, event: Event) -> None:
        if event.kind == "saved":
            self.checkpoint = event.values["path"]
        elif event.kind == "back" and event.member == self.starting:
            self.starting = None

    def schedule(self, failure: Failure, step: int) -> bool:
        """Schedule a restart of the failed process, if it qualifies for one.

        Returns False if the process qualifies but has failed too often, and True in all other cases.
        """
        member = failure.member
        budget = self.limit.budget
        if member >= len(self.members):  # a joined worker is the responsibility of its own launcher
            return True
        if self.limit.restarts == 0 or not (self.limit.can_respawn(failure) or member == self.starting):
            return True
        if self.starting == member:
            self.starting = None
        now = time.monotonic()
        self._not_before = now + PAUSE_S * budget.recent(member)
        if not budget.take(member, now, step):
            return False
        self._waiting.append(member)
        return True

    def start_next(self) -> MemberSpec | None:
        """Restart the next failed process in the queue and return its spec, or return None if none can start yet."""
        now = time.monotonic()
        if (self.starting is not None and now < self._late_at) or not self._waiting or now < self._not_before:
            return None
        member = self._waiting.pop(0)
        logger.debug("Respawning process %d", member)
        self._incarnations[member] += 1
        config = msgspec.structs.replace(self.job.config, faults=[])
        job = msgspec.structs.replace(self.job, config=config, resume_from=self.checkpoint)
        spec = dataclasses.replace(
            self.members[member], payload=msgspec.to_builtins(job), incarnation=self._incarnations[member]
        )
        if not self.session.respawn_process(spec):
            return None
        self.starting = member
        self._late_at = now + self.job.config.deadline_s
        return spec
