"""The warning about collapsed training."""

import re

import msgspec
import numpy as np
import pytest
from tests.support.command_line import weft_command
from tests.support.reports.live_view import make_plan, result, text_of

from weft.events import Event, read_events
from weft.report import run_log
from weft.report.exporters import SilentObserver
from weft.report.loss_trend import LossTrend
from weft.report.summary import Summary
from weft.report.terminal import closing_summary
from weft.report.totals import RunTotals
from weft.storage.run_folder import RunFolder

LEARNING = list(np.geomspace(2.3, 0.3, 100))


def verdicts(losses, trend=None, first=1):
    trend = trend or LossTrend()
    result = []
    for step, loss in enumerate(losses, first):
        trend.add(step, float(loss))
        result.append(trend.collapse)
    return result


@pytest.mark.parametrize(
    "losses",
    [
        pytest.param(LEARNING + [2.3] * 20, id="back to chance"),
        pytest.param(LEARNING + [2.3, np.nan] * 20, id="with skipped steps"),
        pytest.param(LEARNING + [1e308] * 20, id="almost infinite"),
        pytest.param([2.3] * 5 + [80.0] * 20, id="from the start"),
        pytest.param([0.0] * 5 + list(np.geomspace(1e-3, 1e3, 100)), id="a penalty that explodes"),
        pytest.param([*np.linspace(2.0, 1.8, 100), *[7.0] * 20], id="fine-tuning"),
        pytest.param([*np.random.default_rng(0).normal(np.linspace(2.0, 1.6, 100), 0.15), *[7.0] * 20], id="noisy"),
        pytest.param([*np.linspace(-1, -9, 100), *[-1.0] * 20], id="negative"),
        pytest.param([*np.linspace(0.69, 0.54, 100), *[0.69] * 20], id="hard binary task"),
        pytest.param([*np.geomspace(10.8, 3.0, 100), *[7.5] * 20], id="back to word frequencies"),
    ],
)
def test_a_collapse_is_detected(losses):
    assert "The training loss rose" in verdicts(losses)[-1]


@pytest.mark.parametrize(
    "losses",
    [
        pytest.param(LEARNING + [50.0] * 15 + [0.3] * 30, id="spike"),
        pytest.param(LEARNING + [0.9] * 50, id="warm restart"),
        pytest.param([2.0] * 50 + [2.2] * 50, id="drift"),
        pytest.param([0.0] * 50, id="zero"),
        pytest.param(np.linspace(0, 0.1, 200), id="a penalty that rises"),
        pytest.param(np.linspace(0.5, 5, 200), id="a large penalty"),
        pytest.param(np.random.default_rng(0).normal(np.linspace(0, 0.5, 500), 0.02), id="a noisy penalty"),
        pytest.param(np.random.default_rng(0).lognormal(0, 3, 5000), id="heavy tail"),
        pytest.param(np.random.default_rng(0).normal(0, 1, 5000), id="noise around zero"),
    ],
)
def test_ordinary_curves_are_never_flagged(losses):
    assert not any(verdicts(losses))


def test_a_collapse_ends_when_the_loss_recovers():
    found = verdicts(LEARNING + [2.3] * 20 + [0.5] * 20)
    assert found[119]
    assert not found[-1]


@pytest.mark.parametrize("step", [0, 10])
def test_repeated_steps_are_not_compared_with_later_ones(step):
    losses = [2.3] * 50 + LEARNING
    trend = LossTrend()
    verdicts(losses, trend)
    trend.rewind(step)
    assert not any(verdicts(losses[step:], trend, first=step + 1))


def test_a_collapse_right_after_a_restart_is_detected():
    trend = LossTrend()
    verdicts(LEARNING, trend)
    trend.rewind(90)
    assert verdicts([2.3] * 20, trend, first=91)[-1]


PENALTY = [0.0] * 5 + list(np.linspace(0.01, 0.1, 195))
RUINED = list(np.linspace(0.3, 3.0, 200))
COLLAPSING = LEARNING + [2.3] * 100
REWARD = {"reward": "max"}
ACCURACY = {"accuracy": "max", "loss": "min"}


