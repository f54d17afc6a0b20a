"""Model-parallel benchmarks: memory per worker, step time against plain PyTorch, and accuracy of Weft's predictions.

    python bench/split.py [--quick] [--only PART ...] [--rounds N] [--device cuda] [--save]

Parts:
    memory: `codelm -t size=large` (116M parameters, AdamW) on 4 workers against a single process, with a global batch
        of 4 x 16 bytes. Activations are included, but are at most 2% of the single-process total. The result is the
        worst worker's peak memory, as measured by the kernel, above its usage before building the model.
    step: `codelm -t size=medium` on 2 single-threaded workers, with 8 x 128 bytes per step and 8 micro-batches for
        pipelines. The baseline is the fastest setting of plain PyTorch over Gloo (peers/torch_split.py) with the same
        layout and schedule.
    recompute: The peak memory of `codelm -t size=medium` under `sharded` on 2 workers, with 16 x 128 bytes per step,
        with and without `-o recompute=true`. It makes one run of each.
    llama: A Llama with 13M parameters (peers/llama_task.py) under `tensor` on 2 single-threaded workers, with 4 x 128
        tokens per step. The baseline applies transformers' own plan with plain DTensor over Gloo.
    small: `digits` (6,090 parameters) on 2 workers with 64 examples per step, where fixed costs dominate. `sharded` and
        `pipeline` run with their defaults, against `allreduce` and the fastest of several settings of plain PyTorch.
    schedules: The step time of each schedule on 2 workers, against the prediction of `weft explain` made just before
        each round.
    slowlink: The same between two hosts at 100 Mbit/s (network namespaces, which need Linux and root). It also compares
        the schedule that `auto` chooses with the fastest one, using `-o trial=always` because the runs are short.

With --device cuda, only memory (4 GPUs, as measured by torch's allocator), recompute, step and llama (2 GPUs, against
NCCL) are run. The other parts test predictions of step time, which Weft makes only for CPUs.

Compared programs run in turns while the others are frozen (turns.py), so that they see the same machine load. A turn
lasts 8 s and at least two full steps. Comparisons with PyTorch use three times as many turns of 4 s, and comparisons
with predictions use twice as many turns. Ratios are computed per turn and reported as a median and range.

The last line is a JSON object:
    mem_*: memory of the worst worker / that of a single process.
    mem_prediction_error: the largest |predicted / measured - 1| for memory.
    step_vs_torch_max: the largest ratio of Weft's step time to PyTorch's.
    recompute_memory: memory of the worst worker with recompute / without it.
    llama_vs_torch: Weft's step time for Llama / that of transformers' plan.
    small_*_vs_torch, small_*_vs_allreduce: the step time of a pattern on the small model / that of the baseline.
    schedule_error_max: the largest |predicted / measured - 1| over the schedules.
    schedule_regret: step time of the schedule that `auto` chose / that of the fastest - 1 (median over runs).
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from harness import PEERS, Sample, machine, python_path, ratio, run, save, torchrun
from msgspec import structs
from turns import Mark, Program, in_turns

from weft.clusters.base import all_reduce_bytes_fn
from weft.driver.planning.prepare import prepare
from weft.driver.request import make_config, open_cluster
from weft.events import Event, read_events
from weft.patterns import registry
from weft.patterns.model_parallel.pipeline.schedule.schedules import names
from weft.patterns.model_parallel.pipeline.schedule_choice import AUTO
from weft.report.exporters import SilentObserver
from weft.testing.hosts import Host, hosts, why_not

PARTS = ("memory", "step", "recompute", "llama", "small", "schedules", "slowlink")
GPU_PARTS = ("memory", "step", "recompute", "llama")
WANTED = {
    "mem_sharded": 0.35,
    "mem_pipeline": 0.40,
    "mem_tensor": 0.40,
    "mem_prediction_error": 0.10,
    "step_vs_torch_max": 1.03,
    "llama_vs_torch": 1.0,
    "schedule_error_max": 0.10,
    "schedule_regret": 0.03,
}
WAYS = {  # baseline name -> Weft's pattern and options
    "fsdp": ("sharded",),
    "tensor": ("tensor",),
    "gpipe": ("pipeline", "-o", "schedule=gpipe"),
    "1f1b": ("pipeline", "-o", "schedule=1f1b"),
    "zbv": ("pipeline", "-o", "schedule=zbv"),
}
SMALL_WAYS = {  # Weft's pattern -> the arguments of each baseline
    "allreduce": [],
    "sharded": ["fsdp", "fsdp-root"],
    "pipeline": ["gpipe --microbatches 1", "1f1b --microbatches 2", "1f1b --microbatches 2 --cut 3"],
}
WEFT = (sys.executable, "-m", "weft")
SOURCE = python_path()
ENV = {"OMP_NUM_THREADS": "1", "PYTHONPATH": SOURCE}
RATE = "100mbit"
PORT = 29500
FROZEN_S = 3600  # timeout long enough for a worker to stay frozen during the other turns
Say = Callable[[str], None]


@dataclass(frozen=True)
class Setup:
    """The training configuration. ``batch`` is the global batch size."""

    size: str
    batch: int
    warmup: int
    steps: int
    seq_len: int = 0
    turn_s: float = 8.0
    device: str = "cpu"
    name: str = "codelm"

    @property
    def task(self) -> dict[str, Any]:
        if self.name == "llama":
            return {"seq_len": self.seq_len}
        return {"size": self.size, "test_windows": 2, "seq_len": self.seq_len} if self.name == "codelm" else {}

    @property
    def endless(self) -> int:
        """A number of steps that a program does not reach before it is killed."""
        return 2000 if (self.name, self.device) == ("codelm", "cpu") else 1_000_000

    def command(self, *pattern: str) -> list[str]:
        options = [word for key, value in self.task.items() for word in ("-t", f"{key}={value}")]
        sizes = ["--batch", str(self.batch), "--steps", str(self.warmup + self.steps), "--save-every", "0"]
        task = str(PEERS / "llama_task.py") if self.name == "llama" else self.name
        return ["run", task, *options, "--pattern", *pattern, *sizes, "--device", self.device, "--json"]


LARGE = Setup("large", 4, 0, 3, seq_len=16)
MEDIUM = Setup("medium", 8, 2, 8)
SLOW = Setup("medium", 8, 1, 5)
DIGITS = Setup("", 64, 30, 0, turn_s=1.0, name="digits")
RECOMPUTE = Setup("medium", 16, 0, 3)
LLAMA = Setup("", 4, 2, 0, seq_len=128, turn_s=4.0, name="llama")
#: The setup for --quick.
SMALL = Setup("small", 8, 1, 3, turn_s=3.0)
SMALL_MEMORY = Setup("small", 4, 0, 2, seq_len=16)


class Ours(NamedTuple):
    """The measurements and predictions of one Weft run. ``predicted`` is a worker's bytes of memory by category."""

    step_s: float
    peak_bytes: int
    predicted: dict[str, int]
    predicted_s: float
    schedule: str
    tried_s: float


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one short round of a few cases")
    parser.add_argument("--only", nargs="+", choices=PARTS, help="run only these parts")
    parser.add_argument("--rounds", type=int, default=3, help="repetitions of full runs")
    parser.add_argument("--turns", type=int, default=8, help="base number of turns per compared program")
    parser.add_argument("--save", action="store_true", help="write bench/results/split.json and .md")
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    args = parser.parse_args()
    possible = PARTS if args.device == "cpu" else GPU_PARTS
    args.only = args.only or possible
    if not set(args.only) <= set(possible):
        parser.error(f"--device {args.device} supports only these parts: {', '.join(possible)}")
    rounds = 1 if args.quick else args.rounds
    step_turns, schedule_turns = (1, 1) if args.quick else (3 * args.turns, 2 * args.turns)
    where = machine(args.device)
    lines: list[str] = []
    figures: dict[str, float] = {}
    samples: dict[str, Any] = {}

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"{where['cpu']}, {where['cores']} cores, torch {where['torch']}; median [least..greatest]")
    if "memory" in args.only:
        model, at_once = (SMALL_MEMORY, 4) if args.quick else (LARGE, 1)
        figures |= memory(replace(model, device=args.device), rounds, at_once, samples, say)
    setup = replace(SMALL if args.quick else MEDIUM, device=args.device)
    if "step" in args.only:
        figures |= steps(setup, step_turns, ["1f1b"] if args.quick else list(WAYS), samples, say)
    if "recompute" in args.only and not args.quick:
        figures |= recompute(replace(RECOMPUTE, device=args.device), samples, say)
    if "llama" in args.only and not args.quick:
        figures |= llama(replace(LLAMA, device=args.device), args.turns, samples, say)
    if "small" in args.only and not args.quick:
        figures |= small(DIGITS, args.turns, samples, say)
    if "schedules" in args.only:
        figures |= schedules(setup, schedule_turns, ["zbv"] if args.quick else names(), samples, say)
    if "slowlink" in args.only and not args.quick:
        if reason := why_not():
            say(f"slowlink cannot run here: {reason}")
        else:
            figures |= slowlink(SLOW, rounds, step_turns, names(), samples, say)
    if args.quick:
        say("quick: a smaller model, one round, no slow link and so no schedule_regret; no figures to go by")
    else:
        for name, wanted in WANTED.items():
            if name in figures and figures[name] > wanted:
                say(f"falls short: {name} {figures[name]:g}, wanted at most {wanted:g}")
    if args.save:
        parts = [] if len(args.only) == len(possible) else args.only
        command = " ".join(["python", *sys.argv])
        for path in save("split", where, lines, {"ratios": figures, "samples": samples}, command, parts):
            print(f"wrote {path}")
    print(json.dumps(figures))


