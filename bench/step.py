"""Step time and startup benchmark against PyTorch DDP, Accelerate, Lightning Fabric and a plain loop.

    python bench/step.py [--quick] [--only vs_ddp_digits ...] [--rounds N] [--device cuda] [--save]

Each round starts Weft and its baselines again in rotated order, because a process's memory layout affects its speed.
They then alternate in short time slices (slices.py), so that all see the same load. A round's step time is the mean over
all steps after the warmup, without evaluation or checkpoints. Each worker uses one thread. The script prints the median
and range of the per-round ratios, and their geometric mean with a 95% confidence interval.

The baselines run with the same torch version in their own environment (bench/peers), which is created on first use.
DDP uses its fastest bucket setting, and Gloo on CPUs. With --device cuda, it uses NCCL, each worker needs a
GPU, and --save writes step-cuda.json.

The scripts_* cases compare three programs that all read a DataLoader: a DDP script under torchrun, the same unmodified
script under `weft launch`, and an attached script.

The last line is a JSON object of geometric means:
    vs_*: baseline step time / Weft's step time (above 1, Weft is faster).
    overhead_one_worker*: Weft's step time / that of the plain loop - 1.
    startup_vs_torchrun: torchrun's time from launch to the end of the first step / Weft's, each running alone.
    attached_vs_ddp_*, unmodified_vs_ddp_*: the step time under torchrun / that under `weft launch`.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import psutil
from harness import Sample, machine, peer_python, python_path, ratio, rotated, save, torchrun
from slices import in_slices
from turns import START_S, Mark, Program, check, kill

from weft.events import read_events

PEER = str(Path(__file__).parent / "peers" / "torch_loop.py")
SETTINGS = ("copy", "view", "view+static")
FRAMEWORKS = ("accelerate", "fabric")
WEFT = (sys.executable, "-c", "from weft.cli import main; main()")  # same as the console script
STARTUP_OF = "vs_ddp_digits"
SCRIPTS = ("torchrun", "attached", "unmodified")
SLICE_S = {"cpu": 0.1, "cuda": 5.0}
STEPS = 1_000_000  # the length of the schedule; every program is killed long before its end

Times = dict[str, Sample]  # seconds in each round, by program


@dataclass(frozen=True)
class Case:
    """One comparison, which times each of its ``programs`` for ``seconds`` per round."""

    name: str
    task: str
    target: str
    batch: int  # per worker
    warmup: int
    seconds: float
    options: dict[str, Any] = field(default_factory=dict)
    programs: tuple[str, ...] = ("weft", *SETTINGS)
    in_quick: bool = True
    device: str = "cpu"
    script_setting: str = "view"

    @property
    def workers(self) -> int:
        return 1 if "plain" in self.programs else 2


def digits(name: str, **fields: Any) -> Case:
    return Case(name, "digits", "weft.tasks.digits:Digits", batch=32, warmup=300, seconds=4, **fields)


def codelm(name: str, size: str, batch: int, seconds: float = 7, **fields: Any) -> Case:
    options = {"size": size, "test_windows": 2}
    return Case(name, "codelm", "weft.tasks.codelm:CodeLM", batch, warmup=4, seconds=seconds, options=options, **fields)


CASES = [
    digits("vs_ddp_digits"),
    codelm("vs_ddp_codelm_small", "small", 8, programs=("weft", *SETTINGS, *FRAMEWORKS)),
    codelm("vs_ddp_codelm_medium", "medium", 4, seconds=12, in_quick=False),
    codelm("vs_ddp_codelm_medium_batch1", "medium", 1, in_quick=False),
    codelm("overhead_one_worker", "small", 8, programs=("weft", "plain"), in_quick=False),
    digits("overhead_one_worker_digits", programs=("weft", "plain")),
    digits("scripts_digits", programs=SCRIPTS),
    codelm("scripts_codelm_small", "small", 8, programs=SCRIPTS, in_quick=False),
]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one short round of some cases, as a smoke test")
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
    for case in (replace(each, device=args.device, script_setting=args.ddp) for each in CASES):
        if case.name not in (args.only or [c.name for c in CASES if c.in_quick or not args.quick]):
            continue
        if case.workers > len(where.get("gpus", range(case.workers))):
            say(f"{case.name}: skipped, because it needs {case.workers} GPUs")
            continue
        times = measure(shortened(case) if args.quick else case, rounds, time_steps)
        samples[case.name] = {name: sample.values for name, sample in times.items()}
        report = report_scripts if case.programs == SCRIPTS else report_steps
        ratios |= report(case, times, say)
        if case.name == STARTUP_OF:
            times = measure(replace(case, programs=("weft", "view")), rounds, time_startups)
            samples["startup_vs_torchrun"] = {name: sample.values for name, sample in times.items()}
            ratios["startup_vs_torchrun"] = report_startup(times["weft"], times["view"], say)
    if args.save:
        figures = {"ratios": ratios, "samples": samples}
        save("step", where, lines, figures, args.only or ())
    print(json.dumps(ratios))


def shortened(case: Case) -> Case:
    programs = SCRIPTS if case.programs == SCRIPTS else case.programs[:2]
    return replace(case, programs=programs, warmup=1, seconds=1)


def measure(case: Case, rounds: int, timer: Callable[[Case, Sequence[Program]], list[float]]) -> Times:
    """Call ``timer`` with new programs in each round."""
    seconds: dict[str, list[float]] = {name: [] for name in case.programs}
    for number in range(rounds):
        print(f"{case.name}: round {number + 1} of {rounds}", file=sys.stderr, flush=True)
        names = rotated(case.programs, number)
        with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
            try:
                found = timer(case, [program(case, name, Path(folder)) for name in names])
            except (SystemExit, psutil.NoSuchProcess):
                print((Path(folder) / "output").read_text()[-3000:], file=sys.stderr)
                raise
        for name, value in zip(names, found, strict=True):
            seconds[name].append(value)
    return {name: Sample(values) for name, values in seconds.items()}


def time_steps(case: Case, programs: Sequence[Program]) -> list[float]:
    return in_slices(programs, case.warmup, case.seconds, SLICE_S[case.device])


def time_startups(case: Case, programs: Sequence[Program]) -> list[float]:
    """Start one program at a time, and return the seconds until the end of its first step."""
    seconds = []
    for each in programs:
        begun = time.time()
        until = time.monotonic() + START_S
        processes = each.start()
        try:
            while not (marks := each.marks()):
                check(processes, until)
                time.sleep(0.2)
        finally:
            kill(processes)
        ended, step = marks[0]
        assert step == 1, "step 1 must be reported alone"
        seconds.append(ended - begun)
    return seconds


def report_steps(case: Case, times: Times, say: Callable[[str], None]) -> dict[str, float]:
    """Print the step times, and return the case's main ratio and its ratios against the frameworks."""
    weft = times["weft"]
    if case.workers == 1:
        slowdown = ratio(weft, times["plain"])
        say(f"{case.name}: Weft {weft.text(1e3, ' ms')}, plain loop {times['plain'].text(1e3, ' ms')} a step")
        say(f"    Weft / plain {slowdown.ratio_text()}")
        return {case.name: round(slowdown.geometric_mean - 1, 4)}

    best, *others = sorted(times.keys() & SETTINGS, key=lambda setting: times[setting].geometric_mean)
    say(f"{case.name}: Weft {weft.text(1e3, ' ms')}, DDP ({best}) {times[best].text(1e3, ' ms')} a step")
    for setting in others:
        say(f"    DDP ({setting}) {times[setting].text(1e3, ' ms')}")
    speedup = ratio(times[best], weft)
    say(f"    DDP / Weft {speedup.ratio_text()}")
    found = {case.name: round(speedup.geometric_mean, 3)}
    for name in sorted(times.keys() & FRAMEWORKS):
        speedup = ratio(times[name], weft)
        say(f"vs_{name}: {name} {times[name].text(1e3, ' ms')} a step, / Weft {speedup.ratio_text()}")
        found[f"vs_{name}"] = round(speedup.geometric_mean, 3)
    return found


