"""A mistake on the command line gets one short paragraph that names the value, what was possible and what to do.

The commands run in the test process, and their workers are forked as usual.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from tests.support.machines.disks import small
from tests.support.reference import Regression
from tests.support.reports.recorded_runs import finished_run_events, make_folder
from tests.support.tiers import rest_full

from weft import Local, cli, run
from weft.errors import CheckpointError
from weft.events import Event, EventLog, read_events
from weft.machine.child_processes import STOP_SIGNALS
from weft.patterns.registry import PATTERNS
from weft.tasks import TASKS

Weft = Callable[[str], tuple[int, str, str]]


@pytest.fixture
def weft(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Iterator[Weft]:
    """``weft("run digits")`` -> exit status, stdout, stderr; in an empty folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "80")
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, *STOP_SIGNALS)}

    def call(line: str) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["weft", *shlex.split(line)])
        capfd.readouterr()
        with pytest.raises(SystemExit) as ended:
            cli.main()
        out, err = capfd.readouterr()
        return int(ended.value.code or 0), out, err

    yield call
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(
    ("line", "words"),
    rest_full(
        [
            ("rnu digits", ["'rnu'", "'run'", "weft --help"]),
            ("run", ["'task'", "weft run --help"]),
            ("run digits --worker 2", ["--worker", "--workers", "weft run --help"]),
            ("run digits --steps 1e3", ["--steps '1e3'", "valid integer", "weft run --help"]),
            ("run digits --steps=1e3", ["--steps '1e3'"]),
            ("run digits -w two", ["--workers 'two'", "valid integer"]),
            ("run digits --deadline 5s", ["--deadline '5s'", "a valid"]),
            ("run digits --cluster inprocess --threads 1000000", ["threads=1000000", "at most"]),
            ("ckpt lst", ["'lst'", "'list'", "weft ckpt --help"]),
            ("ckpt list", ["'run_dir'", "weft ckpt list --help"]),
            ("run digits -o accumulate", ["'accumulate'", "-o accumulate=VALUE"]),
            ("run digits -t =3", ["'=3'", "-t key=VALUE"]),
            ("run digits --cluster inprocess -o accumulate=two", ["accumulate='two'", "valid integer"]),
            ("tasks digitz", ["'digitz'", "'digits'"]),
            ("patterns alreduce", ["'alreduce'", "'allreduce'"]),
            ("resume nowhere", ["'nowhere'", "does not exist", "runs/"]),
        ],
        keep=4,
    ),
)
def test_usage_error_is_one_line(weft: Weft, line: str, words: list[str]) -> None:
    status, out, err = weft(line)
    assert (status, out) == (2, "")
    assert err.startswith("error: ")
    assert err.count("\n") == 1
    for word in words:
        assert word.lower() in err.lower()  # older versions of Typer print the names of arguments in capitals


@pytest.mark.parametrize(
    ("line", "words"),
    rest_full(
        [
            ("run text --data noen.txt", "noen.txt cannot be read: No such file"),
            ("run text -t data=noen.txt", "noen.txt cannot be read: No such file"),
            ("run text -t data=no*.csv", "No file matches 'no*.csv'"),
            ("explain series --data noen.txt", "noen.txt cannot be read: No such file"),
            ("run wordvec -t text=noen.txt", "noen.txt cannot be read: No such file"),
            ("run mine.py --data noen.txt", "noen.txt cannot be read: No such file"),
            ("compare mine.py --data noen.txt", "noen.txt cannot be read: No such file"),
        ],
        keep=2,
    ),
)
def test_missing_file_is_reported_before_anything_starts(
    weft: Weft, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str, words: str
) -> None:
    (tmp_path / "none.txt").write_text("some text")
    (tmp_path / "mine.py").write_text("import weft\nclass Mine(weft.Task): ...\nraise SystemExit('not to be run')")
    monkeypatch.setattr(Local, "open", lambda *_: pytest.fail("processes were started"))
    status, out, err = weft(line)
    assert (status, out) == (2, "")
    assert words in err
    assert ("did you mean" in err) == ("*" not in line)


def test_usage_error_is_json_with_the_json_flag(weft: Weft) -> None:
    status, out, _ = weft("run digits --steps many --json")
    assert status == 2
    assert '"kind": "UsageError"' in out
    assert "--steps 'many'" in out


@pytest.mark.full
def test_help_fits_a_terminal_and_leaves_nothing_out(weft: Weft) -> None:
    for line in ("--help", "ckpt --help", ""):
        _, out, err = weft(line)
        text = out + err
        assert "checkpoints of a run" in text
        assert "..." not in text.partition("Options:")[2]
        assert max(map(len, text.splitlines())) <= 80


@pytest.mark.full
def test_one_task_or_pattern_can_be_looked_up(weft: Weft) -> None:
    for what, names in (("tasks", TASKS), ("patterns", PATTERNS)):
        _, out, _ = weft(f"{what} {next(iter(names))}")
        heads = [line.split()[0] for line in out.splitlines() if line[:1].strip()]
        assert heads == [next(iter(names))]


@pytest.mark.full
def test_wrong_run_folder_gets_a_suggestion(weft: Weft, tmp_path: Path) -> None:
    make_folder(tmp_path / "runs" / "digits-1", finished_run_events())
    for given in ("runs", "runs/digits-2", "runs/digits-1/checkpoints"):
        status, _, err = weft(f"resume {given}")
        assert status == 2
        assert "Did you mean 'runs/digits-1'?" in err


