"""What a run shows before it trains."""

import io

import pytest
from tests.support.command_line import weft_command

from weft.report.run_display import RunDisplay
from weft.report.safe_console import SafeConsole

PHASES = [
    "Importing torch and the task...",
    "Loading the data...",
    "Building the model...",
    "Checking the task with a trial step...",
]


@pytest.mark.multiprocess
@pytest.mark.warm
@pytest.mark.parametrize("cluster", ["local", "inprocess"])
def test_the_phases_precede_the_plan(cluster, tmp_path):
    job = ["digits-mlp", "--steps", "2", "--cluster", cluster]
    run = weft_command("run", *job, "--run-dir", "run", cwd=tmp_path, check=True)
    assert run.stdout.splitlines()[:4] == PHASES
    resumed = weft_command("resume", "run", "--steps", "3", "--json", cwd=tmp_path, check=True)
    assert resumed.stderr.splitlines()[:5] == ["Finding the latest checkpoint...", *PHASES]
    assert len(resumed.stdout.splitlines()) == 1
    assert PHASES[1] not in weft_command("explain", *job, check=True).stdout


def test_a_status_line_replaces_the_tasks_progress_bar(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    screen = io.StringIO()

    def visible():
        return [line.rpartition("\r\x1b[2K")[2].rstrip() for line in screen.getvalue().split("\n")]

    display = RunDisplay(SafeConsole(file=screen, force_terminal=True, color_system=None))
    display.on_status("Loading the data")
    display.on_output(-1, "\rreading 50%")
    assert visible() == ["Loading the data...", "reading 50%"]
    display.on_status("Building the model")
    assert visible() == ["Loading the data...", "Building the model...", ""]