def report_scripts(case: Case, times: Times, say: Callable[[str], None]) -> dict[str, float]:
    ddp = times["torchrun"]
    say(f"{case.name}: DDP ({case.script_setting}) under torchrun {ddp.text(1e3, ' ms')} a step")
    found = {}
    for name in ("attached", "unmodified"):
        speedup = ratio(ddp, times[name])
        say(f"    {name} {times[name].text(1e3, ' ms')}, DDP / Weft {speedup.ratio_text()}")
        found[case.name.replace("scripts", f"{name}_vs_ddp")] = round(speedup.geometric_mean, 3)
    return found


def report_startup(weft: Sample, peer: Sample, say: Callable[[str], None]) -> float:
    speedup = ratio(peer, weft)
    say(f"startup_vs_torchrun: Weft {weft.text(1, ' s')}, torchrun {peer.text(1, ' s')} to the end of step 1")
    say(f"    torchrun / Weft {speedup.ratio_text()}")
    return round(speedup.geometric_mean, 3)


def program(case: Case, name: str, folder: Path) -> Program:
    run_dir = folder / name
    if name == "weft":
        progress = run_dir / "events.jsonl"
        command = task_command(case, run_dir)
    else:
        progress = folder / f"{name}.jsonl"
        command = [*loop_command(case, name, run_dir), "--marks", str(progress)]
    env = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": python_path()}

    def start() -> list[subprocess.Popen[bytes]]:
        with (folder / "output").open("ab") as output:
            return [subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output)]

    def marks() -> list[Mark]:
        if not progress.exists():
            return []
        if name == "weft":
            return [(e.time, e.values["last"]) for e in read_events(progress) if e.kind == "ticks" and e.member == 0]
        return [tuple(json.loads(line)) for line in progress.read_text().split("\n")[:-1]]

    return Program(start, marks)


def task_command(case: Case, run_dir: Path) -> list[str]:
    command = [*WEFT, "run", case.task, "--device", case.device, "--run-dir", str(run_dir), "--json"]
    command += [word for key, value in case.options.items() for word in ("-t", f"{key}={value}")]
    command += ["--workers", str(case.workers), "--batch", str(case.batch * case.workers), "--steps", str(STEPS)]
    command += ["--deadline", str(START_S)]  # the run is frozen while the others start
    return [*command, "--threads", "1", "--loaders", "0", "--save-every", "0"]


def loop_command(case: Case, name: str, run_dir: Path) -> list[str]:
    if name in ("attached", "unmodified"):
        command = [*WEFT, "launch", "--workers", str(case.workers), "--run-dir", str(run_dir)]
    else:
        command = [peer_python(), *(torchrun(case.workers) if case.workers > 1 else [])]
    command += [PEER, case.target, "--options", json.dumps(case.options), "--batch", str(case.batch)]
    command += ["--device", case.device, "--steps", str(STEPS)]
    if name in ("torchrun", "unmodified"):
        return [*command, "--setting", case.script_setting, "--loader"]
    return [*command, "--setting", name]


if __name__ == "__main__":
    main()
