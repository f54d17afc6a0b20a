"""Recovery from killed and frozen workers: Weft's defaults against torchrun and torchft.

    python bench/recovery.py [faults | goodput | log] [--quick] [--rounds N] [--save]

Two workers train the same MLP. Each appends a line to a file after every update, and all comparisons come from that
file.

"faults": In each round, every system trains undisturbed, then for 20 s that begin with a SIGKILL, then gets a SIGSTOP.

- Recovery is the time from the signal to the next completed step that was not already in flight.
- Goodput is the throughput in the 20 s, divided by the undisturbed throughput just before. A repeated step counts once,
  and a step that one worker takes alone counts half, because it has half of the examples.
- Overhead compares the undisturbed throughput with `--save-every 0` for Weft, and with plain DDP for the baselines.
  That is noisy on a shared machine, so one traced run also gives the share of time that Weft spends in snapshots.

"goodput": Every system trains once, and each of ten rounds of 20 s begins with a SIGKILL. Goodput is a round's throughput
divided by its throughput after the recovery, when all workers take new steps again. Changes in the machine's speed
mostly cancel, so this can rank the systems. It excludes the steady cost of saving, which the steps per second include.

"log": A real run's events are repeated through Weft's log writer on a simulated clock, for up to a day. This gives the
log's size, and the time from starting `weft resume` with that log to its first step.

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
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import torch
from harness import PEERS, Sample, machine, own_python, ratio, save
from msgspec.structs import replace
from peers import recovery_peer as peer
from torch.utils.data import TensorDataset

import weft
from weft.events import Event, read_events
from weft.machine.linux import die_with_parent
from weft.report import run_log
from weft.report.exporters import SilentObserver
from weft.report.totals import RunTotals
from weft.report.trace import read_spans
from weft.storage.run_folder import RunFolder

WEFT = (sys.executable, "-c", "from weft.cli import main; main()")  # same as the console script
WEFT_ARMS = {"weft": [], "unsaved": ["--save-every", "0"], "traced": ["--trace"]}
TORCHRUN = ("-m", "torch.distributed.run", "--max-restarts=100", "--monitor-interval=0.02", "--shutdown-timeout=0")
ENV = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "TORCHFT_USE_OTEL": "false", "RUST_LOG": "error"}
ARMS = ["unsaved", "weft", "torchrun", "ddp", "torchft"]  # each system runs next to its reference
REFERENCES = {"weft": "unsaved", "torchrun": "ddp", "torchft": "ddp"}
WARMUP_STEPS, TIMEOUT_S = 20, 60

Samples = dict[str, dict[str, list[float]]]  # by arm and figure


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
    parts = {"faults": compare_faults, "goodput": compare_goodput, "log": measure_log}
    parser.add_argument("part", nargs="?", choices=parts, default="faults")
    parser.add_argument("--quick", action="store_true", help="smoke test: one short round")
    parser.add_argument("--rounds", type=int, help="number of rounds (default 3; 10 for goodput; 1 with --quick)")
    parser.add_argument("--save", action="store_true", help="write bench/results/recovery[-PART].json and .md")
    args = parser.parse_args()
    rounds = args.rounds or (1 if args.quick else 10 if args.part == "goodput" else 3)
    where = machine()
    lines: list[str] = []
    samples: Samples = defaultdict(lambda: defaultdict(list))

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"{where['cpu']}, {where['cores']} cores, torch {where['torch']}, {rounds} rounds; median [least..greatest]")
    figures = parts[args.part](rounds, args.quick, samples, say)
    where["load_after"] = round(os.getloadavg()[0], 2)
    if args.save:
        command = " ".join(["python", *sys.argv])
        name = "recovery" if args.part == "faults" else f"recovery-{args.part}"
        for path in save(name, where, lines, {"ratios": figures, "samples": samples}, command):
            print(f"wrote {path}")
    print(json.dumps(figures))


def compare_faults(rounds: int, quick: bool, samples: Samples, say: Callable[[str], None]) -> dict[str, float]:
    steady_s, period_s = (1, 4) if quick else (5, 20)
    figures: dict[str, float] = {}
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
    return figures


def compare_goodput(rounds: int, quick: bool, samples: Samples, say: Callable[[str], None]) -> dict[str, float]:
    period_s = 20
    for arm in ["weft"] if quick else REFERENCES:
        with training(arm) as log:
            time.sleep(3)
            for number in range(rounds):
                pids = wait_for(log, active_workers)
                begin = time.monotonic()
                os.kill(pids[number % len(pids)], signal.SIGKILL)
                time.sleep(period_s)
                end = time.monotonic()
                updates = read(log)
                recovered = recovered_at(updates, begin)
                speed = throughput(updates, begin, end)
                samples[arm]["steps_per_s"].append(speed)
                samples[arm]["goodput"].append(speed / throughput(updates, recovered, end))
        goodput = Sample(samples[arm]["goodput"]).text(100, " %", 1)
        speeds = Sample(samples[arm]["steps_per_s"]).text(1, " steps/s", 1)
        say(f"{arm}, a kill every {period_s} s: goodput {goodput}, {speeds}")
    return medians(samples)


def recovered_at(updates: list[Update], killed_at: float) -> float:
    """Return the time at which a replacement worker has warmed up on steps that had not been taken before the kill."""
    before = [u for u in updates if u.time <= killed_at]
    pids = {u.pid for u in before}
    furthest = max(u.step for u in before)
    times = [u.time for u in updates if u.pid not in pids and u.step > furthest]
    if len(times) < 2 * WARMUP_STEPS:
        raise SystemExit("The system did not recover before the next kill was due. Use a quieter machine.")
    return times[WARMUP_STEPS]


def measure_log(rounds: int, quick: bool, samples: Samples, say: Callable[[str], None]) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as kept:
        with training("weft", kept):
            time.sleep(2 if quick else 15)
        folder = RunFolder.open(Path(kept, "run"))
        events = list(read_events(folder.events))
        for hours in [1] if quick else [0.01, 1, 24]:
            steps = write_long_log(folder, events, hours * 3600)
            megabytes = folder.events.stat().st_size / peer.WORKERS / 1e6
            found = samples[f"{hours}h"]
            found["mb_per_worker"].append(megabytes)
            content = folder.events.read_bytes()
            for _ in range(rounds):
                folder.events.write_bytes(content)
                begun = time.monotonic()
                with training("resume", kept) as log:
                    found["resume_s"].append(read(log)[0].time - begun)
            resume = Sample(found["resume_s"]).text(1, " s")
            say(f"{hours} h, {steps:,} steps: {megabytes:.2f} MB of events per worker, resumes in {resume}")
    return medians(samples)


def write_long_log(folder: RunFolder, events: list[Event], seconds: float) -> int:
    """Replace the run's log with one in which its recurring ``events`` repeat for ``seconds``. Return the last step."""
    recurring = [event for event in events if event.kind in ("ticks", "usage", "saved")]
    period_s = recurring[-1].time - recurring[0].time
    steps = max(event.step for event in recurring)
    now = events[0].time
    folder.events.unlink()
    with (
        mock.patch.object(run_log, "time", SimpleNamespace(monotonic=lambda: now)),
        run_log.RunLog(folder, SilentObserver(), RunTotals(0)) as log,
    ):
        log.on_event(events[0])  # the plan
        for repeat in range(round(seconds / period_s)):
            done = repeat * steps
            for event in recurring:
                now = event.time + repeat * period_s
                shifted = {key: event.values[key] + done for key in ("first", "last") if key in event.values}
                log.on_event(replace(event, time=now, step=event.step + done, values=event.values | shifted))
    return log.totals.step


