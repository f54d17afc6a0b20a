"""Six gossip peers on three hosts, started from the command line.

Peers join, leave, crash and rejoin, and the network is partitioned and heals.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Collection
from pathlib import Path
from typing import Any

import psutil
from tests.support.patterns.gossip_kills import WAIT_S, digests_by_step, is_alive, wait_until

import weft
from weft.comm.tls import make_key
from weft.events import Event, read_events
from weft.storage.run_folder import RESULT, RunFolder
from weft.testing.hosts import Host, hosts

STEPS, DEADLINE_S, CUT_S = 400, 3.0, 10.0
#: The file `pace` sets the step time, so that the run does not end while processes start.
TASK = """
import pathlib, time
from weft.tasks.digits import {base}

class Paced({base}):
    updates = 0

    def after_update(self, model):
        self.updates += 1

    def state_dict(self):
        return dict(updates=self.updates)

    def load_state_dict(self, state):
        self.updates = state["updates"]

    def loss(self, model, batch):
        if self.progress.step and model.training:  # the preflight calls the loss many times
            time.sleep(float(pathlib.Path(__file__).with_name("pace").read_text() or 0))
        return super().loss(model, batch)
"""


class Swarm:
    """Named launchers that run in ``folder``. Each writes its output to NAME.log."""

    def __init__(self, folder: Path, base: str = "DigitsMLP") -> None:
        self.folder = folder
        self.launchers: dict[str, subprocess.Popen[Any]] = {}
        folder.mkdir(parents=True)
        (folder / "paced.py").write_text(TASK.format(base=base))
        make_key(folder / "swarm.key")

    def pace(self, step_s: float) -> None:
        (self.folder / "pace").write_text(str(step_s))

    def start(self, name: str, host: Host, command: str) -> None:
        with (self.folder / f"{name}.log").open("w") as log:
            words = [sys.executable, "-m", *shlex.split(command)]
            self.launchers[name] = host.popen(words, cwd=self.folder, stdout=log, stderr=log)

    def printed(self, name: str, pattern: str) -> str:
        log = self.folder / f"{name}.log"
        wait_until(lambda: re.search(pattern, log.read_text()), f"{log} has {pattern!r}", 0.1)
        return str(re.findall(pattern, log.read_text())[0])

    def join(self, name: str, host: Host, by: str, options: str = "") -> None:
        """Join with the command that the launcher ``by`` has printed."""
        self.start(name, host, self.printed(by, r"(weft join .*)\n") + f" {options}")

    def member(self, name: str) -> int:
        return int(self.printed(name, r"as worker (\d+):"))

    def events(self, *kinds: str, run: str = "run") -> list[Event]:
        path = RunFolder(self.folder / run).events
        return [event for event in read_events(path) if event.kind in kinds] if path.exists() else []

    def groups(self, run: str = "run") -> list[set[int]]:
        return [{*event.values["members"]} for event in self.events("view", run=run)]

    def await_group(self, members: Collection[int], run: str = "run") -> None:
        wait_until(lambda: self.groups(run)[-1:] == [{*members}], f"{members} form the group of {run}", 0.2)


def disturbed(seed: int, folder: Path) -> tuple[float, list[str]]:
    """Run the scenario, and return the final accuracy and the violated invariants."""
    swarm = Swarm(folder)
    with hosts(3) as (first, second, third):
        swarm.pace(0.4)
        options = f"--workers 3 --max-workers 7 --steps {STEPS} --seed {seed} --deadline {DEADLINE_S} --run-dir run"
        swarm.start(
            "run",
            first,
            f"weft run paced.py:Paced --pattern gossip {options} --join-at {first.address} --key swarm.key",
        )
        swarm.join("leaves", second, by="run")
        swarm.join("far-1", third, by="leaves")
        swarm.join("far-2", third, by="leaves")
        far = [swarm.member("far-1"), swarm.member("far-2")]
        swarm.await_group([0, 1, 2, swarm.member("leaves"), *far])

        swarm.launchers["leaves"].send_signal(signal.SIGINT)
        swarm.await_group([0, 1, 2, *far])
        swarm.join("returns", second, by="far-1")
        os.kill(next(e.values["pid"] for e in swarm.events("started") if e.member == seed % 3), signal.SIGKILL)
        wait_until(lambda: swarm.events("back"), "the one that crashed is back", 0.2)
        near = [0, 1, 2, swarm.member("returns")]
        swarm.await_group([*near, *far])
        running = [psutil.Process(each.pid) for each in swarm.launchers.values() if each.poll() is None]
        processes = [child for launcher in running for child in launcher.children(recursive=True)]

        third.run(["ip", "link", "set", "eth0", "down"])
        swarm.pace(0.03)
        time.sleep(CUT_S)
        swarm.await_group(near)
        swarm.pace(0.2)
        third.run(["ip", "link", "set", "eth0", "up"])
        swarm.await_group([*near, *far])

        swarm.pace(0.0)
        faults = [f"{name} ended with {code}" for name, each in swarm.launchers.items() if (code := each.wait(WAIT_S))]
        faults += [f"process {process.pid} is left" for process in processes if is_alive(process)]
    faults += [f"{event.kind}: {event.values}" for event in swarm.events("failed", "restarted")]
    last = digests_by_step(swarm.events("mixed"))[STEPS]
    if len(last) < 6 or len(set(last)) > 1:
        faults.append(f"the digests at the end are {last}")
    return json.loads((folder / "run" / RESULT).read_text())["accuracy"], faults


def undisturbed(seed: int, run_dir: Path) -> float:
    return weft.run("digits-mlp", "gossip", workers=6, steps=STEPS, seed=seed, run_dir=run_dir).metrics["accuracy"]
