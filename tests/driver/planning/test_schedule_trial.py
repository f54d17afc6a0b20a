"""Timing of pipeline schedules before a long run: which are tried, when, and how the run uses the result."""

from __future__ import annotations

import importlib
import math
import random
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from tests.support.facts import MB, changed, facts_of
from tests.support.reference import Regression
from torch import Tensor, nn

import weft
from weft import Mesh, Pipeline
from weft.clusters.base import LinkSpec
from weft.config import Config, Measurements, PipelineChoice, TaskRef
from weft.driver import explain
from weft.driver.planning import schedule_trial
from weft.driver.planning.auto_choices import Resolved
from weft.driver.request import make_config, open_cluster
from weft.engine.facts import Facts
from weft.errors import ConfigError, Incompatible, MemberFailed
from weft.events import Event
from weft.job.measurements import remaining_candidates
from weft.patterns.model_parallel.layout import MeshLayout
from weft.patterns.model_parallel.planning.facts import PipelineFacts
from weft.patterns.model_parallel.planning.schedule_choice import (
    MAX_CANDIDATES,
    MAX_SLOWDOWN,
    ScheduleInputs,
    _rank,
)
from weft.report.exporters import SilentObserver
from weft.storage.run_folder import RunFolder
from weft.testing import kill


class Watching(SilentObserver):
    def __init__(self) -> None:
        self.tried: list[str] = []
        self.warnings: list[str] = []

    def on_event(self, event: Event) -> None:
        if event.kind == "warning":
            self.warnings.append(event.values["text"])
        if event.kind == "trying":
            self.tried.append(event.values["text"].removeprefix("trying ").partition(":")[0])


def resolved_of(pattern: Pipeline, facts: Facts | None = None) -> Resolved:
    facts = facts or facts_of(microbatches=8)
    measured = Measurements(world=2, transport="shm", pipeline=pattern.placement.choose(facts, 2))
    config = Config(task=TaskRef("none"), pattern="pipeline", workers=2, batch=24, measured=measured)
    return Resolved(config, facts, pattern.for_run(config))


def links_of(pattern: Any, facts: Facts) -> list[LinkSpec]:
    return [LinkSpec("shm", 2, 60.0)]


class FakeTrial:
    """A stand-in for the workers of a trial.

    ``seconds`` is the step time of each schedule, scaled by ``pace`` in each turn. The schedules in ``fails`` raise,
    and ``room`` is how many fit in memory at once.
    """

    def __init__(
        self,
        seconds: dict[str, float],
        pace: Callable[[int], float] = lambda turn: 1.0,
        fails: tuple[str, ...] = (),
        room: int = 100,
    ) -> None:
        self.seconds, self.pace, self.fails, self.room = seconds, pace, fails, room
        self.seen = list[list[str]]()

    def __call__(self, resolved: Resolved, order: schedule_trial.ScheduleRequest, *_: Any) -> list[list[float]]:
        names = [one.schedule for one in order.contenders]
        self.seen.append(names)
        if set(names) & set(self.fails):
            raise MemberFailed("worker 1 failed: no memory")
        names = names[: self.room]
        took: list[list[float]] = [[] for _ in names]
        going, turn = list(range(len(names))), 0
        while going:
            for k in going:
                took[k].append(self.pace(turn) * self.seconds.get(names[k], 1.0))
            going, turn = remaining_candidates(took, order.turns), turn + 1
        return took


def decided(
    monkeypatch: pytest.MonkeyPatch,
    takes: FakeTrial,
    resolved: Resolved,
    steps: int = 1000,
    watching: Watching | None = None,
) -> Resolved:
    monkeypatch.setattr(schedule_trial, "try_out", takes)
    session = SimpleNamespace(change="")
    return schedule_trial.decide(resolved, links_of, 100_000, steps, session, watching or Watching())  # type: ignore[arg-type]


def settled_in(resolved: Resolved) -> PipelineChoice:
    """Return the recorded choice, which the pattern must also follow."""
    choice = resolved.config.pipeline_choice
    chosen = resolved.pattern.split(resolved.facts, 2).chosen
    assert (chosen.program.schedule, [len(items) for items in chosen.stages]) == (choice.schedule, choice.items)
    return choice


