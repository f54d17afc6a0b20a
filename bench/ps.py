"""Parameter server benchmarks: push-pull time, stragglers, sparse tables, failover and scaling.

    python bench/ps.py [--quick] [--rounds N] [--only pushpull stragglers sparse failover growth hosts] [--save]
    python bench/ps.py --only pushpull [--sizes 4KB 1MB] [--workers 4] [--peers rpc] [--save]

Parts:
    pushpull: One or four workers push a gradient of 4 KB, 1 MB, 25 MB or 100 MB and pull the new parameters. Weft's
        time is the non-compute time of a `ps` run on a trivial task. The baseline is the faster of
        torch.distributed.rpc and a Ray actor. Bandwidth counts both directions, and is shown next to its upper bound, a
        single-process copy (best of ten). "bare" is a minimal Python implementation (peers/ps_bare.py). Weft uses all
        cores, and the baselines use one thread because they were slower with two.
    stragglers: In each step, a random one of the four local batches takes four times as long. The result is the time to
        a target training loss, for synchronous training relative to the other modes. It is also measured with one
        permanently slow worker.
    failover: With replicas=2, a server is killed or stopped under load, alternating between the leader and the other
        server. The results are the seconds until the next completed step, and the number of examples lost or applied
        twice.
    growth: Push-pull throughput at 25 MB and 4 KB, for 1, 2 and 4 servers and 1 to 16 workers. --save writes
        docs/ps_growth.svg.
    hosts: Steps per second of four worker hosts with one and with two dedicated server hosts, for a 1 MB model. The
        hosts are network namespaces with 100 Mbit/s links. It needs root and sshd, so it runs only on request.
    sparse: A click model with 1 and 10 million rows in four tables, on two workers and two servers, and under TorchRec
        on two ranks. The results are the examples per second, and the peak memory of a worker and of a server.

--quick skips growth, the 1 MB and 100 MB sizes, "bare", the permanent straggler, and Ray, which takes 6 s to start.
--sizes, --workers and --peers select cases of pushpull. --save adds the selection to the names of the result files.

The last line is a JSON object with pushpull_25MB_GBps, pushpull_100MB_over_copy, 25MB_over_bare, vs_best_peer_1MB,
vs_best_peer_25MB, rtt_vs_best_peer, straggler_gain, sparse, failover_p95_s, stopped_p95_s,
lost and twice.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import os
import random
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from harness import PEERS, Sample, machine, peer_extra, peer_python, ratio, run, save
from ps_tables import sparse
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import weft
from weft.data.seeding import key_int
from weft.events import losses_of, read_events
from weft.finished_run.difference import final_parameters
from weft.storage.run_folder import RunFolder
from weft.testing import slow

SIZES = {"4KB": 1 << 10, "1MB": 1 << 18, "25MB": 25 << 18, "100MB": 100 << 18}  # float32 elements
REPEATS = {"4KB": 1500, "1MB": 1000, "25MB": 100, "100MB": 30}  # about a second of steps
BASELINES = ("rpc", "ray")
WARM_UP = 5
CORES = len(os.sched_getaffinity(0))
PICTURE = Path(__file__).parent.parent / "docs" / "ps_growth.svg"


class Nothing(weft.Task):
    """A task with a single parameter whose gradient takes negligible time to compute."""

    defaults = weft.Defaults(batch=8, steps=20, epochs=None)

    def __init__(self, numel: int) -> None:
        self.numel = numel

    def model(self) -> nn.Module:
        module = nn.Module()
        module.weight = nn.Parameter(torch.zeros(self.numel))
        return module

    def data(self) -> tuple[Any, Any]:
        return TensorDataset(torch.zeros(64)), TensorDataset(torch.zeros(8))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return model.weight.sum()

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.01)


def ours_s(numel: int, workers: int, repeats: int) -> float:
    """Return the median non-compute seconds per step over the second half of a run, because early steps are slower."""
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        settings: dict[str, Any] = {"steps": WARM_UP + repeats, "save_every": 0, "batch": 8}
        settings["threads"] = max(1, CORES // workers)  # the server can use the cores of waiting workers
        weft.run(Nothing(numel), "ps", workers=workers, run_dir=Path(folder) / "run", **settings)
        ticks = [e for e in read_events(Path(folder) / "run" / "events.jsonl") if e.kind == "ticks" and e.member == 0]
    each = [
        (e.values["exchange_s"] + e.values["wait_s"]) / (e.values["last"] - e.values["first"] + 1)
        for e in ticks[len(ticks) // 2 :]
    ]
    return statistics.median(each)


def copy_gbps(numel: int) -> float:
    source, target = np.ones(numel, np.float32), np.ones(numel, np.float32)
    seconds = []
    for _ in range(10):
        begun = time.perf_counter()
        np.copyto(target, source)
        seconds.append(time.perf_counter() - begun)
    return source.nbytes / min(seconds) / 1e9


def peer_s(program: str, numel: int, workers: int, repeats: int) -> float:
    said = run([peer_python(), str(PEERS / program), str(numel), str(workers), str(repeats)])
    return statistics.median(json.loads(said.strip().splitlines()[-1]))


def peers(names: Sequence[str], say: Any) -> dict[str, Callable[[int, int, int], float]]:
    """Return those of the named baselines that can be installed on this machine."""
    found: dict[str, Callable[[int, int, int], float]] = {name: partial(peer_s, f"ps_{name}.py") for name in names}
    if "ray" in found and (why := peer_extra("ray")):
        say(f"ray does not take part: {why}")
        del found["ray"]
    if not found:
        raise SystemExit("None of the selected baselines can be installed. Add rpc to --peers.")
    return found


def pushpull(
    rounds: int,
    quick: bool,
    say: Any,
    sizes: Sequence[str] = (),
    worker_counts: Sequence[int] = (),
    baselines: Sequence[str] = (),
) -> tuple[dict[str, Any], dict[str, Any]]:
    figures: dict[str, Any] = {}
    samples: dict[str, Any] = {}
    names = sizes or (["4KB", "25MB"] if quick else list(SIZES))
    others = peers(baselines or (["rpc"] if quick else BASELINES), say)
    for workers in worker_counts or ((1,) if quick else (1, 4)):
        for name in names:
            arms = [("ours", ours_s), *others.items()]
            if workers == 1 and not quick:
                arms.append(("bare", partial(peer_s, "ps_bare.py")))
            found: dict[str, list[float]] = {arm: [] for arm, _ in [*arms, ("copy", None)]}
            for number in range(rounds):
                for arm, measure in arms if number % 2 == 0 else arms[::-1]:
                    found[arm].append(measure(SIZES[name], workers, REPEATS[name] // (2 if quick else 1)))
                found["copy"].append(copy_gbps(SIZES[name]))
            ours = Sample(found["ours"])
            best = min(others, key=lambda arm: Sample(found[arm]).median)
            least = f"; bare {Sample(found['bare']).text(1e3, ' ms')}" if "bare" in found else ""
            speed = Sample([2 * 4 * SIZES[name] / s / 1e9 for s in ours.values])
            times, of_copy = ratio(Sample(found[best]), ours), ratio(speed, Sample(found["copy"]))
            theirs = ", ".join(f"{arm} {Sample(found[arm]).text(1e3, ' ms')}" for arm in others)
            say(
                f"push and pull {name}, {workers} worker(s): {ours.text(1e3, ' ms')}, {speed.text(1, ' GB/s')} ({of_copy.text()} of a copy); {theirs}: {times.text()} x of {best}{least}"
            )
            samples[f"{name}-{workers}"] = found
            if workers == 1:
                key = "rtt_vs_best_peer" if name == "4KB" else f"vs_best_peer_{name}"
                figures[key] = round(times.median, 2)
                if name == "25MB":
                    figures["pushpull_25MB_GBps"] = round(speed.median, 2)
                    if "bare" in found:
                        figures["25MB_over_bare"] = round(ratio(ours, Sample(found["bare"])).median, 2)
                if name == "100MB":
                    figures["pushpull_100MB_over_copy"] = round(of_copy.median, 2)
    return figures, samples


WORKERS, TIMES = 4, 4


class Uneven(weft.Task):
    """A small regression task with slow steps. If ``drawn``, one random local batch per step takes TIMES as long."""

    defaults = weft.Defaults(batch=64, steps=200, epochs=None)
    base_s = 0.004

    def __init__(self, steps: int, drawn: bool) -> None:
        self.slow = {
            (key_int(0, "step", random.Random(step).randrange(WORKERS)) >> 1) + step
            for step in range(steps if drawn else 0)
        }

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 1))

    def data(self) -> tuple[Any, Any]:
        x = torch.randn(4096, 16)
        y = (x[:, :4].prod(1, keepdim=True) + x[:, 4:8].sum(1, keepdim=True)).tanh()
        return TensorDataset(x[:3840], y[:3840]), TensorDataset(x[3840:], y[3840:])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        if torch.is_grad_enabled():
            # the seed identifies the batch and step
            time.sleep(self.base_s * (TIMES if torch.initial_seed() in self.slow else 1))
        return (model(x) - y).pow(2).mean()

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.05)


def seconds_to(run_dir: Path, target: float) -> float:
    """Return the seconds from the start until the mean of the last 20 training losses is at most ``target``."""
    recent: list[float] = []
    begun = 0.0
    for event in read_events(RunFolder(run_dir).events):
        begun = event.time if event.kind == "started" else begun
        for _, loss in losses_of(event):
            recent = [*recent[-19:], loss]
            if len(recent) == 20 and sum(recent) / 20 <= target:
                return event.time - begun
    return float("nan")


BOUNDS: dict[str, dict[str, Any]] = {
    "synchronous": {},
    "staleness=4": {"staleness": 4, "correction": "none"},
    "staleness=none": {"staleness": "none", "correction": "none"},
    "backup_workers=1": {"backup_workers": 1},
}


def stragglers(rounds: int, quick: bool, say: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    target, steps = (0.14, 450) if quick else (0.115, 900)
    figures, samples = {}, {}
    for kind in ("drawn",) if quick else ("drawn", "permanent"):
        found: dict[str, list[float]] = {bound: [] for bound in (["synchronous", "staleness=4"] if quick else BOUNDS)}
        most = 0
        for number in range(rounds):
            for bound in list(found)[:: -1 if number % 2 else 1]:
                with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
                    settings: dict[str, Any] = {"workers": WORKERS, "steps": steps, "save_every": 0}
                    settings |= {"run_dir": Path(folder) / "run", "pattern_options": BOUNDS[bound]}
                    faults = [slow(rank=WORKERS - 1, factor=TIMES)] if kind == "permanent" else []
                    weft.run(Uneven(steps, kind == "drawn"), "ps", faults=faults, **settings)
                    found[bound].append(seconds_to(Path(folder) / "run", target))
                    if bound == "staleness=4":
                        events = read_events(RunFolder(Path(folder) / "run").events)
                        most = max([most, *(int(tau) for e in events for tau in e.values.get("staleness", {}))])
        sync = Sample(found["synchronous"])
        for bound, values in found.items():
            gain = ratio(sync, Sample(values))
            say(f"straggler, {kind}, {bound}: loss {target} after {Sample(values).text(1, ' s')}: {gain.text()} x")
        say(f"    under staleness=4 no gradient was more than {most} updates late")
        gain = ratio(sync, Sample(found["staleness=4"])).median
        figures["straggler_gain" if kind == "drawn" else "permanent_straggler_gain"] = round(gain, 2)
        figures[f"{kind}_most_late"] = most
        samples[kind] = found
    return figures, samples


GROWTH_SERVERS, GROWTH_WORKERS = (1, 2, 4), (1, 2, 4, 8, 16)


def growth(rounds: int, quick: bool, say: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Measure the total push-pull throughput for each number of servers and workers."""
    many = GROWTH_WORKERS[:2] if quick else GROWTH_WORKERS
    few = GROWTH_SERVERS[:2] if quick else GROWTH_SERVERS
    samples: dict[str, dict[str, list[float]]] = {}
    for name in ("25MB", "4KB"):
        numel = SIZES[name]
        found: dict[str, list[float]] = {f"{s} {w}": [] for s in few for w in many}
        for number in range(rounds):
            for key in list(found)[:: -1 if number % 2 else 1]:
                servers, workers = map(int, key.split())
                steps = WARM_UP + (60 if name == "4KB" else 8)
                settings: dict[str, Any] = {"steps": steps, "save_every": 0, "batch": workers, "workers": workers}
                with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
                    options = {"servers": servers}
                    weft.run(Nothing(numel), "ps", pattern_options=options, run_dir=Path(folder) / "run", **settings)
                    found[key].append(workers / step_s(Path(folder) / "run"))
        samples[name] = found
        for servers in few:
            scale, unit = (1, "/s") if name == "4KB" else (2 * 4 * numel / 1e9, " GB/s")
            each = [f"{w}: {Sample(found[f'{servers} {w}']).median * scale:.1f}{unit}" for w in many]
            say(f"growth, {name}, {servers} server(s), workers {', '.join(each)}")
    return {}, samples


