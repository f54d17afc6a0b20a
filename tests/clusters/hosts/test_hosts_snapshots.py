"""Snapshots stay on their hosts, and survive the loss of one."""

import contextlib
import os
import shutil
import signal
import time
from pathlib import Path

import pytest
import torch
from tests.support.machines.ssh_runs import Run, assert_clean, step_in
from tests.support.models import wide_task
from tests.support.models.wide_task import Wide, train_plainly

from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.multiprocess, pytest.mark.hosts]


def network_bytes(host):
    with host.popen(["cat", "/proc/net/dev"]) as process:
        fields = process.communicate(timeout=60)[0].partition("eth0:")[2].split()
    return int(fields[0]) + int(fields[8])


def is_quiet(host):
    before = network_bytes(host)
    time.sleep(2)
    return network_bytes(host) - before < 50_000


def early_memory(logs):
    """Return the most private memory that any of the workers had at the start of its second to fifth step."""
    return max(int(line) for log in logs for line in log.read_text().split()[1:5])


def snapshot_sizes(*processes):
    sizes = set()
    for process in processes:
        with contextlib.suppress(FileNotFoundError):
            for fd in Path(f"/proc/{process.pid}/fd").iterdir():
                with contextlib.suppress(FileNotFoundError):
                    if "weft-snapshot" in os.readlink(fd):
                        sizes.add(fd.stat().st_size)
    return sizes


@pytest.mark.timeout(900)
@pytest.mark.parametrize("width", [512, pytest.param(1940, marks=pytest.mark.soak)], ids=["2M", "30M"])
@pytest.mark.parametrize("pattern", ["sharded", "allreduce"])
def test_a_restart_moves_no_tensor_and_the_second_host_may_be_lost(hosts, pattern, width):
    a, b, _ = hosts
    gates = a.base / "gates"
    gates.mkdir()
    shutil.copy(wide_task.__file__, a.path("wide.py"))
    run = Run(a, f"--hosts a,b -p {pattern} --steps 100000 -t width={width} -t gates={gates}", task="wide.py")
    run.train()
    run.wait_until(lambda: run.events("saved"))

    # Kill a worker, and count the bytes from the construction of the new workers' tasks to their first loss().
    # A split model loads its shards after optimizer(), for which the workers exchange the initial weights.
    start = "optimizer" if pattern == "sharded" else "init"
    old = [event["pid"] for event in run.events("started")]
    known = set(gates.glob("loss-*"))
    started = set(gates.glob(f"{start}-*"))
    (gates / start).touch()
    (gates / "loss").touch()
    os.kill(old[1], signal.SIGKILL)
    run.wait_until(lambda: len(set(gates.glob(f"{start}-*")) - started) >= 2 and is_quiet(b))
    before = network_bytes(b)
    (gates / start).unlink()
    run.wait_until(lambda: len(set(gates.glob("loss-*")) - known) == 2)
    moved = network_bytes(b) - before
    assert 0 < moved < 200_000  # the manifest and the random state; the smallest shard of a weight has 524 kB
    assert not snapshot_sizes(run.process)
    (gates / "loss").unlink()

    run.train()
    first = early_memory(gates / f"loss-{pid}" for pid in old)
    second = early_memory(set(gates.glob("loss-*")) - known)
    assert second < 1.1 * first

    b.destroy()
    run.wait_until(lambda: run.events("resized"))
    run.train(1)
    run.process.send_signal(signal.SIGINT)
    run.finish(130)
    restarts = [event["from_step"] for event in run.events("restarted")]
    print(f"{moved} bytes moved, memory {first} and {second}, restarts from {restarts}")
    assert min(restarts) > 0
    torch.testing.assert_close(final_parameters(run.folder), train_plainly(Wide(width), step_in(run.folder)))
    assert_clean(a)


@pytest.mark.timeout(600)
def test_a_restart_reads_the_shards_of_a_lost_host_from_their_mirror(hosts):
    a, b, _ = hosts
    shutil.copy(wide_task.__file__, a.path("wide.py"))
    run = Run(a, f"--hosts a,b -p sharded --steps 100000 -t width=129 -t gates={a.base}", task="wide.py")
    run.train(1)

    # A file in place of the folder leaves no checkpoint to restart from.
    blocked = run.folder / "checkpoints"
    shutil.rmtree(blocked, ignore_errors=True)
    blocked.touch()
    # The width is odd, so the file with b's shards has a size of its own.
    run.wait_until(lambda: max(snapshot_sizes(*b.processes()), default=0) in snapshot_sizes(*a.processes()) - {0})
    run.train(20)
    (a.base / "init").touch()  # holds the new plan, which needs the folder
    b.destroy()
    run.wait_until(lambda: run.events("restarted"))
    blocked.unlink()
    (a.base / "init").unlink()

    run.train(1)
    assert run.events("restarted")[-1]["from_step"] > 0
    run.process.send_signal(signal.SIGINT)
    run.finish(130)
    torch.testing.assert_close(final_parameters(run.folder), train_plainly(Wide(129), step_in(run.folder)))
