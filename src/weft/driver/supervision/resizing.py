"""Changes of a synchronous run's world size. A new attempt starts from a checkpoint, as after ``weft resume``."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

import msgspec

from weft.clusters.agents.session import AgentSession
from weft.clusters.base import Session, StopRequested, describe_losses
from weft.clusters.interrupts import Interrupts
from weft.clusters.message_pipe import Closed, Pipe
from weft.config import Config
from weft.driver.newest_checkpoint import NewestCheckpoint, resume_notes
from weft.driver.planning.fitting.situation import with_values
from weft.driver.planning.prepare import Prepared, prepare_again
from weft.driver.planning.replanning import Replanner
from weft.driver.resume_request import MULTI_WORKER_DEFAULTS, resized_config
from weft.driver.supervision.host_check import HostCheck
from weft.driver.supervision.join_listener import JoinListener, Refusal, reply_and_close
from weft.driver.supervision.join_server import EndNotice, Reservation, send_notice
from weft.errors import ConfigError, DataError, Interrupted, MemberFailed, TaskError
from weft.job.fitted_settings import fitted_values, without_fitted
from weft.job.validation import MAX_PROCESSES, join_address
from weft.report.decision import decision_lines
from weft.report.run_log import RunLog
from weft.storage.run_folder import PLAN, RunFolder
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import counted
from weft.utils.shell_commands import weft_command

POLL_S = 0.1
JOIN_WAITS = 60  # a run with too few workers waits this many times --deadline for others to join


class Resizer:
    """Tracks how many workers a run can have, and plans the run for that number.

    On one host, ``weft join`` reserves a worker while it stays connected, and the launcher starts that worker. On
    several, the size follows the agents that are connected.
    """

    def __init__(
        self,
        prepared: Prepared,
        folder: RunFolder,
        session: AgentSession,
        log: RunLog,
        listener: JoinListener | None,
        replanner: Replanner,
    ) -> None:
        config = prepared.config
        self.hosts = HostCheck(session, prepared, log)
        self.config = config
        self.folder = folder
        self.session = session
        self.log = log
        self.listener = listener
        self.own = config.available_workers  # the workers that the run has without any that joined
        if session.started_without:
            requested = replanner.requested
            self.own = requested.available_workers
            if config.available_workers == 1:  # for which these settings were reset
                settings = {name: getattr(requested, name) for name in MULTI_WORKER_DEFAULTS}
                self.config = msgspec.structs.replace(config, **settings)
        self.reservations: list[Pipe] = []
        self._rejected = dict(replanner.rejected)  # the sizes that the pattern's layout does not allow, with the reason
        self._configs: dict[int, Config] = {}
        self._why = ""

    @property
    def capacity(self) -> int:
        return min(self.own + len(self.reservations), self.session.capacity, MAX_PROCESSES)

    def is_due(self, workers: int) -> bool:
        """Return True if a run with ``workers`` must be planned again, for another size or for other hosts."""
        return self.size != workers or bool(self.session.change)

    @property
    def size(self) -> int:
        """The largest number of workers that is available and not known to be impossible, or 0 if there is none."""
        return self.largest(self.capacity)

    def largest(self, most: int) -> int:
        return next((n for n in range(most, self.config.min_workers - 1, -1) if self._config_for(n)), 0)

    def lose_worker(self, workers: int, why: str) -> None:
        """Give up one of the current ``workers``."""
        self.own = workers - 1 - len(self.reservations)
        self._why = why

    def adopt(self, prepared: Prepared) -> None:
        """Keep the settings with which the run has fitted itself in memory, for any later size and host."""
        own, auto = self.config.auto, prepared.config.auto
        if own is None or auto is None:
            self.config = with_values(without_fitted(self.config), fitted_values(prepared.config))
        elif prepared.config.available_workers == self.config.available_workers:
            self.config = prepared.config
        else:  # other sizes choose again
            own = msgspec.structs.replace(own, switches=auto.switches)
            self.config = msgspec.structs.replace(self.config, auto=own)
        self._configs.clear()
        self.hosts.expect(prepared)

    def poll(self) -> None:
        """Admit the clients that ask to join, and free the reservations of those that have left."""
        self.hosts.poll()
        # A client sends nothing until it disconnects.
        disconnected = [pipe for pipe in self.reservations if pipe.ready(0)]
        for pipe in disconnected:
            self.reservations.remove(pipe)
            pipe.close()
            self._why = "a worker left"
        if self.listener is None:
            return
        for pipe, hello in self.listener.poll():
            if self.capacity >= (most := self.config.max_workers):
                reply_and_close(
                    pipe, Refusal(f"the run already has the maximum of {most} workers (--max-workers {most}).")
                )
                continue
            with contextlib.suppress(Closed):
                send_notice(pipe, {"seat": Reservation(self.capacity, self.folder.path.name)})
                self.log.emit("joined", member=self.capacity, host=hello.host)
                self.reservations.append(pipe)
                self._why = "a worker joined"
                if self.capacity >= self.config.min_workers and not self._config_for(self.capacity):
                    self._warn(self.capacity)

    def resized(self, prepared: Prepared, checkpoint: NewestCheckpoint | None, interrupts: Interrupts) -> Prepared:
        """Return the run, planned for the current size. If there are too few workers, wait for others to join."""
        before = prepared.config.available_workers
        workers = prepared.config.workers
        warned = prepared.warnings
        while (size := self._wait_for_workers(before, interrupts)) and self.is_due(before):
            config = self._config_for(size)
            self._why = self.session.change or self._why
            assert config is not None
            try:
                prepared = prepare_again(prepared, config, self.session, self.folder, checkpoint)
            except (ConfigError, DataError, TaskError) as error:
                self._rejected[size] = error.message
                self._warn(size)
                self._mark_unplanned()
                continue
            except MemberFailed:
                if not self.session.change:
                    raise
                continue  # another host was lost in the meantime
            size = prepared.config.available_workers  # the preflight may have set a GPU or a host aside
            if fitted_values(prepared.config) != fitted_values(config):
                self.adopt(prepared)
            self.folder.write_config(prepared.config)
            self.folder.write(PLAN, prepared.plan)
            notes = resume_notes(checkpoint, prepared.config) if checkpoint else []
            if prepared.plan.decision:
                notes.append(decision_lines(prepared.plan.decision)[0])
            self.log.emit("resized", workers=prepared.config.workers, before=workers, reason=self._why, notes=notes)
            for text in [text for text in prepared.warnings if text not in warned]:
                self.log.emit("warning", text=text)
            before = size
            workers = prepared.config.workers
            warned = prepared.warnings
        return prepared

    def _mark_unplanned(self) -> None:
        if not self.session.is_local:  # the failed plan has replaced the placement
            self.session.change = self._why

    def _wait_for_workers(self, current: int, interrupts: Interrupts) -> int:
        if not self.size and self.listener is None:  # no smaller layout works, so try the current one again
            self.own = current
        if (size := self.size) > 0:
            return size
        wait_s = JOIN_WAITS * self.config.deadline_s
        resume = weft_command("resume", self.folder.location)
        until = time.monotonic() + wait_s
        present = -1
        while not self.size:
            if present != self.capacity:
                present = self.capacity
                self.log.emit("quorum", present=present, needed=max(self.config.min_workers, present + 1))
            if interrupts.count:
                raise Interrupted(f"Stopped while waiting for workers to join. Resume with: {resume}")
            if time.monotonic() > until:
                absent = self.session.absent
                since = f" after {describe_losses(absent)}" if absent else ""
                raise MemberFailed(f"Too few workers joined within {wait_s:g} s{since}. Resume with: {resume}")
            self.log.on_idle()
            if any(isinstance(event, StopRequested) for event in self.session.poll(POLL_S)):
                interrupts.count = 1
            self.poll()
        self.log.emit("quorum", present=self.capacity, needed=self.config.min_workers)
        return self.size

    def _config_for(self, workers: int) -> Config | None:
        if workers not in self._rejected and workers not in self._configs:
            try:
                self._configs[workers] = resized_config(self.config, workers, check_equivalence=0, tolerance=None)
            except ConfigError as error:
                self._rejected[workers] = error.message
        return None if workers in self._rejected else self._configs[workers]

    def _warn(self, size: int) -> None:
        text = f"The run cannot use {counted(size, 'worker')}: {self._rejected[size]}"
        self.log.emit("warning", text=with_page(text, "faults"))


@contextlib.contextmanager
def open_resizer(
    prepared: Prepared, folder: RunFolder, session: Session, log: RunLog, replanner: Replanner
) -> Iterator[Resizer | None]:
    """Yield a resizer, or None if the pattern has its own way to change size or the cluster has none."""
    config = prepared.config
    if not isinstance(session, AgentSession) or (
        prepared.pattern.capabilities.is_elastic and config.cluster == "local"
    ):
        yield None
        return
    listener = JoinListener(join_address(config.join_at), False, config.key) if config.max_workers else None
    resizer = Resizer(prepared, folder, session, log, listener, replanner)
    over = EndNotice("it has ended", failed=True)
    try:
        if listener is not None:
            log.emit("open", address=listener.address, most=config.max_workers, key=config.key)
        yield resizer
        over = EndNotice("it has finished")
    finally:
        for pipe in resizer.reservations:
            with contextlib.suppress(Closed):
                send_notice(pipe, {"over": over})
            pipe.close()
        if listener is not None:
            listener.close()
