"""Federated simulation benchmark against Flower and pfl-research, with the same clients, model and rounds.

    python bench/federated.py [--quick] [--rounds N] [--only speed job growth deployment accuracy] [--save]

Parts:
    speed: Steady-state seconds per round, and validation accuracy. It uses 100 clients of digits (Dirichlet 0.3), one
        local epoch, batch size 16 and about 10,000 parameters. The cases are an MLP with 10 and 100 clients per round
        and a CNN with 10. Baselines report their median round, and Weft its mean over the second half. Runs are
        interleaved. --quick runs only the first case, because Flower takes 13 s to start.
    job: Wall time and peak memory (PSS of all processes) for 200 rounds of the MLP with 10 clients per round. --quick
        runs 10 rounds.
    growth: Additional memory for 10,000 clients compared with 100, at 100 clients per round.
    deployment: Median seconds per round beyond training, for `digits-mlp` at three sites on loopback. It compares
        `weft serve` (mutual TLS, a checkpoint per round) with a plain FedAvg app on Flower's SuperLink and SuperNodes
        (no TLS). The time of one site's epoch in a plain loop is subtracted from both. It runs only on request.
    accuracy: Validation accuracy of each algorithm over --rounds seeds, on Synthetic(alpha, beta) with stragglers as in
        the FedProx paper, and on digits with two labels per client. It runs only on request.

The last line is a JSON object with vs_flower_mlp10, vs_flower_mlp100, vs_flower_cnn10, vs_pfl_mlp10, vs_pfl_mlp100,
vs_pfl_cnn10, job_vs_flower, mem_vs_flower and mem_growth_MB, or deployed_s and flower_deployed_s.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch
from harness import PEERS, Sample, machine, own_python, ratio, run, save
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import weft
from weft.data.partition import parse
from weft.events import read_events
from weft.machine.linux import die_with_parent
from weft.storage.run_folder import RunFolder
from weft.tasks.digits import DigitsMLP, read_digits, split
from weft.tasks.synthetic import Synthetic

sys.path.append(str(PEERS))
from federated_common import BATCH, LR, make_model

CLIENTS, PARTITION = 100, "dirichlet:0.3"
#: (model, clients per round, Weft's rounds). Each case runs for several seconds to average out noise.
CASES = {"mlp10": ("mlp", 10, 3000), "mlp100": ("mlp", 100, 600), "cnn10": ("cnn", 10, 600)}
ROUNDS = {"pfl": 60, "flower": 20}
JOB_ROUNDS = 200  # enough for the MLP to reach about 90% accuracy
ALGORITHMS: dict[str, dict[str, Any]] = {
    "FedAvg": {},
    "FedProx": {"prox": 1.0},
    "SCAFFOLD": {"control": True},
    "FedNova": {"normalise": True},
    "FedAdam": {"server": weft.Server("adam", lr=0.03, momentum=0.9)},
}
TAKES_PARTS = ("FedProx", "FedNova")
SITES, DEPLOYED_ROUNDS = 3, {"ours": 100, "flower": 4}
PROGRAMS = {"flower": "federated_flower.py", "pfl": "federated_pfl.py"}


class Digits(weft.Task):
    defaults = weft.Defaults(batch=BATCH)

    def __init__(self, kind: str = "mlp") -> None:
        self.kind = kind

    def model(self) -> nn.Module:
        return make_model(self.kind)

    def data(self) -> tuple[Any, Any]:
        return split(*read_digits())

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=LR)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, tuple[float | Tensor, float]]:
        return {"accuracy": ((model(batch[0]).argmax(1) == batch[1]).sum(), len(batch[1]))}


class Many(weft.Task):
    """A task with a configurable number of clients that each have a few examples."""

    defaults = weft.Defaults(batch=10)

    def __init__(self, clients: int) -> None:
        self.clients = clients

    def model(self) -> nn.Module:
        return nn.Linear(60, 10)

    def data(self) -> tuple[Any, Any]:
        x, y = torch.randn(10 * self.clients, 60), torch.randint(10, (10 * self.clients,))
        return TensorDataset(x, y), TensorDataset(x[:100], y[:100])

    loss, optimizer = Digits.loss, Digits.optimizer


@dataclass
class Third(DigitsMLP):
    """The `digits-mlp` task with one site's part of the training set."""

    site: int = 0

    def data(self) -> tuple[Any, Any]:
        train, test = super().data()
        return TensorDataset(*train[self.site :: SITES]), test


