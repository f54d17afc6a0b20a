"""The event loop that supervises a group of processes, for tasks and for scripts."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Sequence

from weft.clusters.base import LinkSpec, MemberSpec, ProcessSnapshot, Session
from weft.driver.supervision.failures import Failures
from weft.driver.supervision.run_log import RunLog

POLL_S = 0.1


class SupervisedProcesses(ABC):
    """Starts processes, handles their events until all have exited, and finds the cause if any of them fails.

    Attributes:
        alive: The role of each running process. ``handle`` must remove those that exit.
        heard_s: The time of the last message from any process.
    """

    def __init__(self, session: Session, members: Sequence[MemberSpec], log: RunLog, deadline_s: float) -> None:
        self.session, self.members, self.log = session, members, log
        self.alive = {m.member: m.role for m in members}
        self.failures = Failures(session, dict(self.alive), deadline_s)
        self.heard_s, self.killed = 0.0, False

    def supervise(self, links: Sequence[LinkSpec]) -> None:
        self.session.start(self.members, links)
        self.heard_s = time.monotonic()
        while self.alive or (self.failures.awaits_answers and not self.killed):
            for event in self.poll():
                if isinstance(event, ProcessSnapshot):
                    self.failures.record_answer(event)
                else:
                    self.handle(event)
            self.after_poll()
            self.log.on_idle()
            if not self.killed:
                self.failures.request_stacks_if_needed()
                if self.alive and self.should_kill():
                    self.kill()

    def poll(self) -> Sequence[object]:
        return self.session.poll(POLL_S)

    @abstractmethod
    def handle(self, event: object) -> None: ...

    @abstractmethod
    def after_poll(self) -> None: ...

    @abstractmethod
    def should_kill(self) -> bool:
        """Return True if the remaining processes should not be waited for."""

    def kill(self) -> None:
        self.killed = True
        self.session.kill()
