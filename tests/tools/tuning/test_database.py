"""Studies in a real PostgreSQL server that drops connections, restarts and stops responding."""

import itertools
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from tests.support.patterns.joining import events_of
from tests.support.services.postgres import postgres, proxy

import weft
from weft.errors import DeadlineExceeded
from weft.tools.tuning import database
from weft.tools.tuning.definition import Definition, StudyRequest
from weft.tools.tuning.goals import parse_goals
from weft.tools.tuning.results import Result, Trial
from weft.tools.tuning.storage import Storage
from weft.tools.tuning.watcher import SearchWatcher

pytestmark = pytest.mark.full

DEFINITION = Definition(request=StudyRequest(), space=[], goals=parse_goals(["loss"], {"loss": "min"}))
RECORDED = "SELECT number, state, value FROM trials LEFT JOIN trial_values USING (trial_id) ORDER BY trial_id"
SEARCH = {"space": {"lr": "1e-3..1e-1:log"}, "steps": 200, "parallel": 1, "halving": False}
#: Its steps are slow for as long as the file "slow" exists.
TASK = """
import os, time, torch, weft

class Slow(weft.Task):
    def __init__(self, lr: float = 0.01):
        self.lr = lr

    def model(self):
        return torch.nn.Linear(4, 1)

    def data(self):
        x = torch.randn(320, 4, generator=torch.Generator().manual_seed(0))
        pairs = list(zip(x, x.sum(1, keepdim=True)))
        return pairs[:256], pairs[256:]

    def loss(self, model, batch):
        if os.path.exists("slow"):
            time.sleep(0.05)
        return torch.nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=self.lr)
"""


@pytest.fixture(scope="module")
def installation():
    with postgres() as server:
        yield server


