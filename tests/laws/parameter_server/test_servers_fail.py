"""A parameter server that runs out of memory or disk space, or loses a process at a critical moment.

Errors name the cause, no progress is lost, and the run can resume.
"""

from __future__ import annotations

import os
import re
import resource
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tests.support.machines.disks import small
from tests.support.patterns.joining import events_of
from tests.support.patterns.parameter_server import EQUAL, STEPS, Constant, LargeTensors, Normed, train
from tests.support.reference import Regression, distance, train_reference
from tests.support.tiers import rest_full
from torch import Tensor, nn

import weft
from weft import AllReduce, ParameterServer
from weft.errors import MemberFailed
from weft.events import Event
from weft.finished_run.difference import final_parameters
from weft.patterns.parameter_server import messages, worker
from weft.resilience.checkpoint import step_of, verify
from weft.testing import freeze, kill

LOCAL: dict[str, Any] = {"cluster": "local", "batch": 24, "save_every": 4}
WAIT_S = 30.0


@pytest.fixture(scope="module")
def expected() -> dict[str, Tensor]:
    return train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)


def claim_marker(mark: Path) -> bool:
    try:
        mark.touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def saved_steps(run_dir: Path) -> list[int]:
    """Verify all checkpoints and return their steps."""
    found = sorted((run_dir / "checkpoints").glob("step-*"))
    assert [verify(path) for path in found] == [[]] * len(found)
    return [step_of(path) for path in found]  # a step may have two checkpoints


# -- memory


def exceed_rlimit() -> None:
    """Limit the address space to its current size, and then allocate more."""
    now = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (now, resource.RLIM_INFINITY))
    torch.empty(1 << 30, dtype=torch.uint8)


def exceed_numpy_limit() -> None:
    np.empty(1 << 60, np.uint8)


def plain_memory_error() -> None:
    raise MemoryError


SHORTAGES: dict[str, tuple[Callable[[], None], str]] = {
    "limit": (exceed_rlimit, "can't allocate memory|MemoryError: out of memory"),
    "numpy": (exceed_numpy_limit, "Unable to allocate 1.00 EiB"),
    "plain": (plain_memory_error, "MemoryError: out of memory"),
}


class OutOfMemory(Regression):
    """The first server that reaches update ``at`` runs out of memory."""

    def __init__(self, mark: Path, how: str, at: int = 6) -> None:
        super().__init__()
        self.mark, self.how, self.at = mark, how, at

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return OutOfMemorySGD(params, self)


class OutOfMemorySGD(torch.optim.SGD):
    def __init__(self, params: Iterable[nn.Parameter], task: OutOfMemory) -> None:
        super().__init__(params, lr=0.05, momentum=0.9)
        self.task, self.steps = task, 0

    def step(self, closure: Any = None) -> Any:
        self.steps += 1
        if self.steps >= self.task.at and claim_marker(self.task.mark):
            SHORTAGES[self.task.how][0]()
        return super().step(closure)


@pytest.mark.multiprocess
def test_server_out_of_memory_fails_the_run_and_is_named(tmp_path: Path, expected: dict[str, Tensor]) -> None:
    with pytest.raises(MemberFailed) as caught:
        train(tmp_path, OutOfMemory(tmp_path / "mark", "limit"), 2, ParameterServer(servers=2), **LOCAL)
    assert re.match(r"Server [23] failed after step \d+: ", caught.value.message)
    assert re.search(SHORTAGES["limit"][1], caught.value.message)
    assert f"weft resume {tmp_path / 'run'}" in caught.value.message
    assert saved_steps(tmp_path / "run") == [4]
    weft.resume(tmp_path / "run", task=OutOfMemory(tmp_path / "mark", "limit"))
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


