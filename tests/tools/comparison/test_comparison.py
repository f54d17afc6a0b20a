"""How `weft compare` parses its arguments and draws conclusions from the measured runs."""

from __future__ import annotations

import math

import msgspec
import pytest
from tests.support.reports.comparisons import evaluation, row, trial

from weft.clusters.interrupts import Interrupts
from weft.errors import ConfigError, Interrupted, UnknownName
from weft.events import Event
from weft.patterns.registry import PATTERNS
from weft.report.measurement import Goal, MeasuredRun, read_trial
from weft.tools.comparison.advice import advise, against_baseline
from weft.tools.comparison.entries import parse_entries, parse_entry
from weft.tools.comparison.forecast import examples_needed
from weft.tools.comparison.goal import derive_goal, goal_from_target, goal_warnings, parse_target
from weft.tools.comparison.length import Calibration, steps_of
from weft.tools.comparison.results import Prediction, by_time


def rising(seconds: float, end: float = 0.9) -> MeasuredRun:
    return trial(evaluation(seconds / 2, accuracy=0.5), evaluation(seconds, accuracy=end))


# -- what is asked for


def test_an_entry_has_options_whose_values_may_have_colons() -> None:
    entry = parse_entry("allreduce:compress=topk:0.01:accumulate=2")
    assert (entry.pattern, entry.options) == ("allreduce", {"compress": "topk:0.01", "accumulate": "2"})
    assert parse_entry("localsgd:outer.lr=0.5").options == {"outer": {"lr": "0.5"}}


def test_all_expands_to_every_pattern_and_mesh_needs_four_workers() -> None:
    assert [entry.pattern for entry in parse_entries("all", 4)] == [*PATTERNS]
    assert not any(entry.refusal for entry in parse_entries("all", 4))
    assert [entry.pattern for entry in parse_entries("all", 2) if entry.refusal] == ["mesh"]