def write_digits(path: Path) -> None:
    train, test = split(*read_digits())
    x, y = train.tensors
    owner = parse(PARTITION).owners(len(x), CLIENTS, 0, y)
    np.savez(path, x=x, y=y, owner=owner, test_x=test.tensors[0], test_y=test.tensors[1])


def ours(kind: str, sample: int, rounds: int) -> tuple[float, float]:
    """Return Weft's seconds per round and its final accuracy."""
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        pattern = weft.Federated(clients=CLIENTS, sample=sample, rounds=rounds)
        result = weft.run(
            Digits(kind), pattern, partition=PARTITION, save_every=0, threads=1, run_dir=Path(folder) / "run"
        )
        ticks = [e for e in read_events(RunFolder(Path(result.run_dir)).events) if e.kind == "ticks"]
        later = [e for e in ticks if e.values["last"] >= rounds / 2]
        seconds = (later[-1].time - later[0].time) / (later[-1].values["last"] - later[0].values["last"])
        return seconds, result.metrics["accuracy"]


def theirs(peer: str, digits: Path, kind: str, sample: int, rounds: int) -> tuple[float, float]:
    said = run([own_python(peer), str(PEERS / PROGRAMS[peer]), str(digits), kind, str(sample), str(rounds)])
    found = next(json.loads(line) for line in said.splitlines() if line.startswith('{"seconds"'))
    return statistics.median(found["seconds"][1:]), found["accuracy"]


