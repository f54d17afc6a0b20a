"""The run folder of a machine that has joined a gossip run. The worker itself writes the checkpoints."""

from __future__ import annotations

import contextlib
import os
import platform
import re
import tempfile
import time
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec.structs import replace

from weft.clusters.base import Session
from weft.clusters.interrupts import Interrupts
from weft.config import Config
from weft.driver.finished_runs import reopen
from weft.driver.planning.prepare import Prepared
from weft.driver.restarted_jobs import RUNS, new_name
from weft.driver.supervision.background_saver import BackgroundSaver
from weft.driver.supervision.join_server import Admission
from weft.driver.supervision.results import result_of
from weft.errors import CheckpointError, RunFolderError
from weft.events import Event
from weft.job.spec import AttemptStart, Job
from weft.patterns import registry
from weft.report.exporters import Observer, SilentObserver
from weft.report.run_log import RunLog
from weft.report.totals import RunTotals
from weft.resilience.checkpoint_folder import list_checkpoints, read_encoded_manifest, step_of
from weft.resilience.scoreboard import Scores
from weft.storage.known_peers import remember_peers
from weft.storage.run_folder import DATA, ORIGIN, PLAN, RESULT, RunFolder
from weft.user_code.pinned_sources import read_run_sources
from weft.utils.digests import hex_digest
from weft.utils.run_origin import changed_since

#: The settings that belong to the machine that has chosen them. A peer never takes them from another one.
MACHINE_SETTINGS = (
    "track",
    "tensorboard",
    "metrics_port",
    "trace",
    "checkpoint_copy",
    "init_from",
    "init_matching",
    "port",
    "hosts",
    "env",
    "cluster",
)
MAX_HELD_EVENTS = 10_000


