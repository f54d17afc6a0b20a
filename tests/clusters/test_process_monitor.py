"""Tasks, scripts and trials respond to the same real signals through the same decisions of the process monitor."""

import json
import os
import signal
import subprocess
import sys
import time

import pytest
from tests.support.command_line import weft_command

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm]

# One process writes its PID to the file "victim", and waits there until the test has sent its signal.
GATE = """
import os, pathlib, time, torch
def gate():
    folder = pathlib.Path(os.environ["XDG_CACHE_HOME"])  # which a trial may write to
    try:
        os.symlink(str(os.getpid()), folder / "victim")
    except FileExistsError:
        return
    while not (folder / "continue").exists():
        time.sleep(0.01)
"""
TASK = """
import dataclasses, traceback, weft
@dataclasses.dataclass
class Line(weft.Task):
    lr: float = 0.1
    entry: str = "work"
    def data(self):
        x = torch.linspace(-1, 1, 256)[:, None]
        return torch.utils.data.TensorDataset(x, 2 * x), torch.utils.data.TensorDataset(x + 0.001, 2 * x)
    def model(self):
        return torch.nn.Linear(1, 1)
    def optimizer(self, params):
        return torch.optim.SGD(params, self.lr)
    def loss(self, model, batch):
        if any(frame.f_code.co_name == self.entry for frame, _ in traceback.walk_stack(None)):
            gate()
        time.sleep(0.01)
        return (model(batch[0]) - batch[1]).square().mean()
"""
SCRIPT = """
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(4):
    if step == 2:
        gate()
    model(torch.ones(2, 1)).mean().backward()
    optimizer.step()
print("loss 0.5")
"""
TUNE = "--space lr=0.1,0.2 --trials 1 --study run"
COMMANDS = {
    "task": "run task.py --steps 100 --restarts 1 --run-dir run",
    "script": "launch --restarts 1 --run-dir run script.py",
    "task trial": f"tune task.py --steps 100 {TUNE}",
    "script trial": f"tune script.py --metric loss=loss.(.+) {TUNE}",
    "preflight": "run task.py --steps 100 -t entry=learn_facts --run-dir run",
}
DECISIONS = {
    signal.SIGKILL: "exited with status 1 and signal 9",
    signal.SIGSTOP: "because it is frozen",
    signal.SIGTERM: "Stopping the processes",
    signal.SIGINT: "Stopping the processes",
}
#: The routes share the monitor, so each one that trains gets one fault of a worker and one stop signal.
SIGNALS = {
    "task": (signal.SIGKILL, signal.SIGTERM),
    "script": (signal.SIGSTOP, signal.SIGTERM),
    "task trial": (signal.SIGSTOP, signal.SIGINT),
    "script trial": (signal.SIGKILL, signal.SIGINT),
    "preflight": (signal.SIGKILL, signal.SIGSTOP),
}
CASES = [pytest.param(route, number, id=f"{route}-{number.name}") for route in COMMANDS for number in SIGNALS[route]]


def wait_until(condition, launcher, log):
    until = time.monotonic() + 200
    while not condition():
        assert (launcher.poll() is None and time.monotonic() < until) or condition(), log.read_text()
        time.sleep(0.02)


@pytest.mark.parametrize(("route", "number"), CASES)
def test_every_route_handles_a_signal_in_the_monitor(tmp_path, route, number):
    (tmp_path / "task.py").write_text(GATE + TASK)
    (tmp_path / "script.py").write_text(GATE + SCRIPT)
    gate = tmp_path / "gate"
    gate.mkdir()
    log = tmp_path / "output"
    name, *options = COMMANDS[route].split()
    command = [sys.executable, "-m", "weft", name, "--verbose", "--workers", "2", *options]
    env = os.environ | {"XDG_CACHE_HOME": str(gate)}
    is_stop = number in (signal.SIGTERM, signal.SIGINT)

    def has_decided():
        lines = log.read_text().splitlines()
        return any("weft.clusters.process_monitor" in line and DECISIONS[number] in line for line in lines)

    with log.open("w") as out, subprocess.Popen(command, cwd=tmp_path, env=env, stdout=out, stderr=out) as launcher:
        try:
            wait_until((gate / "victim").is_symlink, launcher, log)
            os.kill(launcher.pid if is_stop else int(os.readlink(gate / "victim")), number)
            wait_until(has_decided, launcher, log)
            (gate / "continue").touch()
            status = launcher.wait(200)
        finally:
            launcher.kill()

    output = log.read_text()
    steps = [json.loads(path.read_text())["steps"] for path in tmp_path.glob("run/**/result.json")]
    if is_stop:
        assert (status, steps) == (130, []), output
        assert any(tmp_path.glob("run/**/checkpoints/step-*")) == ("task" in route)
    elif route == "preflight":
        assert (status, steps) == (1, []), output
        assert "The preflight process exited unexpectedly" in output
    else:
        assert (status, len(steps)) == (0, 1), output
        assert steps[0] >= (100 if "task" in route else 4)


@pytest.mark.smoke
def test_decisions_are_shown_only_with_verbose(tmp_path):
    command = ("run", "digits-mlp", "--steps", "2", "--json")
    verbose = weft_command(*command, "--verbose", cwd=tmp_path, check=True)
    assert "weft.clusters.agents.agent: The agent at 127.0.0.1 executes 'start'" in verbose.stderr
    assert json.loads(verbose.stdout)["steps"] == 2
    assert "weft.clusters" not in weft_command(*command, cwd=tmp_path, check=True).stderr