# -- memory


def memory(setup: Setup, rounds: int, at_once: int, samples: dict[str, Any], say: Say) -> dict[str, float]:
    """Measure peak memory, with ``at_once`` runs in parallel. Concurrent runs do not affect each other's results."""
    found: dict[str, list[Ours]] = {name: [] for name in ["allreduce", "sharded", "pipeline", "tensor"]}

    def one(name: str) -> Ours:
        return weft_run(setup.command(name), 1 if name == "allreduce" else 4, setup.warmup)

    with ThreadPoolExecutor(at_once) as pool:
        for _ in range(rounds):
            for runs, ours in zip(found.values(), pool.map(one, found), strict=True):
                runs.append(ours)
    samples["memory"] = {name: [r._asdict() for r in runs] for name, runs in found.items()}
    peaks = {name: Sample([r.peak_bytes for r in runs]) for name, runs in found.items()}
    figures, errors = {}, []
    for name, runs in found.items():
        off = Sample([sum(r.predicted.values()) / r.peak_bytes - 1 for r in runs])
        say(
            f"memory, {name}: {peaks[name].text(1e-6, ' MB', 0)} at most, predicted "
            f"{sum(runs[0].predicted.values()) / 1e6:.0f} MB ({off.median:+.1%}); activations {runs[0].predicted['activations'] / 1e6:.0f} MB of it"
        )
        errors.append(max(abs(value) for value in off.values))
        if name != "allreduce":
            part = ratio(peaks[name], peaks["allreduce"])
            say(f"    / one process {part.text(digits=3)}")
            figures[f"mem_{name}"] = round(part.median, 3)
    return figures | {"mem_prediction_error": round(max(errors), 3)}


