"""Gossip between launchers on virtual hosts, which are lost, cut off, and replaced."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import psutil
import pytest
from safetensors.torch import load_file
from tests.support.patterns.gossip_hosts import Swarm
from tests.support.patterns.gossip_kills import WAIT_S, wait_until
from tests.support.reference import max_abs_difference

import weft
from weft.comm.tls import make_key
from weft.config import COMMON_PART
from weft.finished_run.difference import final_parameters
from weft.resilience import checkpoint
from weft.testing.hosts import hosts

pytestmark = [pytest.mark.multiprocess, pytest.mark.hosts, pytest.mark.warm]

STEPS = 600


class Machines(Swarm):
    """The run's launcher is called "run". Each other launcher keeps a run folder with its own name."""

    def begin(self, first, *others, options=""):
        self.pace(0.4)
        common = f"--workers 2 --max-workers 6 --steps {STEPS} --deadline 3 --run-dir run --key swarm.key"
        self.start(
            "run", first, f"weft run paced.py:Paced --pattern gossip {common} --join-at {first.address} {options}"
        )
        for name, host in zip("abc", others):
            self.join(name, host, "run", f"--run-dir {name}")
            self.member(name)
        if others:
            self.await_group(range(2 + len(others)))
        self.train()

    def train(self, run="run", steps=5):
        def step():
            return max((event.step for event in self.events("ticks", run=run)), default=0)

        goal = step() + steps
        self.pace(0.03)
        wait_until(lambda: step() >= goal, f"{run} reaches step {goal}", 0.1)
        self.pace(0.4)

    def kill(self, name):
        launcher = self.launchers.pop(name)
        launcher.kill()  # its workers die with it
        launcher.wait(WAIT_S)

    def finish(self):
        self.pace(0.0)
        for name, launcher in self.launchers.items():
            assert launcher.wait(WAIT_S) == 0, (self.folder / f"{name}.log").read_text()

    def result(self, run):
        return json.loads((self.folder / run / "result.json").read_text())

    def difference(self, *runs):
        first, *others = (final_parameters(self.folder / run) for run in runs)
        return max(max_abs_difference(first, other) for other in others)

    def assert_one_model(self, *runs):
        assert self.difference(*runs) == 0
        for result in map(self.result, runs):
            assert result["steps"] == STEPS
            assert result["accuracy"] > 0.94
            assert "one_model" in result["verified"]["checked"]

    def command(self, *words):
        subprocess.run([sys.executable, "-m", "weft", *words], cwd=self.folder, check=True, timeout=WAIT_S)


def block(sender, receiver):
    """Send the packets for ``receiver`` to a hardware address that no host has, so that they vanish."""
    sender.run(["ip", "neigh", "replace", receiver.address, "lladdr", "02:00:00:00:00:01", "dev", "eth0"])


def heal(sender, receiver):
    sender.run(["ip", "neigh", "del", receiver.address, "dev", "eth0"])


def test_a_run_outlives_all_of_its_original_hosts(tmp_path):
    swarm = Machines(tmp_path / "swarm", base="Digits")
    with hosts(6) as (first, second, third, fourth, fifth, sixth):
        swarm.begin(first, second, third, fourth)
        swarm.train(steps=40)
        first.run(["ip", "link", "set", "eth0", "down"])  # as in a power failure, no connection is closed
        swarm.kill("run")
        swarm.await_group([2, 3, 4], "a")

        # The first address is dead. The second new host joins through the first, and has no --run-dir.
        swarm.join("new", fifth, "run", swarm.printed("a", r"weft join (\S+)") + " --run-dir new")
        swarm.await_group([2, 3, 4, swarm.member("new")], "new")
        swarm.kill("a")
        swarm.join("last", sixth, "new")
        default = swarm.printed("last", r"saves the run in (.*)\n")
        swarm.kill("b")
        swarm.train("new", steps=40)
        swarm.kill("c")
        swarm.await_group([swarm.member("new"), swarm.member("last")], "new")
        swarm.finish()

    undisturbed = weft.run("digits", "gossip", workers=5, steps=STEPS, run_dir=tmp_path / "undisturbed")
    print(f"accuracy {swarm.result('new')['accuracy']:.4f}, undisturbed {undisturbed.metrics['accuracy']:.4f}")
    assert swarm.result("new")["accuracy"] >= undisturbed.metrics["accuracy"] - 0.01
    swarm.command("export", "new", "--output", "new.safetensors")
    swarm.command("export", default, "--output", "last.safetensors")
    assert max_abs_difference(*(load_file(swarm.folder / f"{name}.safetensors") for name in ("new", "last"))) == 0


