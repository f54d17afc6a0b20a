"""Recovery from killed and frozen workers: Weft's defaults against torchrun and torchft.

    python bench/recovery.py [--quick] [--rounds N] [--save]

Two workers train the same MLP. Each appends a line to a file after every update, and all figures come from that file.
In each round, every system starts again, gets a SIGKILL every 20 s for three times, and then gets a SIGSTOP.

    kill_any_s     from the SIGKILL until any worker completes a step that was not already in flight
    kill_all_s     from the SIGKILL until all workers complete the same such step
    freeze_any_s   like kill_any_s, for the SIGSTOP. There is no freeze_all_s, because torchft leaves the worker frozen.
    steps_per_s    the throughput in the 20 s after a kill. A repeated step counts once. A step that one worker takes
                   alone counts half, because it has half of the examples.
    availability   that throughput, divided by the throughput once all workers take new steps again. Changes in the
                   machine's speed mostly cancel. It excludes the steady cost of saving, which steps_per_s includes.

torchft's manager listens on all interfaces. To prevent that, run the benchmark in a network namespace with only loopback.

The last line is a JSON object with the medians.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from harness import PEERS, Sample, machine, own_python, rotated, save
from peers import recovery_peer as peer
from torch.utils.data import TensorDataset

import weft
from weft.machine.linux import die_with_parent

WEFT = (sys.executable, "-c", "from weft.cli import main; main()")  # same as the console script
TORCHRUN = ("-m", "torch.distributed.run", "--max-restarts=100", "--monitor-interval=0.02", "--shutdown-timeout=0")
ENV = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "TORCHFT_USE_OTEL": "false", "RUST_LOG": "error"}
SYSTEMS = ["weft", "torchrun", "torchft"]
KILLS, PERIOD_S = 3, 20
WARMUP_STEPS, TIMEOUT_S = 20, 60


@dataclass
class Mlp(weft.Task):
    """The baselines' model as a task."""

    log: str

    def model(self) -> torch.nn.Module:
        return peer.make_model()

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        x, y = peer.make_data()
        return TensorDataset(x, y), TensorDataset(-x[:64], y[:64])

    def loss(self, model: torch.nn.Module, batch: Any) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return peer.make_optimizer(params)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> torch.optim.lr_scheduler.LRScheduler:
        return peer.make_schedule(optimizer, self.log)


class Update(NamedTuple):
    time: float
    pid: int
    step: int


class Fault(NamedTuple):
    time: float
    victim: int
    pids: list[int]  # of all workers just before


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one round with one kill")
    parser.add_argument("--rounds", type=int, help="number of rounds (default 3; 1 with --quick)")
    parser.add_argument("--save", action="store_true", help="write bench/results/recovery.json and .md")
    args = parser.parse_args()
    rounds = args.rounds or (1 if args.quick else 3)
    kills = 1 if args.quick else KILLS
    where = machine()
    lines: list[str] = []
    samples: dict[str, dict[str, list[float]]] = {system: defaultdict(list) for system in SYSTEMS}

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"{where['cpu']}, {where['cores']} cores, torch {where['torch']}, {rounds} rounds; median [least..greatest]")
    for number in range(rounds):
        for system in rotated(SYSTEMS, number):
            print(f"  round {number + 1}, {system}", flush=True)
            for figure, value in measure(system, kills):
                samples[system][figure].append(value)

    figures = {}
    for system, values in samples.items():
        of = {figure: Sample(each) for figure, each in values.items()}
        figures |= {f"{system}_{figure}": round(sample.median, 4) for figure, sample in of.items()}
        say(f"{system}:")
        say(f"    after a kill, any worker steps in {of['kill_any_s'].text(1, ' s')}")
        say(f"    after a kill, all workers step in {of['kill_all_s'].text(1, ' s')}")
        say(f"    after a freeze, any worker steps in {of['freeze_any_s'].text(1, ' s')}")
        say(f"    a kill every {PERIOD_S} s: {of['steps_per_s'].text(1, ' steps/s', 1)}")
        say(f"    availability {of['availability'].text(100, ' %', 1)}")
    where["load_after"] = round(os.getloadavg()[0], 2)
    if args.save:
        save("recovery", where, lines, {"ratios": figures, "samples": samples})
    print(json.dumps(figures))


def measure(system: str, kills: int) -> Iterator[tuple[str, float]]:
    """Start a system, kill its oldest worker ``kills`` times, and then freeze one. Yield each figure and its name."""
    with training(system) as log:
        time.sleep(3)
        for _ in range(kills):
            fault = signal_worker(log, signal.SIGKILL)
            time.sleep(PERIOD_S)
            end = time.monotonic()
            updates = read(log)
            speed = throughput(updates, fault.time, end)
            yield "steps_per_s", speed
            yield "availability", speed / throughput(updates, recovered_at(updates, fault.time), end)
            yield "kill_any_s", seconds_until_step(log, fault, workers=1)
            yield "kill_all_s", seconds_until_step(log, fault, workers=peer.WORKERS)
        fault = signal_worker(log, signal.SIGSTOP)
        yield "freeze_any_s", seconds_until_step(log, fault, workers=1)


