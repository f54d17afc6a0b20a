"""`weft report --watch`."""

import contextlib
import fcntl
import http.client
import threading
import time
from types import SimpleNamespace

import pytest
from tests.support.command_line import weft_command
from tests.support.reports.recorded_runs import event, finished_run_events, make_folder, make_plan, tick
from tests.support.services.browser import CHROMIUM, browser

from weft.cli.run_folders import report
from weft.config import TaskRef
from weft.events import EventLog
from weft.report import watching
from weft.report.html import hide_secrets, render
from weft.report.watching import wait_for_start
from weft.storage.run_folder import LOCK, RunFolder

pytestmark = pytest.mark.full


@pytest.fixture
def folder(tmp_path):
    task = TaskRef(name="made", options={"password": "hunter22"})
    return make_folder(tmp_path / "run", [*finished_run_events(), event("warning", 1, text="bad hunter22")], task=task)


@pytest.fixture
def server(folder, monkeypatch):
    """The server of the command, which runs in a thread."""
    servers = []
    monkeypatch.setattr(watching.ReportServer, "service_actions", lambda self: servers.append(self))
    thread = threading.Thread(target=report, args=[[str(folder.path)]], kwargs={"watch": True}, daemon=True)
    thread.start()
    wait_until(lambda: servers)
    yield servers[0]
    servers[0].shutdown()
    thread.join(30)


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def append(folder, *events):
    with contextlib.closing(EventLog(folder.events)) as log:
        for each in events:
            log.write(each)


def request(server, path="", method="GET", **headers):
    with contextlib.closing(http.client.HTTPConnection(*server.server_address, timeout=30)) as connection:
        connection.request(method, path or server.path, headers=headers)
        response = connection.getresponse()
        return SimpleNamespace(status=response.status, etag=response.headers["ETag"], text=response.read().decode())


def test_only_the_page_is_served(server, folder):
    assert server.server_address[0] == "127.0.0.1"
    page = request(server, Host="localhost:8000")
    assert "bad ***" in page.text
    assert request(server, **{"If-None-Match": page.etag}).status == 304
    for path in ("/", "/config.json", f"{server.path}config.json", "/../run/config.json", "/logs/"):
        assert request(server, path).status == 404
    for host in ("", "site.invalid", "localhost.invalid", "127.0.0.1.invalid:80"):
        assert request(server, Host=host).status == 403
        assert server.path not in request(server, "/", Host=host).text
    for method in ("POST", "PUT", "DELETE"):
        assert request(server, method=method).status == 501
    assert not (folder.path / "report.html").exists()

    (folder.path / "result.json").write_text("{")
    assert request(server).status == 503
    folder.remove("result.json")
    assert request(server).status == 200


def test_rejections(server, folder):
    for arguments, message in [
        (["--watch", "--port", str(server.server_port)], "Choose another --port"),
        (["--watch", "--output", "page.html"], "writes no file"),
        (["--watch", folder.path.as_uri()], "needs a local run"),
        (["--output", "."], "Choose another --output"),
        (["--port", "0"], "without --watch"),
    ]:
        assert message in weft_command("report", str(folder.path), *arguments).stderr


def test_rendering_is_limited_to_changes_and_a_share_of_the_time(folder, monkeypatch):
    now = 0
    renders = []  # each takes one second
    monkeypatch.setattr(watching, "time", SimpleNamespace(monotonic=lambda: now, thread_time=lambda: len(renders)))
    with watching.ReportServer([folder], lambda _: renders.append(now) or "", 0) as server:
        for now in range(200):
            if now < 50:
                append(folder, event("warning", now, text=""))
            server.page()
    assert renders == [0, 20, 40, 60]


@pytest.mark.ci
@pytest.mark.multiprocess
@pytest.mark.skipif(CHROMIUM is None, reason="no Chromium here (Debian: apt-get install chromium)")
def test_the_page_follows_an_extended_run_and_keeps_the_scroll_position(server, folder, tmp_path):
    position = "document.querySelector('#plan').getBoundingClientRect().top"
    curve = "document.querySelector('#curves .line').getAttribute('d').split('L').length"
    with browser(tmp_path / "profile") as chromium:
        chromium.open(server.url, 1200)
        assert chromium.value("document.title").endswith("finished")
        chromium.value("document.querySelector('#config summary').click()")
        chromium.value("document.querySelector('#plan').scrollIntoView()")
        before = chromium.value(position)

        # A new chart and new events appear above the reader.
        with folder.locked():
            folder.remove("result.json")
            folder.write("plan.json", make_plan(2, 80))
            append(folder, event("plan", 100, text=""), event("resumed", 101, path="p", step=40))
            append(folder, event("eval", 102, 0, 50, loss=0.4, accuracy=0.9), tick(102, 0, 41, [0.1] * 10))
            wait_until(lambda: "is at step 50 of 80" in chromium.value("document.body.innerText"))
            assert chromium.value("document.querySelector('.status.going').innerText") == "running"
        assert chromium.value(curve) == 50
        assert chromium.value(position) == pytest.approx(before, abs=2)
        assert chromium.value("document.querySelector('#config details').open")
        wait_until(lambda: chromium.value("document.title").endswith("ended unexpectedly"))
        assert set(chromium.requests) == {server.url}
        assert chromium.complaints == []

        assert "not being updated" not in chromium.value("document.body.innerText")
        server.shutdown()
        wait_until(lambda: "not being updated" in chromium.value("document.body.innerText"))


def test_a_poll_does_not_keep_a_resume_from_locking_the_run(folder, monkeypatch):
    with (folder.path / LOCK).open("a+") as poll:
        fcntl.flock(poll, fcntl.LOCK_SH)
        monkeypatch.setattr("weft.storage.run_folder.time", SimpleNamespace(sleep=lambda _: poll.close()))
        with folder.locked():
            assert folder.writer()


def test_secrets_that_are_words_of_the_markup_do_not_break_the_page(tmp_path):
    task = TaskRef(name="made", options={"token": "document", "password": "summary", "api_key": "content"})
    folder = make_folder(tmp_path / "run", [*finished_run_events(), event("warning", 1, text="bad summary")], task=task)
    page = render(folder, nonce="n")
    assert hide_secrets(page, folder).splitlines() == page.replace("bad summary", "bad ***").splitlines()


def test_watching_waits_only_while_a_launcher_prepares_the_run(tmp_path, monkeypatch):
    messages = []
    wait_for_start(tmp_path, messages.append)
    assert not messages
    monkeypatch.setattr("time.sleep", lambda seconds: (tmp_path / "config.json").touch())
    with RunFolder(tmp_path).locked():
        wait_for_start(tmp_path, messages.append)
    assert "preflight" in messages[0]
    assert RunFolder.holds_run(tmp_path)
