"""Runs under torchrun: the same results as Local on one and two hosts, restarts, stops and error messages.

Launches are expensive, so decisions are tested as functions, here and in test_torchrun_sessions.py.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import psutil
import pytest
import torch
from tests.support.data.origin import two_folders
from tests.support.machines.torchrun import TORCHRUN, finished, on_host, on_two_hosts, torchrun, wait_for
from tests.support.ports import free_port
from tests.support.reference import distance

import weft
from weft.cli.exit_status import RANK_0_GRACE_S
from weft.clusters import pick_cluster
from weft.clusters.torchrun import TorchrunEnv, differences
from weft.errors import ConfigError, Incompatible
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.testing import kill
from weft.testing.hosts import hosts

pytestmark = pytest.mark.warm

JOB = {"steps": 60, "batch": 60, "save_every": 20, "seed": 5, "dtype": "float64"}
GONE_S = 20.0
PIPES = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}

WHOLE = {
    "RANK": "1",
    "WORLD_SIZE": "4",
    "LOCAL_RANK": "1",
    "LOCAL_WORLD_SIZE": "2",
    "MASTER_ADDR": "127.0.0.1",
    "MASTER_PORT": "29500",
    "TORCHELASTIC_RESTART_COUNT": "0",
    "TORCHELASTIC_USE_AGENT_STORE": "True",
    "TORCHELASTIC_RUN_ID": "job",
}


# -- without processes


def test_torchrun_environment_is_parsed() -> None:
    place = TorchrunEnv.read(WHOLE | {"TORCHELASTIC_RUN_ID": "my/job 1"})
    assert (place.rank, place.world, place.local_rank, place.local_world, place.restart) == (1, 4, 1, 2, 0)
    assert place.job == "my_job_1", "it names a folder"
    assert not place.on_one_host


@pytest.mark.parametrize("name", sorted(WHOLE.keys() - {"TORCHELASTIC_USE_AGENT_STORE", "TORCHELASTIC_RUN_ID"}))
def test_incomplete_environment_names_the_missing_variable(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for key, value in WHOLE.items():
        monkeypatch.setenv(key, value)
    monkeypatch.delenv(name)
    with pytest.raises(ConfigError, match=rf"Incomplete torchrun environment.*{name} is not") as caught:
        weft.run("digits-mlp")
    assert "--cluster local" in str(caught.value)


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        ({"RANK": "x"}, "RANK='x'"),
        ({"RANK": "4"}, "RANK=4 must be less than WORLD_SIZE=4"),
        ({"LOCAL_WORLD_SIZE": "5"}, "LOCAL_WORLD_SIZE=5 must be at most WORLD_SIZE=4"),
        ({"MASTER_PORT": "-1"}, "MASTER_PORT='-1'"),
    ],
)
def test_invalid_environment_is_rejected(wrong: dict[str, str], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        TorchrunEnv.read(WHOLE | wrong)


def test_missing_torchrun_error_shows_the_launch_command() -> None:
    with pytest.raises(ConfigError, match="torchrun --nproc-per-node 2 -m weft run"):
        weft.run("digits-mlp", cluster="torchrun")


def test_auto_means_torchrun_under_any_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    assert pick_cluster("auto").name == "local"
    for key, value in WHOLE.items():
        monkeypatch.setenv(key, value)
    assert pick_cluster("auto").name == "torchrun"
    assert pick_cluster("local").name == "local"
    monkeypatch.delenv("TORCHELASTIC_RUN_ID")
    assert pick_cluster("auto").name == "torchrun"
    monkeypatch.delenv("MASTER_ADDR")
    with pytest.raises(ConfigError, match="process 1 of 4, but MASTER_ADDR"):
        pick_cluster("auto")


@pytest.mark.parametrize(
    ("settings", "kind", "words"),
    [
        ({"workers": 3}, ConfigError, "workers=3 conflicts with torchrun, which started 4"),
        ({"batch": 3}, ConfigError, "batch=3 is smaller than the number of workers, 4"),
        ({"hosts": "a,b"}, Incompatible, "conflicts with the launcher that started this process"),
    ],
)
def test_settings_that_conflict_with_torchrun_are_rejected(
    settings: dict[str, int], kind: type, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for key, value in WHOLE.items():
        monkeypatch.setenv(key, value)
    with pytest.raises(kind, match=words):
        weft.run("digits-mlp", **settings)


def test_insecure_is_rejected_on_a_single_host() -> None:
    with pytest.raises(Incompatible, match="--insecure"):
        weft.run("digits-mlp", cluster="inprocess", insecure=True)


def test_an_unknown_interface_is_named() -> None:
    with pytest.raises(ConfigError, match="GLOO_SOCKET_IFNAME='nope7'.*lo"):
        TorchrunEnv.read(WHOLE).address({"GLOO_SOCKET_IFNAME": "nope7"})


def test_differences_name_rank_value_and_reference() -> None:
    mine = {"task": "digits", "seed": "0", "steps": "5"}
    assert differences(mine, {1: mine, 2: dict(mine)}) == ""
    words = differences(mine, {1: mine | {"seed": "1"}, 2: mine, 3: mine | {"seed": "1"}, 4: {"task": "digits"}})
    assert "rank 1, 3 has seed: 1 (rank 0: 0)" in words
    assert "rank 4 has steps: nothing (rank 0: 5)" in words
    assert differences(mine | {"torch": "2"}, {1: {"torch": "2"}}) == "", "without the run folder, it has no settings"


# -- with processes


@pytest.fixture(scope="module")
def truth(tmp_path_factory: pytest.TempPathFactory) -> dict[str, torch.Tensor]:
    """The final parameters of a run with two local workers."""
    return final_parameters(
        weft.run("digits-mlp", workers=2, link="gloo", **JOB, run_dir=tmp_path_factory.mktemp("truth") / "run").run_dir
    )


def arguments(**settings: object) -> list[str]:
    return [word for name, value in settings.items() for word in (f"--{name.replace('_', '-')}", str(value))]


def weft_run(run_dir: Path, *extra: str, **settings: object) -> list[str]:
    return ["run", "digits-mlp", *arguments(**{**JOB, **settings}), "--run-dir", str(run_dir), *extra]


def assert_bit_equal(run_dir: Path, truth: dict[str, torch.Tensor]) -> None:
    got = final_parameters(run_dir)
    assert got.keys() == truth.keys()
    assert all(torch.equal(got[n], truth[n]) for n in truth)


def ranks_of(process: subprocess.Popen[str]) -> dict[int, psutil.Process]:
    """torchrun's processes by rank."""
    found = {}
    for child in psutil.Process(process.pid).children():
        if rank := child.environ().get("RANK"):
            found[int(rank)] = child
    return found


