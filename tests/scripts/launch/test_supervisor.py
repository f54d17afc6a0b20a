"""What `weft launch` does for an unmodified script: its environment, restarts, signals, hangs and hosts."""

import json
import os
import pty
import shutil
import signal
import subprocess
import sys
import termios

import pytest
from tests.support.command_line import weft_command
from tests.support.machines.ssh_hosts import ssh_hosts

from weft.events import read_events
from weft.report.html import write_report

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm]

LAUNCH = [sys.executable, "-m", "weft", "launch", "--workers", "2", "--run-dir", "run"]
TRAINS = """
import os, signal, sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
torch.manual_seed(0)
rank, model = dist.get_rank(), torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer, first = torch.optim.SGD(model.parameters(), 0.1), 0
if os.path.exists("saved.pt"):
    first, state = torch.load("saved.pt")
    model.load_state_dict(state)
for step in range(first, 6):
    optimizer.zero_grad()
    model(torch.full((4, 2), 0.1 * step + rank)).square().mean().backward()
    optimizer.step()
    {after}
print("weight", model.module.weight.sum().item())
"""


def launch(folder, after, *options):
    (folder / "train.py").write_text(TRAINS.format(after=after))
    return weft_command("launch", "-w", "2", "--run-dir", "run", *options, "train.py", cwd=folder)


@pytest.mark.smoke
@pytest.mark.cold
def test_the_script_starts_like_a_new_interpreter_under_torchrun(tmp_path):
    (tmp_path / "helper.py").touch()
    (tmp_path / "train.py").write_text(
        "import atexit, json, os, sys, helper\n"
        "told = dict(os.environ, argv=sys.argv, name=__name__, file=__file__, stdin=sys.stdin.read())\n"
        "told['imported'] = sorted({'torch', 'numpy'} & sys.modules.keys())\n"
        "atexit.register(lambda: json.dump(told, open(f'rank-{told[\"RANK\"]}', 'w')))\n"
        "sys.stdout.buffer.write(b'\\xff\\r\\n'); print('to stderr', file=sys.stderr)"
    )
    done = subprocess.run([*LAUNCH, "train.py", "-h"], cwd=tmp_path, input=b"typed", capture_output=True, timeout=100)
    assert (done.returncode, done.stdout, done.stderr) == (0, b"\xff\r\n", b"to stderr\n")
    for rank in range(2):
        told = json.loads((tmp_path / f"rank-{rank}").read_text())
        expected = {"LOCAL_RANK": str(rank), "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
        expected |= {"argv": ["train.py", "-h"], "name": "__main__", "file": str(tmp_path / "train.py")}
        expected |= {"stdin": "" if rank else "typed", "imported": [], "TORCHELASTIC_RESTART_COUNT": "0"}
        assert {name: told[name] for name in expected} == expected


def test_attach_removes_the_variables(tmp_path):
    (tmp_path / "train.py").write_text(
        "import os, torch, weft\nassert 'RANK' in os.environ\ntorch.optim.SGD([torch.zeros(1)]).step()\n"
        "weft.attach().prepare(torch.nn.Linear(1, 1))\n"
        "assert not {'RANK', 'WORLD_SIZE', 'MASTER_PORT', 'TORCHELASTIC_RUN_ID'} & os.environ.keys()"
    )
    assert (done := weft_command("launch", "-w", "2", "train.py", cwd=tmp_path)).returncode == 0, done.stderr
    assert "warning" not in done.stderr


SAVES = "rank or torch.save((step + 1, model.state_dict()), 'saved.pt'); dist.barrier(); "
DIES = SAVES + "(rank, step, first) == (1, 2, 0) and os.kill(os.getpid(), signal.SIGKILL)"


def test_a_script_restarts_only_when_asked(tmp_path):
    for name in ("plain", "asked"):
        (tmp_path / name).mkdir()
    failed = launch(tmp_path / "plain", DIES)
    assert (failed.returncode, "Worker 1 failed: it was killed by SIGKILL" in failed.stderr) == (1, True), failed.stderr
    restarted = launch(tmp_path / "asked", DIES, "--max-restarts", "1")
    assert restarted.returncode == 0, restarted.stderr
    assert "Restart 1 of 1" in restarted.stderr
    assert restarted.stdout == launch(tmp_path / "plain", "pass").stdout  # which resumes from its own file
    kinds = [e.kind for e in read_events(tmp_path / "asked" / "run" / "events.jsonl") if e.role == "driver"]
    assert kinds == ["plan", "plan", "restarted", "finished"]
    assert "Completed all" in write_report(tmp_path / "asked" / "run").read_text()


@pytest.mark.parametrize("name", [pytest.param("SIGTERM", marks=pytest.mark.ci), "SIGHUP", "SIGQUIT"])
def test_signals_are_forwarded_to_every_worker(tmp_path, name):
    (tmp_path / "train.py").write_text(
        "import os, signal, sys, time\nrank = os.environ['RANK']\n"
        f"signal.signal(signal.{name}, lambda *_: (time.sleep(0.5), open('saved-' + rank, 'w'), sys.exit()))\n"
        "open(f'up-{rank}', 'w')\nwhile not os.path.exists('up-1'): time.sleep(0.01)\nprint('up')\ntime.sleep(600)"
    )
    with subprocess.Popen([*LAUNCH, "--restarts", "2", "train.py"], cwd=tmp_path, stdout=subprocess.PIPE) as launcher:
        assert launcher.stdout.readline() == b"up\n"
        launcher.send_signal(getattr(signal, name))
        assert launcher.wait(100) == 130
    assert sorted(path.name for path in tmp_path.glob("saved-*")) == ["saved-0", "saved-1"]


@pytest.mark.parametrize("then", ["", "; dist.barrier()"], ids=["in Weft's exchange", "in the script's collective"])
def test_a_hang_names_the_rank_and_its_line(tmp_path, then):
    done = launch(tmp_path, f"(rank, step) == (1, 2) and time.sleep(600){then}", "--deadline", "20")
    assert done.returncode == 1
    page = (tmp_path / "run" / "hang.txt").read_text()
    assert f"Worker 1 is at {tmp_path}/train.py:14" in page
    assert "time.sleep(600)" in done.stderr


def test_ranks_that_drift_apart_are_reported(tmp_path):
    assert "warning" not in launch(tmp_path, "pass").stderr
    done = launch(tmp_path, "model.module.bias.data += rank")
    assert (done.returncode, done.stderr.count("parameters differ")) == (0, 1), done.stderr


def test_a_terminal_gets_a_status_line_and_its_scrolling_region_back(tmp_path):
    (tmp_path / "train.py").write_text(TRAINS.format(after="time.sleep(0.2)"))
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (30, 120))
    shown, env = b"", os.environ | {"TERM": "xterm"}
    with subprocess.Popen([*LAUNCH, "train.py"], cwd=tmp_path, env=env, stdout=theirs, stderr=theirs):
        os.close(theirs)
        with open(ours, "rb", 0) as terminal, pytest.raises(OSError):  # noqa: PT012
            while True:
                shown += terminal.read(1 << 16)
    before, _, after = shown.decode().partition("\x1b[r")
    assert all(text in before for text in ("\x1b[1;29r", "allreduce · step", "examples/s", "weight"))
    assert "6 steps · " in after


