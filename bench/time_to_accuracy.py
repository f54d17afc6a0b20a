"""The time to fine-tune a pretrained model on two hosts: Weft, DDP with its hooks, and one machine.

    python bench/time_to_accuracy.py [--quick] [--cases CASE ...] [--arms ARM ...] [--fresh] [--save]

The job trains all 22M parameters of facebook/dinov2-small on Fashion-MNIST (peers/fashion_tasks.py;
peers/fashion_mnist.py has the data's source and credit). All arms have the same initial weights, batches of 32,
optimizer and schedule. Both lengths were fixed beforehand:

- The long job has 300 steps, and then classifies 2,000 test images. Its time lasts until the first host exits. At 100
  Mbit/s, plain DDP would take over ten minutes, so it runs only 20 steps and the evaluation, and the rest is extrapolated.
- The short job classifies 400 test images every 10 steps of a 120-step schedule. Its time lasts until 80% are correct.

Each host is a rate-limited network namespace with one worker and a core of its own, which needs Linux and root. The clock
starts with torchrun. Weft has its default options, and so takes snapshots and saves, while the peers save nothing. DDP's
hooks skip the initial broadcast, because both ranks have the same seed. Each rate has the hook that was fastest in an
earlier run of the short job. The one machine runs a plain loop on one thread.

An arm is "ddp", "ddp fp16", "ddp powersgd:RANK", "one machine", or "weft" followed by options of `weft run`.

Finished measurements are cached in runs/time_to_accuracy. The last line is a JSON object by case, and then by arm. Its
"seconds" are null if the arm missed the target.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from harness import PEERS, Cache, machine, python_path, run, save
from on_hosts import SILENCE_S, follow, start_torchrun, start_weft

from weft.testing.hosts import Host, hosts, why_not

BATCH = 32
POLL_S = 1.0
ONE_MACHINE = "one machine"
AUTO = "weft --pattern auto"
LOSSY = ("weft --compress auto", "weft --pattern localsgd -o every=auto")
EXTRAPOLATED_FROM = 20  # steps


class Job(NamedTuple):
    task: str
    steps: int
    eval_every: int
    target_error: float = 0.0  # at which it ends early


class Case(NamedTuple):
    job: Job
    rate: str
    arms: tuple[str, ...]
    extrapolated: str = ""  # an arm


LONG = Job("LongFineTune", steps=300, eval_every=300)
SHORT = Job("FineTune", steps=120, eval_every=10, target_error=0.2)
QUICK = Job("FineTune", steps=6, eval_every=6)
CASES = {
    "100mbit": Case(LONG, "100mbit", (AUTO, ONE_MACHINE, "ddp powersgd:4", *LOSSY, "ddp"), extrapolated="ddp"),
    "1gbit": Case(LONG, "1gbit", (AUTO, "ddp fp16", *LOSSY, "ddp")),
    "short": Case(SHORT, "100mbit", (AUTO, ONE_MACHINE, "ddp powersgd:4")),
}


def start(arm: str, job: Job, members: Sequence[Host], folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    system, *options = arm.split()
    sizes = [f"--batch={BATCH}", f"--steps={job.steps}", f"--eval-every={job.eval_every}"]
    if system == "weft":
        task = f"{PEERS / 'fashion_tasks.py'}:{job.task}"
        return start_weft(["run", task, "--device=cpu", *sizes, *options], members, folder, is_pinned=True)
    command = [str(PEERS / "slow_link.py"), f"fashion_tasks:{job.task}", *sizes, f"--until-step={job.steps}"]
    if system == "ddp" and options:
        command += ["--hook", *options, "--settings", json.dumps({"init_sync": False})]
    return start_torchrun(sys.executable, command, members, folder, is_pinned=True)


def measure(arm: str, case: Case) -> dict[str, Any]:
    job = case.job
    if arm == case.extrapolated:
        job = job._replace(steps=EXTRAPOLATED_FROM, eval_every=EXTRAPOLATED_FROM)
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        row = time_job(arm, case.rate, job, Path(folder))
    if arm == case.extrapolated:
        rest_s = (case.job.steps - job.steps) * row["median_step_s"]
        row |= {"seconds": round(row["seconds"] + rest_s, 1), "is_extrapolated": True}
    return row


def time_job(arm: str, rate: str, job: Job, folder: Path) -> dict[str, Any]:
    with hosts(1 if arm == ONE_MACHINE else 2, rate=rate) as members:
        begun = time.time()
        processes = list(start(arm, job, members, folder))
        timed = follow(arm, members, iter(processes), folder, job.steps, job.target_error, POLL_S, metric="error")
        if timed.failed:
            raise SystemExit(f"{arm} at {rate} failed: {timed.failed}")
        if job.target_error:
            seconds = timed.seconds_to(job.target_error)
        else:
            processes[0].wait(SILENCE_S)
            seconds = time.time() - begun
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
    if row.get("is_extrapolated"):
        outcome += " (extrapolated)"
    yield (
        f"{case}, {arm}: {outcome}, {max(row['accuracy'])} steps, first step done after {row['first_step_s']} s, "
        f"median step {row['median_step_s']} s, {row['sent_mb']} MB sent per host, {row['peak_mb']} MB per process"
    )
    yield f"    accuracy: {', '.join(map(str, row['accuracy'].values()))}"
    for name, choice in row["choices"].items():
        yield f"    {name}: {choice}"


def fill_caches(*tasks: str) -> None:
    """Download the models of the ``tasks`` in peers/, which the hosts cannot do, and compile the libraries."""
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    script = "import fashion_tasks, job_tasks, weft.runtime.main\n"
    script += "".join(f"task = {task}(); task.data(); task.model()\n" for task in tasks)
    variables = {"PYTHONPATH": f"{PEERS}{os.pathsep}{python_path()}", "HF_HUB_DISABLE_TELEMETRY": "1"}
    run([sys.executable, "-c", script], variables)
    os.environ["HF_HUB_OFFLINE"] = "1"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: six steps at 1 Gbit/s")
    parser.add_argument("--cases", nargs="+", choices=CASES)
    parser.add_argument("--arms", nargs="+")
    parser.add_argument("--fresh", action="store_true", help="discard the measurements in runs/time_to_accuracy")
    parser.add_argument("--save", action="store_true", help="write bench/results/time_to_accuracy.json and .md")
    args = parser.parse_args()
    if reason := why_not():
        raise SystemExit(f"This benchmark cannot run here: {reason}.")
    where = machine()
    fill_caches("fashion_tasks.FineTune")

    lines: list[str] = []
    figures: dict[str, dict[str, Any]] = {}
    cache = Cache("time_to_accuracy", print, args.fresh, enabled=not args.quick)
    cases = {"quick": CASES["1gbit"]._replace(job=QUICK)} if args.quick else CASES
    for name in args.cases or cases:
        figures[name] = {}
        for arm in args.arms or cases[name].arms:
            figures[name][arm] = row = cache(f"{name} {arm}", partial(measure, arm, cases[name]))
            lines += describe(arm, name, row)
            print(*describe(arm, name, row), sep="\n", flush=True)
    if args.save:
        save("time_to_accuracy", where, lines, figures)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
