"""Whole fine-tuning jobs, from the command to the saved model: Weft against plain DDP, FSDP2 and Trainer.

    python bench/jobs.py [--quick] [--rounds N] [--jobs NAME ...] [--arms NAME ...] [--save]

Each arm runs two CPU workers, and Weft has its default options. All arms train on the same batches, except that
Trainer's two ways to group by length reorder the same examples. The models come from the Hugging Face Hub.

    start     from the command to the beginning of the first step
    training  from there to the end of the last step
    whole     from the command to its exit, after an evaluation and a checkpoint
    resume    from a command that extends the finished job to the beginning of its first step
    kill      from a SIGKILL to a worker of that job to the beginning of the next step; torchrun restarts the peers

The last two are compared only with the plain loops.

The last line is a JSON object with the median seconds, by job and arm.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from harness import PEERS, Sample, machine, python_path, ratio, rotated, run, save, torchrun

from weft.events import read_events
from weft.machine.child_processes import kill_trees
from weft.machine.linux import die_with_parent

WORKERS = 2
TIMEOUT_S = 1800
POLL_S = 0.2
EXTRA_STEPS = 10  # of the resumed job, which is ended before it completes them
ENVIRONMENT = {"PYTHONPATH": f"{PEERS}{os.pathsep}{python_path()}", "HF_HUB_DISABLE_TELEMETRY": "1"}


class Job(NamedTuple):
    task: str
    batch: int
    steps: int
    peers: tuple[str, ...]
    pattern: str = "allreduce"


JOBS = {
    "lora": Job("Lora", batch=8, steps=30, peers=("ddp", "trainer")),
    "images": Job("Images", batch=8, steps=30, peers=("ddp", "trainer")),
    "paragraphs": Job("Paragraphs", 32, 10, peers=("ddp", "trainer_grouped", "trainer_rebalanced")),
    "sharded": Job("Images", batch=8, steps=15, peers=("fsdp2",), pattern="sharded"),  # Trainer's FSDP needs GPUs
}


class Training(NamedTuple):
    """The period from the beginning of a worker's first step to the end of its latest one."""

    begun: float
    ended: float


def training_by_pid(folder: Path, arm: str) -> dict[int, Training]:
    begun: dict[int, float] = {}
    ended: dict[int, float] = {}
    if arm == "weft":  # its checks also run forward passes, so only its events show the steps
        pids = {}
        for event in read_events(folder / "run" / "events.jsonl"):
            if event.kind == "started":
                pids[event.member] = event.values["pid"]
            elif event.kind == "ticks":
                seconds = sum(event.values[part] for part in ("data_s", "compute_s", "exchange_s", "wait_s"))
                begun.setdefault(pids[event.member], event.time - seconds)
                ended[pids[event.member]] = event.time
    else:
        for kind, when, pid in map(str.split, (folder / "progress").read_text().splitlines()):
            begun.setdefault(int(pid), float(when))
            if kind == "step":
                ended[int(pid)] = float(when)
    return {pid: Training(begun[pid], ended[pid]) for pid in ended}


def command_of(job: Job, arm: str, resumes: bool) -> list[str]:
    steps = job.steps + EXTRA_STEPS if resumes else job.steps
    if arm != "weft":
        script = [str(PEERS / "job_loops.py"), arm, job.task, str(job.batch), str(steps)]
        return [*torchrun(WORKERS), f"--max-restarts={int(resumes)}", *script]
    if resumes:
        return ["-m", "weft", "resume", "run", f"--steps={steps}"]
    options = [f"--workers={WORKERS}", f"--pattern={job.pattern}", f"--batch={job.batch}", f"--steps={steps}"]
    return ["-m", "weft", "run", f"{PEERS / 'job_tasks.py'}:{job.task}", "--device=cpu", "--run-dir=run", *options]