@pytest.mark.hosts
def test_hosts(tmp_path):
    expected = launch(tmp_path, "pass").stdout
    with ssh_hosts(tmp_path, 2) as (first, _):
        shutil.copy(tmp_path / "train.py", first.path("train.py"))
        for options, status in (((), 2), (("--insecure",), 0)):
            process = first.weft("launch", "--hosts", "a,b", *options, "train.py")
            output = process.communicate(timeout=250)[0]
            assert process.returncode == status, output
            assert expected in output if options else "add --insecure" in output
        assert "communicate over tcp" in output


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--nnodes 2 --hosts a,b", "cannot be combined"),
        ("--nnodes x", "torchrun rejects"),
        ("--rdzv 1", "ambiguous"),
        ("--no-python -p gossip", "cannot apply its own"),
        ("--save-every 3", "Add that"),
        ("--recover", "weft.attach()"),
        ("-w 2 -p gossip", "no effect"),
        ("--insecure", "Add --hosts"),
        ("--restarts -1", "0 or more"),
        ("--metric loss", "Add =REGEX"),
        ("--metric loss=(a)(b)", "exactly one group"),
    ],
)
def test_options_are_rejected(tmp_path, options, said):
    (tmp_path / "train.py").touch()
    done = weft_command("launch", *options.split(), "train.py", cwd=tmp_path)
    assert (done.returncode, said in " ".join(done.stderr.split())) == (2, True), done.stderr