@pytest.mark.parametrize(
    ("patterns", "said"),
    [
        ("allreduce,alreduce", "Did you mean 'allreduce'"),
        ("allreduce,ps,allreduce", "'allreduce' twice"),
        ("localsgd:every=10,localsgd:every=10", "twice"),
        ("all,ps", "cannot combine 'all' with other built-in patterns"),
        ("allreduce,", "an empty name"),
        ("localsgd:10", "is not an option. Write localsgd:KEY=VALUE"),
        ("localsgd:evry=10", "Did you mean 'every'"),
    ],
)
def test_invalid_pattern_lists_are_rejected(patterns: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        parse_entries(patterns, 2)


def test_a_target_has_a_metric_a_value_and_a_direction_that_is_known() -> None:
    known = {"accuracy": "max", "loss": "min", "rmse": ""}
    assert goal_from_target(parse_target("accuracy=0.95"), known).direction == "max"
    assert goal_from_target(parse_target("rmse:min=0.2"), known).direction == "min"
    for text, said in (
        ("rmse=0.2", "rmse:max=0.2 or rmse:min=0.2"),
        ("loss:max=0.2", "contradicts the task, whose metric_goals say that lower is better"),
        ("auc=0.2", "does not measure 'auc'. Choose from: accuracy, loss, rmse"),
    ):
        with pytest.raises(ConfigError, match=said):
            goal_from_target(parse_target(text), known)
    for text in ("accuracy", "accuracy=high", "accuracy:up=0.9", "=0.9", "accuracy=nan"):
        with pytest.raises(ConfigError, match="Write accuracy=0.95"):
            parse_target(text)


def test_an_unknown_pattern_raises_unknown_name() -> None:
    with pytest.raises(UnknownName, match="Unknown pattern 'gosip'"):
        parse_entries("gosip", 2)


# -- what was measured


def test_time_to_goal_is_interpolated_between_evaluations() -> None:
    goal = Goal(metric="accuracy", direction="max", value=0.7, asked=True)
    found = trial(evaluation(1, accuracy=0.5), evaluation(3, accuracy=0.9), evaluation(4, accuracy=0.6))
    assert found.seconds_to(goal) == pytest.approx(2)
    assert found.examples_to(goal) == pytest.approx(200)
    falling = Goal(metric="loss", direction="min", value=2.0, asked=True)
    assert trial(evaluation(1, loss=4.0), evaluation(2, loss=1.0)).seconds_to(falling) == pytest.approx(1 + 2 / 3)
    assert trial(evaluation(1, loss=4.0)).seconds_to(falling) == math.inf
    assert trial(evaluation(1, loss=1.5)).seconds_to(falling) == 1


def test_the_default_goal_is_close_to_the_best_final_value() -> None:
    goal = derive_goal([row("a", rising(2, 0.9)), row("b", rising(2, 1.0))], {"accuracy": "max", "loss": "min"})
    assert goal is not None
    assert (goal.metric, goal.asked) == ("accuracy", False)
    assert goal.value == pytest.approx(1.0 - 0.1 * (1.0 - 0.5))
    assert derive_goal([row("a")], {"loss": "min"}) is None


def losses(*values: float) -> MeasuredRun:
    return trial(*(evaluation(k, loss=value) for k, value in enumerate(values, 1)))


@pytest.mark.parametrize(
    ("a", "b", "value", "winner", "warnings"),
    [
        ((1, 2, 3), (1.1, 2, 4), 1, "", ["loss got worse", "times say nothing"]),
        ((1, 1, 1), (1, 1, 1), 1, "", ["times say nothing"]),
        ((2, 1, 3), (2, 1.5, 3), 1.1, "a", ["loss got worse"]),
        ((2, 1.5, 1), (1e6, 1e7, 1e8), 1.1, "a", []),
    ],
    ids=["only gets worse", "flat", "overfits later", "one diverges"],
)
def test_the_default_goal_requires_progress(a, b, value: float, winner: str, warnings: list[str]) -> None:
    rows = [row("a", losses(*a)), row("b", losses(*b))]
    goal = derive_goal(rows, {"loss": "min"})
    assert (goal.value, advise(rows, goal).winner) == (pytest.approx(value), winner)
    assert all(part in text for part, text in zip(warnings, goal_warnings(rows, goal), strict=True))


def ticks(member: int, first: int, last: int, seconds: float, sent: int, role: str = "worker", **more: float) -> Event:
    values = {"first": first, "last": last, "compute_s": seconds, "bytes_sent": sent, **more}
    return Event(kind="ticks", role=role, member=member, step=last, values=values)


def test_trial_time_counts_only_training() -> None:
    """Wall time is not used, because it includes evaluations, checkpoints and process startup."""
    events = [
        ticks(0, 1, 10, 1.0, 100, examples=640),
        ticks(1, 1, 10, 0.5, 100, examples=640, wait_s=0.25),
        Event(kind="eval", time=1e9, step=5, values={"accuracy": 0.5, "auc": None}),
        ticks(0, 11, 20, 1.0, 300, examples=640),
        ticks(1, 11, 20, 0.5, 300, examples=640, wait_s=0.25),
        Event(kind="eval", time=2e9, step=20, values={"accuracy": 0.75}),
    ]
    found = read_trial(events, "there")
    assert (found.steps, found.examples, found.seconds, found.examples_per_s) == (20, 1280, 2.0, 640.0)
    assert found.bytes_per_worker == 400
    assert found.time["waiting"] == pytest.approx(0.5 / 3.5)
    assert [(e.seconds, e.examples, e.bytes) for e in found.evaluations] == [(0.5, 320, 100), (2.0, 1280, 800)]
    assert found.evaluations[0].metrics == {"accuracy": 0.5}


@pytest.mark.parametrize(("period", "last"), [(1, 5), (10, 11), (1000, 17)])
def test_calibration_skips_the_warmup_and_waits_for_a_synchronization(period, last) -> None:
    with Calibration(40.0, period, interrupts := Interrupts()) as watch:
        for step in range(1, 100):
            values = {"first": step, "last": step, "examples": 8, "compute_s": 9.0}
            watch.on_event(Event(kind="ticks", member=0, step=step, values=values, time=step / 2))
            if interrupts.count:
                raise Interrupted("Stopped immediately.")
    assert (step, watch.examples_per_s, interrupts.count) == (last, 16, 0)
    assert steps_of(1000, 64) == 16


# -- recommendations

GOAL = Goal(metric="accuracy", direction="max", value=0.8, asked=True)


def test_the_fastest_is_recommended_with_a_reason() -> None:
    quick = [trial(evaluation(1, accuracy=0.9), bytes_per_worker=10.0, waiting=0.0)] * 2
    slow = [trial(evaluation(2, accuracy=0.9), evaluation(2.1, accuracy=0.9), waiting=0.5)] * 2
    found = advise([row("slow", *slow), row("quick", *quick)], GOAL)
    assert (found.winner, found.runner_up, found.is_close) == ("quick", "slow", False)
    assert found.text.startswith("Use quick: it reaches accuracy 0.8 in 1 s, 2x faster than the runner-up, slow (2 s).")


def test_a_difference_within_run_to_run_variation_is_a_tie() -> None:
    found = advise([row("a", rising(2.0), rising(3.0)), row("b", rising(2.8), rising(2.9))], GOAL)
    assert found.is_close
    assert found.text.startswith("Too close to call")
    once = advise([row("a", rising(2.0)), row("b", rising(2.2))], GOAL)
    assert once.is_close, "nothing was repeated"
    assert not advise([row("a", rising(2.0)), row("b", rising(4.0))], GOAL).is_close


def test_short_unrepeated_runs_are_too_close_to_call() -> None:
    once = advise([row("a", rising(0.5)), row("b", rising(0.7))], GOAL)
    assert once.is_close
    assert "Use --rounds 3 to find out" in once.text
    assert not advise([row("a", rising(100.0)), row("b", rising(140.0))], GOAL).is_close


def test_advice_mentions_needing_fewer_examples() -> None:
    def learning(examples_per_s: int, seconds: float) -> list[MeasuredRun]:
        done = round(examples_per_s * seconds)
        last = evaluation(seconds, accuracy=0.8)
        return [trial(msgspec.structs.replace(last, examples=done))] * 2

    found = advise([row("few", *learning(100, 1.0)), row("many", *learning(100, 2.0))], GOAL)
    assert found.text.endswith("It needs only 50 % of the examples that many needs.")


def test_best_values_use_the_best_evaluation() -> None:
    """This holds even if the metric got worse afterward."""
    away = trial(evaluation(1, accuracy=0.79), evaluation(2, accuracy=0.6))
    assert "Best values: a 0.7900, b 0.7000" in advise([row("a", away), row("b", rising(1.0, 0.7))], GOAL).text


def test_an_unreached_goal_lists_the_best_values() -> None:
    found = advise([row("a", rising(2.0, 0.6)), row("b", rising(1.0, 0.7))], GOAL)
    assert found.winner == ""
    assert "Best values: b 0.7000" in found.text


@pytest.mark.parametrize(
    ("curves", "expected"),
    [
        ({"exact": (3, 2, 1), "other exact": (3,), "lossy": (3,)}, {"exact": 300, "other exact": 300}),
        ({"exact": (3,), "lossy": (3, 1)}, {"exact": 200, "lossy": 200}),
        ({"exact": (3, 2, 1), "other exact": (3,), "lossy": (3, 1)}, {"exact": 300, "other exact": 300, "lossy": 200}),
        ({"exact": (3, 2, 2), "lossy": (3, 1)}, {}),
        ({"exact": (3, 1), "lossy": (3,)}, {}),
        ({"exact": (3, 1)}, {"exact": 200}),
    ],
)
def test_patterns_that_missed_the_goal_are_predicted_only_if_exact(curves: dict, expected: dict) -> None:
    rows = [row(entry, losses(*curve)) for entry, curve in curves.items()]
    goal = Goal(metric="loss", direction="min", value=1, asked=True)
    assert examples_needed(rows, ["exact", "other exact"], goal) == expected


@pytest.mark.parametrize(
    ("alone_s", "said", "leader"),
    [
        (30, "The speedup over one process is 3x.", "quick"),
        (11.7, "1.17x, which these runs are too short or too noisy to confirm", "quick"),
        (11, "Any gain is within the noise", "one process"),
        (5, "Use one process: it reaches accuracy 0.8 in 5 s, and the best pattern, quick, reaches", "one process"),
    ],
)
def test_distributing_is_recommended_only_if_it_pays(alone_s, said, leader):
    rows = [row("quick", trial(evaluation(10, accuracy=0.9)))]
    baseline = row("one process", trial(evaluation(alone_s, accuracy=0.9)))
    found = against_baseline(advise(rows, GOAL), rows, baseline, GOAL)
    assert said in found.text
    assert (found.leaders, found.winner) == ([leader], "quick")


def test_a_metric_that_is_measured_once_gets_a_goal_that_close_results_reach():
    rows = [row(str(loss), trial(evaluation(1, loss=loss))) for loss in (1.0, 1.01, 1.1)]
    goal = derive_goal(rows, {"loss": "min"})
    assert [math.isfinite(each.seconds_to(goal).middle) for each in rows] == [True, True, False]


def test_an_early_crossing_of_a_noisy_curve_does_not_beat_a_row_that_ends_sooner_and_better():
    lucky = row("lucky", trial(*(evaluation(30 * k, loss=x) for k, x in enumerate((3, 1.9, 2.3, 2.1, 1.95), 1))))
    steady = trial(*(evaluation(25 * k, loss=x) for k, x in enumerate((3, 2.6, 2.3, 2.0, 1.8), 1)))
    goal = Goal(metric="loss", direction="min", value=2, asked=False)
    assert lucky.seconds_to(goal).middle < 0.6 * steady.seconds_to(goal)

    against_one = against_baseline(advise([lucky], goal), [lucky], row("one process", steady), goal)
    assert (against_one.leaders, "may be noise" in against_one.text) == (["one process"], True)
    between = advise([lucky, row("steady", steady)], goal)
    assert (between.winner, between.is_close) == ("steady", True)
    assert "lucky missed loss 2 again" in goal_warnings([lucky], goal)[0]


def test_a_lasting_lead_at_the_user_target_wins():
    early = row("early", trial(*(evaluation(30 * k, loss=x) for k, x in enumerate((3, 1.9, 1.9, 1.9), 1))))
    late = row("late", trial(*(evaluation(25 * k, loss=x) for k, x in enumerate((3, 3, 2.5, 1.8), 1))))
    advice = advise([early, late], Goal(metric="loss", direction="min", value=2, asked=True))
    assert advice.leaders == ["early"]


def test_predictions_do_not_favor_an_inexact_pattern_within_the_noise():
    rows = [row("exact", losses(3, 3, 3, 3, 3, 1)), row("lossy", losses(3, 3, 3, 3, 1, 1))]
    goal = Goal(metric="loss", direction="min", value=1, asked=True)
    assert examples_needed(rows, ["exact"], goal) == {"exact": 600, "lossy": 600}
    for seconds, fastest in ((1.02, "allreduce"), (1.5, "localsgd")):
        times = {"localsgd": 1.0, "allreduce": seconds}
        predictions = [Prediction(entry=entry, workers=2, mbit=1e5, seconds=x) for entry, x in times.items()]
        assert by_time(predictions)[0].entry == fastest
