"""The results of a study: its trials, the best trial and the Pareto front."""

from __future__ import annotations

import statistics
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

import msgspec

from weft.report.notebook import PrintedResult
from weft.tools.tuning.definition import Definition
from weft.tools.tuning.goals import pareto_front, ranked
from weft.tools.tuning.space import Params
from weft.utils.redaction import without_secrets

PAGE = "study.html"

State = Literal["waiting", "running", "finished", "pruned", "failed"]


class Result(msgspec.Struct, frozen=True):
    """A trial's result at a pause or at the end of its run.

    Attributes:
        step: The step at which the trial was evaluated.
        metrics: The validation metrics, plus the training time and the bytes sent per worker so far.
        part: The fraction of the run's steps that were done.
    """

    step: int
    metrics: dict[str, float]
    part: float = 1.0


class Trial(msgspec.Struct, kw_only=True):
    """One trial of a study.

    Attributes:
        curve: The training loss, downsampled to a few points.
        repeat_of: The number of the finalist that this trial repeats with another seed, if any.
        repeat: The offset of its seed from the study's seed.
        killed: How many times its launcher or one of its workers was killed.
        launcher: The process and host that last ran it.
    """

    number: int
    params: Params
    state: State = "waiting"
    results: list[Result] = []
    curve: list[float] = []
    failure: str = ""
    repeat_of: int | None = None
    repeat: int = 0
    killed: int = 0
    launcher: str = ""

    @property
    def ended(self) -> bool:
        return self.state not in ("waiting", "running")

    @property
    def metrics(self) -> dict[str, float]:
        """The metrics of the latest result."""
        return self.results[-1].metrics if self.results else {}

    @property
    def steps(self) -> int:
        return self.results[-1].step if self.results else 0


def trial_folder(study: Path, number: int) -> Path:
    return study / f"trial-{number:04d}"


@dataclass(frozen=True, repr=False)
class Study(PrintedResult):
    """The result of ``weft.tune``. It prints, and displays in a notebook, as the table of `weft tune`.

    Attributes:
        trials: All trials, indexed by number.
        importance: Each setting's relative influence on the first goal. It is empty if there are too few trials.
    """

    definition: Definition
    trials: list[Trial]
    importance: dict[str, float]
    folder: Path

    _printer = "weft.tools.tuning.terminal:print_study"

    @property
    def searched(self) -> list[Trial]:
        """The trials that the search proposed. This excludes the reruns of the best trials with other seeds."""
        return [trial for trial in self.trials if trial.repeat_of is None]

    def repeats(self, trial: Trial) -> list[Trial]:
        return [each for each in self.trials if each.repeat_of == trial.number and each.ended]

    def over_seeds(self, trial: Trial, metric: str) -> list[float]:
        """Return the final values of ``metric`` from ``trial`` and its reruns with other seeds, if they finished."""
        return [each.metrics[metric] for each in (trial, *self.repeats(trial)) if each.state == "finished"]

    @cached_property
    def finalists(self) -> dict[int, dict[str, float]]:
        """The metrics of the candidates for best trial, keyed by trial number and ordered from best to worst.

        If some trials were rerun with other seeds, only those with the most finished runs are candidates, and their
        goal metrics are averaged over the seeds. Otherwise, every finished trial is a candidate.
        """
        goals = self.definition.goals
        seeds = {t.number: len(self.over_seeds(t, goals[0].metric)) for t in self.searched if t.state == "finished"}
        most = [self.trials[number] for number, count in seeds.items() if count == max(seeds.values())]
        means = {
            t.number: t.metrics | {g.metric: statistics.fmean(self.over_seeds(t, g.metric)) for g in goals}
            for t in most
        }
        return {number: means[number] for number in ranked(means, goals)}

    @property
    def front(self) -> list[Trial]:
        """The Pareto-optimal trials among ``finalists``, ordered from best to worst by the first goal."""
        return [self.trials[number] for number in pareto_front(self.finalists, self.definition.goals)]

    @property
    def best(self) -> Trial | None:
        """The best trial by the first goal, or None if no trial has finished."""
        return next(iter(self.front), None)

    @property
    def ranking(self) -> list[Trial]:
        """The trials from best to worst. A trial that got further in successive halving ranks higher."""
        order = ranked({t.number: t.metrics for t in self.searched if t.results}, self.definition.goals)
        order.sort(key=lambda n: (self.trials[n].state != "finished", -len(self.trials[n].results)))
        numbers = [*(t.number for t in self.front), *self.finalists, *order, *(t.number for t in self.searched)]
        return [self.trials[number] for number in dict.fromkeys(numbers)]

    def command(self, trial: Trial) -> str:
        """Return the `weft run` command that reproduces the trial."""
        return self.definition.arguments(trial.params, trial.repeat).command()

    def run_dir(self, trial: Trial) -> Path:
        return trial_folder(self.folder, trial.number)

    def as_json(self) -> dict[str, Any]:
        trials = [
            msgspec.to_builtins(t)
            | {
                "params": without_secrets(t.params),
                "metrics": t.metrics,
                "command": self.command(t),
                "run_dir": str(self.run_dir(t)),
            }
            for t in self.trials
        ]
        return {
            "best": trials[self.best.number] if self.best else None,
            "front": [trial.number for trial in self.front],
            "goals": msgspec.to_builtins(self.definition.goals),
            "importance": self.importance,
            "folder": str(self.folder),
            "trials": trials,
        }