def recompute(setup: Setup, samples: dict[str, Any], say: Say) -> dict[str, float]:
    runs = {}
    for value in ("false", "true"):
        ours = runs[value] = weft_run(setup.command("sharded", "-o", f"recompute={value}"), 2, setup.warmup)
        say(
            f"recompute={value}: {ours.peak_bytes / 1e6:.0f} MB at most, predicted "
            f"{sum(ours.predicted.values()) / 1e6:.0f} MB; activations {ours.predicted['activations'] / 1e6:.0f} MB of it"
        )
    samples["recompute"] = {value: ours._asdict() for value, ours in runs.items()}
    return {"recompute_memory": round(runs["true"].peak_bytes / runs["false"].peak_bytes, 3)}


# -- steps


def steps(setup: Setup, turns: int, ways: Sequence[str], samples: dict[str, Any], say: Say) -> dict[str, float]:
    ours: dict[str, list[float]] = {}
    theirs: dict[str, list[float]] = {}
    losses: dict[str, list[float]] = {}
    for way in ways:
        with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
            peer = Path(folder) / "said"
            both = [weft_program(setup, Path(folder) / "run", WAYS[way]), torch_program(setup, way, peer)]
            ours[way], theirs[way] = in_turns(both, setup.warmup + 1, turns, setup.turn_s / 2)
            losses[way] = next(line["losses"] for line in read_log(peer) if "losses" in line)
    samples["step"] = {"weft": ours, "torch": theirs}
    check_alike(losses)
    worst = 0.0
    figures = {}
    for way in ways:
        pairs = min(len(ours[way]), len(theirs[way]))
        mine, torchs = Sample(ours[way][:pairs]), Sample(theirs[way][:pairs])
        over = ratio(mine, torchs)
        say(
            f"step, {way}: Weft {mine.text(1e3, ' ms', 0)}, torch {torchs.text(1e3, ' ms', 0)}; Weft / torch {over.text(digits=3)}"
        )
        worst = max(worst, over.median)
        figures[f"step_vs_torch_{way}"] = round(over.median, 3)
    return {"step_vs_torch_max": round(worst, 3), **figures}