def medians(samples: Samples) -> dict[str, float]:
    return {f"{arm}_{key}": round(Sample(of[key]).median, 4) for arm, of in samples.items() for key in of}


def measure(arm: str, number: int, steady_s: float, period_s: float) -> dict[str, float]:
    """Run one arm of round ``number``. Successive faults and rounds alternate between the workers."""
    with training(arm) as log:
        begun = time.monotonic()
        time.sleep(steady_s + random.Random(number).random() / 2)  # vary the time since the last save
        if arm not in REFERENCES:
            return {"steps_per_s": throughput(read(log), begun, time.monotonic())}
        killed_at, kill_s = signal_worker(log, signal.SIGKILL, number)
        time.sleep(max(0, killed_at + period_s - time.monotonic()))
        _, freeze_s = signal_worker(log, signal.SIGSTOP, number + 1)
        return {
            "steps_per_s": throughput(read(log), begun, killed_at),
            "killed_steps_per_s": throughput(read(log), killed_at, killed_at + period_s),
            "kill_s": kill_s,
            "freeze_s": freeze_s,
        }


def signal_worker(log: Path, by: signal.Signals, worker: int) -> tuple[float, float]:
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
def training(arm: str, kept: str = "") -> Iterator[Path]:
    """Start an arm, and yield the file of its updates once all workers have warmed up.

    The arm runs in the folder ``kept``, or else in a temporary one.
    """
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder, contextlib.ExitStack() as stack:
        log = Path(kept or folder) / "updates"
        log.write_text("")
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
    if arm == "resume":
        return [[*WEFT, "resume", str(log.with_name("run"))]]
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