# -- which, and when


@pytest.mark.parametrize(("workers", "output_mb"), [(2, 0), (2, 8), (4, 1)])
def test_candidates_are_the_fastest_predicted_and_the_simplest(workers: int, output_mb: int) -> None:
    pattern, facts = Pipeline(), facts_of(microbatches=8, output_bytes=output_mb * MB)
    ranked = _rank(ScheduleInputs(facts, pattern.layout(workers)), pattern.pipelined)
    found = pattern.placement.candidates(facts, workers)
    chosen = pattern.placement.choose(facts, workers)
    assert chosen is not None
    assert (found[0].schedule, found[0].items) == (chosen.schedule, chosen.items)
    step_s = {(one.schedule.name, one.stages_per_rank): one.step_s for one in ranked}
    near = [
        one
        for one in ranked
        if one.step_s <= (1 + MAX_SLOWDOWN) * step_s[found[0].schedule, found[0].stages_per_worker]
    ]
    programs = {one.predicted.program.actions for one in near}
    assert len(found) == min(MAX_CANDIDATES, len(programs)), "as many as there are, and no more than that"
    simplest = min(near, key=lambda one: one.simplicity)
    assert simplest.schedule.name in [one.schedule for one in found]
    left_out = [s for s in step_s.values() if s not in [step_s[one.schedule, one.stages_per_worker] for one in found]]
    others = [step_s[one.schedule, one.stages_per_worker] for one in found[1:-1]]
    assert all(
        out >= max(others, default=0.0) or out <= step_s[found[0].schedule, found[0].stages_per_worker]
        for out in left_out
    )
    assert {one.key for one in found} == {pattern.placement.key(facts, workers)}


def test_schedules_that_do_not_fit_are_not_tried() -> None:
    facts = facts_of(microbatches=8, gpu_memory_left=100 * MB)
    assert _rank(ScheduleInputs(facts, MeshLayout(pipeline=2)), Pipeline().pipelined)[0].fits is False
    assert Pipeline(trial="always").placement.candidates(facts, 2) == []


def test_equivalent_schedules_are_tried_once() -> None:
    """With one micro-batch, one stage per worker and an unsplit backward pass, gpipe equals 1f1b."""
    facts = facts_of(microbatches=1)
    facts = changed(facts, pipeline=msgspec.structs.replace(PipelineFacts.of(facts), unsplit="as it is"))
    found = Pipeline(stages_per_worker=1).placement.candidates(facts, 2)
    assert [one.schedule for one in found] == ["1f1b"]


def test_explicit_options_restrict_the_candidates() -> None:
    assert {one.schedule for one in Pipeline(schedule="zbv").placement.candidates(facts_of(microbatches=8), 2)} == {
        "zbv"
    }
    assert Pipeline(trial="never").placement.candidates(facts_of(microbatches=8), 2) == []
    assert Mesh(data=2).placement.candidates(facts_of(), 2) == []


def test_trial_runs_only_before_a_long_run_with_several_candidates() -> None:
    assert not schedule_trial.pays(resolved_of(Pipeline()), links_of, 100)
    assert schedule_trial.pays(resolved_of(Pipeline()), links_of, 100_000)
    assert not schedule_trial.pays(resolved_of(Pipeline(schedule="1f1b")), links_of, 100_000), (
        "there is nothing to choose"
    )
    assert not schedule_trial.pays(resolved_of(Pipeline(trial="never")), links_of, 100_000)
    assert schedule_trial.pays(resolved_of(Pipeline(trial="always")), links_of, 2)
    assert schedule_trial.pays(resolved_of(Pipeline(trial="always", schedule="1f1b")), links_of, 2)
    assert not schedule_trial.pays(resolved_of(Pipeline(trial="always")), links_of, 1), "one step is none to time"