@pytest.mark.multiprocess
def test_replicated_server_out_of_memory_fails_over(tmp_path: Path, expected: dict[str, Tensor]) -> None:
    """An event reports the server and the cause."""
    pattern = ParameterServer(servers=2, replicas=2)
    found = train(tmp_path, OutOfMemory(tmp_path / "mark", "numpy"), 2, pattern, **LOCAL)
    assert distance(found, expected) <= EQUAL
    (left,) = events_of(tmp_path / "run", "left")
    assert re.search(SHORTAGES["numpy"][1], left.values["cause"])
    assert events_of(tmp_path / "run", "view")[0].values["gone"] == [left.values["member"]]


@pytest.mark.multiprocess
def test_all_servers_out_of_memory_fail_the_run_and_one_is_named(tmp_path: Path, expected: dict[str, Tensor]) -> None:
    """An allocation that fails on the leader also fails on its successor."""

    class AlwaysOutOfMemory(OutOfMemory):
        def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
            self.mark = self.mark.with_name(f"mark-{os.getpid()}")
            return super().optimizer(params)

    with pytest.raises(MemberFailed, match="Server [23] failed.*MemoryError: out of memory"):
        train(
            tmp_path, AlwaysOutOfMemory(tmp_path / "mark", "plain"), 2, ParameterServer(servers=2, replicas=2), **LOCAL
        )
    assert saved_steps(tmp_path / "run") == [4]
    weft.resume(tmp_path / "run", task=Regression())
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


# -- the disk


