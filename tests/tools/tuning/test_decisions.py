"""Search decisions that need no training: spaces, Pareto fronts, successive halving, resources and proposals."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console
from tests.support.few_examples import few_examples

import weft
from weft.config import Config, TaskRef
from weft.errors import ConfigError
from weft.job.references import make_task_ref
from weft.job.task_digest import code_of
from weft.job.task_loading import load_task
from weft.tasks.digits import Digits, DigitsMLP
from weft.tools.tuning import halving, pictures
from weft.tools.tuning.definition import Definition, StudyRequest
from weft.tools.tuning.goals import Objective, pareto_front, parse_goals
from weft.tools.tuning.importance import importance
from weft.tools.tuning.request import name_task
from weft.tools.tuning.resources import Allocation, Resources, gpu_names
from weft.tools.tuning.results import Result, Study, Trial
from weft.tools.tuning.sampling import propose
from weft.tools.tuning.space import Dimension, grid, option_types, parse_dimension, with_owner
from weft.tools.tuning.terminal import StudyDisplay

LOSS = [Objective("loss", "min")]
OF_TASK = {"lr": "float", "noise": "float", "width": "int", "widths": "int,...", "start": "int", "bias": "bool"}


def space_of(**given: Any) -> list[Dimension]:
    return [with_owner(parse_dimension(*each), OF_TASK, ["allreduce", "localsgd"]) for each in given.items()]


@pytest.mark.parametrize(
    ("name", "values", "cause"),
    [
        ("lr", "1..1", "is empty"),
        ("lr", (2, 1), "is reversed"),
        ("lr", "0..1:log", "must be positive and this one starts at 0"),
        ("lr", "0..inf", "not a range of finite numbers"),
        ("lr", "0...5", "not a range of finite numbers"),
        ("lr", "0,1..0,5", "a period as the decimal separator"),
        ("lr", "0.1", "has only one value"),
        ("lr", [], "is missing a value"),
        ("lr", "1,1.0", "a value twice"),
        ("lr", [abs, round], "cannot be a choice"),
        ("lr", (1, 2, 3), "a list for choices"),
        ("width", "0.5..4", "takes integers"),
        ("compress", "1..4", "is a range, but the option has type"),
        ("widht", "1..4", "width"),
        ("staleness", "1..4", "Use --pattern ps"),
        ("start", "1..4", "task.start or pattern.start"),
    ],
)
def test_invalid_search_spaces_are_rejected(name: str, values: Any, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        space_of(**{name: values})


@pytest.mark.parametrize(
    ("name", "owner"), [("compile", "task"), ("pattern.compile", "pattern"), ("recompute", "pattern")]
)
def test_option_of_the_task_wins_over_a_block_option(name: str, owner: str) -> None:
    assert with_owner(parse_dimension(name, "true,false"), {"compile": "bool"}, ["allreduce"]).owner == owner


def test_values_are_of_the_type_of_their_option() -> None:
    lr, width, widths, outer = space_of(lr="0..1", width="1e1..1e2:log", widths="[64,32],[8]", **{"outer.lr": (0, 1)})
    assert [each.integer for each in (lr, width, outer)] == [False, True, False]
    typed = space_of(bias=[True, False], clip_norm="none,0.5", every="5,epoch", compress="none,int8")
    assert [each.choices for each in typed] == [(True, False), (None, 0.5), (5, "epoch"), ("none", "int8")]
    assert widths.choices == parse_dimension("widths", [[64, 32], [8]]).choices == ("[64,32]", "[8]")


class Loose(Digits):
    def __init__(self, untyped=None, sizes=(1,), mixed: float | str = "auto", optional: str | None = "a", text="a"):
        self.options = {"untyped": untyped, "sizes": sizes, "mixed": mixed, "optional": optional, "text": text}


@pytest.mark.parametrize(
    ("name", "choices"),
    [
        ("untyped", [None, 0.5, 1e-07, -3, True, "relu", "007", "1,2", math.inf]),
        ("untyped", [[64, 32], [], [None, "a"]]),
        ("sizes", [(64, 32), (0.5,)]),
        ("mixed", [0.5, "auto"]),
        ("optional", [None, "5"]),
        ("text", ["none", "5"]),
    ],
)
def test_trials_receive_the_choices_that_were_given(name: str, choices: list[Any]) -> None:
    space = [with_owner(parse_dimension(name, choices), option_types(Loose), ["allreduce"])]
    definition = Definition(request=StudyRequest(task=f"{__name__}:Loose"), space=space)
    for point, choice in zip(grid(space, 20) or (), choices, strict=True):
        for task_class in (Loose, None):
            assert repr(load_task(definition.arguments(point).config(task_class).task).options[name]) == repr(choice)
        assert (point[name] is None) == (choice is None)


def test_a_string_from_python_stays_a_string() -> None:
    assert load_task(make_task_ref(f"{__name__}:Loose", {"untyped": "5"})).options["untyped"] == "5"


@pytest.mark.multiprocess
def test_none_is_rejected_for_a_string_option(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="does not allow None"):
        weft.tune(Named, {"label": [None, "b"]}, steps=1, study=tmp_path / "study")


class Named(DigitsMLP):
    def __init__(self, label="a"):
        super().__init__()


def test_an_option_is_searched_and_set_only_under_a_pattern_that_has_it() -> None:
    space = space_of(pattern="allreduce,localsgd", every="5,20")
    definition = Definition(request=StudyRequest(task="a b.py:T", pattern_options={"outer": "diloco"}), space=space)
    assert [definition.arguments(point).command() for point in grid(space, 3) or ()] == [
        "weft run 'a b.py:T' --pattern allreduce",
        "weft run 'a b.py:T' --pattern localsgd -o outer=diloco -o every=5",
        "weft run 'a b.py:T' --pattern localsgd -o outer=diloco -o every=20",
    ]
    assert grid(space, 2) is grid(space_of(width="1..1e12"), 20) is None


def test_goals_use_the_direction_that_the_task_declares() -> None:
    known = {"rmse": "", "accuracy": "max", "loss": "min"}
    assert parse_goals([], known) == [Objective("accuracy", "max")]
    assert parse_goals(["rmse:min", "bytes"], known) == [Objective("rmse", "min"), Objective("bytes", "min")]
    with pytest.raises(ConfigError, match="rmse:max or rmse:min"):
        parse_goals(["rmse"], known)


def test_a_task_object_is_built_again_or_refused() -> None:
    class Doubles(weft.Task):
        model = data = loss = optimizer = None

        def __init__(self, lr: float = 0.1) -> None:
            self.lr = 2 * lr

    assert name_task(Digits(width=4), {}) == ("weft.tasks.digits:Digits", {"width": "4"}, Digits)
    with pytest.raises(ConfigError, match="Pass the class"):
        name_task(Doubles(), {})


@few_examples
@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 5)), unique=True))
def test_pareto_front_is_the_set_of_non_dominated_points(points: list[tuple[int, int]]) -> None:
    results = {k: {"a": a, "b": b} for k, (a, b) in enumerate(points)}
    truth = {k for k, p in enumerate(points) if not any(q != p and q[0] <= p[0] and q[1] >= p[1] for q in points)}
    assert set(pareto_front(results, [Objective("a", "min"), Objective("b", "max")])) == truth


@few_examples
@given(losses=st.lists(st.floats(0, 1), min_size=1, max_size=20, unique=True), order=st.randoms())
def test_the_best_quarter_of_each_bracket_finishes_in_whatever_order_trials_run(
    losses: list[float], order: Any
) -> None:
    trials = [Trial(number=k, params={}) for k in range(len(losses))]
    while waiting := [trial for trial in trials if not trial.ended]:
        decisions = [(trial, halving.decide(trial, trials, len(trials), LOSS)) for trial in waiting]
        trial, decision = order.choice([each for each in decisions if each[1] != "wait"])
        if decision == "prune":
            trial.state = "pruned"
        else:
            trial.state = "waiting" if halving.next_pause(trial) else "finished"
            trial.results.append(Result(1, {"loss": losses[trial.number]}))
    brackets = [sorted(losses[k : k + 8]) for k in range(0, len(losses), 8)]
    best = {loss for bracket in brackets for loss in bracket[: math.ceil(len(bracket) / 4)]}
    assert {losses[trial.number] for trial in trials if trial.state == "finished"} == best


def test_halving_keeps_the_entire_pareto_front() -> None:
    points = [(1, 9), (2, 5), (9, 1), (3, 6)]
    trials = [
        Trial(number=k, params={}, results=[Result(1, {"loss": a, "bytes": b})]) for k, (a, b) in enumerate(points)
    ]
    goals = [*LOSS, Objective("bytes", "min")]
    assert [halving.decide(trial, trials, 4, goals) for trial in trials] == ["run", "run", "run", "prune"]


def test_trials_share_neither_cores_nor_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    def run(workers: int, pattern: str = "allreduce", **more: Any) -> Config:
        return Config(task=TaskRef(name="any"), pattern=pattern, workers=workers, **more)

    assert Resources(4).allocate(run(2), [Allocation(2)]) == Allocation(2)
    assert Resources(4).allocate(run(2, "ps"), [Allocation(2)]) is None  # its server needs one, too
    assert Resources(4).allocate(run(2, threads=2), [Allocation(1)]) is None
    assert Resources(4).allocate(run(16), []) == Allocation(4)
    assert Resources(1, parallel=2).allocate(run(1), [Allocation(1)]) == Allocation(1)
    assert Resources(8, parallel=1).allocate(run(1), [Allocation(1)]) is None
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,7")
    machine, taken = Resources(16, gpu_names(3)), [Allocation(1, ("5",))]
    assert machine.allocate(run(2), taken) == Allocation(2, ("4", "7"))
    assert machine.allocate(run(3), taken) is None
    assert machine.allocate(run(3, device="cpu"), taken) == Allocation(3)


def searched(definition: Definition, loss: Any) -> list[Trial]:
    trials: list[Trial] = []
    for number in range(definition.trials):
        params = propose(definition, trials)
        trials.append(
            Trial(number=number, params=params, state="finished", results=[Result(1, {"loss": loss(params)})])
        )
    return trials


@pytest.mark.smoke
def test_proposals_converge_and_importance_finds_the_key_option() -> None:
    space = space_of(pattern="allreduce,localsgd", every="1..50", lr="1e-6..1:log", noise="0..1")
    definition = Definition(request=StudyRequest(), space=space, goals=LOSS, trials=48)
    trials = searched(definition, lambda params: abs(math.log10(params["lr"]) + 2))
    assert sum(trial.metrics["loss"] for trial in trials[-16:]) / 16 < 1.0  # at random: 1.67
    assert all(("every" in trial.params) == (trial.params["pattern"] == "localsgd") for trial in trials)
    shares = importance(space, sorted(trials, key=lambda trial: trial.metrics["loss"]))
    assert shares["lr"] > 0.5


@pytest.mark.full
def test_no_point_is_tried_twice() -> None:
    definition = Definition(request=StudyRequest(), space=space_of(width="1..16"), goals=LOSS, trials=15)
    assert len({trial.params["width"] for trial in searched(definition, lambda params: params["width"])}) == 15


def test_no_trial_is_pruned_for_one_that_has_trained_longer() -> None:
    for part, decision in ((0.2, "prune"), (0.4, "run")):
        results = [Result(20, {"loss": 2.0}, 0.2), Result(20, {"loss": 1.0}, part)]
        trials = [Trial(number=k, params={}, results=[result]) for k, result in enumerate(results)]
        assert halving.decide(trials[0], trials, 2, LOSS) == decision


def test_an_explicit_default_must_match_the_saved_study() -> None:
    saved = StudyRequest(settings={"seed": 3}, task_options={"width": "8"})
    StudyRequest(settings={"dtype": "auto"}).check_same(saved, "s")
    for asked in (StudyRequest(settings={"seed": 0}), StudyRequest(task_options={})):
        with pytest.raises(ConfigError, match="The study s has"):
            asked.check_same(saved, "s")


def test_code_digest_ignores_the_main_block_but_not_the_task(tmp_path: Path) -> None:
    def digest(rate: int, trials: int) -> str:
        (tmp_path / "s.py").write_text(f'if __name__ == "__main__":\n\n    tune({trials})\nRATE = {rate}\n')
        return code_of(f"{tmp_path}/s.py:T")

    assert digest(1, 2) == digest(1, 4) != digest(2, 4)


@pytest.mark.parametrize(("low", "high"), [(8, 64), (0.6, 0.9), (1e-5, 1)])
def test_a_log_range_is_drawn_on_a_log_axis(low: float, high: float) -> None:
    axis = pictures._of_dimension(Dimension(name="x", low=low, high=high, log=True))
    assert axis.place(Trial(number=0, params={"x": math.sqrt(low * high)})) == pytest.approx(0.5)
    assert len(axis.ticks) >= 2


@pytest.mark.parametrize(("count", "has_caveat"), [(8, True), (50, False)])
def test_importances_from_few_trials_have_a_caveat(count: int, has_caveat: bool, tmp_path: Path) -> None:
    definition = Definition(request=StudyRequest(), space=space_of(lr="0..1", noise="0..1"), goals=LOSS, trials=count)
    trials = [Trial(number=k, params={"lr": 0.1, "noise": 0.1}, state="failed") for k in range(count)]
    study, console = Study(definition, trials, {"lr": 1.0}, tmp_path), Console(record=True)
    StudyDisplay(console).show(study, whole=False)
    for shown in (pictures.importances(study), console.export_text()):
        assert (f"only {count} trials are unreliable" in shown) == has_caveat