def assert_gone(processes: list[psutil.Process]) -> None:
    _, alive = psutil.wait_procs(processes, timeout=GONE_S)
    assert [p for p in alive if p.status() != psutil.STATUS_ZOMBIE] == []


def ended_well(both: Sequence[subprocess.Popen[str]]) -> tuple[list[str], str]:
    """Assert that both processes succeed. Return each one's stdout, and their combined stderr."""
    done = [finished(process) for process in both]
    err = "".join(said for _, _, said in done)
    assert [code for code, _, _ in done] == [0, 0], err
    return [out for _, out, _ in done], err


@pytest.mark.ci
@pytest.mark.hosts
@pytest.mark.multiprocess
@pytest.mark.cold
def test_two_hosts_end_with_the_parameters_of_local(tmp_path: Path, truth: dict) -> None:
    with hosts(2, rate="100mbit") as pair:
        command = ["-m", "weft", *weft_run(tmp_path / "run", "--json", "--insecure")]
        out, err = ended_well(on_two_hosts(pair, command, "--rdzv-id", "none"))  # torchrun's default
    printed = [text for text in out if text.strip()]  # either host may get rank 0
    assert len(printed) == 1, "only rank 0 prints"
    assert json.loads(printed[0].splitlines()[-1])["world"] == 2
    assert "--insecure" in err, "the plan says what is not safe"
    assert distance(final_parameters(tmp_path / "run"), truth) <= 1e-9