@contextlib.contextmanager
def running(arguments: list[str], folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    parent = os.getpid()
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=folder,
            env=os.environ | ENVIRONMENT | {"HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            preexec_fn=lambda: die_with_parent(parent, by=signal.SIGTERM),
        )
    try:
        yield process
    finally:
        if process.poll() is None:
            kill_trees([process.pid])
        process.wait(TIMEOUT_S)


def failure(folder: Path, arm: str) -> SystemExit:
    return SystemExit(f"{arm} failed:\n{(folder / 'log').read_text()[-3000:]}")


def wait_for_step(process: subprocess.Popen[bytes], folder: Path, arm: str, since: float) -> tuple[float, int]:
    """Wait until new workers have completed a step. Return the seconds until they began it, and one of their PIDs."""
    while process.poll() is None and time.time() < since + TIMEOUT_S:
        begun = {pid: each.begun for pid, each in training_by_pid(folder, arm).items() if each.begun > since}
        if len(begun) == WORKERS:
            return max(begun.values()) - since, max(begun)
        time.sleep(POLL_S)
    raise failure(folder, arm)


def measure(job: Job, arm: str, folder: Path) -> dict[str, float]:
    started = time.time()
    with running(command_of(job, arm, resumes=False), folder) as process:
        if process.wait(TIMEOUT_S):
            raise failure(folder, arm)
    whole_s = time.time() - started
    workers = training_by_pid(folder, arm).values()
    begun = max(each.begun for each in workers)
    seconds = {"start": begun - started, "training": max(each.ended for each in workers) - begun, "whole": whole_s}
    if arm.startswith("trainer"):
        return seconds

    started = time.time()
    with running(command_of(job, arm, resumes=True), folder) as process:
        seconds["resume"], pid = wait_for_step(process, folder, arm, started)
        os.kill(pid, signal.SIGKILL)
        seconds["kill"], _ = wait_for_step(process, folder, arm, time.time())
    return seconds


def fill_caches(tasks: set[str]) -> None:
    """Download the models and compile the libraries, so that no arm pays for that."""
    calls = "; ".join(f"job_tasks.{task}().model(); job_tasks.{task}().data()" for task in sorted(tasks))
    run([sys.executable, "-c", f"import job_tasks, transformers.trainer, weft.runtime.main; {calls}"], ENVIRONMENT)


def describe(name: str, arms: dict[str, dict[str, Sample]]) -> Iterator[str]:
    for arm, phases in arms.items():
        yield f"{name}, {arm}: " + ", ".join(f"{phase} {s.text(unit=' s', digits=1)}" for phase, s in phases.items())
    for arm, phases in arms.items():
        if arm != "weft" and "weft" in arms:
            ratios = [f"{phase} {ratio(arms['weft'][phase], sample).text()}" for phase, sample in phases.items()]
            yield f"{name}, weft / {arm}: " + ", ".join(ratios)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one round of two steps")
    parser.add_argument("--rounds", type=int, help="number of rounds (default 3; 1 with --quick)")
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))
    all_arms = sorted({"weft", *(peer for job in JOBS.values() for peer in job.peers)})
    parser.add_argument("--arms", nargs="+", choices=all_arms, default=all_arms)
    parser.add_argument("--save", action="store_true", help="write bench/results/jobs.json and .md")
    args = parser.parse_args()
    rounds = args.rounds or (1 if args.quick else 3)
    where = machine()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    fill_caches({JOBS[name].task for name in args.jobs})

    lines: list[str] = []
    medians = {}
    for name in args.jobs:
        job = JOBS[name]._replace(steps=2) if args.quick else JOBS[name]
        runs: dict[str, list[dict[str, float]]] = {arm: [] for arm in ("weft", *job.peers) if arm in args.arms}
        if not runs:
            continue
        for number in range(rounds):
            for arm in rotated(list(runs), number):
                with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
                    runs[arm].append(measure(job, arm, Path(folder)))
                figures = ", ".join(f"{phase} {seconds:.1f} s" for phase, seconds in runs[arm][-1].items())
                print(f"round {number + 1}, {name}, {arm}: {figures}", file=sys.stderr, flush=True)
        arms = {arm: {phase: Sample([each[phase] for each in own]) for phase in own[0]} for arm, own in runs.items()}
        lines += describe(name, arms)
        medians[name] = {arm: {phase: round(s.median, 2) for phase, s in own.items()} for arm, own in arms.items()}

    result = {"bench": "jobs", "rounds": rounds, "seconds": medians}
    if args.save:
        save("jobs", where, lines, result, " ".join(["python bench/jobs.py", *sys.argv[1:]]))
    print(*lines, json.dumps(result), sep="\n")


if __name__ == "__main__":
    main()
