"""Model-parallel benchmarks: memory per worker, and step time against plain PyTorch.

    python bench/split.py [--quick] [--only PART ...] [--rounds N] [--device cuda] [--save]

Parts:
    memory: `codelm -t size=large` (116M parameters, AdamW) on 4 workers against a single process, with a global batch
        of 4 x 16 bytes. Activations are included, but are at most 2% of the single-process total. The result is the
        worst worker's peak memory, as measured by the kernel, above its usage before building the model.
    step: `codelm -t size=medium` on 2 single-threaded workers, with 8 x 128 bytes per step and 8 micro-batches for
        pipelines. The baseline is the fastest setting of plain PyTorch over Gloo (peers/torch_split.py) with the same
        layout and schedule.
    small: `digits` (6,090 parameters) on 2 workers with 64 examples per step, where fixed costs dominate. `sharded` and
        `pipeline` run with their defaults, against `allreduce` and the fastest of several settings of plain PyTorch.

With --device cuda, only memory (4 GPUs, as measured by torch's allocator) and step (2 GPUs, against NCCL) are run.

Compared programs run in turns while the others are frozen (turns.py), so that they see the same machine load. A turn
lasts 4 s and at least two full steps, or 1 s for the small model. Ratios are computed per turn, and reported as a median
and range.

The last line is a JSON object:
    mem_*: memory of the worst worker / that of a single process.
    mem_prediction_error: the largest |predicted / measured - 1| for memory.
    step_vs_torch_max: the largest ratio of Weft's step time to PyTorch's.
    small_*_vs_torch, small_*_vs_allreduce: the step time of a pattern on the small model / that of the baseline.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from harness import PEERS, Sample, machine, python_path, ratio, run, save, torchrun
from turns import Mark, Program, in_turns

from weft.events import read_events

PARTS = ("memory", "step", "small")
GPU_PARTS = ("memory", "step")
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
        return {"size": self.size, "test_windows": 2, "seq_len": self.seq_len} if self.name == "codelm" else {}

    @property
    def endless(self) -> int:
        """A number of steps that a program does not reach before it is killed."""
        return 2000 if (self.name, self.device) == ("codelm", "cpu") else 1_000_000

    def command(self, *pattern: str) -> list[str]:
        options = [word for key, value in self.task.items() for word in ("-t", f"{key}={value}")]
        sizes = ["--batch", str(self.batch), "--steps", str(self.warmup + self.steps), "--save-every", "0"]
        return ["run", self.name, *options, "--pattern", *pattern, *sizes, "--device", self.device, "--json"]


LARGE = Setup("large", 4, 0, 3, seq_len=16)
MEDIUM = Setup("medium", 8, 2, 8)
DIGITS = Setup("", 64, 30, 0, turn_s=1.0, name="digits")
#: The setup for --quick.
SMALL = Setup("small", 8, 1, 3, turn_s=3.0)
SMALL_MEMORY = Setup("small", 4, 0, 2, seq_len=16)


class Ours(NamedTuple):
    """The peak memory of a run's largest worker, and the plan's bytes by category."""

    peak_bytes: int
    predicted: dict[str, int]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one short round of a few cases")
    parser.add_argument("--only", nargs="+", choices=PARTS, help="run only these parts")
    parser.add_argument("--rounds", type=int, default=3, help="repetitions of full runs")
    parser.add_argument("--turns", type=int, default=8, help="number of turns per compared program")
    parser.add_argument("--save", action="store_true", help="write bench/results/split.json and .md")
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    args = parser.parse_args()
    possible = PARTS if args.device == "cpu" else GPU_PARTS
    args.only = args.only or possible
    if not set(args.only) <= set(possible):
        parser.error(f"--device {args.device} supports only these parts: {', '.join(possible)}")
    rounds = 1 if args.quick else args.rounds
    step_turns = 1 if args.quick else args.turns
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
    if "small" in args.only and not args.quick:
        figures |= small(DIGITS, args.turns, samples, say)
    if args.save:
        parts = [] if len(args.only) == len(possible) else args.only
        save("split", where, lines, {"ratios": figures, "samples": samples}, parts)
    print(json.dumps(figures))


# -- memory


def memory(setup: Setup, rounds: int, at_once: int, samples: dict[str, Any], say: Say) -> dict[str, float]:
    """Measure peak memory, with ``at_once`` runs in parallel. Concurrent runs do not affect each other's results."""
    found: dict[str, list[Ours]] = {name: [] for name in ["allreduce", "sharded", "pipeline", "tensor"]}

    def one(name: str) -> Ours:
        return weft_run(setup.command(name), 1 if name == "allreduce" else 4)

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


def weft_program(setup: Setup, place: Path, pattern: Sequence[str]) -> Program:
    """Return a program with two workers that trains until it is killed."""
    known = ["-o", "trial=never"] if pattern[0] == "pipeline" else []  # a run this long would start with a trial
    command = [
        *replace(setup, steps=setup.endless).command(*pattern, *known),
        "--run-dir",
        str(place),
        "--deadline",
        str(FROZEN_S),
    ]

    def start() -> list[subprocess.Popen[bytes]]:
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


def weft_run(command: Sequence[str], workers: int) -> Ours:
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        place = Path(folder) / "run"
        run([*WEFT, *command, "--workers", str(workers), "--run-dir", str(place)], env={"PYTHONPATH": SOURCE})
        peaks = [event.values["peak_bytes"] for event in read_events(place / "events.jsonl") if event.kind == "memory"]
        plan = json.loads((place / "plan.json").read_text())
    return Ours(max(peaks), plan["members"][0]["memory"])


if __name__ == "__main__":
    main()
