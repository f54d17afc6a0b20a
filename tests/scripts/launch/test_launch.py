"""Scripts as users start them, by `weft launch` and by torchrun; and how they end."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import termios
from pathlib import Path

import psutil
import pytest

import weft
from weft.errors import ConfigError
from weft.events import read_events
from weft.finished_run.difference import diff_runs
from weft.report.html import write_report
from weft.testing.hosts import hosts

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm]

LAUNCH = [sys.executable, "-m", "weft", "launch", "--workers", "2", "--run-dir", "run"]
TRAINS = """
import os, sys, torch, weft
run = weft.attach()
model = torch.nn.Linear(2, 1)
model, optimizer = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
is_new = not run.load()
while run.step < 6:
    optimizer.zero_grad()
    (loss := model(run.split(torch.randn(4, 2))).square().mean()).backward()
    optimizer.step()
    run.log(error=run.mean(loss))
    run.save(saved=True)
    if is_new and run.rank == 1 and run.step == 3:
        raise EOFError("bad file")
run.print("done", *sys.argv[1:])
"""


def start(folder: Path, command: list[str], script: str, **env: str) -> subprocess.CompletedProcess[str]:
    (folder / "train.py").write_text(script)
    return subprocess.run(command, cwd=folder, env=os.environ | env, capture_output=True, text=True, timeout=250)


def logged_steps(run: Path) -> list[int]:
    return [event.step for event in read_events(run / "events.jsonl") if event.kind == "log"]


@pytest.mark.ci
def test_failure_is_reported_and_the_same_command_resumes(tmp_path: Path) -> None:
    command = [*LAUNCH, "-p", "localsgd", "-o", "every=2", "--track", "tensorboard", "train.py", "--workers", "7", "-o"]
    failed = start(tmp_path, command, TRAINS)
    assert failed.returncode == 1
    assert "Worker 1 failed: EOFError: bad file" in failed.stderr
    assert "run.barrier()" in failed.stderr
    assert 'train.py", line 14' in failed.stderr
    with pytest.raises(ConfigError, match="weft launch"):
        weft.resume(tmp_path / "run")
    shutil.rmtree(tmp_path / "run" / "logs")  # as in a copy of the folder
    done = start(tmp_path, command, TRAINS)
    assert (done.returncode, done.stdout) == (0, "done --workers 7 -o\n"), done.stderr
    assert logged_steps(tmp_path / "run") == [1, 2, 3, 4, 5, 6]
    assert weft.export(tmp_path / "run").step == 6
    assert ">error<" in write_report(tmp_path / "run").read_text()
    assert any((tmp_path / "run" / "tensorboard").iterdir())


@pytest.mark.cold
def test_script_resumes_after_a_torchrun_restart(tmp_path: Path) -> None:
    torchrun = (
        "-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2 --max-restarts 1 train.py"
    )
    done = start(
        tmp_path, [sys.executable, *torchrun.split()], TRAINS, WEFT_PATTERN="gossip every=2", WEFT_RUN_DIR="run"
    )
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr
    assert "gossip every=2: 2 workers" in done.stderr
    assert logged_steps(tmp_path / "run") == [1, 2, 3, 4, 5, 6]


@pytest.mark.ci
@pytest.mark.cold
@pytest.mark.parametrize(
    ("script", "status", "said"),
    [
        pytest.param("print()", 0, "did not prepare a model", marks=pytest.mark.smoke),
        (
            "import os, time\nos.abort() if os.environ['RANK'] == '1' else time.sleep(600)",
            1,
            "Worker 1 failed: it was killed by SIGABRT",
        ),
    ],
)
def test_a_script_that_does_not_train_leaves_nothing(tmp_path: Path, script: str, status: int, said: str) -> None:
    done = start(tmp_path, [*LAUNCH, "train.py"], script)
    assert done.returncode == status
    assert said in done.stderr
    assert not (tmp_path / "run").exists()


@pytest.mark.cold
def test_a_linked_script_imports_the_modules_beside_its_real_file(tmp_path):
    (real := tmp_path / "real").mkdir()
    (tmp_path / "train.py").symlink_to("real/train.py")
    for folder in (real, tmp_path):
        (folder / "helper.py").touch()
    script = "import helper\nprint(helper.__file__)"
    expected = start(tmp_path, [sys.executable, "train.py"], script).stdout
    assert expected == f"{real.resolve() / 'helper.py'}\n"
    assert expected in start(tmp_path, [*LAUNCH, "train.py"], script).stdout


@pytest.mark.ci
@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGKILL, -9)])
def test_workers_end_with_their_launcher(tmp_path: Path, number: int, status: int) -> None:
    (tmp_path / "train.py").write_text("import time\nprint('here')\ntime.sleep(600)")
    with subprocess.Popen([*LAUNCH, "train.py"], cwd=tmp_path, stdout=subprocess.PIPE) as launcher:
        assert launcher.stdout.readline() == b"here\n"
        workers = psutil.Process(launcher.pid).children(recursive=True)
        launcher.send_signal(number)
        assert launcher.wait(100) == status
    assert workers
    assert all(each.status() == psutil.STATUS_ZOMBIE for each in psutil.wait_procs(workers, 10)[1])


def test_every_worker_has_a_terminal_if_the_launcher_has_one(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(
        "import os, sys, torch, weft\nrun = weft.attach()\nrun.prepare(torch.nn.Linear(1, 1))\n"
        "if run.rank: print('x' * 10**5, [os.get_terminal_size(fd).columns for fd in (0, 1)], repr(sys.stdin.read()))"
    )
    ours, theirs = os.openpty()
    with open(ours, "rb"), open(theirs, "rb"):
        termios.tcsetwinsize(theirs, (30, 99))
        subprocess.run([*LAUNCH, "train.py"], cwd=tmp_path, stdin=theirs, stdout=theirs, check=True, timeout=250)
    assert (tmp_path / "run" / "logs" / "worker-1.log").read_text() == "x" * 10**5 + " [99, 99] ''\n"


@pytest.mark.hosts
def test_two_hosts_with_unequal_numbers_of_workers(tmp_path: Path) -> None:
    script = TRAINS.replace("attach()", "attach(insecure=True); torch.manual_seed(0)").replace(
        "not run.load()", "False"
    )
    assert start(tmp_path, [sys.executable, "train.py"], script, WEFT_RUN_DIR="alone").returncode == 0
    with hosts(2) as both:
        torchrun = f"-m torch.distributed.run --nnodes 2 --master-addr {both[0].address} --master-port 7000".split()
        agents = [
            host.popen(
                [
                    "env",
                    "WEFT_RUN_DIR=run",
                    sys.executable,
                    *torchrun,
                    f"--node-rank={k}",
                    f"--nproc-per-node={2 - k}",
                    "train.py",
                ],
                cwd=tmp_path,
            )
            for k, host in enumerate(both)
        ]
        assert [agent.wait(250) for agent in agents] == [0, 0]
    assert diff_runs(tmp_path / "run", tmp_path / "alone").relative_to_norm < 1e-5
