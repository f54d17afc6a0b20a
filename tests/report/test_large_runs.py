"""The messages, events, report and console output of a run hardly grow with its workers."""

import importlib
import io
import re
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import psutil
import pytest
from rich.console import Console
from tests.support.reports.event_keys import check_keys
from tests.support.reports.live_view import Clock, make_plan

import weft
from weft.config import Config, TaskRef
from weft.driver.supervision import watchdog
from weft.events import GROUP, Event, read_events
from weft.report import html, logged_values, run_log, worker_logs
from weft.report.exporters import SilentObserver
from weft.report.history import History
from weft.report.measurement import read_trial
from weft.report.run_display import RunDisplay
from weft.report.terminal import LiveView
from weft.report.totals import RunTotals
from weft.report.trackers.scalars import Scalars
from weft.report.worker_group import WorkerGroup
from weft.storage.run_folder import PLAN, RunFolder

pytestmark = pytest.mark.ci


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    for module in (run_log, worker_logs, watchdog):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=clock))
    return clock


@pytest.fixture
def simulate(tmp_path, monkeypatch, clock):
    """Return a function that logs a run in which worker 7 is slow and worker 9 uses more memory."""
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "bench")
    stand_in = importlib.import_module("scale_events").StandInWorker

    def simulate(world, steps, step_s):
        folder = RunFolder.create(tmp_path / str(world))
        folder.write_config(Config(task=TaskRef(name="toy"), pattern="allreduce", workers=world))
        folder.write(PLAN, make_plan(world, steps=steps))
        sent = []

        def send(message):
            if "event" in message and message["event"]["kind"] != "batch":
                sent.append(msgspec.convert(message["event"] | {"time": clock.now}, Event))
                log.on_event(sent[-1])

        with run_log.RunLog(folder, SilentObserver(), RunTotals(steps)) as log:
            log.on_event(Event(kind="plan", role="driver", time=clock.now, values={"text": ""}))
            log.begin_attempt(world, 0)
            workers = [stand_in(send, rank, world, clock=clock) for rank in range(world)]
            workers[7].compute_share = 0.9
            workers[9].gpu_bytes = 79e9
            for worker in workers:
                worker.logged = ("kl",)
                worker.start()
            for step in range(1, steps + 1):
                clock.now += step_s
                for worker in reversed(workers):
                    worker.step(step_s)
                    if step == steps // 2:
                        worker.evaluate()
            for worker in workers:
                worker.end()
        return folder, sent, list(read_events(folder.events))

    return simulate


def test_a_small_run_stores_every_event(simulate):
    _, sent, stored = simulate(16, steps=8, step_s=0.25)
    ticks = [event for event in stored if event.kind == "ticks"]
    assert len(ticks) == 16 * 8
    assert ticks == [event for event in sent if event.kind == "ticks"]
    assert all("loss" in event.values for event in ticks)


def test_messages_events_and_the_page_hardly_grow(simulate):
    sizes = []
    for world in (20, 160):
        folder, sent, stored = simulate(world, steps=80, step_s=0.25)
        recurring = [event for event in stored if event.kind not in ("started", "memory")]
        sizes.append((len(sent), len(msgspec.json.encode(recurring)), len(html.render(folder))))
    for small, large in zip(*sizes):
        assert large < 2 * small


@pytest.mark.parametrize("detail_bytes", [2_000_000, 0])
def test_totals_are_exact_and_outliers_are_named(simulate, monkeypatch, detail_bytes):
    monkeypatch.setattr(run_log, "DETAIL_BYTES", detail_bytes)
    folder, sent, stored = simulate(64, steps=40, step_s=0.5)
    for event in stored:
        check_keys(event.kind, set(event.values), is_complete=True)
    assert {event.member for event in stored if event.kind in ("ticks", "usage")} == {0, -1}

    history = History(stored)
    assert (history.total.steps, history.total.bytes_sent) == (64 * 40, 64 * 40 * 420e9)
    assert history.total.compute_s == pytest.approx(sum(event.values.get("compute_s", 0) for event in sent), rel=1e-12)
    assert sum(history.members[GROUP, -1].seconds.values()) == pytest.approx(20)
    for tick in history.members[GROUP, -1].ticks:  # otherwise the charts over time would have false peaks
        assert tick.end - tick.begin == pytest.approx(0.5 * tick.steps)
    assert history.loss.values == pytest.approx([2 + 9 / step**0.5 for step in range(1, 41)])
    assert history.logged["train_kl"].values == [31.5 + step for step in range(1, 41)]

    trial = read_trial(stored, "")
    assert (trial.examples, trial.bytes_per_worker, trial.seconds) == (64 * 40, 40 * 420e9, pytest.approx(20))
    assert trial.evaluations[0].bytes == 64 * 20 * 420e9
    scalars = Scalars()
    totals = Counter()
    for event in stored:
        for row in scalars.rows(event):
            totals.update(row.values)
    assert totals["bytes_sent/other-workers"] == 63 * 40 * 420e9

    text = " ".join(re.sub("<.*?>", " ", html.render(folder)).split())
    assert re.search(r"data loading per step [a-z ]+ worker 7 4\d\d ms 30\d ms", text)
    assert re.search(r"Peak GPU memory [a-z ]+ worker 9 79 GB 60 GB", text)
    assert "worker 9, the highest of 64" in text
    assert "worker 8" not in text