def test_trials_stop_at_their_time_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """If only one candidate fits at a time, a slow one leaves less time for the others. One is always tried."""
    clock = [0.0]
    monkeypatch.setattr(schedule_trial.time, "monotonic", lambda: clock[0])
    resolved, given = resolved_of(Pipeline()), list[float]()
    allowed = schedule_trial.TRIAL_FRACTION * 10_000 * schedule_trial.predicted_s(resolved, links_of)

    class Slow(FakeTrial):
        def __call__(self, resolved: Resolved, order: schedule_trial.ScheduleRequest, *rest: Any) -> list[list[float]]:
            given.append(order.seconds)
            clock[0] += 0.4 * allowed
            return super().__call__(resolved, order, *rest)

    takes = Slow({}, room=1)
    decided(monkeypatch, takes, resolved, steps=10_000)
    assert len(takes.seen) == 2
    assert given == pytest.approx([share * allowed - schedule_trial.START_S for share in (1, 0.6)])
    takes = Slow({}, room=1)
    decided(monkeypatch, takes, resolved_of(Pipeline(trial="always")), steps=10_000)
    assert len(takes.seen) > 2


def test_a_failed_trial_is_not_repeated_beyond_the_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    resolved, takes = resolved_of(Pipeline()), FakeTrial({}, fails=("1f1b",))
    monkeypatch.setattr(schedule_trial.time, "monotonic", lambda: 1000.0 * len(takes.seen))
    assert decided(monkeypatch, takes, resolved, steps=10_000) is resolved
    assert len(takes.seen) == 1


# -- the result of a trial


def test_fastest_schedule_is_chosen_and_the_plan_reports_its_time(monkeypatch: pytest.MonkeyPatch) -> None:
    pattern = Pipeline(trial="always")
    before = resolved_of(pattern)
    names = [one.schedule for one in pattern.placement.candidates(before.facts, 2)]
    slow = dict.fromkeys(names, 3.0) | {names[-1]: 2.0}
    after = decided(monkeypatch, FakeTrial(slow), before)
    assert settled_in(after).schedule == names[-1]
    assert after.tried_s == 2.0
    assert after.config.measured is not None
    assert after.config.measured.pipeline == settled_in(after)
    assert after.new_measurements is not None
    assert after.new_measurements["pipeline"] == msgspec.to_builtins(settled_in(after))
    why = pattern.resolver.choices(after.facts, after.config, "shm")["schedule"]
    assert why.startswith(f"{names[-1]}")
    assert "step time in a trial before the run: 2 s" in why
    step = pattern.costs.step_time(after.facts, after.config, lambda n, w: n, "shm", after.tried_s)
    simulated = pattern.costs.step_time(after.facts, after.config, lambda n, w: n, "shm")
    assert step is not None
    assert simulated is not None
    assert (step.tried_s, simulated.tried_s) == (2.0, 0.0)
    assert step.seconds == simulated.seconds, "a trial does not say where the time goes"
    assert step.alternatives == simulated.alternatives


def test_failing_schedule_is_skipped_with_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    """The failing schedule is identified by trying each one separately."""
    pattern, watching = Pipeline(trial="always"), Watching()
    names = [one.schedule for one in pattern.placement.candidates(resolved_of(pattern).facts, 2)]
    takes = FakeTrial({names[0]: 3.0, names[1]: 1.0, names[2]: 2.0} | dict.fromkeys(names[3:], 4.0), fails=(names[1],))
    assert settled_in(decided(monkeypatch, takes, resolved_of(pattern), watching=watching)).schedule == names[2]
    assert takes.seen == [names, *([name] for name in names)]
    assert len(watching.warnings) == 1
    assert "is skipped, because its trial failed: worker 1 failed: no memory" in watching.warnings[0]
    with pytest.raises(MemberFailed, match="no memory"):
        decided(monkeypatch, FakeTrial({}, fails=(names[0],)), resolved_of(pattern))


def test_candidates_that_do_not_fit_together_are_tried_later(monkeypatch: pytest.MonkeyPatch) -> None:
    pattern = Pipeline(trial="always")
    names = [one.schedule for one in pattern.placement.candidates(resolved_of(pattern).facts, 2)]
    for room in (1, 2, 4):
        takes = FakeTrial(dict.fromkeys(names, 1.2) | {names[-1]: 1.1}, room=room)
        assert settled_in(decided(monkeypatch, takes, resolved_of(pattern))).schedule == names[-1]
        assert takes.seen == [names[k:] for k in range(0, len(names), room)]


