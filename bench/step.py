"""Step time and startup benchmark against PyTorch DDP, Accelerate, Lightning Fabric and a plain loop.

    python bench/step.py [--quick] [--only vs_ddp_digits ...] [--rounds N] [--device cuda] [--save]

Each round runs Weft and the baseline in alternating order. The script prints the median and range of the per-round
ratios, and their geometric mean with a 95% confidence interval. DDP uses its fastest bucket setting, or a single
setting with --quick. Step times are steady-state medians over intervals of 0.2 s or one step, and exclude warmup,
startup, evaluation and checkpointing. Each worker uses one thread.
The baselines run with the same torch version in their own environment (bench/peers), which is created on first use.
DDP uses Gloo on CPUs. With --device cuda, it uses NCCL, each worker needs a GPU, and --save writes step-cuda.json.

The scripts_* cases compare three programs that all read a DataLoader: a DDP script under torchrun, the same unmodified
script under `weft launch`, and an attached script. Each round starts them again in rotated order, because a process's
memory layout affects its speed. They then alternate in short time slices (slices.py), and a round's step time is the
mean over all steps after the warmup.

The last line is a JSON object:
    vs_*: baseline step time / Weft's step time (above 1, Weft is faster).
    overhead_one_worker*: Weft's step time / that of the plain loop - 1.
    startup_vs_torchrun: torchrun's time from launch to the end of the first step / Weft's, for vs_ddp_digits.
    attached_vs_ddp_*, unmodified_vs_ddp_*: the step time under torchrun / that under `weft launch` (geometric mean).
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import psutil
from harness import Sample, machine, peer_python, python_path, ratio, rotated, run, save, torchrun
from slices import in_slices
from turns import Mark, Program

from weft.events import read_events

PEER = str(Path(__file__).parent / "peers" / "torch_loop.py")
SETTINGS = ("copy", "view", "view+static")
FRAMEWORKS = ("accelerate", "fabric")
WEFT = (sys.executable, "-c", "from weft.cli import main; main()")  # same as the console script
STARTUP_OF = "vs_ddp_digits"
SCRIPTS = ("torchrun", "attached", "unmodified")
SLICE_S = {"cpu": 0.1, "cuda": 5.0}


@dataclass(frozen=True)
class Case:
    """One comparison. ``warmup`` and ``steps`` each hold the values for the full and the quick benchmark."""

    name: str
    task: str
    target: str
    batch: int  # per worker
    workers: int
    warmup: tuple[int, int]
    steps: tuple[int, int]
    options: dict[str, Any] = field(default_factory=dict)
    frameworks: bool = False  # without --quick, also time Accelerate and Fabric
    script_s: float = 0.0  # if set, time each of SCRIPTS for this long; ``steps`` is then the schedule's length
    in_quick: bool = True
    device: str = "cpu"


def digits(name: str, workers: int, warmup: tuple[int, int], steps: tuple[int, int]) -> Case:
    return Case(name, "digits", "weft.tasks.digits:Digits", 32, workers, warmup, steps)


def codelm(name: str, size: str, batch: int, workers: int, warmup: tuple[int, int], steps: tuple[int, int]) -> Case:
    options = {"size": size, "test_windows": 2}  # the final evaluation is not timed
    return Case(name, "codelm", "weft.tasks.codelm:CodeLM", batch, workers, warmup, steps, options)


CASES = [
    digits("vs_ddp_digits", 2, (100, 50), (1500, 300)),
    replace(codelm("vs_ddp_codelm_small", "small", 8, 2, (5, 1), (25, 3)), frameworks=True),
    replace(codelm("vs_ddp_codelm_medium", "medium", 4, 2, (3, 1), (10, 2)), in_quick=False),
    codelm("vs_ddp_codelm_medium_batch1", "medium", 1, 2, (3, 1), (20, 3)),
    replace(codelm("overhead_one_worker", "small", 8, 1, (5, 1), (30, 3)), in_quick=False),
    digits("overhead_one_worker_digits", 1, (100, 50), (1500, 300)),
    replace(digits("scripts_digits", 2, (100, 50), (1500, 300)), script_s=2.0),
    replace(codelm("scripts_codelm_small", "small", 8, 2, (2, 1), (50, 10)), script_s=7.0, in_quick=False),
]


class Run(NamedTuple):
    step_s: dict[str, float]  # by setting
    startup_s: float  # from launch to the end of the first step


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one short round of most cases, as a smoke test")
    parser.add_argument("--only", nargs="+", choices=[case.name for case in CASES], help="run only these cases")
    parser.add_argument("--rounds", type=int, help="number of rounds (default 7; 1 with --quick)")
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu", help="device for Weft and the baseline")
    parser.add_argument("--ddp", choices=SETTINGS, default="view", help="bucket setting of the scripts_* cases")
    parser.add_argument("--save", action="store_true", help="write bench/results/step.json and .md")
    args = parser.parse_args()
    rounds = args.rounds or (1 if args.quick else 7)
    where = machine(args.device)
    lines: list[str] = []
    ratios: dict[str, float] = {}
    samples: dict[str, Any] = {}

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    hardware = ", ".join([*where.get("gpus", ()), where["cpu"]])
    say(f"{hardware}, {where['cores']} cores, torch {where['torch']}, {rounds} rounds; median [least..greatest]")
    for case in (replace(each, device=args.device) for each in CASES):
        if case.name not in (args.only or [c.name for c in CASES if c.in_quick or not args.quick]):
            continue
        if case.workers > len(where.get("gpus", range(case.workers))):
            say(f"{case.name}: skipped, because it needs {case.workers} GPUs")
            continue
        if case.script_s:
            samples[case.name] = [scripts_round(case, args.ddp, args.quick, number) for number in range(rounds)]
            ratios |= report_scripts(case, args.ddp, samples[case.name], say)
            continue
        settings = SETTINGS[-1:] if args.quick else SETTINGS + (FRAMEWORKS if case.frameworks else ())
        ours, theirs = measure(case, settings, case.warmup[args.quick], case.steps[args.quick], rounds)
        samples[case.name] = {"weft": [r._asdict() for r in ours], "peer": [r._asdict() for r in theirs]}
        ratios |= report_steps(case, ours, theirs, say)
        if case.name == STARTUP_OF:
            ratios["startup_vs_torchrun"] = report_startup(ours, theirs, say)
    if args.save:
        figures = {"ratios": ratios, "samples": samples}
        for path in save("step", where, lines, figures, " ".join(["python", *sys.argv]), args.only or ()):
            print(f"wrote {path}")
    print(json.dumps(ratios))


def measure(case: Case, settings: Sequence[str], warmup: int, steps: int, rounds: int) -> tuple[list[Run], list[Run]]:
    """Return the runs of Weft and of the baseline. The baseline goes first in odd rounds."""
    ours: list[Run] = []
    theirs: list[Run] = []
    for number in range(rounds):
        if number % 2:
            theirs.append(torch_run(case, settings, warmup, steps, number))
        ours.append(weft_run(case, warmup, steps))
        if number % 2 == 0:
            theirs.append(torch_run(case, settings, warmup, steps, number))
    return ours, theirs


def report_steps(case: Case, ours: list[Run], theirs: list[Run], say: Callable[[str], None]) -> dict[str, float]:
    """Print the step times, and return the case's main ratio and its ratios against the frameworks."""
    weft = Sample([r.step_s["weft"] for r in ours])
    timed = {setting: Sample([r.step_s[setting] for r in theirs]) for setting in theirs[0].step_s}
    peers = {setting: sample for setting, sample in timed.items() if setting not in FRAMEWORKS}
    best = min(peers, key=lambda setting: peers[setting].median)
    who = "plain loop" if case.workers == 1 else f"DDP ({best})"
    say(f"{case.name}: Weft {weft.text(1e3, ' ms')}, {who} {peers[best].text(1e3, ' ms')} a step")
    for setting in sorted(peers.keys() - {best}):
        say(f"    DDP ({setting}) {peers[setting].text(1e3, ' ms')}")
    if case.workers > 1:
        speedup = ratio(peers[best], weft)
        say(f"    DDP / Weft {speedup.ratio_text()}")
        found = {case.name: round(speedup.median, 3)}
        for framework in FRAMEWORKS:
            if framework in timed:
                speedup = ratio(timed[framework], weft)
                say(
                    f"vs_{framework}: {framework} {timed[framework].text(1e3, ' ms')} a step, / Weft {speedup.ratio_text()}"
                )
                found[f"vs_{framework}"] = round(speedup.median, 3)
        return found
    overhead = Sample([r - 1 for r in ratio(weft, peers[best]).values])
    say(f"    Weft / plain - 1 = {overhead.text(100, ' %')}")
    return {case.name: round(overhead.median, 4)}