def llama(setup: Setup, turns: int, samples: dict[str, Any], say: Say) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        both = [
            weft_program(setup, Path(folder) / "run", ["tensor"]),
            torch_program(setup, "tensor", Path(folder) / "said"),
        ]
        seconds = in_turns(both, setup.warmup + 1, turns, setup.turn_s)
    samples["llama"] = dict(zip(("weft", "torch"), seconds, strict=True))
    pairs = min(map(len, seconds))
    ours, theirs = (Sample(each[:pairs]) for each in seconds)
    over = ratio(ours, theirs)
    say(
        f"llama, tensor: Weft {ours.text(1e3, ' ms', 0)}, torch {theirs.text(1e3, ' ms', 0)}; "
        f"Weft / torch {over.text(digits=3)}"
    )
    return {"llama_vs_torch": round(over.median, 3)}


def small(setup: Setup, turns: int, samples: dict[str, Any], say: Say) -> dict[str, float]:
    ways = list(itertools.chain(*SMALL_WAYS.values()))
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        programs = {name: weft_program(setup, Path(folder) / name, [name]) for name in SMALL_WAYS}
        programs |= {way: torch_program(setup, way, Path(folder) / way) for way in ways}
        seconds = in_turns(list(programs.values()), setup.warmup, turns, setup.turn_s)
        check_alike({way: next(at["losses"] for at in read_log(Path(folder) / way) if "losses" in at) for way in ways})
    samples["small"] = dict(zip(programs, seconds, strict=True))
    took = {name: Sample(values) for name, values in samples["small"].items()}
    figures = {}
    for name, baselines in SMALL_WAYS.items():
        say(f"small, {name}: Weft {took[name].text(1e3, ' ms', 1)}")
        if not baselines:
            continue
        for way in baselines:
            say(f"    torch {way}: {took[way].text(1e3, ' ms', 1)}")
        fastest = min(baselines, key=lambda way: took[way].median)
        for label, other in (("torch", fastest), ("allreduce", "allreduce")):
            over = ratio(took[name], took[other])
            say(f"    {name} / {other}: {over.text(digits=2)}")
            figures[f"small_{name}_vs_{label}"] = round(over.median, 3)
    return figures


def check_alike(losses: dict[str, list[float]]) -> None:
    """Exit unless all baselines report the same losses, which they must because they train on the same batches."""
    first = next(iter(losses.values()))
    for way, each in losses.items():
        if any(abs(a / b - 1) > 1e-4 for a, b in zip(each, first, strict=True)):
            raise SystemExit(f"the peer {way} does not train as the others do: losses {losses}")


def weft_program(
    setup: Setup, place: Path, pattern: Sequence[str], hosts_: Sequence[Host] = (), port: int = 0
) -> Program:
    """Return a program with two workers, on one or two hosts, that trains until it is killed."""
    known = ["-o", "trial=never"] if pattern[0] == "pipeline" else []  # a run this long would start with a trial
    command = [
        *replace(setup, steps=setup.endless).command(*pattern, *known),
        "--run-dir",
        str(place),
        "--deadline",
        str(FROZEN_S),
    ]

    def start() -> list[subprocess.Popen[bytes]]:
        if hosts_:
            return start_on(hosts_, command, port, place.parent)
        quiet = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        env = os.environ | {"PYTHONPATH": SOURCE}
        return [subprocess.Popen([*WEFT, *command, "--workers", "2"], env=env, **quiet)]

    def marks() -> list[Mark]:
        path = place / "events.jsonl"
        ticks = [e for e in read_events(path) if e.kind == "ticks" and e.member == 0] if path.exists() else []
        return [(e.time, int(e.values["last"])) for e in ticks]

    return Program(start, marks)