def step_s(run_dir: Path) -> float:
    """Return the median step time after the warmup, measured on the lead server's clock."""
    events = [e for e in read_events(RunFolder(run_dir).events) if e.kind == "ticks" and e.values.get("staleness")]
    pairs = [
        (later.time - earlier.time) / (later.values["last"] - earlier.values["last"])
        for earlier, later in itertools.pairwise(events)
        if earlier.values["last"] >= WARM_UP and later.values["last"] > earlier.values["last"]
    ]
    return statistics.median(pairs) if pairs else (events[-1].time - events[0].time) / (events[-1].values["last"] - 1)


class Counting(weft.Task):
    """A task with one parameter per example that counts how often it was applied. Ballast slows down replication."""

    examples = 4000
    defaults = weft.Defaults(batch=20, steps=200, epochs=None)

    def model(self) -> nn.Module:
        module = nn.Module()
        module.seen = nn.Parameter(torch.zeros(self.examples))
        module.ballast = nn.Parameter(torch.zeros(250_000))
        return module

    def data(self) -> tuple[Any, Any]:
        numbers = torch.arange(self.examples)
        return TensorDataset(numbers), TensorDataset(numbers[:1])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        (numbers,) = batch
        if torch.is_grad_enabled():
            print("began", time.time(), int(numbers[0]), flush=True)
            time.sleep(0.005)
        return model.seen[numbers].mean() + 0 * model.ballast.sum()

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=20.0)  # cancels the batch mean, so each use counts as 1