class PeerFolder(contextlib.ExitStack):
    """Records one peer's part of a run. Nothing is stored until the peer has a model and saves it.

    Args:
        run_dir: The user's choice. Without it, the peer saves only after it has lost the first machine.
        job: The run's job with this machine's settings.
        addresses: Those through which this machine has asked to join.
        observer: Receives the plan and the events once the folder is in use.

    Attributes:
        job: That job, with this folder.
    """

    def __init__(
        self,
        run_dir: str | Path | None,
        place: Admission,
        job: Job,
        say: Callable[[str], None],
        session: Session,
        interrupts: Interrupts,
        addresses: Sequence[str] = (),
        observer: Observer | None = None,
    ) -> None:
        super().__init__()
        assert place.swarm is not None
        self.place = place
        self.swarm = place.swarm
        self.say = say
        self.folder = RunFolder(Path(run_dir or default_path(job.config)).absolute())
        self.log: RunLog | None = None
        self._is_on_standby = not run_dir
        self._session = session
        self._interrupts = interrupts
        self._saves = False
        self._addresses = addresses
        self._peers: list[str] = []
        self._observer = observer or SilentObserver()
        self._joined_at = time.time()
        self._held = deque[Event](maxlen=MAX_HELD_EVENTS)

        self._own_settings = Config(task=job.config.task, pattern=job.config.pattern)
        scores = Scores()
        if RunFolder.holds_run(self.folder.path):
            self._own_settings = self.folder.config()
            scores = self._check_earlier_state()
        if run_dir:
            self._lock()
        joins = replace(job.joins or AttemptStart(), is_on_standby=self._is_on_standby, scores=scores)
        self.job = replace(job, run_dir=str(self.folder.path), joins=joins)

    def _check_earlier_state(self) -> Scores:
        """Raise RunFolderError unless the run can continue in an existing run folder. Return its latest scores."""
        folder = self.folder
        if folder.origin().id != self.swarm.origin.id:
            raise RunFolder.occupied_error(folder.path, "which is not the one that you are joining")
        for path in reversed(list_checkpoints(folder.checkpoints)):
            if step_of(path) > self.swarm.step:
                raise RunFolderError(
                    f"{str(folder.path)!r} has a checkpoint of step {step_of(path)}, but the peers are at step "
                    f"{self.swarm.step}, so this machine has trained apart from them. Choose another --run-dir."
                )
            with contextlib.suppress(CheckpointError):
                meta = read_encoded_manifest(path).meta
                saved = Scores.saved_in(meta)
                scores = saved.after_changes(changed_since(self.swarm.origin.revisions, meta.get("revision", 0)))
                if saved.best and not scores.best:
                    folder.keep_finished(saved.best.step)
                return scores
        return Scores()

    def _lock(self) -> None:
        self.folder.make()
        self.enter_context(self.folder.locked())
        self.callback(self.folder.remove_if_unused)

    def on_event(self, event: Event) -> None:
        if event.kind == "roster":
            self._saves = event.values["saves"]
            self._peers = [*event.values["join_at"], *self._addresses]
            if self.log is not None:
                remember_peers(self.folder, self._peers)
        elif self.log is not None:
            self.log.on_event(event)
        elif event.kind not in ("best", "picture"):  # the first names a missing checkpoint, and the second is large
            self._held.append(event)
            if event.kind == "view" and self._saves:
                self._begin()

    def on_output(self, member: int, text: str) -> None:
        if self.log is not None:
            self.log.on_output(member, text)

    def on_idle(self) -> None:
        if self.log is not None:
            self.log.on_idle()
            self._saver.poll()

    def _begin(self) -> None:
        if self._is_on_standby:
            self._lock()
        self.folder.began = True
        self._write_settings()
        remember_peers(self.folder, self._peers)
        self.say(f"This machine saves the run in {self.folder.path}")

        member = self.place.member
        step = self.swarm.step
        self._observer.on_plan(self.swarm.plan)
        totals = RunTotals(self.job.total_steps, member, self.swarm.plan.metric_goals, self.job.config.eval_every)
        log = self.enter_context(RunLog(self.folder, self._observer, totals))
        self._saver = self.enter_context(BackgroundSaver(self._prepared(), self.folder, self._session, log, self))
        self.callback(self._saver.flush)
        self.log = log
        log.listeners.append(self._show_warning)
        log.begin_attempt(processes=0, lead=member)
        text = f"{self.swarm.plan.task} x {self.swarm.plan.pattern}"
        log.on_event(Event(kind="plan", time=self._joined_at, role="driver", step=step, values={"text": text}))
        log.restore_history(step)
        values = {"member": member, "host": platform.node()}
        log.on_event(Event(kind="joined", time=self._joined_at, role="driver", step=step, values=values))
        while self._held:
            log.on_event(self._held.popleft())

    def _show_warning(self, event: Event) -> None:
        if event.kind == "warning" and event.role == "driver":
            self.say(f"warning: {event.values['text']}")

    def _write_settings(self) -> None:
        job = self.job
        assert job.facts is not None
        config = replace(job.config, **{name: getattr(self._own_settings, name) for name in MACHINE_SETTINGS})
        if config.track or config.tensorboard or config.checkpoint_copy:
            self.say("This folder's trackers and its copy are not updated while this machine is a joined peer.")
        sources = read_run_sources(config, job.surroundings.folder)
        origin = replace(
            self.swarm.origin.with_job_of(self.folder.origin()),
            surroundings=job.surroundings,
            sources={path: hex_digest(source) for path, source in sources.items()},
            probes=None,
        )
        reopen(self.folder, replace(config, checkpoint_copy=""), self.swarm.step)
        self.folder.write(ORIGIN, origin)
        self.folder.write_config(config)
        self.folder.write(PLAN, self.swarm.plan)
        if job.facts.data.indexes:
            self.folder.write(DATA, job.facts.data.indexes)

    def _prepared(self) -> Prepared:
        job = self.job
        assert job.facts is not None
        pattern = registry.pattern_of(job.config)
        # The diagnosis compares the workers with this machine's cores.
        config = replace(job.config, workers=1, checkpoint_copy="")
        return Prepared(config, pattern, job.facts, self.swarm.plan, [self.place.link], job.total_steps, job.saving)

    def finish(self) -> None:
        """Write the result if training has reached its end. Call this after the worker has exited normally."""
        job = self.job
        log = self.log
        if log is None:
            return
        signals = self._interrupts.count
        self._saver.flush(should_give_up=lambda: self._interrupts.count > signals)
        if log.totals.step < job.total_steps and not log.totals.ended_early:
            return
        result = result_of(self._prepared(), log.totals, self.folder, time.time() - self._joined_at, self.swarm.step)
        self.folder.write(RESULT, result.as_json() | {"world": job.config.workers})
        log.emit_finished(result.seconds, result.metrics)


def default_path(config: Config) -> Path:
    """Return the path for a new folder. The names in ``config`` come from another machine, so they cannot be paths."""
    is_writable = os.access(RUNS if RUNS.exists() else ".", os.W_OK)
    root = RUNS if is_writable else Path(tempfile.gettempdir())
    return root / re.sub(r"[^\w-]", "_", new_name(config, launch=""))
