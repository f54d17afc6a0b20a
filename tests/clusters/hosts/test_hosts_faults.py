"""Runs with ``--hosts`` that lose a host, the network or the launcher."""

import json
import shlex
import shutil
import signal
from pathlib import Path

import pytest
from tests.support.machines.ssh_runs import (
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


@pytest.mark.full
def test_a_run_fits_the_memory_of_another_host_again_after_a_resize(hosts):
    a, b, c = hosts
    run = training(a)
    b.path("full").touch()
    run.wait_until(lambda: run.events("recovered"))
    c.destroy()
    run.wait_until(lambda: run.events("resized"))
    output = run.finish()
    assert output.count("Worker 1 on b ran out of memory") == 2
    assert "next time, start with -o accumulate=4" in output
    assert_undisturbed(run.folder)


@pytest.mark.ci
@pytest.mark.parametrize("pattern", rest_full(PATTERNS[:2]))
def test_a_run_survives_the_loss_of_a_host_and_its_disk(hosts, pattern):
    a, b, c = hosts
    run = training(a, pattern)
    b.destroy()
    run.wait_until(lambda: [copy["host"] for copy in run.events("copied")] == ["b", "c"])
    output = run.finish()
    assert "host b" in output.lower()
    assert_undisturbed(run.folder)
    assert_clean(a, c)


def test_a_rebooted_host_is_taken_back_once_it_has_its_data(hosts):
    a, _, c = hosts
    for host in hosts:
        host.path("data").touch()
    run = training(a, f"{PATTERNS[2]} -t needs=data")
    c.destroy()
    run.wait_until(lambda: run.events("resized"))
    run.train()
    failures = run.events("failed")
    c.boot()
    c.connect(True)
    run.wait_until(lambda: any("Host c is not ready" in each["text"] for each in run.events("warning")))
    run.train()
    c.path("data").touch()
    run.wait_until(lambda: len(run.events("resized")) > 1)
    assert run.events("failed") == failures
    run.finish()
    assert [each["workers"] for each in run.events("resized")] == [2, 3]
    assert_undisturbed(run.folder)
    assert_clean(*hosts)


def add_to_loss(host, statement):
    """Make the task execute ``statement`` on the hosts that have the file ``odd``. It may change ``loss``."""
    with host.path("task.py").open("a") as file:
        file.write(f"""
import os

def odd_loss(self, model, batch, original=Portable.loss):
    loss = original(self, model, batch)
    if os.path.exists("odd"):
        {statement}
    return loss

Portable.loss = odd_loss
""")


CRASH = "os.kill(os.getpid(), 7)"


@pytest.mark.parametrize(("pattern", "names", "left"), [("mesh -o data=2 -o tensor=2", "a:2,b,c", 2)])
def test_the_faulty_host_is_set_aside(hosts, pattern, names, left):
    a, b, _ = hosts
    add_to_loss(a, CRASH)
    run = training(a, pattern, names)
    b.path("odd").touch()
    run.wait_until(lambda: run.events("resized"))
    run.finish()
    assert [each["workers"] for each in run.events("resized")] == [left]
    assert "Host c runs" in (run.folder / "plan.json").read_text()
    assert "in odd_loss" in run.events("failed")[0]["traceback"]
    assert_undisturbed(run.folder)


def test_a_host_that_crashes_in_the_preflight_is_set_aside(hosts):
    a = hosts[0]
    add_to_loss(a, CRASH)
    a.path("odd").touch()
    run = Run(a, f"--hosts a,b {STEPS}")
    assert "host a failed 3 times" in run.finish()
    assert_undisturbed(run.folder)


@pytest.mark.parametrize("pattern", ["allreduce", "pipeline"])
def test_a_host_that_computes_another_loss_is_rejected(hosts, pattern):
    a, b, _ = hosts
    add_to_loss(a, "loss = 1.001 * loss")
    b.path("odd").touch()
    assert "Host b computes a loss" in Run(a, f"--hosts a,b {STEPS} -p {pattern}").finish(2)


def test_a_loss_with_unseeded_noise_is_not_compared(hosts):
    a, b, _ = hosts
    add_to_loss(a, "loss = loss + int.from_bytes(os.urandom(4))")
    a.path("odd").touch()
    b.path("odd").touch()
    assert "computes a loss" not in Run(a, "--hosts a,b --steps 2").finish()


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


def test_a_pattern_file_reaches_the_other_hosts_and_the_copy(hosts):
    """Only the first host has the file. After it is lost, the copy on another host resumes with the pinned code."""
    a, b, _ = hosts
    example = Path(__file__).parents[3] / "examples" / "elastic_averaging.py"
    a.path("mine.py").write_text(example.read_text())
    command = "compare task.py -p mine.py --hosts a,b --rounds 1 --steps 8 --no-checks"
    compared = output_of(a.weft(*command.split()))
    assert "mine.py" in compared
    assert "failed" not in compared

    run = training(a, "mine.py:ElasticAveraging", names="a,b")
    (copied,) = run.events("copied")
    _, *arguments = shlex.split(copied["command"])
    copy = b.path(arguments[-1])
    run.wait_until(lambda: step_in(copy) >= 12)
    seen = step_in(copy)
    run.wait_until(lambda: step_in(copy) > seen)
    a.destroy()
    run.finish(-signal.SIGKILL)
    assert_idle(b)
    output_of(b.weft(*arguments, "--hosts", "b,c"))
    assert [event.values["step"] for event in events_in(copy) if event.kind == "resumed"][-1] > 0
    assert_equals_one_host(copy, f"-w 2 {STEPS} -p {example}")


@pytest.mark.parametrize("isolated", [0, 1], ids=["the first host", "the host with the copy"])
def test_a_partition_gives_one_final_model(hosts, isolated):
    run = training(hosts[0])
    hosts[isolated].connect(False)
    run.wait_until(lambda: run.events("resized"))
    assert_idle(*(hosts[1:] if isolated == 0 else [hosts[1]]))  # the other side has noticed the partition too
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
    output = output_of(a.weft("resume", "run"))
    assert "Host b runs worker" in output
    assert_undisturbed(run.folder)

    # A killed launcher may have sent a snapshot that it has not saved itself. Weft keeps that copy, and says so.
    for kept in hosts[1].path().glob("state/weft/copies/*.kept-*"):
        assert number == signal.SIGKILL
        assert kept.name in output
        shutil.rmtree(kept)
        kept.parent.rmdir()
        kept.parent.parent.rmdir()
    assert_clean(*hosts)


def test_a_run_starts_without_a_late_host_and_grows_when_it_arrives(hosts):
    a, _, c = hosts
    c.connect(False)
    run = training(a, "allreduce --start-timeout 1 --link tcp --port 31000", names="a,c")
    assert any("1 of 2 workers, because host c" in each["text"] for each in run.events("warning"))
    c.connect(True)
    run.wait_until(lambda: run.events("resized"))
    run.finish()
    assert [each["workers"] for each in run.events("resized")] == [2]
    assert json.loads((run.folder / "config.json").read_text())["port"] == 31000
    assert_undisturbed(run.folder)
