"""The time to fine-tune a pretrained model to a fixed accuracy on two hosts: Weft, DDP with its hooks, and one machine.

    python bench/time_to_accuracy.py [--quick] [--rates RATE ...] [--arms ARM ...] [--seeds N ...] [--save]

The job trains all 22M parameters of facebook/dinov2-small on Fashion-MNIST (peers/fashion_tasks.py;
peers/fashion_mnist.py has the data's source and credit). All arms have the same initial weights, batches of 32,
optimizer and 120-step schedule. They classify 400 test images every 10 steps, and stop when 80% are correct. That target
was fixed beforehand, from a plain loop that needed 60 steps with another order of the data.

Each host is a rate-limited network namespace with one single-threaded worker, which needs Linux and root. The clock
starts with torchrun, and includes the start and the evaluations. Weft has its default options, and so takes snapshots,
while the peers save nothing. DDP's hooks skip the initial broadcast, because both ranks have the same seed. The one
machine runs a plain loop on one thread.

An arm is "ddp", "ddp fp16", "ddp powersgd:RANK", "one machine", or "weft" followed by options of `weft run`.

The last line is a JSON object by rate and seed, and then by arm. Its "seconds" are null if the arm missed the target.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from harness import PEERS, machine, python_path, run, save
from slowlink_runner import follow, start_torchrun, start_weft

from weft.testing.hosts import Host, hosts, why_not

TARGET_ERROR = 0.2
BATCH = 32
POLL_S = 1.0
ONE_MACHINE = "one machine"
COMPRESSED = "weft --compress auto"
LOCAL_SGD = "weft --pattern localsgd -o every=auto"
ARMS = {
    "100mbit": (COMPRESSED, "ddp powersgd:4", LOCAL_SGD, "ddp fp16", "ddp"),
    "1gbit": ("ddp fp16", COMPRESSED, "ddp powersgd:4", LOCAL_SGD, "ddp", ONE_MACHINE),
}
SEEDS = {"100mbit": (0,), "1gbit": (0, 2)}  # seed 1 served for tuning


class Job(NamedTuple):
    seed: int
    steps: int = 120
    eval_every: int = 10


def start(arm: str, job: Job, members: Sequence[Host], folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    system, *options = arm.split()
    sizes = [f"--batch={BATCH}", f"--steps={job.steps}", f"--eval-every={job.eval_every}", f"--seed={job.seed}"]
    if system == "weft":
        task = f"{PEERS / 'fashion_tasks.py'}:FineTune"
        return start_weft(["run", task, "--device=cpu", *sizes, *options], members, folder)
    command = [str(PEERS / "slow_link.py"), "fashion_tasks:FineTune", *sizes, f"--until-step={job.steps}"]
    if system == "ddp" and options:
        command += ["--hook", *options, "--settings", json.dumps({"init_sync": False})]
    return start_torchrun(sys.executable, command, members, folder)


def measure(arm: str, rate: str, job: Job, folder: Path) -> dict[str, Any]:
    with hosts(1 if arm == ONE_MACHINE else 2, rate=rate) as members:
        launch = start(arm, job, members, folder)
        timed = follow(arm, members, launch, folder, job.steps, TARGET_ERROR, POLL_S, metric="error")
    if timed.failed:
        raise SystemExit(f"{arm} at {rate} failed: {timed.failed}")
    seconds = timed.seconds_to(TARGET_ERROR)
    plan = folder / "run" / "plan.json"
    choices = json.loads(plan.read_text())["choices"] if plan.exists() else {}
    return {
        "seconds": seconds and round(seconds, 1),
        "first_step_s": round(timed.marks[0][1], 1),
        "median_step_s": round(timed.step_s(1), 2),
        "sent_mb": round((timed.sent_before + timed.sent) / 1e6),
        "peak_mb": round(timed.peak_bytes / 1e6),
        "accuracy": {step: round(100 * (1 - error), 2) for step, _, error in timed.marks if error is not None},
        "evaluated_s": {step: round(at, 1) for step, at, error in timed.marks if error is not None},
        "choices": choices,
    }


def describe(arm: str, case: str, row: dict[str, Any]) -> Iterator[str]:
    outcome = f"{row['seconds']} s" if row["seconds"] else "target missed"
    yield (
        f"{case}, {arm}: {outcome}, {max(row['accuracy'])} steps, first step done after {row['first_step_s']} s, "
        f"median step {row['median_step_s']} s, {row['sent_mb']} MB sent per host, {row['peak_mb']} MB per process"
    )
    yield f"    accuracy: {', '.join(map(str, row['accuracy'].values()))}"
    for name, choice in row["choices"].items():
        yield f"    {name}: {choice}"


def fill_caches() -> None:
    """Download the model, which the hosts cannot do, and compile the libraries."""
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    script = "import fashion_tasks, weft.runtime.main; task = fashion_tasks.FineTune(); task.data(); task.model()"
    variables = {"PYTHONPATH": f"{PEERS}{os.pathsep}{python_path()}", "HF_HUB_DISABLE_TELEMETRY": "1"}
    run([sys.executable, "-c", script], variables)
    os.environ["HF_HUB_OFFLINE"] = "1"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: six steps at 1 Gbit/s")
    parser.add_argument("--rates", nargs="+", choices=ARMS)
    parser.add_argument("--arms", nargs="+")
    parser.add_argument("--seeds", type=int, nargs="+")
    parser.add_argument("--save", action="store_true", help="write bench/results/time_to_accuracy.json and .md")
    args = parser.parse_args()
    if reason := why_not():
        raise SystemExit(f"This benchmark cannot run here: {reason}.")
    where = machine()
    fill_caches()

    lines: list[str] = []
    figures: dict[str, dict[str, Any]] = {}
    for rate in args.rates or (["1gbit"] if args.quick else ARMS):
        for seed in args.seeds or ([0] if args.quick else SEEDS[rate]):
            job = Job(seed, steps=6, eval_every=6) if args.quick else Job(seed)
            case = f"{rate}, seed {seed}"
            figures[case] = {}
            for arm in args.arms or ARMS[rate]:
                with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
                    figures[case][arm] = row = measure(arm, rate, job, Path(folder))
                lines += describe(arm, case, row)
                print(*describe(arm, case, row), sep="\n", flush=True)
    if args.save:
        command = shlex.join(["python", "bench/time_to_accuracy.py", *sys.argv[1:]])
        save("time_to_accuracy", where, lines, figures, command)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
