"""Recovery from killed and frozen workers: Weft's defaults against torchrun and torchft.

    python bench/recovery.py [--quick] [--rounds N] [--save]

Two workers train the same MLP. Each appends a line to a file after every update, and all comparisons come from that
file. In each round, every system trains undisturbed, then for 20 s that begin with a SIGKILL, and then gets a SIGSTOP.

- Recovery is the time from the signal to the next completed step that was not already in flight.
- Goodput is the throughput in the 20 s, divided by the undisturbed throughput just before. A repeated step counts once,
  and a step that one worker takes alone counts half, because it has half of the examples.
- Overhead compares the undisturbed throughput with `--save-every 0` for Weft, and with plain DDP for the baselines.
  That is noisy on a shared machine, so one traced run also gives the share of time that Weft spends in snapshots.

torchft's manager listens on all interfaces. To prevent that, run the benchmark in a network namespace with only loopback.

The last line is a JSON object with the medians.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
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
from harness import PEERS, Sample, machine, own_python, ratio, save
from peers import recovery_peer as peer
from torch.utils.data import TensorDataset

import weft
from weft.machine.linux import die_with_parent
from weft.report.trace import read_spans

WEFT = (sys.executable, "-c", "from weft.cli import main; main()")  # same as the console script
WEFT_ARMS = {"weft": [], "unsaved": ["--save-every", "0"], "traced": ["--trace"]}
TORCHRUN = ("-m", "torch.distributed.run", "--max-restarts=100", "--monitor-interval=0.02", "--shutdown-timeout=0")
ENV = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "TORCHFT_USE_OTEL": "false", "RUST_LOG": "error"}
ARMS = ["unsaved", "weft", "torchrun", "ddp", "torchft"]  # each system runs next to its reference
REFERENCES = {"weft": "unsaved", "torchrun": "ddp", "torchft": "ddp"}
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one short round: shows that it works")
    parser.add_argument("--rounds", type=int, help="repeats of everything (default 3; 1 with --quick)")
    parser.add_argument("--save", action="store_true", help="write bench/results/recovery.json and .md")
    args = parser.parse_args()
    rounds = args.rounds or (1 if args.quick else 3)
    steady_s, period_s = (1, 4) if args.quick else (5, 20)
    where = machine()
    lines: list[str] = []
    figures: dict[str, float] = {}
    samples: dict[str, dict[str, list[float]]] = {arm: defaultdict(list) for arm in ARMS}

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"{where['cpu']}, {where['cores']} cores, torch {where['torch']}, {rounds} rounds; median [least..greatest]")
    for number in range(rounds):
        for arm in ARMS[:: -1 if number % 2 else 1]:
            found = measure(arm, number, steady_s, period_s)
            say(f"round {number + 1}, {arm}: " + ", ".join(f"{key} {value:.3f}" for key, value in found.items()))
            for key, value in found.items():
                samples[arm][key].append(value)
    for arm, reference in REFERENCES.items():
        of = {key: Sample(values) for key, values in samples[arm].items()}
        of["goodput"] = ratio(of["killed_steps_per_s"], of["steps_per_s"])
        slowdown = ratio(Sample(samples[reference]["steps_per_s"]), of["steps_per_s"])
        of["overhead"] = Sample([value - 1 for value in slowdown.values])
        say(
            f"{arm}: next step {of['kill_s'].text(1, ' s')} after a kill, {of['freeze_s'].text(1, ' s')} after a freeze"
        )
        say(f"    no faults: {of['steps_per_s'].text(1, ' steps/s', 1)}, overhead {of['overhead'].text(100, ' %', 1)}")
        killed = of["killed_steps_per_s"].text(1, " steps/s", 1)
        say(f"    a kill every {period_s} s: {killed}, goodput {of['goodput'].text(100, ' %', 1)}")
        figures |= {f"{arm}_{key}": round(sample.median, 4) for key, sample in of.items()}
    share, costs = snapshot_share(10)
    each = costs.text(1e3, " ms") if costs.values else "unknown cost"
    say(f"weft: {len(costs.values)} snapshots of {each} take {100 * share:.2f} % of a traced run")
    figures["weft_snapshot_share"] = round(share, 4)
    where["load_after"] = round(os.getloadavg()[0], 2)
    if args.save:
        command = " ".join(["python", *sys.argv])
        for path in save("recovery", where, lines, {"ratios": figures, "samples": samples}, command):
            print(f"wrote {path}")
    print(json.dumps(figures))


def measure(arm: str, number: int, steady_s: float, period_s: float) -> dict[str, float]:
    """Run one arm of round ``number``. Successive faults and rounds alternate between the workers."""
    with training(arm) as log:
        begun = time.monotonic()
        time.sleep(steady_s + random.Random(number).random() / 2)  # vary the time since the last save
        if arm not in REFERENCES:
            return {"steps_per_s": throughput(read(log), begun, time.monotonic())}
        killed_at, kill_s = strike(log, signal.SIGKILL, number)
        time.sleep(max(0, killed_at + period_s - time.monotonic()))
        _, freeze_s = strike(log, signal.SIGSTOP, number + 1)
        return {
            "steps_per_s": throughput(read(log), begun, killed_at),
            "killed_steps_per_s": throughput(read(log), killed_at, killed_at + period_s),
            "kill_s": kill_s,
            "freeze_s": freeze_s,
        }


def strike(log: Path, by: signal.Signals, worker: int) -> tuple[float, float]:
    """Send a signal to a worker. Return the time at which it was sent, and the seconds until the next step."""
    pids = wait_for(log, active_workers)
    victim, sent_at = pids[worker % len(pids)], time.monotonic()
    os.kill(victim, by)

    def next_step(updates: list[Update]) -> Update | None:
        in_flight = max(u.step for u in updates if u.pid == victim) + 1
        return next((u for u in updates if u.time > sent_at and (u.pid not in pids or u.step > in_flight)), None)

    return sent_at, wait_for(log, next_step).time - sent_at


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


def snapshot_share(seconds: float) -> tuple[float, Sample]:
    """Return the share of time that worker 0 spends in snapshots, and the seconds that each takes."""
    with training("traced") as log:
        begun = time.monotonic()
        time.sleep(seconds + 0.5)  # spans are written in batches
        spans = [span for path in log.parent.rglob("worker-0.*.jsonl") for batch in read_spans(path) for span in batch]
    costs = [end - begin for name, begin, end, _ in spans if name == "save" and begun <= begin < begun + seconds]
    return sum(costs) / seconds, Sample(costs)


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
def training(arm: str) -> Iterator[Path]:
    """Start an arm, and yield the file of its updates once all workers have warmed up."""
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder, contextlib.ExitStack() as stack:
        log = Path(folder) / "updates"
        log.touch()
        output = stack.enter_context(log.with_name("output").open("a"))
        for command in commands(arm, log):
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


def commands(arm: str, log: Path) -> list[list[str]]:
    if arm in WEFT_ARMS:
        size = ["--workers", str(peer.WORKERS), "--batch", str(peer.BATCH), "--steps", "1000000"]
        task = [f"{__file__}:Mlp", "-t", f"log={log}"]
        return [[*WEFT, "run", *task, *size, *WEFT_ARMS[arm], "--run-dir", str(log.with_name("run"))]]
    python, script = own_python("torchft"), str(PEERS / "recovery_peer.py")

    def torchrun(workers: int, *options: str) -> list[str]:
        place = [f"--nproc-per-node={workers}", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
        return [python, *TORCHRUN, *place, script, arm, str(log), *options]

    if arm != "torchft":
        return [torchrun(peer.WORKERS)]
    port = f"--port={free_port()}"  # each replica has its own torchrun, which restarts it
    replicas = [torchrun(1, port, f"--replica={replica}") for replica in range(peer.WORKERS)]
    return [[python, script, "lighthouse", str(log), port], *replicas]


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


if __name__ == "__main__":
    main()
