"""Restarts after a failure, either of one process while the others continue, or of the whole run."""

from __future__ import annotations

import dataclasses
import time
from collections import Counter
from collections.abc import Sequence

import msgspec

from weft.clusters.base import MemberSpec, Session
from weft.driver.supervision.job import Job
from weft.events import Event
from weft.patterns.base import Role
from weft.resilience.failure_policy import Decision, Failure, RestartBudget, decide

PAUSE_S = 0.5  # backoff per recent restart of the same process, in case the cause is transient


class RestartLimit:
    """Decides whether a failed run or process may be restarted.

    ``restarts`` is the user's limit on the number of restarts. If it is None, a restart is allowed only when a process
    is killed by a signal and its role has ``auto_restart`` set.
    """

    def __init__(self, restarts: int | None, roles: Sequence[Role]) -> None:
        self.restarts = restarts
        self.roles = {role.name for role in roles if role.auto_restart}
        self.budget = RestartBudget()

    def may_return(self, failure: Failure) -> bool:
        """Return True if the failed process qualifies for an automatic restart.

        It must have been killed by a signal, and its role must have ``auto_restart`` set.
        """
        return bool(failure.signal) and failure.role in self.roles

    def decide(self, failure: Failure, attempt: int, checkpoint: str, stopping: bool) -> Decision:
        """Decide whether to restart the whole run after a failure.

        Args:
            attempt: The number of the failed attempt, counting from 0.
            checkpoint: The path of the checkpoint that the run would restart from.
            stopping: Whether the user has asked the run to stop.
        """
        by_itself = self.restarts is None and self.may_return(failure) and not stopping
        if self.restarts is None:
            may = by_itself and self.budget.take(failure.member, time.monotonic(), checkpoint)
        else:
            may = attempt < self.restarts and not stopping
        decision = decide(failure, may)
        if by_itself and not decision.restart:
            return Decision(False, f"{failure.role} {failure.member} {RestartBudget.TOO_OFTEN}")
        return decision if decision.restart or self.restarts else Decision(False, "")


class ProcessRestarts:
    """Restarts individual failed processes while the others keep training.

    Processes are restarted one at a time, so that each can connect to those that were restarted before it.
    """

    def __init__(self, session: Session, job: Job, members: Sequence[MemberSpec], limit: RestartLimit) -> None:
        self.session, self.job, self.members, self.limit = session, job, members, limit
        self.checkpoint = job.resume_from  # the latest one, from which a restarted process loads the shared state
        self.coming: int | None = None  # the process that was restarted and is not ready yet
        self._waiting: list[int] = []
        self._not_before = self._late_at = 0.0
        self._before = Counter[int]()  # the number of restarts of each process

    def hear(self, event: Event) -> None:
        if event.kind == "saved":
            self.checkpoint = event.values["path"]
        elif event.kind == "back" and event.member == self.coming:
            self.coming = None

    def expect(self, failure: Failure, step: int) -> bool:
        """Schedule a restart of the failed process, if it qualifies for one.

        Returns False if the process qualifies but has failed too often, and True in all other cases.
        """
        member, budget = failure.member, self.limit.budget
        if member >= len(self.members):  # a joined worker is the responsibility of its own launcher
            return True
        if self.limit.restarts == 0 or not (self.limit.may_return(failure) or member == self.coming):
            return True
        if self.coming == member:
            self.coming = None
        now = time.monotonic()
        self._not_before = now + PAUSE_S * budget.recent(member)
        if not budget.take(member, now, step):
            return False
        self._waiting.append(member)
        return True

    def start_next(self) -> MemberSpec | None:
        """Restart the next failed process in the queue and return its spec, or return None if none can start yet."""
        now = time.monotonic()
        if (self.coming is not None and now < self._late_at) or not self._waiting or now < self._not_before:
            return None
        member = self._waiting.pop(0)
        self._before[member] += 1
        config = msgspec.structs.replace(self.job.config, faults=[])
        job = msgspec.structs.replace(self.job, config=config, resume_from=self.checkpoint)
        spec = dataclasses.replace(
            self.members[member], payload=msgspec.to_builtins(job), incarnation=self._before[member]
        )
        if not self.session.respawn_process(spec):
            return None
        self.coming, self._late_at = member, now + self.job.config.deadline_s
        return spec