def torch_program(setup: Setup, way: str, place: Path) -> Program:
    command = [sys.executable, *torchrun(2)]
    command += [str(PEERS / "torch_split.py"), *way.split(), "--task", setup.name]
    command += ["--options", json.dumps(setup.task), "--batch", str(setup.batch)]
    command += ["--steps", str(setup.endless), "--device", setup.device]

    def start() -> list[subprocess.Popen[bytes]]:
        with place.open("wb") as file:
            return [
                subprocess.Popen(
                    command, env=os.environ | ENV, stdin=subprocess.DEVNULL, stdout=file, stderr=subprocess.DEVNULL
                )
            ]

    return Program(
        start,
        marks=lambda: [(line["at"], line["step"]) for line in read_log(place) if "at" in line],
    )


def read_log(place: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in place.read_text().splitlines() if line.startswith("{") and line.endswith("}")]


def weft_run(command: Sequence[str], workers: int, warmup: int) -> Ours:
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        place = Path(folder) / "run"
        run([*WEFT, *command, "--workers", str(workers), "--run-dir", str(place)], env={"PYTHONPATH": SOURCE})
        return read_run(place, warmup)


def read_run(place: Path, warmup: int) -> Ours:
    events = list(read_events(place / "events.jsonl"))
    config = json.loads((place / "config.json").read_text())
    plan, predicted_s = read_plan(place)
    return Ours(
        step_s=step_seconds(events, warmup),
        peak_bytes=max((e.values["peak_bytes"] for e in events if e.kind == "memory"), default=0),
        predicted=plan["members"][0]["memory"],
        predicted_s=predicted_s,
        tried_s=(plan.get("step") or {"tried_s": 0.0})["tried_s"],
        schedule=(((config.get("measured") or {}).get("pipeline")) or {}).get("schedule", ""),
    )


def read_plan(place: Path) -> tuple[dict[str, Any], float]:
    """Return a run's plan and its predicted seconds per step."""
    plan = json.loads((place / "plan.json").read_text())
    return plan, seconds_of(plan)


def seconds_of(plan: dict[str, Any]) -> float:
    """Return the predicted seconds per step, or 0 if the plan has no prediction."""
    return sum((plan.get("step") or {"seconds": {}})["seconds"].values())


def step_seconds(events: Sequence[Event], warmup: int) -> float:
    """Return the median steady-state step time, from the intervals between worker 0's reports."""
    timed = [e for e in events if e.kind == "ticks" and e.member == 0 and e.values["last"] >= max(1, warmup)]
    return statistics.median((b.time - a.time) / (b.values["last"] - a.values["last"]) for a, b in pairwise(timed))


# -- schedules


def schedules(setup: Setup, turns: int, among: Sequence[str], samples: dict[str, Any], say: Say) -> dict[str, float]:
    """Compare predicted and measured step times. Predictions are redone each round, because machine load drifts."""
    predicted_times: dict[str, list[float]] = {name: [] for name in among}
    asked = itertools.count()

    def explain() -> None:
        if next(asked) % len(among) == 0:  # once at the start of each round
            for name, seconds in explained(setup, among).items():
                predicted_times[name].append(seconds)

    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        programs = [
            replace(weft_program(setup, Path(folder) / name, ["pipeline", "-o", f"schedule={name}"]), before=explain)
            for name in among
        ]
        took = dict(zip(among, in_turns(programs, setup.warmup + 1, turns, setup.turn_s / 2), strict=True))
    samples["schedules"] = {"predicted": predicted_times, "measured": took}
    worst = 0.0
    for name in among:
        pairs = min(len(predicted_times[name]), len(took[name]))
        predicted, measured = Sample(predicted_times[name][:pairs]), Sample(took[name][:pairs])
        off = Sample([value - 1 for value in ratio(predicted, measured).values])
        say(
            f"schedule {name}: predicted {predicted.text(1e3, ' ms', 0)}, measured {measured.text(1e3, ' ms', 0)}; "
            f"predicted / measured - 1 = {off.text(100, ' %', 1)}"
        )
        worst = max(worst, abs(off.median))
    return {"schedule_error_max": round(worst, 3)}


