"""Finds the run that a restarted job continues. Its identity finds the candidates, and their content decides."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from weft.clusters.agents.session import AgentSession
from weft.clusters.agents.stored_runs import StoredRun, describe
from weft.clusters.base import Session
from weft.config import Config
from weft.driver.content_preflight import inspect_content
from weft.driver.job_state import FoundRun, adopt_newest_state, runs_on_hosts, without_superseded
from weft.driver.planning.fitting.situation import with_values
from weft.driver.planning.replanning import Replanner
from weft.driver.restart_rule import TASK_OPTIONS, Decision, Outcome, decide, why_foreign
from weft.driver.restarted_jobs import MACHINES, RepeatedCommand
from weft.driver.run_content import without_random_parts
from weft.errors import ConfigError, RunFolderError
from weft.events import Event
from weft.job.result import RunResult
from weft.report.exporters import Observer
from weft.storage.bucket_run import holds_run
from weft.storage.run_folder import ORIGIN, RunFolder
from weft.user_code.pinned_sources import read_run_sources
from weft.utils.manual_pages import with_page
from weft.utils.run_origin import Origin, RunContent
from weft.utils.shell_commands import weft_command

MAX_NAMED = 3  # unfinished runs of other jobs, of which a sweep may have many


class RunFinder:
    """Looks up the existing run of a command, on this machine and on the job's hosts."""

    def __init__(self, job: RepeatedCommand, session: Session, observer: Observer) -> None:
        self.job = job
        self.session = session
        self.observer = observer
        self._replanner = Replanner(job.config, session)
        self._content: RunContent | None = None  # it takes a preflight, so it is found only if a decision needs it
        self._rejected: set[str] = set()  # the IDs of the runs that have turned out to have other data
        self._warnings: set[str] = set()

    def warn(self, text: str) -> None:
        if text in self._warnings:  # from an earlier lookup
            return
        self._warnings.add(text)
        self.observer.on_event(Event(kind="warning", role="driver", values={"text": with_page(text, "job_restarts")}))

    def open_folder(self) -> RunFolder:
        """Return the run folder, with the newest state that the job has on any of its hosts.

        Raises RunFolderError if ``run_dir`` holds a run that the job must not use.
        """
        return self._replanner.run(lambda _: self._open_folder())

    def _open_folder(self) -> RunFolder:
        paths, new_path = self.job.local_folders()
        local = [describe(RunFolder(path)) for path in paths]
        if self.job.run_dir and local:
            self._check_named(local[0])
        found = self._runs_on_hosts()

        # Choose among all runs, wherever they are.
        runs = without_superseded([*local, *(each.run for each in found if each.run.step)])
        chosen = self._choose([run for run in runs if not run.is_active or run.is_copy or self.job.run_dir])
        self._name_unused_copies([each for each in found if each.run in runs and each.run not in chosen])

        # Bring the newest state of the chosen run into its folder.
        own = _local_run_for(chosen, local)
        path = Path(own.path) if own else new_path
        folder = RunFolder.open(path) if RunFolder.holds_run(path) else RunFolder.create(path)
        sources = [each for each in found if each.run in chosen]
        adopt_newest_state(folder, own.step if own else 0, sources, self.job.config, self.warn)
        return folder

    def accept_result(self, folder: RunFolder, stored: dict[str, Any]) -> RunResult:
        """Return the ``stored`` result of the run in ``folder``. Raise RunFolderError if its content differs."""
        origin = folder.origin()
        (decision,) = self._decide([(origin, True)], is_bucket=bool(folder.claims))
        if decision.outcome > Outcome.UNCOMPARED:
            raise RunFolderError(
                f"{str(folder.location)!r} already contains a finished run of this command, but these have changed "
                f"since it started: {decision.reason}. To train again, choose another --run-dir."
            )

        # If a requeued job executes this command several times, the next one must get the next run.
        if not self.job.run_dir and not folder.claims:
            folder.write(ORIGIN, replace(origin, begun_by=self.job.launch))

        # A finished run uploads no checkpoints, so an emptied bucket would get only the result.
        folder.claims = [claim for claim in folder.claims if holds_run(claim.url)]
        if folder.claims:
            stored = stored | {"run_dir": str(folder.claims[0].url)}
        result = RunResult.from_json(stored)
        figures = ", ".join(f"{name} {value:.4g}" for name, value in {"loss": result.loss, **result.metrics}.items())
        self.warn(
            f"The run in {str(folder.location)!r} had already finished when its job was restarted. Its result was: "
            f"{figures}. {decision.reason}".rstrip()
        )
        return result

    def data_changes(self, folder: RunFolder) -> str:
        """Describe how the command's data differs from that of the unfinished run in ``folder``, or return ""."""
        (decision,) = self._decide([(folder.origin(), False)], is_bucket=bool(folder.claims))
        return decision.reason if decision.outcome == Outcome.OTHER_DATA else ""

    def reject(self, folder: RunFolder, changes: str) -> None:
        """Leave the run in ``folder`` out of later lookups. Raise RunFolderError if the command has no other place."""
        if self.job.run_dir or folder.claims:
            raise RunFolderError(
                f"{str(folder.location)!r} already contains an unfinished run of this command with other data "
                f"({changes}). To train on this data, choose another --run-dir. To continue that run, restore its "
                f"data and run: {weft_command('resume', folder.location)}"
            ) from None
        self._rejected.add(folder.origin().id)
        self._name_other_data(folder.path, changes)

    def _check_named(self, run: StoredRun) -> None:
        """Raise RunFolderError unless the run in ``run_dir`` is one of this job and this command."""
        job = self.job
        if not job.has_started(run.origin, run.is_finished) or job.differences(run.origin):
            raise RunFolder.occupied_error(Path(run.path), job.describe_other(run.origin, run.is_finished))
        if reason := why_foreign(job.origin, run.origin):
            raise RunFolder.occupied_error(Path(run.path), f"started with {reason}")

    def _runs_on_hosts(self) -> list[FoundRun]:
        session = self.session
        may_have_copies = not session.runs_trials and (self.job.launch.has_identity or not session.is_local)
        if not (isinstance(session, AgentSession) and session.keeps_copy and may_have_copies):
            return []
        if self.job.is_private:  # only the folder knows the privacy budget that is spent
            return []
        return runs_on_hosts(session, self.job.patterns, self.job.config.task.name)

    def _choose(self, runs: Sequence[StoredRun]) -> list[StoredRun]:
        """Return the runs with the best outcome.

        They are states of one run, unless the job has once started over, or repeats a command with equal content.
        """
        own, earlier, later = self._candidates(runs)
        candidates = [*own, *earlier, *later]

        # A single unfinished run needs no preflight here, because its own one compares the content.
        is_single = len({run.origin.id for run in candidates}) <= 1
        has_result = any(map(_has_result, candidates))
        if is_single and not has_result and not later:
            return candidates

        decisions = self._decide([(run.origin, _has_result(run)) for run in candidates])
        by_rank: dict[tuple[Outcome, bool], list[StoredRun]] = {}
        for run, decision in zip(candidates, decisions, strict=True):
            worst_accepted = Outcome.MATCHES if run in later else Outcome.CHANGED
            if decision.outcome <= worst_accepted:
                rank = (decision.outcome, run not in own)  # the command's own runs win a tie
                by_rank.setdefault(rank, []).append(run)
        if by_rank:
            return by_rank[min(by_rank)]

        left: dict[str, tuple[Path, str]] = {}  # by ID, because several hosts may report one run
        for run, decision in zip(candidates, decisions, strict=True):
            if decision.outcome == Outcome.OTHER_DATA and run in own and not run.is_copy:
                left.setdefault(run.origin.id, (Path(run.path), decision.reason))
        if not self.job.run_dir:  # ``reject`` reports the run in that folder
            for path, changes in list(left.values())[-MAX_NAMED:]:
                self._name_other_data(path, changes)
        return []

    def _candidates(self, runs: Sequence[StoredRun]) -> tuple[list[StoredRun], list[StoredRun], list[StoredRun]]:
        """Return the command's own runs, and two more kinds that count if they fit better.

        Those are the finished runs that the command repeats, and the unfinished runs that came later in its program.
        """
        job = self.job
        runs = [run for run in runs if not run.is_detached and run.origin.id not in self._rejected]
        runs = [run for run in runs if not job.differences(run.origin, [TASK_OPTIONS])]
        self._name_foreign(runs)
        runs = [run for run in runs if not why_foreign(job.origin, run.origin)]
        own = [run for run in runs if job.has_started(run.origin, run.is_finished)]
        others = [run for run in runs if run not in own]

        earlier = []
        if any(not run.is_finished for run in own):  # this shows that the job is a restart
            earlier = [run for run in others if run.is_finished and job.repeats(run.origin)]
        later = [run for run in others if not run.is_finished and job.has_started_later(run.origin, False)]
        return own, earlier, later

    def _decide(self, runs: Sequence[tuple[Origin, bool]], is_bucket: bool = False) -> list[Decision]:
        """Apply the rule to each run, given its origin and whether it has finished."""

        def decide_all() -> list[Decision]:
            own = replace(self.job.origin, content=self._content)
            return [decide(own, origin, is_finished, is_bucket) for origin, is_finished in runs]

        contents = [origin.content for origin, _ in runs if origin.content is not None]
        if self._content is not None or not contents:
            return decide_all()
        self._content = self._replanner.run(partial(self._inspect, contents[-1]))

        # Before rejecting a run, check that the difference is not caused by unseeded randomness.
        outcomes = {decision.outcome for decision in decide_all()}
        if outcomes & {Outcome.OUTDATED, Outcome.OTHER_DATA} and min(outcomes) > Outcome.UNCOMPARED:
            again = self._replanner.run(partial(self._inspect, contents[-1], is_reseeded=True))
            self._content = without_random_parts(self._content, again)
        return decide_all()

    def _inspect(self, earlier: RunContent, config: Config, is_reseeded: bool = False) -> RunContent:
        """Return the command's content from a short preflight, with the settings that let an ``earlier`` run fit."""
        if earlier.fitted:
            with contextlib.suppress(ConfigError):
                config = with_values(config, earlier.fitted)
        self.session.sources = read_run_sources(config)
        return inspect_content(self.session, self.job.origin, config, is_reseeded)

    def _name_other_data(self, path: Path, changes: str) -> None:
        self.warn(
            f"The unfinished run in {str(path)!r} has other data ({changes}), so this command does not continue it. "
            f"To continue it, restore its data and run: {weft_command('resume', path)}"
        )

    def _name_foreign(self, runs: Sequence[StoredRun]) -> None:
        """Warn about unfinished runs that share this job's identity, but belong to another job or trial."""
        texts: dict[str, str] = {}
        for run in runs:
            reason = why_foreign(self.job.origin, run.origin)
            if reason and not run.is_finished and not run.is_copy and self.job.has_started(run.origin, False):
                text = f"The unfinished run in {run.path!r} has {reason}, so this job does not continue it."
                texts.setdefault(run.origin.id, text)
        for text in list(texts.values())[-MAX_NAMED:]:
            self.warn(text)

    def _name_unused_copies(self, found: Sequence[FoundRun]) -> None:
        """Warn about copies of runs that the user may expect this job to continue."""
        job = self.job
        for each in {each.run.path: each for each in found}.values():  # hosts may share a home folder
            origin = each.run.origin
            is_expected = job.run_dir or job.has_started(origin, each.run.is_finished)
            if each.run.is_copy and is_expected and not job.differences(origin, [*MACHINES, "workers", TASK_OPTIONS]):
                reason = why_foreign(self.job.origin, origin)
                self.warn(
                    f"A copy on {each.host} has step {each.run.step} of another run of this command"
                    f"{reason and f', with {reason}'}, which this job does not continue. To continue it, run this "
                    f"there: {weft_command('resume', Path(each.run.path))}"
                )


def _local_run_for(chosen: Sequence[StoredRun], local: Sequence[StoredRun]) -> StoredRun | None:
    """Return the run among ``local`` whose folder gets the newest state of ``chosen``, or None if there is none.

    A folder of the most advanced run is preferred. Any other folder would lose its run, which a later command may need.
    """
    if not chosen:
        return None
    newest_id = max(chosen, key=_progress).origin.id
    ids = {run.origin.id for run in chosen}
    own = [run for run in local if run in chosen] or [run for run in local if run.origin.id in ids]
    return max(own, key=lambda run: (run.origin.id == newest_id, _progress(run)), default=None)


def _has_result(run: StoredRun) -> bool:
    """Return True if the run has finished, or had finished before it was extended with other task options."""
    return run.is_finished or run.origin.first_result is not None


def _progress(run: StoredRun) -> tuple[bool, int]:
    return run.is_finished, run.step
