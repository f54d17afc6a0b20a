"""`weft launch` takes torchrun's command lines, on one node and on several."""

import contextlib
import json
import os
import signal
import subprocess
import sys

import psutil
import pytest
import torch
import typer.main
from tests.support.reference import distance
from torch.distributed.run import get_args_parser

from weft.cli import app
from weft.events import read_events
from weft.testing.hosts import hosts

pytestmark = pytest.mark.warm

TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
LAUNCH = [sys.executable, "-m", "weft", "launch"]
#: torch's store looks up the name of each client, but the virtual hosts have no name server.
ENVIRONMENT = ("OMP_NUM_THREADS=1", "GLOO_SOCKET_IFNAME=eth0", "RES_OPTIONS=attempts:0")
TRAINS = """
import os, signal, sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
torch.manual_seed(0)
rank, model = dist.get_rank(), torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(200, 100))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
torch.manual_seed(rank)
for step in range(6):
    optimizer.zero_grad()
    model(torch.randn(4, 200)).square().mean().backward()
    optimizer.step()
    {after}
torch.save(model.state_dict(), f"{{sys.argv[1]}}-{{rank}}.pt")
dist.barrier()
dist.destroy_process_group()
"""


def parsed(*words):
    command = typer.main.get_command(app).commands["launch"]
    return command.make_context("launch", list(words)).params


@pytest.mark.smoke
def test_every_spelling_of_every_option_of_the_installed_torchrun_is_accepted():
    actions = [each for each in get_args_parser()._actions if each.option_strings and each.dest != "help"]
    assert len(actions) > 20
    shared = {"nproc_per_node": "workers", "max_restarts": "restarts", "standalone": "standalone", "module": "module"}
    for action in actions:
        name = next(flag for flag in action.option_strings if flag.startswith("--"))
        value = [] if action.nargs == 0 else ["3"]
        for flag in action.option_strings:
            params = parsed(flag, *value, "train.py", "--nnodes", "7")
            assert list(params["script"]) == ["train.py", "--nnodes", "7"]
            if action.dest in shared:
                assert params[shared[action.dest]] == (3 if value else True)
            else:
                assert list(params["torchrun"]) == ["=".join([name, *value])]


def test_abbreviations_apply_only_to_torchrun():
    params = parsed("--nproc", "2", "--max_r=4", "--nnod", "2", "-t3", "--run-dir", "x", "--run-p", "-w2", "train.py")
    assert (params["workers"], params["restarts"], params["run_dir"]) == (2, 4, "x")
    assert list(params["torchrun"]) == ["--nnodes=2", "--tee=3", "--run-path"]
    assert list(parsed("--nproc_per_node=auto", "train.py")["torchrun"]) == ["--nproc_per_node=auto"]


def run(folder, *words, **env):
    env = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "PET_LOCAL_ADDR": "127.0.0.1"} | env
    return subprocess.run([*LAUNCH, *words], cwd=folder, env=env, capture_output=True, text=True, timeout=250)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("line", "env"),
    [
        pytest.param("hello.py", {"PET_NPROC_PER_NODE": "2"}, marks=pytest.mark.ci),
        ("--nproc-per-node 2 --tee 3 --log-dir logs -m hello", {}),
        (f"--nproc-per-node 2 --no-python {sys.executable} hello.py", {"SLURM_PROCID": "1", "SLURM_NTASKS": "2"}),
    ],
    ids=["variables", "tee", "no-python"],
)
def test_one_node(tmp_path, line, env):
    (tmp_path / "hello.py").write_text(
        "import os, sys\nos.write(1, f\"{os.environ['WORLD_SIZE']} {sys.argv[1:]}\\n\".encode())"
    )
    done = run(tmp_path, *line.split(), "${local_rank}", "--", "-m", **env)
    assert done.returncode == 0, done.stderr
    assert all(f"2 ['{rank}', '--', '-m']" in done.stdout for rank in range(2))
    assert "c10d" not in done.stderr
    assert len(list(tmp_path.glob("logs/**/stdout.log"))) == 2 * ("--tee" in line)


@pytest.mark.multiprocess
def test_a_failed_worker_is_restarted_and_then_named(tmp_path):
    (tmp_path / "train.py").write_text(TRAINS.format(after="if (rank, step) == (1, 2): raise EOFError('bad file')"))
    done = run(tmp_path, "--nproc-per-node=2", "--max-restarts=1", "--run-dir", "run", "train.py", "out")
    assert done.returncode == 1
    assert done.stderr.count("Worker 1 failed: EOFError: bad file") == 2, done.stderr
    kinds = [event.kind for event in read_events(tmp_path / "run" / "events.jsonl")]
    assert (kinds.count("failed"), kinds.count("restarted")) == (2, 1)