def logged_run(folder, losses, goals, scores):
    """Log a run whose evaluations are evenly spaced. Return its totals and the steps of its warnings."""
    every = len(losses) // len(scores)
    totals = RunTotals(len(losses), goals=goals, eval_every=every)
    events = []
    with run_log.RunLog(RunFolder(folder), SilentObserver(), totals) as log:
        log.listeners.append(events.append)
        for step, loss in enumerate(losses, 1):
            ticks = {"first": step, "last": step, "loss": [float(loss)]}
            log.on_event(Event(kind="ticks", role="worker", member=0, step=step, values=ticks))
            if step % every == 0:
                log.emit("eval", **dict.fromkeys(goals, scores[step // every - 1]))
    return totals, [event.step for event in events if event.kind == "warning"]


@pytest.mark.parametrize(
    ("losses", "goals", "scores", "warned_at"),
    [
        pytest.param(PENALTY, REWARD, [0.9, 0.95], None, id="reward rises"),
        pytest.param(PENALTY, REWARD, [0.2, 0.6, 0.5, 0.9, 0.85], None, id="with setbacks"),
        pytest.param(PENALTY, {"error": "min"}, [0.5, 0.4], None, id="error falls"),
        pytest.param(PENALTY, REWARD | {"loss": "min"}, [0.5, 0.8, 0.9, 0.9], None, id="with a validation loss"),
        pytest.param(PENALTY, REWARD | {"loss": "min"}, [0.58, 0.72, 0.77, 0.8], None, id="slowly"),
        pytest.param(COLLAPSING, ACCURACY, [0.3, 0.4, 0.7, 0.8], None, id="curriculum"),
        pytest.param(PENALTY, REWARD, [0.5, 0.4], 200, id="reward falls"),
        pytest.param(PENALTY, REWARD, [0.2, 0.9, 0.3, 0.3], 150, id="policy collapses"),
        pytest.param(PENALTY, REWARD, [0.2, 0.9] + [0.3] * 48, 25, id="long after its peak"),
        pytest.param(PENALTY, REWARD, [0.2, 0.9, np.nan, np.nan], 150, id="not finite"),
        pytest.param(PENALTY, REWARD, [0.9], None, id="one evaluation"),
        pytest.param(PENALTY, REWARD, [1.0, 1.0, 0.93, 0.93], None, id="perfect from the first evaluation"),
        pytest.param(PENALTY, {"loss": "min"}, [0.05, 0.1], None, id="the validation loss is the penalty"),
        pytest.param(RUINED, {"loss": "min"}, [1.5, 3.0], 200, id="validation loss rises"),
        pytest.param(RUINED, {"loss": "min"}, [3.0], 200, id="one validation loss far above the start"),
        pytest.param(RUINED, {"loss": "min"}, [0.3], None, id="a curriculum keeps the validation loss"),
        pytest.param(RUINED, REWARD | {"loss": "min"}, [3.0], None, id="the task has its own metric"),
        pytest.param(COLLAPSING, ACCURACY, [0.9], 120, id="fell and came back"),
        pytest.param(PENALTY, {"reward": ""}, [0.2, 0.9], None, id="no direction"),
        pytest.param(COLLAPSING, ACCURACY, [0.2, 0.9, 0.8, 0.8], 150, id="still better than at first"),
        pytest.param([2.3] * 5 + [80.0] * 195, ACCURACY, [0.09, 0.11], 200, id="chance"),
    ],
)
def test_the_validation_metric_decides(losses, goals, scores, warned_at, tmp_path):
    totals, warnings = logged_run(tmp_path, losses, goals, scores)
    assert warnings == ([warned_at] if warned_at else [])
    stored = msgspec.json.decode(msgspec.json.encode(totals.trend), type=LossTrend)
    assert bool(stored.collapse) == bool(warned_at)


@pytest.mark.parametrize(
    ("losses", "outcome", "label"), [(PENALTY, "done ·", "trend"), (COLLAPSING, "done, but training", "collapse")]
)
def test_the_summary_states_a_rise(losses, outcome, label, tmp_path):
    totals, _ = logged_run(tmp_path, losses, REWARD, [1.0])
    summary = Summary()
    with run_log.RunLog(RunFolder(tmp_path), SilentObserver(), totals) as log:
        log.listeners.append(summary.add)
        log.emit_finished(1.0, {"reward": 1.0})
    text = text_of(closing_summary(result(), summary, make_plan()))
    assert outcome in text
    assert re.search(rf"^{label} +The training loss rose from", text, re.MULTILINE)


def test_a_resume_remembers_the_evaluations_up_to_its_step(tmp_path):
    logged_run(tmp_path, PENALTY, REWARD, [0.2, 0.9, 0.9, 0.1])
    totals = RunTotals(300, goals=REWARD)
    totals.restore_history(read_events(tmp_path / "events.jsonl"), 150)
    assert not any(verdicts(PENALTY[150:], totals.trend, first=151))


@pytest.mark.full
@pytest.mark.parametrize("totals_bytes", [0, run_log.TOTALS_BYTES], ids=["long log", "short log"])
def test_a_run_that_collapses_after_a_resume_says_so(totals_bytes, tmp_path, monkeypatch):
    monkeypatch.setattr(run_log, "TOTALS_BYTES", totals_bytes)
    command = "run digits-mlp --cluster inprocess --dtype float64 --steps 100 --run-dir run"
    healthy = weft_command(*command.split(), cwd=tmp_path, check=True)
    assert "collapse" not in healthy.stdout

    resumed = weft_command("resume", "run", "--steps", "200", "-t", "lr=3", cwd=tmp_path, check=True)
    assert resumed.stdout.count("warning: Training appears to have collapsed") == 1
    assert "done, but training collapsed" in resumed.stdout
    events = read_events(tmp_path / "run" / "events.jsonl")
    assert [event.values["accuracy"] for event in events if event.kind == "eval"][-1] < 0.2

    extended = weft_command("resume", "run", "--steps", "205", cwd=tmp_path, check=True)
    assert "done, but training collapsed" in extended.stdout
