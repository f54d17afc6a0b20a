"""The scheduling loop of a study, which records results, resumes abandoned trials and starts new ones.

Several launchers (`weft tune` processes) can work on one study. They coordinate only through the study's storage and
folder, and each makes its decisions while it holds the study's lock.
"""

from __future__ import annotations

import contextlib
import os
import platform
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import dataclass
from functools import partial
from typing import IO, Any

import msgspec

from weft.clusters.interrupts import Interrupts
from weft.errors import (
    CheckpointError,
    ConfigError,
    DeadlineExceeded,
    Interrupted,
    LostState,
    MemberFailed,
    RunFolderError,
    WeftError,
    cause_of,
    normalize_cause,
)
from weft.report.progress import ProgressObserver
from weft.storage.run_folder import EVENTS
from weft.tools.tuning import halving
from weft.tools.tuning.definition import Definition
from weft.tools.tuning.resources import Allocation, Resources
from weft.tools.tuning.results import Trial, trial_folder
from weft.tools.tuning.runner import Outcome, Runner, train
from weft.tools.tuning.sampling import propose
from weft.tools.tuning.script_search import train_script
from weft.tools.tuning.space import grid
from weft.tools.tuning.storage import Storage
from weft.tools.tuning.watcher import SearchWatcher
from weft.utils.shell_commands import weft_command
from weft.verification import lost_state_error

TURN_S = 0.5
MAX_KILLS = 3  # a trial that is killed more often than this fails, since it may be running out of memory
MAX_INITIAL_FAILURES = 6  # the search stops after this many failures if no trial has a result
SAVING_S = 900.0  # timeout for running trials to save their checkpoints after an error
SILENCE_S = 900.0  # timeout for other launchers' trials to show activity, while this launcher only waits for them


@dataclass
class Running:
    """A trial that this launcher runs."""

    lock: IO[Any]
    runner: Runner
    allocation: Allocation
    interrupts: Interrupts
    future: Future[Outcome]


