"""The Python API: progress display, observers, misplaced keyword arguments, and files without a main guard."""

from __future__ import annotations

import io
import subprocess
import sys
from contextlib import redirect_stderr
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from tests.support.reports.recorded_runs import event, make_folder
from tests.support.tiers import rest_full

import weft
from weft.events import Event, read_events
from weft.report.audience import ApiObserver
from weft.tasks.digits import DigitsMLP
from weft.testing import raise_error
from weft.tools.comparison.entries import parse_entries

JOB: dict[str, Any] = {"cluster": "inprocess", "steps": 6, "save_every": 2}
HIDE_CURSOR, SHOW_CURSOR = "\x1b[?25l", "\x1b[?25h"


class Screen(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture(autouse=True)
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "120")


class Prints(weft.Observer):
    def on_event(self, event: Event) -> None:
        print(event.kind)


@pytest.mark.smoke
def test_progress_goes_to_the_terminal_and_not_to_stdout(capsys: pytest.CaptureFixture[str]) -> None:
    with redirect_stderr(Screen()) as screen, pytest.raises(weft.MemberFailed):
        weft.run("digits-mlp", **JOB, run_dir="run", faults=[raise_error(rank=0, step=4)], observer=Prints())
    assert screen.getvalue().rindex(SHOW_CURSOR) > screen.getvalue().rindex(HIDE_CURSOR)
    assert capsys.readouterr().out.split() == [each.kind for each in read_events(Path("run/events.jsonl"))]
    with redirect_stderr(Screen()) as screen:
        weft.resume("run")
    for text in ("6 steps of", "resumed at step", "elapsed", "run folder"):
        assert text in screen.getvalue()


@pytest.mark.parametrize(("stream", "quiet"), rest_full([(Screen, True), (io.StringIO, False)]))
def test_no_output_when_quiet_or_without_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, stream: type, quiet: bool
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    with redirect_stderr(stream()) as stderr:
        weft.run("digits-mlp", **JOB, quiet=quiet)
    assert stderr.getvalue() == capsys.readouterr().out == ""


@pytest.mark.parametrize("quiet", [False, True])
def test_warnings_use_the_warnings_module(quiet: bool) -> None:
    with redirect_stderr(Screen()) as screen, pytest.warns(UserWarning, match="look out") as caught:
        ApiObserver(None, quiet).on_event(event("warning", 0.0, text="look out"))
    assert (caught[0].filename, screen.getvalue()) == (__file__, "")


@pytest.mark.full
def test_a_notebook_updates_one_output(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    display = Mock()
    shell = SimpleNamespace(kernel=object())
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    monkeypatch.setitem(sys.modules, "IPython.display", SimpleNamespace(display=display))
    weft.run("digits-mlp", **JOB)
    display.assert_called_once()
    *_, picture, last = (call.args[0] for call in display.return_value.update.call_args_list)
    assert "accuracy" in picture["text/html"]
    assert last == {"text/plain": ""}
    out, err = capsys.readouterr()
    assert "run folder" in out
    assert HIDE_CURSOR not in out + err


@pytest.mark.full
def test_observer_need_not_subclass_observer() -> None:
    heard: list[Event] = []
    weft.run("digits-mlp", **JOB, observer=SimpleNamespace(on_event=heard.append))
    assert heard[-1].kind == "finished"


@pytest.mark.parametrize("given", [{"observer": Prints}, {"observer": print}, {"pattern": weft.LocalSGD}])
def test_observer_and_pattern_must_be_instances(given: dict[str, Any]) -> None:
    with pytest.raises(weft.ConfigError, match="an instance"):
        weft.run("digits-mlp", **JOB, **given)


@pytest.mark.parametrize(
    ("function", "args", "keywords", "advice"),
    [
        ("run", ["digits", "localsgd"], {"every": 5}, "weft.LocalSGD(every=5)"),
        ("run", ["digits"], {"pattern": weft.LocalSGD(), "every": 5, "start": 2}, "weft.LocalSGD(every=5, start=2)"),
        ("run", ["digits", "localsgd"], {"evry": 5}, "Did you mean pattern=weft.LocalSGD(every=5)?"),
        ("run", ["digits"], {"servers": 2}, "weft.ParameterServer(servers=2)"),
        ("run", ["digits"], {"lr": 0.1}, "task_options={'lr': 0.1}"),
        ("run", [DigitsMLP()], {"lr": 0.1}, "DigitsMLP(lr=0.1)"),
        ("run", ["digits"], {"epoch": 2}, "Did you mean 'epochs'?"),
        ("run", ["digits"], {"batch_size": 2}, "Did you mean 'batch'?"),
        ("resume", ["run"], {"every": 5}, "pattern_options={'every': 5}"),
        ("resume", ["run"], {"seed": 5}, "'seed' cannot be changed"),
        ("resume", ["nowhere"], {"lr": 5}, "task_options={'lr': 5}"),
    ],
)
def test_an_unknown_keyword_says_what_to_write(
    function: str, args: list[Any], keywords: dict[str, Any], advice: str
) -> None:
    make_folder(Path("run"), [], pattern="localsgd")
    with pytest.raises(TypeError) as caught:
        getattr(weft, function)(*args, **keywords)
    assert isinstance(caught.value, weft.ConfigError)
    assert advice in str(caught.value)


def test_the_advice_for_a_comparison_can_be_followed() -> None:
    with pytest.raises(TypeError, match="among the patterns") as caught:
        weft.compare("digits", "allreduce,localsgd", every=5, start=2)
    (entry,) = parse_entries(str(caught.value).split("'")[-2], 2)
    assert (entry.pattern, entry.options) == ("localsgd", {"every": "5", "start": "2"})


UNGUARDED = """
import os, weft
from tests.support.reference import Regression

class Mine(Regression):
    pass

os.environ["DEPTH"] = os.environ.get("DEPTH", "") + "x"
assert len(os.environ["DEPTH"]) < 3, "runs start runs"
print("steps", weft.run(Mine("plain"), workers=2, steps=2, batch=8).steps)
"""


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("command", "said"),
    [
        (["mine.py"], "steps 2"),
        (["-c", "import mine"], "mine.py, line 10, starts a run when it is imported"),
        (["-m", "weft", "run", "mine:Mine"], 'under `if __name__ == "__main__":`'),
    ],
)
def test_file_without_a_main_guard(monkeypatch: pytest.MonkeyPatch, command: list[str], said: str) -> None:
    Path("mine.py").write_text(UNGUARDED)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]), prepend=":")
    done = subprocess.run([sys.executable, *command], capture_output=True, text=True, timeout=200)
    assert (done.stdout + done.stderr).count(said) == 1, done.stderr