def report_scripts(
    case: Case, setting: str, rounds: list[dict[str, float]], say: Callable[[str], None]
) -> dict[str, float]:
    step_s = {name: Sample([each[name] for each in rounds]) for name in SCRIPTS}
    ddp, found = step_s.pop("torchrun"), {}
    say(f"{case.name}: DDP ({setting}) under torchrun {ddp.text(1e3, ' ms')} a step")
    for name, sample in step_s.items():
        speedup = ratio(ddp, sample)
        say(f"    {name} {sample.text(1e3, ' ms')}, DDP / Weft {speedup.ratio_text()}")
        found[case.name.replace("scripts", f"{name}_vs_ddp")] = round(speedup.geometric_mean, 3)
    return found


def report_startup(ours: list[Run], theirs: list[Run], say: Callable[[str], None]) -> float:
    weft, peer = Sample([r.startup_s for r in ours]), Sample([r.startup_s for r in theirs])
    speedup = ratio(peer, weft)
    say(f"startup_vs_torchrun: Weft {weft.text(1, ' s')}, torchrun {peer.text(1, ' s')} to the end of step 1")
    say(f"    torchrun / Weft {speedup.ratio_text()}")
    return round(speedup.median, 3)


def weft_run(case: Case, warmup: int, steps: int) -> Run:
    """Time a Weft run from worker 0's events, which report step 1 alone and later steps in groups."""
    options = [word for key, value in case.options.items() for word in ("-t", f"{key}={value}")]
    size = ["--workers", str(case.workers), "--batch", str(case.batch * case.workers), "--steps", str(warmup + steps)]
    options += ["--device", case.device]
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        run_dir = Path(folder) / "run"
        begun = time.time()
        run([*WEFT, "run", case.task, *options, *size, "--save-every", "0", "--run-dir", str(run_dir), "--json"])
        ticks = [e for e in read_events(run_dir / "events.jsonl") if e.kind == "ticks" and e.member == 0]
    assert ticks[0].values["last"] == 1, "step 1 must be reported in its own event"
    timed = [tick for tick in ticks if tick.values["last"] >= warmup]
    steps_s = [(b.time - a.time) / (b.values["last"] - a.values["last"]) for a, b in pairwise(timed)]
    return Run({"weft": statistics.median(steps_s)}, ticks[0].time - begun)