class FillAfter:
    """Fills the disk after the checkpoint of ``step``, so that the next one does not fit."""

    def __init__(self, disk: Path, step: int) -> None:
        self.disk, self.step = disk, step

    def on_plan(self, plan: Any) -> None: ...
    def on_output(self, pid_of: int, text: str) -> None: ...
    def on_idle(self) -> None: ...
    def on_event(self, event: Event) -> None:
        if event.kind == "saved" and event.step == self.step:
            free = os.statvfs(self.disk).f_bavail * os.statvfs(self.disk).f_frsize
            (self.disk / "ballast").write_bytes(bytes(max(0, free - 16_000)))


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A 1 MB file system."""
    with small(tmp_path / "disk", "1m") as place:
        yield place


class WaitsForFullDisk(LargeTensors):
    """After the first checkpoint, waits until the observer has filled the disk."""

    def __init__(self, ballast: Path) -> None:
        super().__init__()
        self.ballast = ballast

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        until = time.monotonic() + WAIT_S
        saved = any(self.ballast.with_name("run").glob("checkpoints/step-*4"))
        while saved and not self.ballast.exists() and time.monotonic() < until:
            time.sleep(0.01)
        return super().loss(model, batch)

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 1500), nn.Tanh(), nn.Linear(1500, 1))


@pytest.mark.multiprocess
def test_full_disk_fails_the_final_save_but_keeps_earlier_checkpoints(disk: Path, monkeypatch) -> None:
    monkeypatch.setattr("weft.driver.supervision.background_saver.DISK_WAITS", 0)
    task = WaitsForFullDisk(disk / "ballast")
    expected = train_reference(task, steps=STEPS, batch=24, run_seed=3)
    pattern = ParameterServer(servers=2, replicas=2)
    with pytest.raises(weft.errors.CheckpointError) as caught:
        train(disk, task, 2, pattern, observer=FillAfter(disk, 4), **LOCAL)
    for words in (f"Cannot write {disk}/run/checkpoints", "No space left", "Free disk space"):
        assert words in caught.value.message
    assert saved_steps(disk / "run") == [4]
    (disk / "ballast").write_bytes(b"")
    weft.resume(disk / "run", task=task, keep=1)
    assert not list((disk / "run" / "checkpoints").glob(".*")), "partial saves must be removed"
    assert distance(final_parameters(disk / "run"), expected) <= EQUAL


# -- failures at critical moments


class KillsInEvaluation(Regression):
    """The first worker that starts evaluating kills itself, or ``server``. Servers do not evaluate."""

    def __init__(self, mark: Path, server: int | None = None) -> None:
        super().__init__()
        self.mark, self.server = mark, server

    def evaluate(self, model: nn.Module, batch: Any) -> Any:
        if self.mark.exists() and claim_marker(self.mark.with_name("struck")):
            os.kill(os.getpid() if self.server is None else pid_of(self.mark.parent, self.server), signal.SIGKILL)
        return super().evaluate(model, batch)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if torch.is_grad_enabled() and (self.mark.parent / "run" / "events.jsonl").exists():
            claim_marker(self.mark)  # the preflight evaluates, too
        return super().loss(model, batch)


def pid_of(folder: Path, number: int) -> int:
    """Wait until a worker or server has started, and return its PID."""
    until = time.monotonic() + WAIT_S
    while time.monotonic() < until:
        for event in events_of(folder / "run", "started"):
            if event.member == number:
                return int(event.values["pid"])
        time.sleep(0.01)
    raise TimeoutError(f"member {number} never started")


@pytest.mark.multiprocess
@pytest.mark.parametrize(("replicas", "server"), [(1, None), (2, 2)], ids=["worker", "leader"])
def test_kill_during_an_evaluation(
    tmp_path: Path, expected: dict[str, Tensor], replicas: int, server: int | None
) -> None:
    """Another process takes over, and the metrics equal those of an undisturbed run."""
    pattern = ParameterServer(servers=2, replicas=replicas)
    settings: dict[str, Any] = {"workers": 3, "steps": STEPS, "seed": 3, "dtype": "float64", "eval_every": 4} | LOCAL
    undisturbed = weft.run(Regression(), pattern, run_dir=tmp_path / "calm", **settings)
    found = weft.run(KillsInEvaluation(tmp_path / "mark", server), pattern, run_dir=tmp_path / "run", **settings)
    assert (tmp_path / "struck").exists()
    assert found.loss == pytest.approx(undisturbed.loss, rel=1e-9)
    metrics = [[(e.step, e.values["loss"]) for e in events_of(tmp_path / name, "eval")] for name in ("calm", "run")]
    assert [step for step, _ in metrics[1]] == [4, 8, 12]
    assert metrics[1] == [(step, pytest.approx(loss, rel=1e-9)) for step, loss in metrics[0]]
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


class FaultAtSave(Regression):
    """Kills a process or stops the run when a server first collects its state for a checkpoint."""

    def __init__(self, folder: Path, what: str, number: int = -1) -> None:
        super().__init__()
        self.folder, self.what, self.number = folder, what, number

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        return FaultInjectingSchedule(optimizer, total_steps, self)

    def inject_fault(self) -> None:
        if (self.folder / "run" / "events.jsonl").exists() and claim_marker(self.folder / "struck"):
            if self.what == "stop":
                os.kill(int((self.folder / "launcher").read_text()), signal.SIGINT)
                time.sleep(1.0)  # until the stop request reaches this process
            else:
                os.kill(pid_of(self.folder, self.number), signal.SIGKILL)
                time.sleep(0.3)


class FaultInjectingSchedule(torch.optim.lr_scheduler.CosineAnnealingLR):
    def __init__(self, optimizer: torch.optim.Optimizer, total_steps: int, task: FaultAtSave) -> None:
        super().__init__(optimizer, total_steps)
        self.task = task

    def state_dict(self) -> dict[str, Any]:
        self.task.inject_fault()
        return {name: value for name, value in super().state_dict().items() if name != "task"}


@pytest.mark.multiprocess
@pytest.mark.parametrize(("replicas", "who"), [(1, 0), (2, 2)], ids=["worker", "leader"])
def test_kill_during_a_save(tmp_path: Path, expected: dict[str, Tensor], replicas: int, who: int) -> None:
    task, pattern = FaultAtSave(tmp_path, "kill", who), ParameterServer(servers=2, replicas=replicas)
    assert distance(train(tmp_path, task, 2, pattern, **LOCAL), expected) <= EQUAL
    assert (tmp_path / "struck").exists()
    assert {e.step for e in events_of(tmp_path / "run", "saved")} >= {4, 8, 12}  # replacing a worker saves too
    assert saved_steps(tmp_path / "run")[-1] == STEPS


@pytest.mark.multiprocess
def test_stop_during_a_save(tmp_path: Path, expected: dict[str, Tensor]) -> None:
    (tmp_path / "launcher").write_text(str(os.getpid()))
    task, pattern = FaultAtSave(tmp_path, "stop"), ParameterServer(servers=2, replicas=1)
    with pytest.raises(weft.Interrupted, match="weft resume"):
        train(tmp_path, task, 2, pattern, **LOCAL)
    (stopped,) = events_of(tmp_path / "run", "stopped")
    assert stopped.step in (4, 5)
    assert saved_steps(tmp_path / "run")[-1] == stopped.step
    weft.resume(tmp_path / "run", task=task)
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


@pytest.mark.multiprocess
def test_stop_during_the_final_save_lets_the_run_finish(tmp_path: Path) -> None:
    (tmp_path / "launcher").write_text(str(os.getpid()))
    task, pattern = FaultAtSave(tmp_path, "stop"), ParameterServer(servers=2, replicas=2)
    train(tmp_path, task, 2, pattern, **LOCAL | {"save_every": 0})
    assert (tmp_path / "struck").exists()
    assert (tmp_path / "run" / "result.json").exists()


@pytest.mark.multiprocess
def test_frozen_unreplicated_server_is_named_and_the_run_resumes(tmp_path: Path, expected: dict[str, Tensor]) -> None:
    settings = LOCAL | {"deadline_s": 2.0, "faults": [freeze(rank=3, step=6)]}
    with pytest.raises(MemberFailed, match="Server 3 failed.*(no heartbeat|stopped)"):
        train(tmp_path, Regression(), 2, ParameterServer(servers=2), **settings)
    weft.resume(tmp_path / "run", task=Regression())
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


class FreezesIdleWorker(Regression):
    """In its second step, worker 0 waits until worker 1 is idle, and then freezes it."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if torch.is_grad_enabled() and (self.folder / "run" / "events.jsonl").exists():
            zero, one = pid_of(self.folder, 0), pid_of(self.folder, 1)
            if os.getpid() == zero and (self.folder / "second").exists() and claim_marker(self.folder / "struck"):
                time.sleep(0.5)
                os.kill(one, signal.SIGSTOP)
            elif os.getpid() == zero:
                (self.folder / "second").touch()
        return super().loss(model, batch)