def test_a_group_follows_the_leader_the_attempts_and_the_size():
    group = WorkerGroup(20)

    def add(kind, member=-1, role="worker", **values):
        return [(e.kind, e.member) for e in group.add(Event(kind=kind, role=role, member=member, values=values), 0)]

    steps = {"first": 2, "last": 3}
    assert add("ticks", 20, "server", **steps) == [("ticks", 20)]
    assert add("ticks", 1, **steps) == add("mixed", 19, taken=[]) == []
    assert add("view", 1, lead=1) == [("mixed", 19), ("ticks", -1), ("view", 1)]
    assert add("ticks", 1, **steps) == [("ticks", 1)]
    assert add("ticks", 2, **steps) == []
    assert add("restarted", role="driver") == [("ticks", -1), ("restarted", -1)]
    assert [add("warning", member, text="low") for member in (3, 1, 2)] == [[("warning", 3)], [], []]
    assert [event.values for event in group.poll(5)] == [{"text": "low", "senders": "2 workers (1-2)"}]
    add("resized", role="driver", workers=16)
    assert all(add("ticks", member, **steps) for member in range(16))
    assert add("ticks", 16, **steps) == []  # a worker that has joined


def test_logged_values_do_not_scan_the_workers(monkeypatch):
    values = logged_values.LoggedValues(range(500))
    scans = Mock(side_effect=min)
    monkeypatch.setattr(logged_values, "min", scans, raising=False)
    for member in range(500):
        ticks = Event(kind="ticks", member=member, values={"last": 1, "own_logged": [(1, {"kl": (member, 1)})]})
        logged = values.take(ticks)
    assert logged.values == {"series": {"kl": [[1, 249.5]]}}
    assert scans.call_count == 1


def test_one_signal_extends_the_timeouts_for_many_heartbeats(clock):
    monitor = Mock(deadline_s=60)
    dog = watchdog.Watchdog(monitor, Mock(), setup_s=0, is_elastic=True)
    for clock.now in (0, 6):
        for member in range(100):
            dog.on_heartbeat(member, "saving")
    assert monitor.session.signal.call_count == 2


@pytest.mark.parametrize("end", ["failed", "idle", "exit"])
def test_output_is_complete_without_open_files(tmp_path, clock, monkeypatch, end):
    monkeypatch.setattr(worker_logs, "MAX_BURST", 50)
    folder = RunFolder.create(tmp_path)

    def contents():
        return {(folder.logs / f"worker-{member}.log").read_text() for member in range(50)}

    with run_log.RunLog(folder, SilentObserver(), RunTotals(1)) as log:
        for text in "abc":
            for member in range(50):
                log.on_output(member, text)
        assert not [file for file in psutil.Process().open_files() if Path(file.path).parent == folder.logs]
        assert contents() == {"a"}
        if end == "failed":
            log.emit("failed")
        elif end == "idle":
            clock.now += 1
            log.on_idle()
        assert end == "exit" or contents() == {"abc"}
    assert contents() == {"abc"}


def test_the_console_merges_output_and_warnings(clock):
    screen = io.StringIO()
    with LiveView(make_plan(1024), Console(file=screen), interactive=False, clock=clock) as view:
        for member in range(1024):
            view.on_output(member, f"ready\nready\nrank {member} loss {'nan' if member == 517 else 1 / (member + 2)}\n")
            view.on_output(member, f"{7 if member == 3 else 8} GPUs\n")
            for _ in range(2):
                view.on_event(Event(kind="warning", member=member, values={"text": "low scale"}))
        clock.now += 1
        view.on_idle()
        assert screen.getvalue().splitlines() == [
            "1,024 workers (0-1023)| ready",
            "1,024 workers (0-1023)| ready",
            "1,023 workers (0-516, 518-1023), numbers vary| rank 0 loss 0.5",
            "1,023 workers (0-2, 4-1023)| 8 GPUs",
            "3| 7 GPUs",
            "517| rank 517 loss nan",
            "warning from 1,024 workers (0-1023): low scale",
        ]
        for member in range(100):
            view.on_output(member, "x" * (member + 1))
    assert screen.getvalue().splitlines()[7 + 15 :] == [
        "15| " + "x" * 16,
        "84 workers (16-99)| ... and 84 more, which the run folder has in full",
    ]


def test_output_before_the_plan_is_merged():
    screen = io.StringIO()
    display = RunDisplay(Console(file=screen))
    display.printout._repeated._clock = Clock()
    for member in range(100):
        display.on_output(member, f"notice\nshard {min(member, 16)}\n")
    display.leave(None)
    lines = screen.getvalue().splitlines()
    assert lines == ["0| notice", *(f"{k}| shard {k}" for k in range(16)), "84 workers (16-99)| shard 16"]


@pytest.mark.full
@pytest.mark.parametrize("pattern", ["allreduce", "localsgd", "gossip", "ps"])
def test_the_log_of_a_real_run_has_its_totals(tmp_path, pattern):
    settings = {"workers": 18, "batch": 36, "steps": 6, "cluster": "inprocess", "track": "tensorboard"}
    result = weft.run("digits-mlp", pattern, **settings, run_dir=tmp_path)
    folder = RunFolder(tmp_path)
    history = History(read_events(folder.events))
    assert history.total.bytes_sent == result.bytes_sent
    assert history.members[GROUP, -1].steps == pytest.approx(6)
    assert history.loss.steps == [1, 2, 3, 4, 5, 6]
    assert "other workers" in html.render(folder)
    (scalars,) = (tmp_path / "tensorboard").iterdir()
    assert b"time/compute/other-workers" in scalars.read_bytes()
    assert b"worker-5" not in scalars.read_bytes()