def scripts_round(case: Case, setting: str, quick: bool, number: int) -> dict[str, float]:
    """Start all of SCRIPTS, and return each one's seconds per step."""
    names, warmup = rotated(SCRIPTS, number), case.warmup[quick]
    script = loop_arguments(case, warmup, case.steps[quick])
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        programs = [script_program(name, script, setting, case.workers, Path(folder)) for name in names]
        try:
            return dict(zip(names, in_slices(programs, warmup, case.script_s, SLICE_S[case.device]), strict=True))
        except (SystemExit, psutil.NoSuchProcess):
            print((Path(folder) / "output").read_text()[-3000:], file=sys.stderr)
            raise


def script_program(name: str, script: list[str], setting: str, workers: int, folder: Path) -> Program:
    (progress := folder / f"{name}.jsonl").touch()
    if name == "torchrun":
        command = [peer_python(), *torchrun(workers)]
    else:
        command = [*WEFT, "launch", "--workers", str(workers), "--run-dir", str(folder / name)]
    command += [*script, "--marks", str(progress), "--settings", name if name == "attached" else setting]
    env = os.environ | loop_environment()

    def start() -> list[subprocess.Popen[bytes]]:
        with (folder / "output").open("ab") as output:
            return [subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output)]

    def marks() -> list[Mark]:
        return [tuple(json.loads(line)) for line in progress.read_text().split("\n")[:-1]]

    return Program(start, marks)


def loop_arguments(case: Case, warmup: int, steps: int) -> list[str]:
    script = [PEER, case.target, "--options", json.dumps(case.options), "--batch", str(case.batch)]
    return [*script, "--device", case.device, "--warmup", str(warmup), "--steps", str(steps)]


def loop_environment() -> dict[str, str]:
    return {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": python_path()}


def torch_run(case: Case, settings: Sequence[str], warmup: int, steps: int, number: int) -> Run:
    """Time each setting under torchrun, rotating their order each round. One worker runs the plain loop instead."""
    command = [peer_python(), *(torchrun(case.workers) if case.workers > 1 else [])]
    command += [*loop_arguments(case, warmup, steps), "--settings", *rotated(settings, number)]
    begun = time.time()
    said = json.loads(run(command, env=loop_environment()).splitlines()[-1])
    return Run(said["step_s"], said["first_step_at"] - begun)


if __name__ == "__main__":
    main()