@pytest.mark.parametrize("fault", ["blocked", "one-way", "healed"])
def test_a_broken_link_ends_with_one_model(tmp_path, fault):
    swarm = Machines(tmp_path / "swarm")
    with hosts(3) as (first, second, third):
        swarm.begin(first, second, third, options="--keep-best loss --eval-every 300")
        if fault == "blocked":
            block(second, third)
            block(third, second)
        else:
            block(third, first)
        swarm.printed("b", "so it pauses until it can")
        swarm.await_group([0, 1, 2])
        swarm.train(steps=40)
        if fault == "healed":
            heal(third, first)
            swarm.await_group([0, 1, 2, 3])
        swarm.finish()
    swarm.assert_one_model("run", "a", "b")
    assert swarm.result("b")["best_step"]
    saved, _ = checkpoint.newest_good(swarm.folder / "b" / "checkpoints")
    assert saved.parts[COMMON_PART]["task_state"]["state"]["updates"] > STEPS - 20  # a broken step skips the hook


def test_a_partition_whose_connections_were_reset_heals(tmp_path):
    swarm = Machines(tmp_path / "swarm")
    with hosts(2) as (first, second):
        swarm.begin(first, second, second)
        block(first, second)
        block(second, first)
        second.run(["sh", "-c", "echo 2 > /proc/sys/net/ipv4/tcp_retries2"])  # TCP gives up in seconds, not minutes
        connections = ["ss", "-Htn", "state", "established", "dst", first.address]
        wait_until(lambda: not second.run(connections).stdout, "the connections have timed out", 0.5)
        swarm.await_group([0, 1])
        swarm.await_group([2, 3], "a")
        swarm.train("a")
        second.run(["sh", "-c", "echo 15 > /proc/sys/net/ipv4/tcp_retries2"])
        heal(first, second)
        heal(second, first)
        swarm.await_group([0, 1, 2, 3])
        wait_until(lambda: len(swarm.events("left")) == 2, "the first launcher has noticed the resets", 0.2)
        swarm.finish()
    swarm.assert_one_model("run", "a", "b")
    assert all("train_loss" in weft.history(swarm.folder / run)[-1] for run in ("run", "a", "b"))


def test_sides_that_finish_apart_say_so(tmp_path):
    swarm = Machines(tmp_path / "swarm")
    with hosts(2) as (first, second):
        swarm.begin(first, second)
        block(first, second)
        swarm.finish()
    assert swarm.difference("run", "a") > 0
    for run, missing in (("run", "2"), ("a", "0-1")):
        assert f"finished apart from peer(s) {missing}," in swarm.result(run)["verified"]["not_checked"]["one_model"]
        assert (swarm.folder / f"{run}.log").read_text().count("warning: This machine finished apart") == 1


@pytest.mark.parametrize("min_workers", [1, 2])
def test_a_peer_that_wakes_up_after_the_end_says_so(tmp_path, min_workers):
    swarm = Machines(tmp_path / "swarm")
    with hosts(2) as (first, second):
        swarm.begin(first, second, options=f"--min-workers {min_workers}")
        peer = psutil.Process(swarm.events("started", run="a")[0].values["pid"])
        peer.suspend()
        swarm.pace(0.0)
        assert swarm.launchers["run"].wait(WAIT_S) == 0
        peer.resume()
        assert bool(swarm.launchers["a"].wait(WAIT_S)) == (min_workers == 2)
    swarm.printed("a", "finished apart" if min_workers == 1 else r"while\s+this\s+peer\s+was\s+cut")