#: A user's own program, which every process runs; slow enough to be hit in the middle.
PROGRAM = """
import json, sys
import weft
from weft.cli.exit_status import RANK_0_GRACE_S
from weft.testing import delay, kill

settings = json.loads(sys.argv[1])
faults = [delay(rank=0, seconds=settings.pop("slow_s", 0.05)), *(kill(**k) for k in settings.pop("kills", []))]
result = weft.run("digits-mlp", faults=faults, **settings)
# One write each, for all share one stdout, and PYTHONUNBUFFERED may be set.
print(f"result {result.steps} {result.world} {result.loss}\\n", end="", flush=True)
"""


def program(folder: Path, **settings: object) -> list[str]:
    (folder / "program.py").write_text(PROGRAM)
    return [str(folder / "program.py"), json.dumps(JOB | settings)]


def only_run(folder: Path) -> Path:
    (found,) = (folder / "runs").iterdir()
    return found


@pytest.mark.multiprocess
@pytest.mark.cold  # it finds rank 0 by its environment in /proc
def test_run_resumes_after_a_torchrun_restart(tmp_path: Path, truth: dict) -> None:
    """Kill rank 0 mid-run. A static rendezvous has no id, so torchrun's process identifies the run directory."""
    meet = ["--master-port", str(free_port())]
    process = subprocess.Popen(
        [*TORCHRUN, *meet, "--nproc-per-node", "2", "--max-restarts", "1", *program(tmp_path)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        cwd=tmp_path,
    )
    wait_for(lambda: any(tmp_path.glob("runs/*/checkpoints/step-*20")), process)
    ranks_of(process)[0].kill()
    code, out, err = finished(process)
    assert code == 0, err
    results = [line for line in out.splitlines() if line.startswith("result 60 2 ")]
    assert len(results) == 2, f"every process gets the result: {out}{err}"
    assert len(set(results)) == 1
    run_dir = only_run(tmp_path)
    kinds = [e.kind for e in read_events(run_dir / "events.jsonl")]
    assert kinds.count("plan") == 2
    assert kinds.count("resumed") == 1
    assert_bit_equal(run_dir, truth)


#: Torch 2.13 keeps the address of the store from one rendezvous to the next, where a new host does not find it.
OWN_STORE = os.environ | {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}


#: A task that is slow with one worker, so that another host has time to join.
WAITS = """
import json, os, sys, time
import weft
from weft.tasks.digits import DigitsMLP

class Waits(DigitsMLP):
    def loss(self, model, batch):
        time.sleep(2 if os.environ["WORLD_SIZE"] == "1" else 0)
        return super().loss(model, batch)

weft.run(Waits(), **json.loads(sys.argv[1]))
"""


@pytest.mark.hosts
@pytest.mark.multiprocess
def test_run_resumes_when_a_second_host_joins(tmp_path: Path, truth: dict) -> None:
    """Torchrun does not count this as a restart, so its restart count stays 0 on both hosts."""
    run_dir = tmp_path / "run"
    (tmp_path / "waits.py").write_text(WAITS)
    settings = JOB | {"run_dir": str(run_dir), "insecure": True, "save_every": 3}
    command = [str(tmp_path / "waits.py"), json.dumps(settings)]
    with hosts(2) as pair:
        here = on_host(pair, 0, command, nodes="1:2", env=OWN_STORE)
        wait_for(lambda: any((run_dir / "checkpoints").glob("step-*")), here)
        there = on_host(pair, 1, command, nodes="1:2", env=OWN_STORE)
        ended_well([here, there])
    events = list(read_events(run_dir / "events.jsonl"))
    assert [e.kind for e in events].count("resumed") == 1
    assert json.loads((run_dir / "result.json").read_text())["world"] == 2
    assert distance(final_parameters(run_dir), truth) <= 1e-9


# -- other launchers


def task_of_srun(rank: int, size: int) -> dict[str, str]:
    return {
        "SLURM_JOB_ID": str(os.getpid()),
        "SLURM_STEP_ID": "0",
        "SLURM_STEP_NUM_TASKS": str(size),
        "SLURM_STEP_TASKS_PER_NODE": str(size),
        "SLURM_NTASKS": str(size),
        "SLURM_PROCID": str(rank),
        "SLURM_LOCALID": str(rank),
        "SLURM_NODEID": "0",
    }


def process_of_mpirun(rank: int, size: int) -> dict[str, str]:
    return {
        "OMPI_COMM_WORLD_RANK": str(rank),
        "OMPI_COMM_WORLD_SIZE": str(size),
        "OMPI_COMM_WORLD_LOCAL_RANK": str(rank),
        "OMPI_COMM_WORLD_LOCAL_SIZE": str(size),
    }


@pytest.mark.multiprocess
def test_mpirun_resumes_a_local_run_with_its_hash_seed_and_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, other = two_folders(tmp_path)
    monkeypatch.chdir(first)
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    settings = {"workers": 2, "save_every": 4, "dtype": "float64"}
    whole = weft.run("task.py:Words", **settings, run_dir="whole")
    with pytest.raises(weft.MemberFailed):
        weft.run("task.py:Words", **settings, run_dir="broken", restarts=0, faults=[kill(rank=1, step=6)])
    monkeypatch.delenv("PYTHONHASHSEED")
    command = [sys.executable, "-m", "weft", "resume", "../first/broken", "--json"]
    both = [subprocess.Popen(command, env=os.environ | process_of_mpirun(k, 2), cwd=other, **PIPES) for k in range(2)]
    out, _ = ended_well(both)
    assert json.loads(out[0].splitlines()[-1])["world"] == 2
    assert not out[1], "only rank 0 prints"
    assert distance(final_parameters(first / "broken"), final_parameters(whole.run_dir)) <= 1e-9


def srun_on_two_hosts(run_dir: Path, per_host: int, rate: str | None = None, **settings: object) -> dict:
    """Run with the environment that srun sets, and return the plan."""
    command = [sys.executable, "-m", "weft", *weft_run(run_dir, "--insecure", **settings)]
    world = 2 * per_host
    with hosts(2, rate=rate) as pair:
        nodes = ",".join(host.address for host in pair)
        step = {"SLURM_STEP_TASKS_PER_NODE": f"{per_host}(x2)", "SLURM_STEP_NODELIST": nodes}
        started = []
        for rank in range(world):
            node, local_rank = divmod(rank, per_host)
            place = {"SLURM_NODEID": str(node), "SLURM_LOCALID": str(local_rank)}
            started.append(
                pair[node].popen(command, env=os.environ | task_of_srun(rank, world) | step | place, **PIPES)
            )
        done = [finished(process) for process in started]
    assert [code for code, _, _ in done] == [0] * world, done
    return json.loads((run_dir / "plan.json").read_text())


@pytest.mark.hosts
@pytest.mark.multiprocess
def test_two_hosts_with_two_workers_each_end_with_the_parameters_of_local(tmp_path: Path, truth: dict) -> None:
    """The link is measured before the run, so the ranks meet twice in the store that rank 0 serves."""
    plan = srun_on_two_hosts(tmp_path / "run", per_host=2, collective="tree")
    assert plan["choices"]["link"].startswith("hierarchical (shared memory within a host")
    assert plan["choices"]["collective"].startswith("tree")
    assert distance(final_parameters(tmp_path / "run"), truth) <= 1e-9
    sent = json.loads((tmp_path / "run" / "result.json").read_text())["bytes_sent"]
    assert sent == pytest.approx(60 * 4 * plan["links"][0]["bytes_per_step"], rel=0.05)


@pytest.mark.hosts
@pytest.mark.multiprocess
@pytest.mark.parametrize("pattern", ["pipeline"])
def test_model_parallel_run_on_two_hosts_equals_local_and_measures_the_link(
    tmp_path: Path, truth: dict, pattern: str
) -> None:
    plan = srun_on_two_hosts(tmp_path / "run", per_host=1, rate="100mbit", pattern=pattern)
    assert re.fullmatch(r"link (\d\d|1[01]\d)(\.\d+)? Mbit/s measured", plan["step"]["link"])
    assert distance(final_parameters(tmp_path / "run"), truth) <= 1e-9


@pytest.mark.multiprocess
@pytest.mark.parametrize("by_torchrun", [0, 1])
def test_a_member_that_is_killed_is_named_and_restarted(tmp_path: Path, truth: dict, by_torchrun: int) -> None:
    """Kill a worker, not the process that torchrun started. Weft restarts it, or else torchrun restarts everything."""
    command = program(tmp_path, kills=[{"rank": 1, "step": 31}], restarts=1 - by_torchrun)
    code, _, err = finished(torchrun(*command, options=("--max-restarts", str(by_torchrun)), cwd=tmp_path))
    assert code == 0, err
    assert not by_torchrun or re.search("Worker 1 .*failed after step.*killed by SIGKILL", err), err
    events = list(read_events(only_run(tmp_path) / "events.jsonl"))
    assert [e.member for e in events if e.kind == "failed"] == [1]
    assert [e.kind for e in events].count("resumed" if by_torchrun else "restarted") == 1
    assert_bit_equal(only_run(tmp_path), truth)


@pytest.mark.multiprocess
def test_a_signal_to_torchrun_saves_and_resume_is_bit_equal(tmp_path: Path, truth: dict) -> None:
    """SIGINT goes to the process group, as from a terminal, and torchrun forwards it. It still counts only once."""
    run_dir = tmp_path / "run"
    process = torchrun(*program(tmp_path, run_dir=str(run_dir)), start_new_session=True)
    wait_for(lambda: any((run_dir / "checkpoints").glob("step-*20")), process)
    everyone = psutil.Process(process.pid).children(recursive=True)
    os.killpg(process.pid, signal.SIGINT)
    code, _, _ = finished(process)
    assert code != 0
    assert_gone(everyone)
    events = list(read_events(run_dir / "events.jsonl"))
    stopped = [e.step for e in events if e.kind == "stopped"]
    assert len(stopped) == 1
    assert stopped[0] == [e.step for e in events if e.kind == "saved"][-1], "what was trained is saved, to the step"
    assert 20 <= stopped[0] < 60
    code, out, err = finished(torchrun("-m", "weft", "resume", str(run_dir), "--json"))
    assert code == 0, err
    assert json.loads(out.splitlines()[-1])["steps"] == 60
    assert_bit_equal(run_dir, truth)


@pytest.mark.multiprocess
def test_killing_torchrun_leaves_nothing(tmp_path: Path) -> None:
    process = torchrun(*program(tmp_path, run_dir=str(tmp_path / "run"), steps=200000))
    wait_for(lambda: any((tmp_path / "run" / "checkpoints").glob("step-*")), process)
    everyone = psutil.Process(process.pid).children(recursive=True)
    assert len(everyone) >= 6, "a process, a fork server and a worker for each rank"
    process.kill()
    process.communicate(timeout=GONE_S)
    assert_gone(everyone)
    assert not (tmp_path / "run" / "result.json").exists()


# -- errors that only several processes can have


SLOW_ERROR_REPORT = f"""
import time
from weft import cli
from weft.report import terminal

fast = terminal.render_error
terminal.render_error = lambda error: (time.sleep({RANK_0_GRACE_S + 2}), fast(error))[1]
cli.main()
"""


@pytest.mark.multiprocess
def test_rank_0_reports_its_error_even_if_other_ranks_exit_first(tmp_path: Path) -> None:
    script = tmp_path / "slow_of_speech.py"
    script.write_text(SLOW_ERROR_REPORT)
    code, _, err = finished(torchrun(str(script), "run", "digits-mlp", "--link", "shm", cwd=tmp_path))
    assert code != 0
    assert "\nerror: --link shm is not supported for processes" in err, err
    assert "During handling" not in err, err