@pytest.mark.multiprocess
def test_training_continues_without_a_worker_frozen_while_idle(tmp_path: Path) -> None:
    class Steady(FreezesIdleWorker, Constant):
        pass

    expected = train_reference(Constant(), steps=STEPS, batch=24, run_seed=3)
    settings = LOCAL | {"deadline_s": 2.0}
    assert distance(train(tmp_path, Steady(tmp_path), 2, ParameterServer(), **settings), expected) <= EQUAL
    assert (tmp_path / "struck").exists()


@pytest.mark.smoke
@pytest.mark.parametrize("replicas", rest_full([1, 2]))
def test_resume_after_the_last_step_only_evaluates(tmp_path: Path, replicas: int) -> None:
    """Simulates a kill between the last checkpoint and writing the result."""
    pattern = ParameterServer(servers=2, replicas=replicas)
    settings: dict[str, Any] = {
        "workers": 2,
        "steps": STEPS,
        "seed": 3,
        "dtype": "float64",
        **LOCAL,
        "cluster": "inprocess",
    }
    ended = weft.run(Regression(), pattern, run_dir=tmp_path / "run", **settings)
    final = final_parameters(tmp_path / "run")
    (tmp_path / "run" / "result.json").unlink()
    again = weft.resume(tmp_path / "run", task=Regression())
    assert (again.steps, again.loss) == (ended.steps, ended.loss)
    found = final_parameters(tmp_path / "run")
    assert all(torch.equal(found[name], final[name]) for name in final)