DETECT_S = 1.0


def lose_a_server(how: signal.Signals, lead: bool, key: int, steps: int) -> tuple[float, int, int]:
    """Signal a server, and return (seconds until a later step starts, examples lost, examples applied twice)."""
    done: list[float] = []
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        run_dir = Path(folder) / "run"

        def strike() -> None:
            events, until = RunFolder(run_dir).events, time.monotonic() + 60
            victim = 2 if lead else 3
            while time.monotonic() < until and not done:
                time.sleep(0.02)
                found = list(read_events(events)) if events.exists() else []
                if any(e.kind == "ticks" and e.values["last"] > 20 for e in found):
                    time.sleep(random.Random(key).random() / 2)
                    pid = next(e.values["pid"] for e in found if e.kind == "started" and e.member == victim)
                    done.append(time.time())
                    os.kill(pid, how)

        killer = threading.Thread(target=strike)
        killer.start()
        pattern = weft.ParameterServer(servers=2, replicas=2, detect_s=DETECT_S)
        weft.run(Counting(), pattern, workers=2, steps=steps, save_every=0, run_dir=run_dir, seed=key)
        killer.join()
        began = sorted(
            (float(line.split()[1]), int(line.split()[2]))
            for log in (run_dir / "logs").glob("worker-[01].log")
            for line in log.read_text().splitlines()
            if line.startswith("began ")
        )
        before = {number for when, number in began if when <= done[0]}
        new: dict[int, float] = {}  # local batches by first example; at most two of the current step have not started
        for when, number in began:
            if when > done[0] and number not in before:
                new.setdefault(number, when)
        recovered = sorted(new.values())[2]
        counted = -final_parameters(run_dir)["seen"].round().long()
        passes, rest = divmod(steps * 20, Counting.examples)
        assert rest == 0
    return recovered - done[0], int((passes - counted).clamp(min=0).sum()), int((counted - passes).clamp(min=0).sum())


