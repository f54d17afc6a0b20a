"""The launcher's CPU time, memory and events with 16, 128 and 1,024 ranks.

    python bench/scale.py [--quick] [--ranks N ...] [--per-agent N] [--save]

The launcher is the real `weft run` and `weft resume` of rank 0 under an external launcher, with a key and a soft limit
of 1,024 open files. It has no workers of its own. The hosts are stand-ins with 8 ranks each (scale_hosts.py). They send
the messages and write the sparse files of a 70B Llama under `sharded` with Adam. The preflight's result comes from a
narrow Llama with the same 723 tensors.

A run starts, trains at one step per second with a snapshot every 30 steps, saves a checkpoint, loses a host, finishes
without it, and resumes on all hosts. The start and the resume include Python's startup. The figures cover the launcher's
process, without the helper that reads a checkpoint's header. The script fails if any other host counts as lost.

The last line is a JSON object with the figures by number of ranks.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import json
import os
import re
import resource
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import psutil
from harness import PEERS, machine, save
from scale_hosts import PER_HOST, WAIT_S, StandInCluster

from weft.clusters import torchrun
from weft.comm.tls import make_key
from weft.driver.request import make_config
from weft.events import read_events
from weft.machine.descriptors import allow_open_files
from weft.machine.linux import die_with_parent

TASK = f"{PEERS.resolve() / 'llama_task.py'}:Llama"
NARROW = {"layers": 80, "width": 16, "seq_len": 4}
SNAPSHOT_EVERY = 30
PHASES = ("start", "save", "failure", "resume")


def launcher_main(per_agent: int) -> None:
    """Run the `weft` command as a rank 0 that has no agent of its own."""
    from weft.cli import main

    class Leader(torchrun.Leader):
        def add_own_agent(self, *_: object) -> None:
            self._slots = per_agent

        @property
        def late_ranks(self) -> list[int]:
            return [rank for rank in super().late_ranks if rank]

    die_with_parent(os.getppid())
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    torchrun.Leader = Leader
    torchrun.Torchrun.world = lambda self, workers: workers
    main()


def preflight(ranks: int) -> dict[str, Any]:
    from weft.job.spec import Job
    from weft.runtime.main import inspect_task, task_of

    config = make_config(TASK, "sharded", "local", NARROW, {}, ranks, ranks, steps=1, device="cpu", partition="shuffle")
    job = Job(config=config, run_dir="", per_host=PER_HOST)
    return msgspec.to_builtins(inspect_task(job, task_of(config), config, on_built=lambda cost: None)[1])


class Scenario:
    def __init__(self, folder: Path, ranks: int, per_agent: int) -> None:
        self.folder = folder
        self.ranks = ranks
        self.per_agent = per_agent
        self.facts = preflight(ranks)
        self.log = folder / "run" / "events.jsonl"
        self.figures = {"memory_mb": 0.0}
        make_key(folder / "key")

    @contextlib.contextmanager
    def launch(self, *arguments: object) -> Iterator[StandInCluster]:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        world = self.ranks // self.per_agent + 1
        env = os.environ | {"RANK": "0", "WORLD_SIZE": str(world), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        command = [sys.executable, Path(__file__).resolve(), *arguments, "--workers", self.ranks]
        command += ["--key", "key", "--insecure", "--link", "gloo"]
        with (self.folder / "output").open("w") as output:
            env["SCALE_PER_AGENT"] = str(self.per_agent)
            self.launcher = psutil.Popen(
                list(map(str, command)), cwd=self.folder, env=env, stdout=output, stderr=subprocess.STDOUT
            )
        self.spent_s = 0.0
        try:
            cluster = StandInCluster(port, str(self.folder / "key"), self.ranks, self.per_agent, self.facts)
            with contextlib.closing(cluster):
                yield cluster
                cluster.finish()
                assert self.launcher.wait(WAIT_S) == 0
        except BaseException:
            print(f"The launcher's exit status is {self.launcher.poll()}.", file=sys.stderr)
            print((self.folder / "output").read_text()[-4000:], file=sys.stderr)
            raise
        finally:
            with contextlib.suppress(psutil.NoSuchProcess):
                self.launcher.kill()

    def cpu_s(self) -> float:
        """Let the launcher catch up, and return its CPU time since the previous call."""
        until = time.monotonic() + 20
        while self.launcher.cpu_percent(1.0) > 30 and time.monotonic() < until:
            pass
        peak_kb = re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{self.launcher.pid}/status").read_text())[1]
        self.figures["memory_mb"] = max(self.figures["memory_mb"], int(peak_kb) * 1024 / 1e6)
        before_s = self.spent_s
        self.spent_s = sum(self.launcher.cpu_times()[:2])
        return self.spent_s - before_s

    def run(self, steps: int) -> dict[str, float]:
        figures = self.figures
        options = ["--pattern", "sharded", "--batch", self.ranks, "--run-dir", "run"]
        with self.launch("run", TASK, *options, "--steps", steps + 2) as cluster:
            cluster.start(self.ranks, step=0)
            cluster.step(1.0)
            figures["start_s"] = self.cpu_s()

            begun = time.monotonic()
            size = self.log.stat().st_size
            for step in range(steps):
                if step % SNAPSHOT_EVERY == 0:
                    cluster.save(to_disk=False)
                cluster.step(1.0)
            figures["training_cores"] = self.cpu_s() / (time.monotonic() - begun)
            figures["events_mb_per_hour"] = (self.log.stat().st_size - size) / 1e6 * 3600 / steps

            cluster.save(to_disk=True)
            figures["save_s"] = self.cpu_s()
            figures["manifest_kb"] = max(path.stat().st_size for path in self.folder.rglob("manifest.json")) / 1e3

            cluster.lose_last_host()
            cluster.start(self.ranks - PER_HOST, step=steps + 1)
            cluster.step(1.0)
            figures["failure_s"] = self.cpu_s()

        with self.launch("resume", "run", "--steps", steps + 3) as cluster:
            cluster.start(self.ranks, step=steps + 2)
            cluster.step(1.0)
            figures["resume_s"] = self.cpu_s()

        events = list(read_events(self.log))
        assert [event.values["from_step"] for event in events if event.kind == "restarted"] == [steps + 1]
        assert [event.step for event in events if event.kind == "resumed"] == [steps + 2]
        return {name: round(value, 3) for name, value in figures.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: 16 ranks and a few steps")
    parser.add_argument("--ranks", type=int, nargs="+", help="multiples of 8, from 16 (default: 16 128 1024)")
    parser.add_argument("--per-agent", type=int, choices=(1, 2, 4, 8), default=8, help="torchrun has 1 rank per agent")
    parser.add_argument("--save", action="store_true", help="write bench/results/scale.json and .md")
    args = parser.parse_args()
    allow_open_files()
    gc.disable()  # a collection would pause all stand-ins at once

    where = machine()
    lines = []
    results = {}
    for ranks in args.ranks or ([16] if args.quick else [16, 128, 1024]):
        with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
            found = Scenario(Path(folder), ranks, args.per_agent).run(steps=3 if args.quick else 60)
        results[str(ranks)] = found
        phases = ", ".join(f"{phase} {found[f'{phase}_s']:.1f}" for phase in PHASES)
        lines.append(
            f"{ranks} ranks: CPU seconds: {phases}; training {found['training_cores']:.3f} cores; "
            f"{found['memory_mb']:.0f} MB of memory; {found['events_mb_per_hour']:.1f} MB of events per hour; "
            f"manifest {found['manifest_kb']:.0f} kB"
        )
        print(lines[-1], flush=True)
    if args.save:
        parts = [] if args.per_agent == PER_HOST else [f"{args.per_agent}-per-agent"]
        save("scale", where, lines, results, parts)
    print(json.dumps(results))


if __name__ == "__main__":
    if "SCALE_PER_AGENT" in os.environ:
        launcher_main(int(os.environ["SCALE_PER_AGENT"]))
    else:
        main()