# -- finding the fastest schedule


def race(seconds: Sequence[float], pace_sd: float, own_sd: float, seed: int) -> tuple[int, list[list[float]]]:
    """Return the winner's index and all step times. Each turn has a random machine speed, and each step has noise."""
    draw = random.Random(seed)
    paces, took = (
        [math.exp(draw.gauss(0, pace_sd)) for _ in range(schedule_trial.MAX_TURNS)],
        [list[float]() for _ in seconds],
    )
    going = list(range(len(seconds)))
    while going:
        pace = paces[len(took[going[0]])]
        for k in going:
            took[k].append(pace * seconds[k] * math.exp(draw.gauss(0, own_sd)))
        going = remaining_candidates(took, schedule_trial.MAX_TURNS)
    found = schedule_trial.steps_of(dict(enumerate(took)))
    return min(found, key=found.__getitem__), took


def test_fastest_schedule_is_found_despite_varying_machine_speed() -> None:
    """The winner leads by 4%, with 5% noise per step and 20% in the machine's speed, as observed in practice."""
    seconds = [1.04, 1.0, 1.08, 1.08, 1.1]
    found = [race(seconds, 0.2, 0.05, seed) for seed in range(300)]
    assert sum(best == 1 for best, _ in found) >= 0.95 * len(found)
    turns = [sum(map(len, took)) for _, took in found]
    assert sum(turns) / len(turns) < 0.75 * schedule_trial.MAX_TURNS * len(seconds), "who is behind leaves early"


def test_slow_candidates_are_dropped_early_and_the_last_one_wins() -> None:
    _, took = race([1.0, 1.0, 1.5], 0.2, 0.01, seed=1)
    assert [len(turns) for turns in took] == [
        schedule_trial.MAX_TURNS,
        schedule_trial.MAX_TURNS,
        schedule_trial.MIN_TURNS,
    ]
    _, took = race([1.0, 1.3, 1.5], 0.2, 0.01, seed=1)
    assert [len(turns) for turns in took] == [schedule_trial.MIN_TURNS] * 3
    _, took = race([1.0], 0.2, 0.01, seed=1)
    assert [len(turns) for turns in took] == [schedule_trial.MAX_TURNS]


def test_step_times_are_normalized_for_machine_speed() -> None:
    """This includes a candidate that was dropped while the machine was slow."""
    found = schedule_trial.steps_of({0: [3.0, 3.0, 1.0, 1.0, 1.0], 1: [3.3, 3.3], 2: [2.7, 2.7, 0.9, 0.9, 0.9]})
    assert found[1] / found[0] == pytest.approx(1.1)
    assert found[2] / found[0] == pytest.approx(0.9)
    assert found[0] == pytest.approx(1.0)


def test_trial_option_requires_a_pipeline_and_a_valid_value() -> None:
    with pytest.raises(Incompatible, match="trial require a pipeline"):
        Mesh(data=2, trial="always")
    with pytest.raises(ConfigError, match="always"):
        weft.run("regression", "pipeline", pattern_options={"trial": "sometimes"}, workers=2, steps=2)


# -- real members


class Blocks(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), *(nn.Linear(8, 8) for _ in range(4)), nn.Linear(8, 1))


class Lazy(Blocks):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        time.sleep(0.01)
        return super().loss(model, batch)