@pytest.mark.multiprocess
def test_join_reports_a_server_that_hangs_up(weft: Weft) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        hangs_up = threading.Thread(target=lambda: server.accept()[0].close())
        hangs_up.start()
        status, _, err = weft(f"join 127.0.0.1:{server.getsockname()[1]}")
        hangs_up.join(20)
    assert status in (1, 2)
    assert err.startswith("error: ")
    assert "Traceback" not in err


@pytest.mark.multiprocess
def test_broken_pipe_is_not_an_error(tmp_path: Path) -> None:
    command = f"{shlex.quote(sys.executable)} -m weft patterns | true; echo ${{PIPESTATUS[0]}}"
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, timeout=60, check=True)
    assert done.stderr == ""
    assert done.stdout.strip() in ("0", "141")  # it may finish writing before the pipe closes


@pytest.mark.multiprocess
def test_ascii_terminal_handles_a_unicode_path(tmp_path: Path) -> None:
    make_folder(tmp_path / "ü", finished_run_events())
    environment = {**os.environ, "PYTHONIOENCODING": "ascii"}
    command = [sys.executable, "-m", "weft", "ckpt", "list", str(tmp_path / "ü" / "x")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, env=environment)
    assert done.returncode == 2
    assert "Did you mean" in done.stderr


@pytest.mark.multiprocess
def test_full_disk_leaves_no_partial_line_in_the_event_log(tmp_path: Path) -> None:
    with small(tmp_path / "disk", "64k") as disk:
        log = EventLog(disk / "events.jsonl")
        event = Event(kind="warning", values={"text": "x" * 1000})
        with pytest.raises(OSError, match="No space left"):
            deque(log.write(event) for _ in range(100))
        log.close()
        assert (disk / "events.jsonl").read_bytes().endswith(b"}\n")
        assert len(list(read_events(disk / "events.jsonl"))) > 10


class FillsTheDisk:
    """An observer that fills the disk as soon as a worker has started."""

    def __init__(self, disk: Path) -> None:
        self.disk, self.told = disk, list[str]()

    def on_plan(self, plan: Any) -> None: ...
    def on_output(self, member: int, text: str) -> None: ...
    def on_idle(self) -> None: ...

    def on_event(self, event: Event) -> None:
        if event.kind == "warning":
            self.told.append(event.values["text"])
        if event.kind == "started":
            with suppress(OSError), (self.disk / "ballast").open("wb", buffering=0) as file:
                while file.write(bytes(4096)):
                    pass


@pytest.mark.multiprocess
def test_disk_that_fills_up_gives_a_clear_error(tmp_path: Path, monkeypatch) -> None:
    """The run continues without its event log, and ends when a checkpoint does not fit."""
    monkeypatch.setattr("weft.driver.supervision.background_saver.DISK_WAITS", 0)
    with small(tmp_path / "disk", "512k") as disk:
        observer = FillsTheDisk(disk)
        with pytest.raises(CheckpointError, match="No space left on device .* Free disk space"):
            run(Regression(), steps=40, eval_every=1, cluster="inprocess", run_dir=disk / "run", observer=observer)
        assert sum("Training continues" in text for text in observer.told) == 1


PRINTS = """
import logging, os, sys, warnings
from tests.support.reference import Regression

class Prints(Regression):
    def loss(self, model, batch):
        own = f"{os.getpid()} "  # the terminal shows identical lines only once
        print(own + "printed", "word " * 40 + "end")
        sys.stderr.write("\\r 50%|##"); sys.stderr.flush()
        logging.warning(own + "logged " + "word " * 40 + "end")
        sys.stderr.write(f"\\r{own}100%|####\\n"); sys.stderr.flush()
        print(own + "no newline", end="")
        return super().loss(model, batch)
"""


@pytest.mark.multiprocess
def test_concurrent_worker_output_keeps_lines_intact(tmp_path: Path) -> None:
    (tmp_path / "prints.py").write_text(PRINTS)
    command = [sys.executable, "-m", "weft", "run", str(tmp_path / "prints.py"), "--workers", "2", "--steps", "5"]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(command, capture_output=True, text=True, timeout=110, cwd=tmp_path, env=environment)
    assert done.returncode == 0, done.stderr
    after_plan = done.stdout.partition(" · allreduce · ")[2]
    for worker in (0, 1):
        lines = [re.sub(r"\d+ ", "", line[3:]) for line in after_plan.splitlines() if line.startswith(f"{worker}| ")]
        words = "word " * 40 + "end"
        printed = [line for line in lines if "printed" in line]
        assert printed == [f"{'no newline' * (k > 0)}printed {words}" for k in range(len(printed))]
        assert [line for line in lines if "logged" in line] == [f"WARNING:root:logged {words}"] * len(printed)
        assert lines.count("100%|####") == len(printed) >= 5
        assert lines[-1] == "no newline"


@pytest.mark.multiprocess
def test_run_saves_and_stops_on_a_broken_pipe(tmp_path: Path) -> None:
    run_ = f"{shlex.quote(sys.executable)} -m weft run digits-mlp --steps 1000000 --save-every 50 --run-dir 'a run'"
    done = subprocess.run(
        ["bash", "-c", f"{run_} | grep -m 1 'step 50: saved'"],
        capture_output=True,
        text=True,
        timeout=110,
        cwd=tmp_path,
    )
    assert "Traceback" not in done.stderr
    assert "and saved a checkpoint. Resume with: weft resume 'a run'" in done.stderr
