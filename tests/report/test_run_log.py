"""The log of a long run stays small, and its readers still get the right totals."""

import math
from types import SimpleNamespace

import pytest

from weft.config import Config, TaskRef
from weft.errors import RunFolderError
from weft.events import Event, read_events, read_recent_events
from weft.report import run_log
from weft.report.history import History
from weft.report.totals import RunTotals
from weft.report.trackers import upload
from weft.storage.run_folder import RunFolder

SECONDS = 600
RATE = 100  # steps per second
STEPS = SECONDS * RATE
SPIKE = 40_321


def loss_at(step):
    return 9.0 if step == SPIKE else math.sin(step)


def events_of(second, member, key):
    last = second * RATE
    first = last - RATE + 1
    ticks = {"first": first, "last": last, "bytes_sent": 7.0, "compute_s": 0.5, "sent": {"island": 3}}
    ticks[key] = [loss_at(step) for step in range(first, last + 1)]
    if key == "own_loss":
        ticks["own_weight"] = [1.0] * RATE
    for kind, values in [
        ("ticks", ticks),
        ("usage", {"peak_rss_bytes": second}),
        ("mixed", {"taken": [[second % 3, 2, 0.5]]}),
        ("log", {"accuracy" if second == 500 else "lr": second}),
    ]:
        yield Event(kind=kind, time=second, member=member, step=last, values=values)


@pytest.mark.parametrize(("key", "track"), [("loss", ""), ("own_loss", ""), ("loss", "mlflow")])
def test_a_long_log(key, track, tmp_path, monkeypatch):
    second = 0
    monkeypatch.setattr(run_log, "time", SimpleNamespace(monotonic=lambda: second))
    monkeypatch.setattr(run_log, "DETAIL_BYTES", 20_000)
    monkeypatch.setattr(run_log, "TOTALS_BYTES", 30_000)
    folder = RunFolder.create(tmp_path / "run")
    folder.write_config(Config(task=TaskRef(name="toy"), pattern="allreduce", workers=2, track=track))
    seen = []
    with run_log.RunLog(folder, SimpleNamespace(on_event=seen.append, on_idle=lambda: None), RunTotals(STEPS)) as log:
        log.on_event(Event(kind="plan", time=0))
        log.begin_attempt(2, 0)
        for number, second in enumerate([*range(1, 301), *range(291, SECONDS + 1)]):
            if number == 300:
                log.on_event(Event(kind="restarted", time=second, values={"attempt": 1, "from_step": 290 * RATE}))
            for event in (*events_of(second, 0, key), *events_of(second, 1, key)):
                log.on_event(event)
        second += 100  # the workers fall silent
        log.on_idle()
        assert History(read_events(folder.events)).step == STEPS
    reports = 2 * (SECONDS + 10)
    assert [event.kind for event in seen].count("ticks") == reports

    # A report has exact totals, and a curve of exact losses.
    events = list(read_events(folder.events))
    history = History(events)
    assert folder.events.stat().st_size < 130_000
    assert (history.total.steps, history.total.bytes_sent) == (reports * RATE, reports * 7)
    assert sum(member.sent["island"] for member in history.members.values()) == reports * 3
    assert sum(row[1] for event in events for row in event.values.get("taken", ())) == reports * 2
    assert history.script_metrics == {"accuracy": 500, "lr": SECONDS}
    assert history.loss.values == [loss_at(step) for step in history.loss.steps]
    assert {1, SPIKE, STEPS} <= set(history.loss.steps)
    assert history.undone[0].steps[-1] == 300 * RATE

    if track:
        rows = []
        monkeypatch.setattr(upload, "open_run", lambda *_: SimpleNamespace(identity={}, address="", log=rows.extend))
        upload.TrackerUpload(track, folder, print)._catch_up()
        losses = {row.step: row.values["train/loss"] for row in rows if "train/loss" in row.values}
        assert losses == {step: loss_at(step) for step in (1, SPIKE, STEPS, *losses)}
        assert sum(row.values.get("bytes_sent/worker-1", 0) for row in rows) == (SECONDS + 10) * 7

    # A resume does not read the start of the log, but reports damage at its end.
    folder.events.write_bytes(b"damaged\n" + folder.events.read_bytes())
    with run_log.RunLog(folder, log.observer, RunTotals(STEPS)) as log:
        log.emit("plan")
        log.restore_history(STEPS)
    assert log.totals.earlier_s == pytest.approx(history.seconds)
    assert list(log.totals.losses)[-50:] == [(step, loss_at(step)) for step in range(STEPS - 49, STEPS + 1)]
    folder.events.write_bytes(folder.events.read_bytes() + b"damaged\n")
    with pytest.raises(RunFolderError, match="damaged"):
        list(read_recent_events(folder.events))


def test_the_elapsed_time_is_the_sum_of_all_launches(tmp_path, monkeypatch):
    monkeypatch.setattr(run_log, "TOTALS_BYTES", 0)
    folder = RunFolder.create(tmp_path / "run")
    folder.write_config(Config(task=TaskRef(name="toy"), pattern="allreduce"))
    for launch in range(4):
        with run_log.RunLog(folder, SimpleNamespace(on_event=print), RunTotals(STEPS)) as log:
            log.on_event(Event(kind="plan", time=100 * launch))
            log.restore_history(launch)
            assert log.totals.earlier_s == 10 * launch
            log.on_event(next(events_of(100 * launch + 10, 0, "loss")))
