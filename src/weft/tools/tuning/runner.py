"""Trains each trial until it pauses or finishes. Trials reuse a fork server, so they do not import torch again."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple, TypeVar

import msgspec

from weft.clusters import PRELOAD
from weft.clusters.agents.session import LocalSession
from weft.clusters.base import Session
from weft.clusters.fork_server_client import ForkServerClient
from weft.clusters.interrupts import Interrupts
from weft.clusters.local import Local
from weft.config import Config
from weft.driver.launch import resume_with, start, this_launch
from weft.errors import Paused
from weft.events import losses_of, read_events
from weft.plan import Plan
from weft.report.exporters import Observer
from weft.report.measurement import read_trial
from weft.report.summary import Curve
from weft.storage.bounded_json import decode_json
from weft.storage.run_folder import PLAN, RunFolder
from weft.tools.tuning.goals import BYTES, SECONDS
from weft.tools.tuning.resources import VISIBLE
from weft.tools.tuning.results import Result

T = TypeVar("T")
CURVE_POINTS = 24


class Runner:
    """A thread that runs trials one at a time on its own fork server.

    Child processes die with the thread that started them, so the fork server is only ever used from this thread.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "trials")
        self.call = self._thread.submit  # for work that starts its own processes
        self._session: LocalSession | None = None
        self.gpus: tuple[str, ...] = ()

    def submit(self, work: Callable[[Session], T], gpus: tuple[str, ...] = ()) -> Future[T]:
        """Schedule ``work`` on the runner's thread, and return its future.

        The processes that ``work`` starts see only the GPUs in ``gpus``. If ``gpus`` is empty, they see the same GPUs
        as the launcher.
        """
        return self._thread.submit(lambda: work(self._open(gpus)))

    def _open(self, gpus: tuple[str, ...]) -> LocalSession:
        session = self._session
        if session is None or gpus != self.gpus or not session.reuse(PRELOAD):
            self._close_session()
            session = (
                LocalSession(ForkServerClient(PRELOAD, {VISIBLE: ",".join(gpus)})) if gpus else Local().open(PRELOAD)
            )
        session.runs_trials = True
        self._session = session
        self.gpus = gpus
        return session

    def _close_session(self) -> None:
        if self._session is not None:
            self._session.close()
            self._session = None

    def abort(self) -> None:
        """Kill the runner's processes immediately. The work in progress then raises."""
        if (session := self._session) is not None:
            session.abort()

    def close(self) -> None:
        self._thread.submit(self._close_session)
        self._thread.shutdown()


class Outcome(NamedTuple):
    result: Result
    curve: list[float]
    finished: bool


def train(config: Config, path: Path, observer: Observer, interrupts: Interrupts, session: Session) -> Outcome:
    """Train a trial until it finishes or reaches ``interrupts.pause_at``, and return its latest result.

    If ``path`` already holds an unfinished run, training resumes from its latest checkpoint.
    """
    folder = RunFolder(path)
    with contextlib.suppress(Paused):
        if not RunFolder.holds_run(path):
            start(config, session, observer, path, interrupts)
        elif folder.result() is None:
            saved = msgspec.structs.replace(
                folder.config(), task=config.task, track=config.track, accept_lost_state=config.accept_lost_state
            )
            resume_with(saved, folder, session, observer, interrupts, this_launch(), (), brings_task=True)
    events = list(read_events(folder.events))
    measured = read_trial(events, str(path))
    curve = Curve(CURVE_POINTS)
    for loss in dict(pair for event in events for pair in losses_of(event)).values():  # a repeated step counts once
        curve.add(loss)
    last = measured.evaluations[-1]
    total = decode_json((path / PLAN).read_bytes(), Plan).steps
    metrics = {SECONDS: measured.seconds, BYTES: measured.bytes_per_worker} | last.metrics
    points = [float(f"{loss:.4g}") for loss in curve.points if abs(loss) < float("inf")]
    return Outcome(Result(last.step, metrics, last.step / total), points, folder.result() is not None)
