"""Runs with ``--hosts`` that lose a host, the network or the launcher."""

import shlex
import signal
import time

import pytest
from tests.support.ssh_runs import (
    Run,
    assert_clean,
    assert_equals_one_host,
    assert_idle,
    events_in,
    output_of,
    step_in,
)
from tests.support.tiers import rest_full, rest_soak

pytestmark = [pytest.mark.multiprocess, pytest.mark.hosts]

STEPS = "--steps 200"  # at least 40 s while the brake is on
PATTERNS = ["allreduce", "pipeline -o microbatches=3", "ps -o servers=3 -o replicas=2"]


def training(host, pattern="allreduce", names="a,b,c"):
    run = Run(host, f"--hosts {names} {STEPS} -p {pattern}", brake=True)
    run.train()
    return run


def assert_undisturbed(folder):
    """Each of these patterns has the result of a single process, whatever its number of workers."""
    assert_equals_one_host(folder, f"-w 1 {STEPS}")


@pytest.mark.ci
@pytest.mark.parametrize("pattern", rest_full(PATTERNS))
def test_a_run_survives_the_loss_of_a_host_and_its_disk(hosts, pattern):
    a, b, c = hosts
    run = training(a, pattern)
    b.destroy()
    run.wait_until(lambda: [copy["host"] for copy in run.events("copied")] == ["b", "c"])
    output = run.finish()
    assert "host b" in output.lower()
    assert_undisturbed(run.folder)
    assert_clean(a, c)


@pytest.mark.parametrize("pattern", PATTERNS[::2])
def test_a_rebooted_host_is_taken_back(hosts, pattern):
    a, _, c = hosts
    run = training(a, pattern)
    c.destroy()
    run.wait_until(lambda: run.events("resized"))
    c.boot()
    c.connect(True)
    run.wait_until(lambda: len(run.events("resized")) > 1)
    run.finish()
    assert [each["workers"] for each in run.events("resized")] == [2, 3]
    assert_undisturbed(run.folder)
    assert_clean(*hosts)


def test_a_host_that_returns_without_its_data_is_left_out(hosts):
    a, _, c = hosts
    for host in hosts:
        host.path("data").touch()
    run = training(a, "allreduce -t needs=data")
    c.destroy()
    run.wait_until(lambda: run.events("resized"))
    c.boot()
    c.connect(True)
    run.wait_until(lambda: len(run.events("resized")) > 2)
    assert "data" in run.events("failed")[-1]["cause"]
    run.finish()
    assert [each["workers"] for each in run.events("resized")] == [2, 3, 2]
    assert_undisturbed(run.folder)


@pytest.mark.parametrize(("pattern", "more"), rest_soak(zip(PATTERNS, ["", "--hosts b,c", ""])))
def test_the_copy_resumes_after_the_loss_of_the_first_host(hosts, pattern, more):
    a, b, c = hosts
    run = training(a, pattern)
    (copied,) = run.events("copied")
    _, *arguments = shlex.split(copied["command"])
    copy = b.path(arguments[-1])
    run.wait_until(lambda: step_in(copy) >= 12)
    seen = step_in(copy)  # events arrive ahead of their snapshot, which is complete once later events follow
    run.wait_until(lambda: step_in(copy) > seen)
    a.destroy()
    run.finish(-signal.SIGKILL)
    assert_idle(b, c)
    output_of(b.weft(*arguments, *more.split()))
    assert [event.values["step"] for event in events_in(copy) if event.kind == "resumed"][-1] > 0
    assert_undisturbed(copy)
    assert_clean(c)


@pytest.mark.parametrize("isolated", [0, 1], ids=["the first host", "the host with the copy"])
def test_a_partition_gives_one_final_model(hosts, isolated):
    run = training(hosts[0])
    hosts[isolated].connect(False)
    time.sleep(10)
    run.wait_until(lambda: run.events("resized"))
    hosts[isolated].connect(True)
    run.wait_until(lambda: run.events("resized")[-1]["workers"] == 3)
    run.finish()
    assert_idle(*hosts)
    assert [path.parent for host in hosts for path in host.path().rglob("result.json")] == [run.folder]
    assert_undisturbed(run.folder)
    assert_clean(*hosts)


@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGKILL, -signal.SIGKILL)])
def test_ending_the_launcher_ends_everything_and_the_run_resumes(hosts, number, status):
    a = hosts[0]
    run = training(a, names="a,b")
    run.process.send_signal(number)
    output_of(run.process, status)
    assert_idle(*hosts)
    run.brake.unlink()
    assert "Host b runs worker" in output_of(a.weft("resume", "run"))
    assert_undisturbed(run.folder)
    assert_clean(*hosts)