def test_sigterm_makes_only_the_first_machine_save_and_leave(tmp_path):
    swarm = Machines(tmp_path / "swarm")
    with hosts(2) as (first, second):
        swarm.begin(first, options="--save-every 0")
        swarm.join("a", second, "run")
        swarm.await_group([0, 1, 2])
        swarm.launchers["run"].terminate()
        assert swarm.launchers.pop("run").wait(WAIT_S)
        default = swarm.printed("a", r"saves the run in (.*)\n")
        swarm.finish()
    assert len(swarm.events("saved")) == 1
    assert swarm.events("saved", run=default)[0].step < STEPS
    assert "one_model" in swarm.result(default)["verified"]["checked"]


def test_the_first_machine_returns_to_its_folder(tmp_path):
    swarm = Machines(tmp_path / "swarm")
    make_key(swarm.folder / "wrong.key")
    with hosts(2) as (first, second):
        swarm.begin(first, second, options="--save-every 10 --eval-every 20 --keep-best loss")
        wait_until(lambda: swarm.train() or swarm.events("best"), "there is a checkpoint")
        swarm.kill("run")
        swarm.train("a", steps=60)
        reached = swarm.events("eval", run="a")[-1]

        swarm.join("stranger", first, "a", "--key wrong.key --run-dir stranger")
        swarm.printed("stranger", r"different\s+key")
        assert swarm.launchers.pop("stranger").wait(WAIT_S)
        assert not (swarm.folder / "stranger").exists()

        swarm.join("back", first, "a", "--run-dir run")
        swarm.await_group([2, swarm.member("back")])
        swarm.finish()
    swarm.assert_one_model("run", "a")
    history = weft.history(swarm.folder / "run")
    assert history[0]["step"] == 1
    assert reached.step not in [row["step"] for row in history]  # it continued from the survivor's step
    for run in ("run", "a"):
        assert list((swarm.folder / run / "checkpoints").glob(f"step-{swarm.result(run)['best_step']:08d}*"))
    assert weft.resume(swarm.folder / "run", steps=STEPS + 5, join_at="127.0.0.1").resumed_at == STEPS


def test_ctrl_c_leaves_on_a_peer_and_stops_all_on_the_first_machine(tmp_path):
    """The last peer cannot reach the first machine, and stops nevertheless."""
    swarm = Machines(tmp_path / "swarm")
    with hosts(3) as (first, second, third):
        swarm.begin(first, second, second, third, options="--save-every 0")
        swarm.launchers["a"].send_signal(signal.SIGINT)
        swarm.await_group([0, 1, 3, 4])
        block(first, third)
        swarm.printed("c", "so it pauses until it can")
        swarm.train()
        swarm.launchers["run"].send_signal(signal.SIGINT)
        assert [each.wait(WAIT_S) for each in swarm.launchers.values()] == [130, 0, 0, 0]
    saved = {run: swarm.events("saved", run=run)[-1].step for run in ("run", "a", "b", "c")}
    assert saved["a"] < saved["run"] == saved["b"] == saved["c"] < STEPS
    assert swarm.difference("run", "b", "c") == 0


def test_a_survivor_saves_while_it_waits_for_more_peers(tmp_path):
    swarm = Machines(tmp_path / "swarm")
    with hosts(2) as (first, second):
        swarm.begin(first, second, options="--min-workers 2 --save-every 0")
        swarm.kill("run")
        swarm.printed("a", "1 of 2 are present")
        assert swarm.events("saved", run="a")
        swarm.join("new", first, "a", "--run-dir new")
        swarm.finish()
    swarm.assert_one_model("a", "new")


def test_a_launcher_without_peers_leaves_the_run_to_the_others(tmp_path):
    swarm = Machines(tmp_path / "swarm")
    with hosts(2) as (first, second):
        swarm.begin(first, second, options="--restarts 0")
        for event in swarm.events("started"):
            if event.member < 2:
                psutil.Process(event.values["pid"]).kill()
        assert swarm.launchers.pop("run").wait(WAIT_S)
        swarm.printed("run", r"other\s+machines\s+continue")
        swarm.finish()
    assert swarm.result("a")["steps"] == STEPS