def explained(setup: Setup, among: Sequence[str]) -> dict[str, float]:
    """Return the step time that `weft explain` predicts for each schedule, all from a single profile."""
    settings = {"workers": 2, "steps": setup.steps, "batch": setup.batch, "partition": "shuffle", "device": "cpu"}
    config = make_config("codelm", "pipeline", "local", setup.task, {}, **settings)
    with open_cluster(config) as session:
        known = prepare(config, session, SilentObserver(), None)
    assert known.facts.pipeline is not None
    open_facts = structs.replace(known.facts, pipeline=structs.replace(known.facts.pipeline, settled=None))
    result = {}
    for name in among:
        pattern = registry.build("pipeline", {"schedule": name})
        facts = pattern.placement.choose(open_facts, config.workers, None)
        step = pattern.costs.step_time(facts, known.config, all_reduce_bytes_fn(known.links), known.links[0].transport)
        assert step is not None
        result[name] = step.whole_s
    return result


# -- slow link


def slowlink(
    setup: Setup, rounds: int, turns: int, among: Sequence[str], samples: dict[str, Any], say: Say
) -> dict[str, float]:
    """Compare the schedules on a slow link, and let `auto` choose one ``rounds`` times.

    Turns contain few steps and vary by 5%, so resolving a 3% difference takes about 24 turns rather than 6.
    """
    chosen = [hosts_run(setup, "pipeline", "-o", f"schedule={AUTO}", "-o", "trial=always") for _ in range(rounds)]
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder, hosts(2, rate=RATE) as members:
        programs = []
        for k, name in enumerate(among):
            (own := Path(folder) / name).mkdir()
            programs.append(weft_program(setup, own / "run", ["pipeline", "-o", f"schedule={name}"], members, PORT + k))
        found = dict(zip(among, in_turns(programs, setup.warmup + 1, turns, setup.turn_s), strict=True))
        predicted = {name: read_plan(Path(folder) / name / "run")[1] for name in among}
    samples["slowlink"] = {AUTO: [r._asdict() for r in chosen], "schedules": found, "predicted": predicted}
    say(f"slowlink: 2 hosts at {RATE}, {setup.size}, batch {setup.batch}, sequences of {setup.seq_len or 128}")
    times = {name: Sample(each) for name, each in found.items()}
    for name in among:
        say(f"    {name}: predicted {1e3 * predicted[name]:.0f} ms, measured {times[name].text(1e3, ' ms', 0)}")
    taken = [r.schedule for r in chosen]
    paces = [statistics.median(turn) for turn in zip(*found.values(), strict=True)]
    at_pace = {name: ratio(times[name], Sample(paces)).median for name in among}
    quickest = min(at_pace, key=at_pace.__getitem__)
    regrets = [at_pace[name] / at_pace[quickest] - 1 for name in taken]
    tried = ", ".join(f"{r.schedule} (tried {1e3 * r.tried_s:.0f} ms, took {1e3 * r.step_s:.0f})" for r in chosen)
    say(f"    auto took {tried}; quickest: {quickest}; slower by {', '.join(f'{r:.1%}' for r in regrets)}")
    return {"schedule_regret": round(statistics.median(regrets), 3)}


def hosts_run(setup: Setup, *pattern: str) -> Ours:
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder, hosts(2, rate=RATE) as members:
        place = Path(folder) / "run"
        processes = start_on(members, [*setup.command(*pattern), "--run-dir", str(place)], PORT, Path(folder))
        codes = [process.wait(timeout=600) for process in processes]
        if any(codes):
            raise SystemExit(
                f"{' '.join(pattern)} on two hosts: exit {codes}: {(Path(folder) / 'said-0').read_text()[-3000:]}"
            )
        return read_run(place, setup.warmup)


def start_on(members: Sequence[Host], command: Sequence[str], port: int, folder: Path) -> list[subprocess.Popen[bytes]]:
    """Start one worker per host under torchrun, and write their output to ``folder``."""
    processes = []
    for rank, host in enumerate(members):
        launcher = ["-m", "torch.distributed.run", "--nnodes", str(len(members)), "--nproc-per-node", "1"]
        launcher += ["--node-rank", str(rank), "--master-addr", members[0].address, "--master-port", str(port)]
        with (folder / f"said-{rank}").open("wb") as file:
            words = [sys.executable, *launcher, "-m", "weft", *command, "--insecure"]
            env = dict(os.environ) | ENV | {"GLOO_SOCKET_IFNAME": "eth0"}
            processes.append(host.popen(words, env=env, stdin=subprocess.DEVNULL, stdout=file, stderr=file))
    return processes


if __name__ == "__main__":
    main()