def speed(turns: int, quick: bool, digits: Path, say: Callable[[str], None]) -> tuple[dict[str, Any], dict[str, Any]]:
    figures: dict[str, Any] = {}
    samples: dict[str, Any] = {}
    for case, (kind, sample, own_rounds) in list(CASES.items())[: 1 if quick else None]:
        rounds = {arm: max(5, n // (4 if quick else 1)) for arm, n in (ROUNDS | {"ours": own_rounds}).items()}
        rounds["ours"] = max(rounds["ours"], 200)
        arms: dict[str, Callable[[], tuple[float, float]]] = {"ours": partial(ours, kind, sample, rounds["ours"])}
        arms |= {peer: partial(theirs, peer, digits, kind, sample, rounds[peer]) for peer in PROGRAMS}
        found: dict[str, list[float]] = {arm: [] for arm in arms}
        for turn in range(turns):
            for arm in list(arms) if turn % 2 == 0 else list(arms)[::-1]:
                found[arm].append(arms[arm]()[0])
        own = Sample(found["ours"])
        for peer in PROGRAMS:
            times = ratio(Sample(found[peer]), own)
            figures[f"vs_{peer}_{case}"] = round(times.median, 1)
            say(
                f"{case}: {own.text(1e3, ' ms')} a round, {peer} {Sample(found[peer]).text(1e3, ' ms')}: {times.text()} x"
            )
        samples[case] = found
    return figures, samples


def job(turns: int, quick: bool, digits: Path, say: Callable[[str], None]) -> tuple[dict[str, Any], dict[str, Any]]:
    rounds = JOB_ROUNDS // (20 if quick else 1)
    options = ["-o", f"clients={CLIENTS}", "-o", "sample=10", "-o", f"rounds={rounds}", "--partition", PARTITION]
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        commands = {
            "ours": [
                sys.executable,
                "-m",
                "weft",
                "run",
                f"{__file__}:Digits",
                "--pattern",
                "federated",
                *options,
                "--threads",
                "1",
            ],
            "flower": [
                own_python("flower"),
                str(PEERS / PROGRAMS["flower"]),
                str(digits),
                "mlp",
                "10",
                str(rounds),
            ],
        }
        found: dict[str, list[tuple[float, float]]] = {arm: [] for arm in commands}
        for turn in range(turns):
            for arm, command in commands.items():
                where = ["--run-dir", f"{folder}/{turn}"] if arm == "ours" else []
                found[arm].append(watched([*command, *where]))
    seconds, memory = ({arm: Sample([each[k] for each in found[arm]]) for arm in found} for k in (0, 1))
    times, share = ratio(seconds["flower"], seconds["ours"]), ratio(memory["ours"], memory["flower"])
    say(
        f"job of {rounds} rounds: {seconds['ours'].text(1, ' s')}, flower {seconds['flower'].text(1, ' s')}: {times.text()} x"
    )
    say(
        f"memory: {memory['ours'].text(1, ' MB', 0)}, flower {memory['flower'].text(1, ' MB', 0)}: {share.text()} of it"
    )
    return {"job_vs_flower": round(times.median, 1), "mem_vs_flower": round(share.median, 2)}, {"job": found}


def watched(command: Sequence[str]) -> tuple[float, float]:
    """Run a command, and return its wall time in seconds and the peak PSS of its process tree in MB."""
    begun, most = time.perf_counter(), 0.0
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    while process.poll() is None:
        total = 0
        with suppress(psutil.NoSuchProcess):
            root = psutil.Process(process.pid)
            for each in (root, *root.children(recursive=True)):
                with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
                    total += each.memory_full_info().pss
        most = max(most, total / 1e6)
        time.sleep(0.1)
    seconds = time.perf_counter() - begun
    if process.returncode:
        raise SystemExit(f"exit status {process.returncode} of: {' '.join(command)}")
    return seconds, most


def growth(turns: int, quick: bool, digits: Path, say: Callable[[str], None]) -> tuple[dict[str, Any], dict[str, Any]]:
    found: dict[int, list[float]] = {100: [], 10_000: []}
    for _ in range(turns):
        for clients, peaks in found.items():
            with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
                pattern = weft.Federated(clients=clients, sample=100, rounds=20 if quick else 100)
                result = weft.run(Many(clients), pattern, threads=1, run_dir=Path(folder) / "run")
                usage = [e for e in read_events(RunFolder(Path(result.run_dir)).events) if e.kind == "usage"]
                peaks.append(max(e.values["peak_rss_bytes"] for e in usage) / 1e6)
    more = Sample([many - few for few, many in zip(*found.values(), strict=True)])
    say(f"memory of 10,000 clients over that of 100: {more.text(1, ' MB', 0)}")
    return {"mem_growth_MB": round(more.median)}, {"growth": found}


def served(folder: Path, rounds: int) -> list[float]:
    """Return the seconds of each round under `weft serve`."""
    command, task = [sys.executable, "-m", "weft"], f"{Path(__file__).absolute()}:Third"
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    (folder / "roster").mkdir()
    run([*command, "key", "--name", "server", f"{folder}/server.key"])
    with ExitStack() as stack:
        for site in range(SITES):
            run([*command, "key", "--name", f"site{site}", f"{folder}/{site}.key"])
            (folder / f"{site}.key.pub").rename(folder / "roster" / f"site{site}.key.pub")
            settings = {"server": address, "server_key": "server.key.pub", "key": f"{site}.key", "task": task}
            lines = [f"{key} = {json.dumps(value)}" for key, value in settings.items()]
            (file := folder / f"{site}.toml").write_text("\n".join([*lines, f"task_options.site = {site}"]))
            tied = partial(die_with_parent, os.getpid())
            process = subprocess.Popen([*command, "site", str(file)], stdout=subprocess.DEVNULL, preexec_fn=tied)
            stack.enter_context(process)
            stack.callback(process.kill)
        where = ["--roster", f"{folder}/roster", "--key", f"{folder}/server.key", "--listen", address]
        run(
            [
                *command,
                "serve",
                task,
                *where,
                "--quorum",
                str(SITES),
                "-o",
                f"rounds={rounds}",
                "--run-dir",
                f"{folder}/run",
            ]
        )
    ticks = [(e.time, e.values["last"]) for e in read_events(RunFolder(folder / "run").events) if e.kind == "ticks"]
    return [(end - start) / (last - first) for (start, first), (end, last) in itertools.pairwise(ticks)]


def deployed_by_flower(folder: Path, rounds: int) -> list[float]:
    """Return the seconds of each round of a plain Flower app on a SuperLink."""
    files = [f"{folder}/{site}.pt" for site in range(SITES)]
    for site, file in enumerate(files):
        torch.save([tensor.clone() for tensor in Third(site=site).data()[0].tensors], file)
    launcher, result = PEERS.parents[1] / "examples" / "flower" / "run_locally.py", folder / "seconds.json"
    options = ["--app", str(PEERS / "flower_app"), "--run-config", f'rounds={rounds} output="{result}"']
    run([own_python("flower"), str(launcher), *options, *files], env={"OMP_NUM_THREADS": "1"})
    return json.loads(result.read_text())


def epoch_seconds() -> float:
    """Return the median time of one site's epoch in a plain loop on one thread."""
    torch.set_num_threads(1)
    task, seconds = Third(), []
    model, (x, y) = task.model(), task.data()[0].tensors
    optimizer = task.optimizer(model.parameters())
    for _ in range(21):
        begun = time.perf_counter()
        for rows in torch.randperm(len(x)).split(task.defaults.batch):
            optimizer.zero_grad()
            task.loss(model, (x[rows], y[rows])).backward()
            optimizer.step()
        seconds.append(time.perf_counter() - begun)
    return statistics.median(seconds)


def deployment(
    turns: int, quick: bool, digits: Path, say: Callable[[str], None]
) -> tuple[dict[str, Any], dict[str, Any]]:
    training, found = epoch_seconds(), {"ours": list[float](), "flower": list[float]()}
    for _ in range(turns):
        for arm, measure in {"ours": served, "flower": deployed_by_flower}.items():
            with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
                found[arm] += measure(Path(folder), DEPLOYED_ROUNDS[arm] // (2 if quick else 1))
    own, flower = (Sample([each - training for each in seconds]) for seconds in found.values())
    say(f"one site's training: {training * 1e3:.1f} ms a round")
    say(f"deployed round beyond training: {own.text(1, ' s', 3)}, flower {flower.text(1, ' s', 1)}")
    figures = {"deployed_s": round(own.median, 3), "flower_deployed_s": round(flower.median, 1)}
    return figures, {"training_s": training, "round_s": found}


def score(level: float | None, part: float, algorithm: str, seed: int, rounds: int) -> float:
    """Return the validation accuracy on Synthetic(level, level), or on two-label digits clients if ``level`` is None.

    As in their papers, FedProx and FedNova use the partial work of stragglers, and the other algorithms drop it.
    """
    own = ALGORITHMS[algorithm] | {"partial": part > 0 and algorithm in TAKES_PARTS, "stragglers": part}
    pattern = weft.Federated(sample=10, rounds=rounds, local_epochs=5, clients=CLIENTS if level is None else 0, **own)
    task = Digits() if level is None else Synthetic(level, level, number=seed)
    settings = {"partition": "pathological:2"} if level is None else {}
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        run_dir = Path(folder) / "run"
        result = weft.run(task, pattern, seed=seed, cluster="inprocess", threads=1, run_dir=run_dir, **settings)
    return result.metrics["accuracy"]


def accuracy(
    turns: int, quick: bool, digits: Path, say: Callable[[str], None]
) -> tuple[dict[str, Any], dict[str, Any]]:
    cases: list[tuple[float | None, float]] = [(level, part) for level in (0.0, 0.5, 1.0) for part in (0.0, 0.5, 0.9)]
    cases = cases[:1] if quick else [*cases, (None, 0.0)]
    rounds, found = 5 if quick else 20, dict[str, dict[str, list[float]]]()
    initializer = partial(die_with_parent, os.getpid())
    with ProcessPoolExecutor(mp_context=get_context("spawn"), initializer=initializer) as pool:  # one core per run
        asked = {
            case: {
                name: [pool.submit(score, *case, name, seed, rounds) for seed in range(turns)] for name in ALGORITHMS
            }
            for case in cases
        }
        for (level, part), row in asked.items():
            where = "digits, 2 labels a client" if level is None else f"Synthetic({level:g}, {level:g})"
            where += f", {part:.0%} stragglers"
            found[where] = {name: [future.result() for future in futures] for name, futures in row.items()}
            say(
                f"{where}: " + ", ".join(f"{name} {Sample(each).text(1, '', 3)}" for name, each in found[where].items())
            )
    return {}, {"accuracy": found}


PARTS = {"speed": speed, "job": job, "growth": growth, "deployment": deployment, "accuracy": accuracy}
USUAL = ["speed", "job", "growth"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one short round")
    parser.add_argument("--rounds", type=int, help="repetitions of each measurement (default 3; 1 with --quick)")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=USUAL)
    parser.add_argument("--save", action="store_true", help="write bench/results/federated.json and .md")
    args = parser.parse_args()
    where, lines = machine(), list[str]()
    figures: dict[str, Any] = {}
    samples: dict[str, Any] = {}

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"{where['cpu']}, {where['cores']} cores, torch {where['torch']}; median [least..greatest]")
    with weft.warm(), tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        digits = Path(folder) / "digits.npz"
        write_digits(digits)
        for name in args.only:
            own, samples[name] = PARTS[name](args.rounds or (1 if args.quick else 3), args.quick, digits, say)
            figures |= own
    if args.save:
        parts = [] if args.only == USUAL else args.only
        save("federated", where, lines, {"ratios": figures, "samples": samples}, parts)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
