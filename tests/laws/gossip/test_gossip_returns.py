"""Gossip machines that come back, join early, are behind a router, or have other code."""

from __future__ import annotations

import json
import shutil

import pytest
from tests.support.patterns.gossip_hosts import Swarm
from tests.support.patterns.gossip_kills import WAIT_S, wait_until

from weft.finished_run.difference import final_parameters
from weft.testing.hosts import hosts

pytestmark = [pytest.mark.multiprocess, pytest.mark.hosts, pytest.mark.warm]

TASK = """
import pathlib, random, time, torch, weft

class Line(weft.Task):
    def model(self):
        return torch.nn.Linear(1, 1, bias=False)

    def data(self):
        pairs = [(x, 2 * x) for x in torch.linspace(-1, 1, 96)[:, None]]
        return pairs[::2], pairs[1::2]

    def loss(self, model, batch):
        if self.progress.step and model.training:
            time.sleep(float(pathlib.Path("pace").read_text() or 0))
        x, y = batch
        return torch.nn.functional.mse_loss(model(x), y)

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.02)
"""


class Lines(Swarm):
    """Machines that fit a slope of 2."""

    def write_task(self, old="", new=""):
        (self.folder / "line.py").write_text(TASK.replace(old, new))

    def begin(self, host, name="run"):
        self.pace(0.3)
        options = f"--workers 2 --max-workers 5 --steps 600 --batch 12 --join-at {host.address}:7000 --key swarm.key"
        self.start(name, host, f"weft run line.py:Line --pattern gossip {options} --run-dir run")

    def add(self, name, host):
        self.join(name, host, "run", f"--run-dir {name}")
        self.printed(name, "saves the run")

    def stop(self, name):
        self.launchers[name].terminate()
        self.launchers.pop(name).wait(WAIT_S)

    def resume(self, name, host):
        self.start(f"{name}-again", host, f"weft resume {name}")
        self.printed(f"{name}-again", "Joined")
        wait_until(lambda: max(self.groups(name)[-1]) > 3, f"{name} has rejoined", 0.1)

    def finish(self, *runs):
        """Wait for all machines, require one correct model in ``runs``, and return the checks of the first."""
        self.pace(0.0)
        for name, launcher in self.launchers.items():
            assert launcher.wait(WAIT_S) == 0, (self.folder / f"{name}.log").read_text()
        (slope,) = {final_parameters(self.folder / run)["weight"].item() for run in runs}
        assert slope == pytest.approx(2, abs=0.01)
        return json.loads((self.folder / runs[0] / "result.json").read_text())["verified"]


@pytest.fixture
def swarm(tmp_path):
    swarm = Lines(tmp_path / "swarm")
    swarm.write_task()
    return swarm


def test_an_early_join_waits_and_each_machine_resumes_with_its_peers(swarm):
    with hosts(2) as (first, second):
        swarm.start("a", second, f"weft join {first.address}:7000 --key swarm.key --run-dir a")
        swarm.printed("a", "for the run to start")
        swarm.begin(first)
        swarm.printed("a", "saves the run")
        swarm.await_group([0, 1, 2])
        swarm.stop("run")
        swarm.resume("run", first)
        swarm.stop("a")
        swarm.resume("a", second)
        swarm.await_group([swarm.member("run-again"), swarm.member("a-again")])
        assert "one_model" in swarm.finish("run", "a")["checked"]


def test_a_job_that_repeats_its_command_rejoins_its_peers(swarm, monkeypatch):
    monkeypatch.setenv("WEFT_JOB_ID", "job")
    with hosts(2) as (first, second):
        swarm.begin(first)
        swarm.add("a", second)
        swarm.await_group([0, 1, 2])
        swarm.stop("run")
        swarm.begin(first, "run-again")
        swarm.printed("run-again", "Joined")
        swarm.await_group([2, swarm.member("run-again")])
        assert "one_model" in swarm.finish("run", "a")["checked"]


@pytest.mark.parametrize("why", ["Cannot connect", "changed: steps", "trained apart"])
def test_a_machine_that_resumes_alone_does_not_claim_one_model(swarm, why):
    with hosts(2) as (first, second):
        swarm.begin(first)
        swarm.add("a", second)
        swarm.await_group([0, 1, 2])
        swarm.stop("run")
        if why == "Cannot connect":
            swarm.stop("a")
        elif why == "trained apart":
            (swarm.folder / "run/checkpoints/step-00000599").mkdir()
        swarm.start("again", first, "weft resume run" + " --steps 610" * ("steps" in why))
        swarm.printed("again", why.replace(" ", r"\s+"))
        verified = swarm.finish("run")
    assert "one_model" not in verified["checked"]
    assert "without its earlier peers" in verified["not_checked"]["one_model"]


@pytest.mark.skipif(not shutil.which("nft"), reason="needs nftables")
def test_peers_behind_routers_join_and_say_that_they_cannot_reach_each_other(swarm):
    with hosts(5) as (first, *others):
        swarm.begin(first)
        for k, (router, hidden) in enumerate([others[:2], others[2:]]):
            routing = f"""echo 1 > /proc/sys/net/ipv4/ip_forward
                for each in /proc/sys/net/ipv4/conf/*/send_redirects; do echo 0 > $each; done
                ip address add 10.214.{k}.1/24 dev eth0
                nft 'add table ip t; add chain ip t c {{ type nat hook postrouting priority 100; }}
                add rule ip t c masquerade'"""
            hiding = f"""ip address flush dev eth0
                ip address add 10.214.{k}.2/24 dev eth0
                ip route add default via 10.214.{k}.1"""
            router.run(["sh", "-ec", routing])
            hidden.run(["sh", "-ec", hiding])
        swarm.add("a", others[1])
        swarm.join("b", others[3], "run", "--run-dir b")
        swarm.printed("b", "cannot reach peer.* behind routers")
        assert "one_model" in swarm.finish("run", "a", "b")["checked"]


def test_other_code_is_rejected_only_if_it_changes_the_loss_or_the_data(swarm):
    with hosts(1) as (host,):
        swarm.begin(host)
        wait_until(lambda: swarm.events("ticks"), "the run trains", 0.1)
        for old, new, why in [
            ("model(x), y)", "model(x), 1.5 * y)", "line.py or a module"),
            ("pairs[1::2]", "pairs[1:-2:2]", "validation set is 47 instead of 48"),
        ]:
            swarm.write_task(old, new)
            swarm.join("wrong", host, "run")
            assert swarm.launchers.pop("wrong").wait(WAIT_S)
            for name in ("wrong", "run"):
                swarm.printed(name, why.replace(" ", r"\s+"))
        swarm.write_task("class Line", "# A comment\nclass Line")
        swarm.add("a", host)
        for name in ("a", "run"):
            swarm.printed(name, "warning: .* has other code")
        assert "host_losses" in swarm.finish("run", "a")["checked"]


def test_a_peer_with_a_random_loss_is_admitted(swarm):
    swarm.write_task("model(x), y)", "model(x), y) + 100 * random.SystemRandom().random()")
    with hosts(1) as (host,):
        swarm.begin(host)
        swarm.add("a", host)
        assert "host_losses" in swarm.finish("run", "a")["not_checked"]
        assert not [event for event in swarm.events("warning") if "other code" in event.values["text"]]