@pytest.mark.multiprocess
def test_running_buffers_survive_resuming_as_allreduce_and_back(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"dtype": "float64", "steps": STEPS, "seed": 3, "workers": 3, **LOCAL}
    weft.run(Normed(), AllReduce(), run_dir=tmp_path / "all", **settings)
    pattern = ParameterServer(servers=2, replicas=2)
    faults = [kill(rank=server, step=6) for server in (3, 4)]
    with pytest.raises(MemberFailed):
        weft.run(Normed(), pattern, run_dir=tmp_path / "run", faults=faults, restarts=0, **settings)
    with pytest.raises(MemberFailed):
        weft.resume(tmp_path / "run", task=Normed(), pattern=AllReduce(), faults=[kill(rank=1, step=10)])
    weft.resume(tmp_path / "run", task=Normed(), pattern=pattern)
    assert [e.values["pattern"] for e in events_of(tmp_path / "run", "resumed")] == ["ps", "allreduce"]
    assert distance(final_parameters(tmp_path / "run"), final_parameters(tmp_path / "all")) <= EQUAL


# -- partial pushes


class PartialPush(Constant):
    """The first worker to reach its third local batch dies before or during its push to the second server."""

    def __init__(self, mark: Path, within: bool, width: int = 16) -> None:
        super().__init__()
        self.mark, self.within, self.width, self.calls = mark, within, width, 0

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, self.width), nn.Tanh(), nn.Linear(self.width, 1))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        self.calls += model.training  # the preflight also calls the loss in eval mode
        if self.calls == 3 and claim_marker(self.mark):
            send = worker.ServerConnection.send

            def dying(connection: worker.ServerConnection, server: int, message: Any, payload: Any = ()) -> Any:
                if isinstance(message, messages.Push) and message.shard == 1:
                    if self.within:  # send only what fits in the socket buffer
                        send(connection, server, message, payload)
                        assert connection.endpoint._num_queued(server), "the push was sent in full"  # type: ignore[attr-defined]
                    time.sleep(0.2)  # let the push to the first server arrive
                    os.kill(os.getpid(), signal.SIGKILL)
                return send(connection, server, message, payload)

            worker.ServerConnection.send = dying  # type: ignore[method-assign]
        return super().loss(model, batch)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("link", "options"),
    [pytest.param("tcp", {}, marks=pytest.mark.smoke), ("shm", {"replicas": 2, "staleness": 2, "correction": "none"})],
)
def test_kill_between_pushes_leaves_no_partial_update(tmp_path: Path, link: str, options: dict[str, Any]) -> None:
    """Gradients depend only on the examples, so a lost or repeated push to either server changes the result."""
    task = PartialPush(tmp_path / "mark", within=False)
    expected = train_reference(Constant(), steps=STEPS, batch=24, run_seed=3)
    found = train(tmp_path, task, 3, ParameterServer(servers=2, **options), link=link, **LOCAL)
    assert (tmp_path / "mark").exists()
    assert distance(found, expected) <= EQUAL


@pytest.mark.multiprocess
def test_kill_during_a_push_leaves_no_partial_update(tmp_path: Path) -> None:
    """Each push has 16 MB, of which only a part arrives."""
    task = PartialPush(tmp_path / "mark", within=True, width=500_000)
    (spared := tmp_path / "spared").touch()  # an existing marker disables the kill in this process
    expected = train_reference(PartialPush(spared, within=True, width=500_000), steps=4, batch=24, run_seed=3)
    pattern, settings = (
        ParameterServer(servers=2, staleness=0, correction="none"),
        LOCAL | {"steps": 4, "save_every": 0},
    )
    found = train(tmp_path, task, 2, pattern, link="tcp", **settings)
    assert (tmp_path / "mark").exists()
    assert distance(found, expected) <= EQUAL