@pytest.mark.multiprocess
@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 130), (signal.SIGKILL, -9)])
def test_workers_end_with_their_launcher(tmp_path, number, status):
    (tmp_path / "train.py").write_text("import time\nprint('here')\ntime.sleep(600)")
    command = [*LAUNCH, "--local-addr=127.0.0.1", "train.py"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as launcher:
        assert launcher.stdout.readline() == b"here\n"
        workers = psutil.Process(launcher.pid).children()
        launcher.send_signal(number)
        assert launcher.wait(100) == status
    assert workers
    assert all(each.status() == psutil.STATUS_ZOMBIE for each in psutil.wait_procs(workers, 10)[1])


@contextlib.contextmanager
def two_nodes(folder, after="pass"):
    """Yield a function that runs a line on two hosts, and returns each launcher's status and output."""
    (folder / "train.py").write_text(TRAINS.format(after=after))
    with hosts(2) as both:

        def launch(launcher, backend, *words):
            started = []
            for rank, host in enumerate(both):
                meeting = {
                    "static": f"--node_rank={rank} --master_addr={both[0].address} --master_port=7000",
                    "c10d": f"--rdzv-backend=c10d --rdzv-endpoint={both[0].address}:7001 --rdzv-id=job "
                    f"--local-addr={host.address} --rdzv-conf=is_host={1 - rank}",
                }[backend]
                command = [
                    "env",
                    *ENVIRONMENT,
                    *launcher,
                    "--nnodes=2",
                    *meeting.split(),
                    *words,
                ]
                with (folder / f"stderr-{rank}").open("w") as stderr:
                    started.append(host.popen(command, cwd=folder, stderr=stderr))
            return [(each.wait(120), (folder / f"stderr-{k}").read_text()) for k, each in enumerate(started)]

        yield launch


def weights(folder, name, rank=0):
    return torch.load(folder / f"{name}-{rank}.pt")


@pytest.mark.hosts
@pytest.mark.multiprocess
def test_two_nodes_give_the_weights_of_torchrun(tmp_path):
    with two_nodes(tmp_path) as launch:
        assert [status for status, _ in launch(TORCHRUN, "static", "train.py", "expected")] == [0, 0]
        ends = launch(LAUNCH, "static", "train.py", "found")
    assert [status for status, _ in ends] == [0, 0], ends
    assert distance(weights(tmp_path, "found", 1), weights(tmp_path, "expected")) == 0
    assert "compute and communication" in ends[0][1]
    assert "bottleneck: unknown" in ends[0][1]
    assert "weft" not in ends[1][1]


@pytest.mark.hosts
@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("backend", "options"),
    [
        ("static", "-p localsgd -o every=2"),
        *(pytest.param("c10d", x, marks=pytest.mark.soak) for x in ("--compress topk:0.1", "-p gossip")),
    ],
)
def test_patterns_on_two_nodes_equal_those_on_one(tmp_path, backend, options):
    with two_nodes(tmp_path) as launch:
        ends = launch(LAUNCH, backend, *options.split(), "--run-dir", "run", "train.py", "found")
    assert [status for status, _ in ends] == [0, 0], ends
    local = [*LAUNCH, "-w", "2", "--threads", "1", *options.split(), "train.py", "expected"]
    subprocess.run(local, cwd=tmp_path, check=True, timeout=250)
    assert distance(weights(tmp_path, "found", 1), weights(tmp_path, "expected")) < 1e-6
    assert json.loads((tmp_path / "run" / "plan.json").read_text())["choices"]["link"] == "gloo"
    ticks = [event for event in read_events(tmp_path / "run" / "events.jsonl") if event.kind == "ticks"]
    assert {event.member for event in ticks if event.values["bytes_sent"] and event.step == 6} == {0, 1}


@pytest.mark.soak
@pytest.mark.hosts
@pytest.mark.multiprocess
def test_the_hang_report_shows_the_line_of_a_worker_on_another_node(tmp_path):
    with two_nodes(tmp_path, after="(rank, step) == (1, 2) and time.sleep(20)") as launch:
        ends = launch(LAUNCH, "static", "--deadline", "10", "--run-dir", "run", "train.py", "out")
    assert [status for status, _ in ends] == [1, 1], ends
    assert f"Worker 1 is at {tmp_path}/train.py:12" in (tmp_path / "run" / "hang.txt").read_text()


@pytest.mark.hosts
@pytest.mark.multiprocess
@pytest.mark.soak
@pytest.mark.parametrize("backend", ["static", "c10d"])
def test_two_nodes_restart_after_a_kill(tmp_path, backend):
    dies = "if (rank, step) == (1, 2) and not os.path.exists('died'): open('died', 'w'); os.kill(os.getpid(), 9)"
    with two_nodes(tmp_path, after=dies) as launch:
        ends = launch(LAUNCH, backend, "--max-restarts=2", "-p", "localsgd", "--run-dir", "run", "train.py", "out")
    assert [status for status, _ in ends] == [0, 0], ends
    causes = [
        event.values["cause"] for event in read_events(tmp_path / "run" / "events.jsonl") if event.kind == "failed"
    ]
    assert "SIGKILL" in causes[0]
