"""SIGTERM to every process of a job, as Slurm and systemd send it."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from tests.support.machines.ssh_runs import wait_until
from tests.support.machines.torchrun import TORCHRUN
from tests.support.patterns.joining import events_of
from tests.support.ports import free_port
from tests.support.reference import Regression
from torch.utils.data import DataLoader, IterableDataset

import weft
from weft.clusters.interrupts import Interrupts

pytestmark = pytest.mark.warm

WAIT_S = 120
WEFT = [sys.executable, "-m", "weft"]
TERM, INT = signal.SIGTERM, signal.SIGINT


class Loaded(IterableDataset):
    def __init__(self, dataset: Any) -> None:
        self.dataset = dataset

    def __iter__(self) -> Iterator[Any]:
        while True:
            yield from DataLoader(self.dataset, batch_size=None, sampler=list(range(200)) * 500, num_workers=1)


class WithLoader(Regression):
    def data(self) -> Any:
        train, held_out = super().data()
        return Loaded(train), held_out


class WithPool(Regression):
    def data(self) -> Any:
        with multiprocessing.Pool(1) as pool:
            pool.apply_async(time.sleep, [10 * WAIT_S])
            time.sleep(0.2)
        return super().data()


class WithHelpers(Regression):
    def data(self) -> Any:
        self.pool = multiprocessing.Pool(1)
        subprocess.run("setsid sleep 600 &", shell=True, check=True)
        return super().data()


@contextlib.contextmanager
def job(run_dir: Path, *commands: list[str]) -> Iterator[list[psutil.Process]]:
    """Start the commands and wait until they train. Yield all their processes, parents first."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    started = [psutil.Popen(command, env=environment, stdout=subprocess.DEVNULL) for command in commands]
    everyone: list[psutil.Process] = list(started)
    try:
        until = time.monotonic() + WAIT_S
        while not ((run_dir / "events.jsonl").exists() and events_of(run_dir, "ticks")):
            assert time.monotonic() < until
            assert all(process.poll() is None for process in started)
            time.sleep(0.05)
        everyone += [child for process in started for child in process.children(recursive=True)]
        yield everyone
    finally:
        send(everyone, signal.SIGKILL)
        psutil.wait_procs(started, WAIT_S)


def send(processes: list[psutil.Process], number: int) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def terminate_and_check(everyone: list[psutil.Process], run_dir: Path, numbers: tuple[int, ...] = (TERM,)) -> None:
    """Signal children before their parents, and again until all have exited."""
    until = time.monotonic() + WAIT_S
    while any(map(is_running, everyone)):
        assert time.monotonic() < until
        for number in numbers:
            send(everyone[::-1], number)
        time.sleep(0.02)
    trained = max(event.values["last"] for event in events_of(run_dir, "ticks"))
    assert [event.step for event in events_of(run_dir, "saved")] == [trained]
    assert not events_of(run_dir, "failed", "left", "restarted")


def is_running(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


def run(run_dir: Path, task: str = "digits-mlp") -> list[str]:
    return ["run", task, "--steps", "10000000", "--save-every", "0", "--run-dir", str(run_dir)]


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("task", "pattern"),
    [
        pytest.param("digits-mlp", "allreduce", marks=pytest.mark.ci),
        *(("digits-mlp", name) for name in ("localsgd", "gossip", "ps", "federated", "pipeline")),
        pytest.param(f"{__name__}:WithLoader", "allreduce", id="DataLoader"),
    ],
)
def test_every_pattern_saves(tmp_path: Path, task: str, pattern: str) -> None:
    with job(tmp_path, [*WEFT, *run(tmp_path, task), "--workers", "2", "--pattern", pattern]) as everyone:
        terminate_and_check(everyone, tmp_path, (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, TERM))


@pytest.mark.multiprocess
def test_a_run_saves_when_the_signal_kills_the_reader_of_its_output(tmp_path: Path) -> None:
    with job(tmp_path, ["sh", "-c", '"$@" 2>&1 | cat', "sh", *WEFT, *run(tmp_path), "--workers", "2"]) as everyone:
        terminate_and_check(everyone, tmp_path)


@pytest.mark.multiprocess
def test_a_run_saves_under_torchrun(tmp_path: Path) -> None:
    """Repeated signals make torchrun exit before its children have saved."""
    with job(tmp_path, [*TORCHRUN, "--standalone", "--nproc-per-node", "2", "-m", "weft", *run(tmp_path)]) as everyone:
        terminate_and_check(everyone, tmp_path)


@pytest.mark.multiprocess
def test_a_run_saves_when_srun_started_a_wrapper_script(tmp_path: Path) -> None:
    slurm = ["SLURM_JOB_ID=1", "SLURM_STEP_ID=0", "SLURM_NTASKS=2", f"MASTER_PORT={free_port()}"]
    wrapped = ["sh", "-c", '"$@"; exit', "sh", *WEFT, *run(tmp_path)]
    with job(tmp_path, *(["env", *slurm, f"SLURM_PROCID={rank}", *wrapped] for rank in range(2))) as everyone:
        terminate_and_check(everyone, tmp_path)


@pytest.mark.multiprocess
def test_a_task_can_still_terminate_its_own_processes(tmp_path: Path) -> None:
    assert weft.run(WithPool(), workers=1, steps=1, run_dir=tmp_path).steps == 1


@pytest.mark.parametrize(("signals", "count"), [([TERM, TERM], 1), ([INT, TERM], 1), ([TERM, INT], 2), ([INT, INT], 2)])
def test_only_ctrl_c_counts_as_a_second_signal(signals: list[int], count: int) -> None:
    with Interrupts() as interrupts:
        interrupts.training = True
        for number in signals:
            signal.raise_signal(number)
    assert interrupts.count == count


def test_an_ignored_sighup_stays_ignored() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with Interrupts():
            assert signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.multiprocess
def test_a_run_saves_when_its_terminal_is_closed(tmp_path: Path) -> None:
    master, terminal = os.openpty()
    # Under nohup, the run would inherit that SIGHUP is ignored.
    on_terminal = [
        "env",
        "--default-signal=HUP",
        "sh",
        "-c",
        f'TERM=xterm exec "$@" >{os.ttyname(terminal)} 2>&1',
        "sh",
    ]
    os.close(terminal)
    with job(tmp_path, [*on_terminal, *WEFT, *run(tmp_path), "--workers", "2"]) as everyone:
        os.close(master)
        time.sleep(1)  # writes fail before the shell forwards the signal
        terminate_and_check(everyone, tmp_path, (signal.SIGHUP,))
        assert everyone[0].wait() in (130, -signal.SIGHUP)  # a repeated signal may hit Python's shutdown


@pytest.mark.multiprocess
def test_no_process_of_a_task_survives_a_killed_launcher(tmp_path: Path) -> None:
    with job(tmp_path, [*WEFT, *run(tmp_path, f"{__name__}:WithHelpers"), "--workers", "2"]) as everyone:
        assert [process.name() for process in everyone].count("sleep") == 2  # that of the preflight is gone
        everyone[0].kill()
        wait_until(lambda: not any(map(is_running, everyone)))