@pytest.mark.full
@pytest.mark.multiprocess
def test_run_uses_the_trial_result_and_resume_keeps_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The trial really runs, but its timings are replaced so that the simulation's least favored schedule wins."""
    run_dir, watching, real = tmp_path / "run", Watching(), schedule_trial.try_out
    tried: list[tuple[PipelineChoice, list[float]]] = []

    def try_out(resolved: Resolved, order: schedule_trial.ScheduleRequest, *rest: Any) -> list[list[float]]:
        took = real(resolved, order, *rest)
        tried.extend(zip(order.contenders, took, strict=True))
        return [[1.0 / (1 + k)] * schedule_trial.MIN_TURNS for k in range(len(took))]

    monkeypatch.setattr(schedule_trial, "try_out", try_out)
    task = Lazy()
    with pytest.raises(MemberFailed):
        weft.run(
            task,
            Pipeline(trial="always", microbatches=4),
            steps=6,
            save_every=2,
            faults=[kill(rank=1, step=5)],
            observer=watching,
            workers=2,
            batch=24,
            dtype="float64",
            run_dir=run_dir,
        )
    config = RunFolder(run_dir).config()
    assert config.measured is not None
    settled = config.measured.pipeline
    assert settled is not None
    assert len(tried) >= 2, "side by side"
    assert all(min(seconds) > 4 * 0.01 and len(seconds) >= schedule_trial.MIN_TURNS for _, seconds in tried), (
        "as the task is"
    )
    assert [weft.Pipeline().placement.describe(one) for one, _ in tried] == watching.tried[: len(tried)]
    last = tried[-1][0]
    assert (settled.schedule, settled.items) == (last.schedule, last.items)
    assert "in a trial before the run" in settled.why
    called = list[Any]()
    monkeypatch.setattr(schedule_trial, "try_out", lambda *a: called.append(a))
    assert weft.resume(run_dir, task=task).steps == 6
    assert called == []
    assert RunFolder(run_dir).config().measured == config.measured


class Looks(SilentObserver):
    plan: Any = None

    def on_plan(self, plan: Any) -> None:
        self.plan = plan


@pytest.mark.multiprocess
def test_explain_runs_no_trial_unless_asked(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    called = list[Any]()
    monkeypatch.setattr(schedule_trial, "try_out", lambda *a: called.append(a) or [[1.0]])
    monkeypatch.setattr(importlib.import_module("weft.driver.planning.choices"), "pays", lambda *_: True)
    cases: list[tuple[Any, int]] = [("auto", 0), ("always", 1)]
    for tries, times in cases:
        pattern = Pipeline(schedule="1f1b", trial=tries)
        config = make_config(
            Blocks(), pattern, "local", {}, {}, workers=2, steps=10_000_000, batch=24, partition="shuffle"
        )
        looks = Looks()
        with open_cluster(config, "local") as session:
            plan = explain(config, session, looks)
        assert len(called) == times
        assert any("will time the most promising schedules" in note for note in plan.notes) == (tries == "auto")


@pytest.mark.full
@pytest.mark.multiprocess
def test_resume_decides_on_a_trial_by_the_remaining_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    left = 10_000_000
    seen = list[int]()
    monkeypatch.setattr(
        importlib.import_module("weft.driver.planning.choices"),
        "pays",
        lambda resolved, links_of, steps: seen.append(steps),
    )
    task, total = Blocks(), 4 + left
    with pytest.raises(MemberFailed):
        weft.run(
            task,
            Pipeline(),
            steps=total,
            save_every=2,
            faults=[kill(rank=1, step=5)],
            workers=2,
            batch=24,
            run_dir=tmp_path / "run",
        )
    with pytest.raises(MemberFailed):
        weft.resume(tmp_path / "run", task=task, workers=3, faults=[kill(rank=1, step=6)])
    assert seen[0] == total
    assert seen[1] in (left, left + 2), "from one of its checkpoints"


class Raises(Blocks):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        self.calls = getattr(self, "calls", 0) + 1
        if self.calls > 200:  # not in the preflight, and before a trial ends
            raise RuntimeError("enough of this")
        return super().loss(model, batch)


@pytest.mark.multiprocess
def test_error_in_a_trial_is_reported_before_the_run(tmp_path: Path) -> None:
    pattern = Pipeline(trial="always", schedule="1f1b", microbatches=12)
    with pytest.raises(MemberFailed, match="in a trial of") as caught:
        weft.run(Raises(), pattern, workers=2, steps=9, batch=24, run_dir=tmp_path / "run")
    assert "enough of this" in str(caught.value)
    assert "trial=never" in str(caught.value)
    assert not (tmp_path / "run").exists()
