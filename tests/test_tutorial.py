"""Runs the files and commands of docs/tutorial.md. With ``--tier soak -s``, it prints the output for the page."""

from __future__ import annotations

import json
import re
import runpy
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest
from tests.support.command_line import weft_command
from tests.support.models.pretrained import save_model
from tests.support.reference import distance

from weft.events import read_events
from weft.finished_run.difference import final_parameters

PAGE = (Path(__file__).parents[1] / "docs" / "tutorial.md").read_text()
RUN = Path("runs/manual")
TIMEOUT_S = 900
#: Appended to the task, because the tiny model could otherwise finish before the kill.
SLOW_UNTIL_KILLED = """
    def collate(self, examples):
        import os, time

        if os.path.exists("runs/manual/plan.json") and not os.path.exists("killed"):
            time.sleep(0.5)
        return torch.stack(examples)
"""


def reached(step: int) -> bool:
    log = RUN / "events.jsonl"
    return log.exists() and any(event.role == "worker" and event.step >= step for event in read_events(log))


def train_and_kill(train: str, kill: str, step: int) -> str:
    """Run the command ``train``, run ``kill`` once it has reached ``step``, and return the output of ``train``."""
    output = Path("train.log")
    with output.open("w") as file:
        launcher = subprocess.Popen([sys.executable, "-m", *shlex.split(train)], stdout=file, stderr=file)
    try:
        deadline = time.monotonic() + TIMEOUT_S
        while not reached(step):
            assert launcher.poll() is None, output.read_text()
            assert time.monotonic() < deadline, output.read_text()
            time.sleep(0.2)
        subprocess.run(["bash", "-ec", kill], check=True, timeout=TIMEOUT_S)
        Path("killed").touch()
        assert launcher.wait(TIMEOUT_S) == 0, output.read_text()
    finally:
        launcher.kill()
        launcher.wait()
    print(f"$ {train}\n{output.read_text()}")
    return output.read_text()


def run_weft(command: str, *extra: str) -> str:
    done = weft_command(*shlex.split(command)[1:], *extra, check=True)
    output = done.stderr + done.stdout
    print(f"$ {command}\n{output}")
    return output


@pytest.mark.multiprocess
@pytest.mark.timeout(2 * TIMEOUT_S)
@pytest.mark.parametrize("model", ["tiny", pytest.param("distilgpt2", marks=pytest.mark.soak)])
def test_tutorial(model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
    monkeypatch.setenv("COLUMNS", "110")
    files = dict(re.findall(r"```python\n# (\S+)\n(.*?)```", PAGE, re.DOTALL))
    _install, explain, train, kill, export, generate, extend, vary, runs, report = re.findall(r"^\$ (.*)", PAGE, re.M)
    cluster = []
    kill_step = 30
    if model == "tiny":
        save_model("gpt2", Path("distilbert/distilgpt2"))  # a folder takes precedence over the hub
        monkeypatch.setenv("HF_HUB_OFFLINE", "1")
        files["manual.py"] += SLOW_UNTIL_KILLED
        cluster = ["--cluster", "inprocess"]  # new processes would each import transformers
        kill_step = 4
    for name, source in files.items():
        Path(name).write_text(source)

    plan = run_weft(explain, *cluster)
    for label in re.findall(r"^- \*\*(\w+)\*\*", PAGE, re.MULTILINE):
        assert f"\n{label} " in plan

    output = train_and_kill(train, kill, kill_step)
    for message in ("killed by SIGKILL", "restart 1, from", "recovered in"):
        assert message in output
    recovered = final_parameters(RUN)

    # Plain transformers reproduces the reported validation loss from the exported adapter.
    run_weft(export)
    adapted = runpy.run_path(generate.removeprefix("python "))["model"]
    _, validation = runpy.run_path("manual.py")["Manual"]().data()
    loss = adapted(input_ids=validation, labels=validation).loss.item()
    assert loss == pytest.approx(json.loads((RUN / "result.json").read_text())["loss"], rel=1e-4)
    adapted.disable_adapters()
    assert loss < adapted(input_ids=validation, labels=validation).loss.item() - 0.1

    run_weft(extend, *cluster)
    assert json.loads((RUN / "result.json").read_text())["steps"] == 80
    run_weft(vary, *cluster)
    listing = run_weft(runs)
    assert "manual" in listing
    assert "low-lr" in listing
    assert ".html" in run_weft(report)

    if model != "tiny":
        run_weft(train.replace(str(RUN), "undisturbed"))
        assert distance(recovered, final_parameters(Path("undisturbed"))) == 0
