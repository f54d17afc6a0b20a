"""Requests to the temporary workers that measure links, codecs and pipeline schedules before a run."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence

import msgspec

from weft.config import Config, PipelineChoice
from weft.engine.facts import Facts
from weft.engine.machines import Machines

MIN_TURNS = 4  # turns before a candidate can be eliminated
ELIMINATION_Z = 2.5  # standard errors by which a candidate must trail to be eliminated


class ScheduleRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a trial, which times several pipeline schedules in turns.

    In each turn, every remaining candidate runs ``steps`` steps, which are predicted to take ``turn_s``. The workers
    start no further candidate or turn that would end after ``seconds``.
    """

    config: Config
    facts: Facts
    contenders: list[PipelineChoice]
    total_steps: int
    steps: int
    turn_s: float
    turns: int
    seconds: float

    @property
    def configs(self) -> list[Config]:
        """The config of each candidate."""
        return [self.config.with_pipeline_choice(each) for each in self.contenders]


def trial_group_name(contender: int, name: str, aside: bool) -> str:
    """Return the name that the process group ``name`` has for candidate number ``contender`` during a trial.

    Groups for background communication (``aside``) get a separate name per candidate. The others are shared.
    """
    return f"{name} ({contender})" if aside else name


def logs_of(timings: Mapping[int, Sequence[float]]) -> tuple[dict[int, list[float]], list[float]]:
    """Normalize the step times in ``timings`` to remove changes in the machine's speed between turns.

    The baseline of a turn is the mean log step time of the candidates that ran in every turn. Returns each candidate's
    log step times minus these baselines, and the baselines themselves.
    """
    most = max(map(len, timings.values()))
    stayed = [turns for turns in timings.values() if len(turns) == most]
    pace = [statistics.fmean(map(math.log, turn)) for turn in zip(*stayed, strict=True)]
    return {k: [math.log(s) - p for s, p in zip(turns, pace, strict=False)] for k, turns in timings.items()}, pace


def remaining_candidates(timings: Sequence[Sequence[float]], turns: int) -> list[int]:
    """Return the indices of the candidates that should run another turn.

    The list is empty when the trial is over, because one candidate has won or ``turns`` turns have been run.
    """
    most = max(map(len, timings))
    remaining = {k: each for k, each in enumerate(timings) if len(each) == most}
    if most >= turns:
        return []
    if most < MIN_TURNS or len(timings) == 1:
        return list(remaining)
    logs, _ = logs_of(remaining)
    means = {k: statistics.fmean(each) for k, each in logs.items()}
    apart = sum((value - means[k]) ** 2 for k, each in logs.items() for value in each)
    variance = apart / ((len(remaining) - 1) * (most - 1))
    behind = ELIMINATION_Z * math.sqrt(2 * variance / most)
    left = [k for k, mean in means.items() if mean <= min(means.values()) + behind]
    return left if len(left) > 1 else []


class MeasureRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings sent to the temporary workers that measure links and codecs.

    Attributes:
        facts: The model whose gradients the codecs are timed on, or None before the preflight has ended.
        codecs: The codecs to time.
        pairs: The pairs of ranks whose connections are measured separately.
        hosts: The number of workers on each host, if the link is hierarchical.
    """

    config: Config
    machines: Machines
    facts: Facts | None
    transport: str
    codecs: list[str]
    pairs: list[tuple[int, int]] = []
    hosts: list[int] = []
    thorough: bool = False


def pair_name(pair: tuple[int, int]) -> str:
    return f"{pair[0]}-{pair[1]}"