def failover(rounds: int, quick: bool, say: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Kill or stop a server under load with replicas=2, alternating between the leader and the other server."""
    found: dict[str, list[float]] = {"kill": [], "stop": []}
    lost = twice = 0
    keys, steps = ([0, 4], 200) if quick else (range(10 * rounds), 400)
    for key in keys:
        name = "stop" if key % 5 == 4 else "kill"
        how = signal.SIGSTOP if name == "stop" else signal.SIGKILL
        seconds, missing, extra = lose_a_server(how, bool(key % 2), key, steps)
        found[name].append(seconds)
        lost, twice = lost + missing, twice + extra
    figures: dict[str, Any] = {"lost": lost, "twice": twice}
    for name, values in found.items():
        if values:
            p95 = sorted(values)[math.ceil(0.95 * len(values)) - 1]
            figures["failover_p95_s" if name == "kill" else "stopped_p95_s"] = round(p95, 3)
            wait = f" (seconds to notice: {DETECT_S})" if name == "stop" else ""
            say(
                f"a server gone by {name}, {len(values)} times: next step after {Sample(values).text(1, ' s', 3)}, 95th percentile {p95:.3f} s{wait}"
            )
    say(f"    examples lost: {lost}, counted twice: {twice}")
    return figures, found


def hosts(rounds: int, quick: bool, say: Callable[[str], None]) -> tuple[dict[str, Any], Any]:
    sys.path.append(str(Path(__file__).parent.parent))
    from tests.support.machines.ssh_hosts import ssh_hosts

    steps, speeds = 12 if quick else 40, dict[int, list[float]]()
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder, ssh_hosts(Path(folder), 6, "100mbit") as made:
        for turn, servers in itertools.product(range(rounds), (1, 2)):
            names, run_dir = ",".join(["a,b,c,d", *["e:0", "f:0"][:servers]]), Path(folder) / f"{turn}-{servers}"
            task = [f"{Path(__file__).absolute()}:Nothing", "-t", f"numel={SIZES['1MB']}", "--steps", steps]
            process = made[0].weft("run", *task, "--pattern", "ps", "--hosts", names, "--run-dir", run_dir)
            output = process.communicate(timeout=600)[0]
            assert process.returncode == 0, output
            ticks = [e for e in read_events(run_dir / "events.jsonl") if e.kind == "ticks" and e.role == "server"]
            first, *_, last = (e for e in ticks if e.member == 4 and e.step > WARM_UP)
            speeds.setdefault(servers, []).append((last.step - first.step) / (last.time - first.time))
    one, two = Sample(speeds[1]), Sample(speeds[2])
    say(
        f"hosts: steps per second with one server host {one.text()}, with two {two.text()}: {ratio(two, one).text(1, 'x')}"
    )
    return {"two_server_hosts_over_one": ratio(two, one).median}, speeds


PARTS: dict[str, Callable[..., tuple[dict[str, Any], Any]]] = {
    "pushpull": pushpull,
    "stragglers": stragglers,
    "sparse": sparse,
    "failover": failover,
    "growth": growth,
    "hosts": hosts,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one short round")
    parser.add_argument("--rounds", type=int, help="number of rounds (default 5; 1 with --quick)")
    parser.add_argument("--only", nargs="+", choices=PARTS, help="default: all but hosts; --quick also skips growth")
    parser.add_argument("--save", action="store_true", help="write bench/results/ps.json and .md")
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=[], help="gradient sizes of pushpull")
    parser.add_argument("--workers", nargs="+", type=int, choices=(1, 4), default=[], help="worker counts of pushpull")
    parser.add_argument("--peers", nargs="+", choices=BASELINES, default=[], help="baselines of pushpull")
    args = parser.parse_args()
    selection = [*args.sizes, *(f"{count}workers" for count in args.workers), *args.peers]
    if selection and args.only != ["pushpull"]:
        parser.error("--sizes, --workers and --peers apply only to pushpull. Use them with --only pushpull.")
    parts = PARTS | {"pushpull": partial(pushpull, sizes=args.sizes, worker_counts=args.workers, baselines=args.peers)}
    rounds = args.rounds or (1 if args.quick else 5)
    where = machine()
    lines: list[str] = []
    figures: dict[str, Any] = {}
    samples: dict[str, Any] = {}

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"{where['cpu']}, {where['cores']} cores, torch {where['torch']}, {rounds} rounds; median [least..greatest]")
    with weft.warm():
        for name in args.only or [name for name in PARTS if name != "hosts" and (name != "growth" or not args.quick)]:
            own, samples[name] = parts[name](rounds, args.quick, say)
            figures |= own
    if args.save and "growth" in samples:
        with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
            json.dump(samples["growth"], file)
            file.flush()
            run([peer_python(), str(PEERS / "draw_growth.py"), file.name, str(PICTURE)])
        print(f"wrote {PICTURE}")
    if args.save:
        command = " ".join(["python", *sys.argv])
        suffixes = [*(args.only or []), *selection]
        for path in save("ps", where, lines, {"ratios": figures, "samples": samples}, command, suffixes):
            print(f"wrote {path}")
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