def signal_worker(log: Path, by: signal.Signals) -> Fault:
    pids = wait_for(log, active_workers)
    fault = Fault(time.monotonic(), pids[0], pids)
    os.kill(fault.victim, by)
    return fault


def seconds_until_step(log: Path, fault: Fault, workers: int) -> float:
    """Return the time from a fault until this many workers have completed one step that was not in flight."""

    def next_step(updates: list[Update]) -> Update | None:
        in_flight = max(u.step for u in updates if u.pid == fault.victim) + 1
        completed: Counter[int] = Counter()
        for update in updates:
            if update.time > fault.time and (update.pid not in fault.pids or update.step > in_flight):
                completed[update.step] += 1
                if completed[update.step] == workers:
                    return update
        return None

    return wait_for(log, next_step).time - fault.time


def recovered_at(updates: list[Update], killed_at: float) -> float:
    """Return the time at which a replacement worker has warmed up on steps that had not been taken before the kill."""
    before = [u for u in updates if u.time <= killed_at]
    pids = {u.pid for u in before}
    furthest = max(u.step for u in before)
    times = [u.time for u in updates if u.pid not in pids and u.step > furthest]
    if len(times) < 2 * WARMUP_STEPS:
        raise SystemExit("The system did not recover before the next kill was due. Use a quieter machine.")
    return times[WARMUP_STEPS]


def active_workers(updates: list[Update]) -> list[int] | None:
    """Return the workers' pids if all of them have warmed up and are training."""
    counts, now = Counter(u.pid for u in updates), time.monotonic()
    pids = sorted({u.pid for u in updates if u.time > now - 0.2 and counts[u.pid] >= WARMUP_STEPS})
    return pids if len(pids) == peer.WORKERS else None


def throughput(updates: list[Update], begin: float, end: float) -> float:
    """Return the new global batches per second. Each step counts at most once per worker."""

    def done(until: float) -> int:
        return sum(min(count, peer.WORKERS) for count in Counter(u.step for u in updates if u.time <= until).values())

    return (done(end) - done(begin)) / peer.WORKERS / (end - begin)


def read(log: Path) -> list[Update]:
    rows = (line.split() for line in log.read_text().split("\n")[:-1])
    return [Update(float(at), int(pid), int(step)) for at, pid, step in rows]


def wait_for(log: Path, find: Callable[[list[Update]], Any]) -> Any:
    until = time.monotonic() + TIMEOUT_S
    while not (found := find(read(log))):
        if time.monotonic() > until:
            output = log.with_name("output").read_text()[-3000:]
            raise SystemExit(f"Timed out after {TIMEOUT_S} s waiting for {find.__name__}. The output ends:\n{output}")
        time.sleep(0.5)  # the workers record the times, so rare polling costs no precision
    return found


@contextlib.contextmanager
def training(system: str) -> Iterator[Path]:
    """Start a system in a temporary folder, and yield the file of its updates once all workers have warmed up."""
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder, contextlib.ExitStack() as stack:
        log = Path(folder) / "updates"
        log.write_text("")
        output = stack.enter_context(log.with_name("output").open("a"))
        for command in commands(system, log):
            process = subprocess.Popen(
                command,
                env=os.environ | ENV,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                preexec_fn=partial(die_with_parent, os.getpid(), signal.SIGTERM),  # each launcher ends its workers
            )
            stack.callback(process.wait, TIMEOUT_S)
            stack.callback(process.terminate)
        wait_for(log, active_workers)
        yield log


def commands(system: str, log: Path) -> list[list[str]]:
    if system == "weft":
        size = ["--workers", str(peer.WORKERS), "--batch", str(peer.BATCH), "--steps", "1000000"]
        task = [f"{__file__}:Mlp", "-t", f"log={log}"]
        return [[*WEFT, "run", *task, *size, "--run-dir", str(log.with_name("run"))]]
    python, script = own_python("torchft"), str(PEERS / "recovery_peer.py")

    def torchrun(workers: int, *options: str) -> list[str]:
        place = [f"--nproc-per-node={workers}", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
        return [python, *TORCHRUN, *place, script, system, str(log), *options]

    if system == "torchrun":
        return [torchrun(peer.WORKERS)]
    port = f"--port={free_port()}"  # each replica has its own torchrun, which restarts it
    replicas = [torchrun(1, port, f"--replica={replica}") for replica in range(peer.WORKERS)]
    return [[python, script, "lighthouse", str(log), port], *replicas]


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


if __name__ == "__main__":
    main()