class Search:
    """The scheduler that runs a study's trials in this process.

    When it needs another ``Runner``, it appends one to ``runners``. The caller must close every runner in that list.
    """

    def __init__(
        self,
        storage: Storage,
        task_class: type | None,
        resources: Resources,
        runners: list[Runner],
        watcher: SearchWatcher,
    ) -> None:
        self.storage = storage
        self.task_class = task_class
        self.resources = resources
        self.runners = runners
        self.watcher = watcher
        self.running: dict[int, Running] = {}
        self.progress: dict[int, float] = {}
        self.warnings: list[str] = []
        self.error: WeftError | None = None  # raised once the running trials have saved their checkpoints
        self._last_activity: tuple[object, float] = (None, 0.0)
        self._read()
        self._track = self.definition.track  # a later launcher may choose a tracker that is not installed here
        self._failed_before = sum(trial.state == "failed" for trial in self.trials)  # their cause may be fixed by now

    def run(self, interrupts: Interrupts) -> None:
        """Run until all trials of the study have ended, including those of other launchers."""
        try:
            while self._turn(interrupts.count):
                futures = [each.future for each in self.running.values()]
                wait(futures, TURN_S, FIRST_COMPLETED) if futures else self._wait_for_others()
        except WeftError:  # the storage may have failed, but the running trials can still save their checkpoints
            for each in self.running.values():
                each.interrupts.count = 1
            futures = [each.future for each in self.running.values()]
            deadline = time.monotonic() + SAVING_S
            while interrupts.count < 2 and time.monotonic() < deadline:
                if not wait(futures, TURN_S).not_done:
                    break
            raise
        finally:
            for each in self.running.values():
                each.interrupts.count = 2
                each.runner.abort()
                each.lock.close()
        if self.error is not None:
            raise self.error

    def _turn(self, signals: int) -> bool:
        """Run one scheduling iteration. Return False when there is nothing left to wait for."""
        if signals > 1:
            raise Interrupted("Stopped immediately. Progress since each trial's latest checkpoint is lost.")
        if signals and self.error is None:
            self.error = Interrupted("Stopped. All trials are saved.")
        with self.storage.locked():
            self._read()
            for number in [number for number, each in self.running.items() if each.future.done()]:
                with self.running[number].lock:
                    self._record(self.trials[number], self.running.pop(number).future)
            self._take_over()
            self._prune()
            self._start_more()
            self._report_ended()
        for each in self.running.values():
            each.interrupts.once = not signals
            each.interrupts.count = int(self.error is not None)
        self.watcher.on_turn(
            self.trials, self.total, {n: self.progress.get(n, 0.0) for n in self.running}, self.warnings
        )
        return bool(self.running) or (self.error is None and not all(trial.ended for trial in self.trials))

    def _read(self) -> None:
        if (definition := self.storage.definition()) is None:
            raise RunFolderError(f"The study {self.storage.shown} has been removed while the search was running.")
        self.definition: Definition = definition
        self.trials = self.storage.trials()
        points = grid(definition.space, definition.trials)
        self.total = definition.trials if points is None else len(points)

    @property
    def _searched(self) -> list[Trial]:
        return [trial for trial in self.trials if trial.repeat_of is None]

    def _save(self, trial: Trial) -> None:
        self.storage.update(trial)
        if trial.ended:
            self.watcher.on_end(trial)

    # -- ended trials

    def _record(self, trial: Trial, future: Future[Outcome]) -> None:
        trial.state = "waiting"
        try:
            outcome = future.result()
        except Interrupted:
            pass
        except WeftError as error:
            self._record_error(trial, error)
        else:
            if missing := [g.metric for g in self.definition.goals if g.metric not in outcome.result.metrics]:
                trial.state = "failed"
                trial.failure = f"validation {missing[0]} is NaN or infinite"
            else:
                trial.results = [*trial.results, outcome.result]
                trial.curve = outcome.curve
                trial.state = "finished" if outcome.finished else "waiting"
        self._save(trial)
        if trial.failure and trial.results:
            self._revive_pruned(trial)

    def _record_error(self, trial: Trial, error: WeftError) -> None:
        cause = cause_of(error)
        if isinstance(error, LostState):  # other trials would lose it too, and be ranked by wrong results
            finding = cause.rpartition("\n")[0]  # the last line would resume only this trial
            command = weft_command("tune", "--study", self.storage.shown)
            self.error = self.error or lost_state_error(f"Trial {trial.number}: {finding}", command)
        elif isinstance(error, RunFolderError | CheckpointError) or cause.startswith(CheckpointError.__name__):
            # A storage problem is not the trial's fault, so it stops the search instead.
            self.error = self.error or RunFolderError(f"Trial {trial.number}: {cause}")
        elif isinstance(error, MemberFailed) and error.signal and trial.killed < MAX_KILLS:
            trial.killed += 1
            self.watcher.on_killed(trial, f"one of its processes was {cause.removeprefix('it was ')}")
        else:
            trial.state = "failed"
            trial.failure = cause

    def _take_over(self) -> None:
        for trial in self.trials:
            is_elsewhere = trial.state == "running" and trial.number not in self.running
            if is_elsewhere and (lock := self.storage.claim(trial.number)) is not None:
                lock.close()
                trial.state = "waiting"
                trial.killed += 1
                self._save(trial)
                self.watcher.on_killed(trial, f"its launcher ({trial.launcher}) has exited")

    def _waiting(self, decision: str) -> list[Trial]:
        known = (self._searched, self.total, self.definition.goals)
        return [t for t in self.trials if t.state == "waiting" and halving.decide(t, *known) == decision]

    def _prune(self) -> None:
        while pruned := self._waiting("prune"):
            for trial in pruned:
                trial.state = "pruned"
                self._save(trial)

    def _revive_pruned(self, failed: Trial) -> None:
        """Reconsider the pruned trials in the same bracket as the trial ``failed``.

        The failure frees a place in the ranking, so a pruned trial may now be good enough to be resumed.
        """
        searched = self._searched
        untold = self.storage.unreported_trials()
        for trial in halving.bracket_of(failed, searched):
            may_go_on = trial.state == "pruned" and trial.number in untold
            if may_go_on and halving.decide(trial, searched, self.total, self.definition.goals) == "run":
                trial.state = "waiting"
                self._save(trial)

    def _report_ended(self) -> None:
        """Report the final state of each ended trial to Optuna.

        A pruned trial is reported only after its whole bracket has ended. Until then, it may be resumed because a
        better trial fails, and Optuna does not allow a final state to change.
        """
        for trial in (self.trials[number] for number in self.storage.unreported_trials()):
            deciding = halving.bracket_of(trial, self._searched) if trial.state == "pruned" else [trial]
            if all(each.ended for each in deciding):
                self.storage.tell(trial, self.definition)

    # -- starting trials

    def _start_more(self) -> None:
        """Start as many trials as the free cores and GPUs allow.

        Trials start strictly in order, so that small trials cannot starve one that needs more resources.
        """
        candidates = self._candidates()
        while self.error is None and not self.resources.is_full(taken := [r.allocation for r in self.running.values()]):
            if self._is_hopeless():
                if self._early_trial_running():
                    break  # wait for its outcome before giving up
                self.error = common_failure(self.trials, self.storage.shown, self.total)
            elif (trial := next(candidates, None)) is None or not self._start(trial, taken):
                break

    def _is_hopeless(self) -> bool:
        failed = sum(trial.state == "failed" for trial in self.trials) - self._failed_before
        return failed >= MAX_INITIAL_FAILURES and not any(trial.results for trial in self.trials)

    def _early_trial_running(self) -> bool:
        """Return True if one of the first trials is still running.

        The search waits for such a trial before it gives up, because trials that diverge end sooner than those that
        learn.
        """
        return any(trial.state == "running" for trial in self.trials[: self._failed_before + MAX_INITIAL_FAILURES])

    def _candidates(self) -> Iterator[Trial]:
        """Yield the trials to start next: first the waiting trials that may continue, and then new ones.

        Each new trial is added to the study just before it is yielded.
        """
        yield from self._waiting("run")
        while len(searched := self._searched) < self.total:
            yield self._add(Trial(number=len(self.trials), params=propose(self.definition, searched)))
        for of, repeat in halving.missing_repeats(self.trials, self.definition.goals, self.definition.seeds):
            yield self._add(Trial(number=len(self.trials), params=self.trials[of].params, repeat_of=of, repeat=repeat))

    def _add(self, trial: Trial) -> Trial:
        self.storage.add(trial, self.definition)
        self.trials.append(trial)
        return trial

    def _start(self, trial: Trial, taken: Sequence[Allocation]) -> bool:
        """Start ``trial``, or mark it as failed if its settings are invalid. Return False if it has to wait."""
        try:
            config = (arguments := self.definition.arguments(trial.params, trial.repeat)).config(self.task_class)
        except ConfigError as error:  # an incompatible combination of values
            self._record_error(trial, error)
            self._save(trial)
            return True
        allocation = self.resources.allocate(config, taken)
        if allocation is None or (lock := self.storage.claim(trial.number)) is None:
            return False
        trial.state = "running"
        trial.launcher = f"process {os.getpid()} on {platform.node()}"
        self._save(trial)
        interrupts = Interrupts(pause_at=halving.next_pause(trial) if self.definition.request.halving else None)
        observer = ProgressObserver(partial(self.progress.__setitem__, trial.number), self.warnings)
        path = trial_folder(self.storage.folder, trial.number)
        runner = self._free_runner(allocation)
        if self.definition.request.arguments is None:
            config = msgspec.structs.replace(
                config, track=self._track, accept_lost_state=self.definition.accept_lost_state
            )
            future = runner.submit(partial(train, config, path, observer, interrupts), allocation.gpus)
        else:
            goals = [goal.metric for goal in self.definition.goals]
            script = arguments.script(self._track)
            future = runner.call(train_script, script, goals, allocation.gpus, path, observer, interrupts)
        self.running[trial.number] = Running(lock, runner, allocation, interrupts, future)
        return True

    def _free_runner(self, allocation: Allocation) -> Runner:
        if len(self.runners) == len(self.running):
            self.runners.append(Runner())
        busy = [each.runner for each in self.running.values()]
        return max((each for each in self.runners if each not in busy), key=lambda each: each.gpus == allocation.gpus)

    def _wait_for_others(self) -> None:
        """Sleep briefly while other launchers run the remaining trials.

        Raise DeadlineExceeded if none of those trials has written an event for ``SILENCE_S`` seconds.
        """
        running = [trial for trial in self.trials if trial.state == "running"]
        sizes = dict.fromkeys((trial.number for trial in running), 0)
        for number in sizes:
            with contextlib.suppress(OSError):
                sizes[number] = (trial_folder(self.storage.folder, number) / EVENTS).stat().st_size
        if sizes != self._last_activity[0]:
            self._last_activity = sizes, time.monotonic()
        elif running and time.monotonic() - self._last_activity[1] > SILENCE_S:
            raise DeadlineExceeded(
                f"Trial {running[0].number} has reported no progress for {SILENCE_S:g} s, but the process that runs it "
                f"({running[0].launcher}) is still alive and holds its lock. Kill that process if it is stuck."
            )
        time.sleep(TURN_S)


def common_failure(trials: Sequence[Trial], study: str, total: int) -> MemberFailed:
    """Return the error for a study in which no trial has finished. It names the most common cause."""
    failures = [trial.failure for trial in trials if trial.failure]
    ((kind, count),) = Counter(map(normalize_cause, failures)).most_common(1)
    cause = next(failure for failure in failures if normalize_cause(failure) == kind)
    more = ("--trials", str(2 * total)) if len(trials) >= total else ()
    return MemberFailed(
        f"No trial has finished, and {count} of the {len(failures)} failed trials have the same cause: "
        f"{cause}\nFailed trials are not retried. If you have to change the task's file, start a new study. "
        f"Otherwise, resume with: {weft_command('tune', '--study', study, *more)}",
        cause=cause,
    )