@pytest.fixture
def server(installation, tmp_path, monkeypatch):
    """A running server with an empty database."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "slow.py").write_text(TASK)
    if installation.process.poll() is not None:
        installation.start()
    installation.sql("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    return installation


def new_study(folder, url):
    storage = Storage(folder, url, warn=lambda text: None)
    if storage.reserve(DEFINITION) is None:
        storage.define(DEFINITION)
    return storage


def assert_each_ran_once(server, study, count):
    assert server.sql(RECORDED) == [(k, "COMPLETE", study.trials[k].metrics["loss"]) for k in range(count)]
    for trial in study.trials:
        assert not trial.killed
        assert len(events_of(study.run_dir(trial), "started")) == 1


def test_launchers_in_different_folders_start_together_on_an_empty_database(server, tmp_path):
    options = "--steps 40 --space lr=1e-3..1e-1:log --trials 3 --parallel 1 --no-halving"
    command = [sys.executable, "-m", "weft", "tune", tmp_path / "slow.py", *options.split(), "--study", server.url()]
    with ExitStack() as stack:
        launchers = []
        for name in "ab":
            (tmp_path / name).mkdir()
            launchers.append(stack.enter_context(subprocess.Popen(command, cwd=name)))
            stack.callback(launchers[-1].kill)
        assert [launcher.wait(240) for launcher in launchers] == [0, 0]
    assert len(list(tmp_path.glob("*/runs"))) == 1
    assert_each_ran_once(server, weft.tune(study=server.url(), show=True), 3)


def test_launchers_create_the_tables_at_the_same_moment(server, tmp_path):
    together = threading.Barrier(3, timeout=60)
    creations = itertools.count()

    def align(request):
        if b"CREATE " in request and next(creations) < 3:
            together.wait()

    with proxy(server.port, align) as port, ThreadPoolExecutor(3) as pool:
        found = pool.map(lambda _: new_study(tmp_path, server.url(port)).definition(), range(3))
        assert list(found) == [DEFINITION] * 3
    assert not together.broken


def test_a_search_survives_dropped_connections_and_a_restart(server):
    warned = []

    class Disturbs(SearchWatcher):
        def on_turn(self, trials, total, running, _):
            if not warned:
                server.sql(
                    "SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_activity WHERE usename = 'weft' AND client_port > 0 AND pid <> pg_backend_pid()"
                )
            elif len(warned) == 1 and 1 in running:
                server.stop()

        def on_warning(self, text):
            warned.append(text)
            if len(warned) == 2:
                server.start()

    study = weft.tune("slow.py", trials=2, study=server.url(), watcher=Disturbs(), **SEARCH)
    assert ["database is unavailable" in text for text in warned] == [True, True]
    assert_each_ran_once(server, study, 2)


def test_ctrl_c_during_an_outage_saves_the_running_trial(server, tmp_path, monkeypatch):
    class Stops(SearchWatcher):
        def on_turn(self, trials, total, running, _):
            (tmp_path / "slow").touch()
            if running[0]:
                monkeypatch.setattr(database, "STOPPING_S", 0.4)
                server.stop()

        def on_warning(self, text):
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(weft.Interrupted, match=r"database.*Resume with: weft tune --study"):
        weft.tune("slow.py", trials=1, study=server.url(), watcher=Stops(), **SEARCH)
    (tmp_path / "slow").unlink()
    server.start()
    study = weft.tune(study=server.url())
    (stopped,) = events_of(study.run_dir(study.best), "stopped")
    (resumed,) = events_of(study.run_dir(study.best), "resumed")
    assert resumed.values["step"] == stopped.step > 0


def test_a_connection_may_drop_at_every_request_of_a_trial(server, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(database, "RETRY_S", 0.001)
    countdown = 0

    def drops(request):
        nonlocal countdown
        countdown -= 1
        return countdown == 0

    with proxy(server.port, drops) as port:
        storage = new_study(tmp_path, server.url(port))
        for number in itertools.count():
            trial = Trial(number=number, params={}, state="finished", results=[Result(1, {"loss": number})])
            was_dropped = False
            for operation, *arguments in [
                (storage.add, Trial(number=number, params={}), DEFINITION),
                (storage.update, trial),
                (storage.tell, trial, DEFINITION),
            ]:
                countdown = number + 1
                operation(*arguments)
                was_dropped |= countdown <= 0
            if not was_dropped:
                break
        assert [trial.metrics["loss"] for trial in storage.trials()] == list(range(number + 1))
    assert number > 10
    assert server.sql(RECORDED) == [(k, "COMPLETE", k) for k in range(number + 1)]
    assert "Traceback" not in caplog.text


def test_a_commit_that_arrives_after_the_retry_adds_no_second_trial(server, tmp_path):
    expected = [b"COMMIT", b"INSERT INTO trials"]

    def drops(request):
        return bool(expected) and expected[-1] in request and expected.pop() == b"COMMIT"

    with proxy(server.port, drops, delay_s=1.5) as port:
        new_study(tmp_path, server.url(port)).add(Trial(number=0, params={}), DEFINITION)
    assert not expected
    assert server.sql(RECORDED) == [(0, "RUNNING", None)]


def test_a_silent_server_times_out_and_the_abandoned_write_is_discarded(server, tmp_path, monkeypatch):
    thawed = threading.Event()

    def freeze(request):
        if b"INSERT INTO trials" in request:
            monkeypatch.setattr(database, "OUTAGE_S", 0.1)
            thawed.wait(60)

    with proxy(server.port, freeze) as port:
        storage = new_study(tmp_path, server.url(port))
        with pytest.raises(DeadlineExceeded, match="no response"):
            storage.add(Trial(number=0, params={}), DEFINITION)
        thawed.set()
        server.sql("SELECT * FROM studies FOR UPDATE")  # waits for the end of that transaction
    assert server.sql(RECORDED) == []


def test_the_advice_fits_the_cause(server, tmp_path, monkeypatch):
    monkeypatch.setattr(database, "RETRY_S", 0.001)
    monkeypatch.setitem(sys.modules, "pg8000", None)
    server.sql(f"CREATE USER guest PASSWORD '{server.password}'; GRANT USAGE ON SCHEMA public TO guest")
    url = server.url()
    for wrong, advice in [
        (url.replace("@", "x@"), "Check the user and password"),
        (url + "x", "Create the database"),
        (url.replace("weft:", "guest:"), "Allow this user"),
        (url.replace("psycopg", "pg8000"), "Install its driver"),
        (url.replace("postgresql", "postgre"), "needs an SQL database"),
        (f"sqlite:///{tmp_path}/missing/study.db", "its folder exists"),
        (url, "server is running"),
    ]:
        if wrong == url:
            server.stop()
        with pytest.raises(weft.ConfigError, match=advice) as caught:
            weft.tune(study=wrong, show=True)
        assert server.password not in str(caught.value)
