"""All readers of the event log agree on what a rollback discards."""

import pytest
from tests.support.reports.recorded_runs import event, tick

from weft.events import Event
from weft.report.history import History
from weft.report.measurement import TrialReader
from weft.report.totals import RunTotals
from weft.report.trackers.scalars import Scalars

PLAN = event("plan", 3, text="")


@pytest.mark.parametrize(
    ("rollback", "step"),
    [
        ([event("restarted", 3, attempt=1, from_step=2)], 2),
        ([PLAN, Event(kind="resumed", values={"path": "", "step": 2})], 2),
        ([PLAN], 0),
    ],
    ids=["restart", "resume", "start over"],
)
def test_readers_agree_after_a_rollback(rollback: list[Event], step: int) -> None:
    events = [tick(1, 0, 1, [1.0] * 2), tick(2, 0, 3, [9.0] * 2), event("eval", 2, 0, 4, loss=9.0)]
    events += [*rollback, tick(4, 0, step + 1, [2.0])]
    losses = [1.0] * step + [2.0]
    history = History(events)
    reader = TrialReader(events)
    totals = RunTotals(4)
    totals.restore_history(events, 4)
    scalars = Scalars()
    rows = [row for each in events for row in scalars.rows(each) if "train/loss" in row.values]

    assert history.step == reader.trial().steps == rows[-1].step == step + 1
    assert history.loss.values == reader.curve.points == [loss for _, loss in totals.losses] == losses
    assert history.evals["loss"].steps == reader.trial().evaluations == []


def test_a_script_keeps_its_history_if_another_rank_reports_before_rank_0_has_resumed() -> None:
    plan = event("plan", 0, text="", is_attached=True)
    first_launch = [plan, tick(1, 0, 1, [1.0] * 2), event("log", 1, 0, 2, accuracy=0.5)]
    second_launch = [plan, tick(2, 1, 3, [1.0]), Event(kind="resumed", values={"path": "", "step": 2})]
    assert History(first_launch + second_launch).logged["accuracy"].values == [0.5]
