"""`make demo`: train over a slow link, and then survive a killed worker, a slow worker and a shortage of memory.

It uses ordinary commands and calls, which also accept your own task, and summarizes their results.
"""

from __future__ import annotations

import json
import os
import resource
import shlex
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

from rich.console import Console

import weft
from weft.events import Event, read_events
from weft.machine.linux import die_with_parent
from weft.testing import slow
from weft.tools.comparison.folder import PAGE, read
from weft.tools.comparison.headline import headlines
from weft.tools.comparison.results import Comparison
from weft.tools.comparison.table import time_to_goal
from weft.utils.formatting import format_bytes, format_seconds

ROOT = Path(__file__).resolve().parents[1]
TASK = "examples/demo_task.py"
COMPARE = f"compare {TASK} --network 20mbit --rounds 1 -p allreduce,localsgd:every=3:compress=int8"
CHAOS = f"chaos {TASK} --batch 512 --faults kill --count 1"
LARGE_BATCH = f"run {TASK} --workers 2 --batch 8192 --steps 2"

SLOWDOWN = 4
SLOW_STEPS = range(11, 61)
ROOM_KB = 550_000  # beyond what torch takes; the large batch needs about 790 MB per worker
TIMEOUT_S = 1800
#: Every process uses one CPU thread, so its memory does not depend on the number of cores.
ENVIRONMENT = os.environ | {"CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}

INTRODUCTION = """\
A small transformer learns Python source code on the CPU.
The demo takes about two minutes, and its timings need two idle cores.

1. Does a second machine pay off over a 20 Mbit/s link?
Each simulated machine is one core behind a rate limit, with no added latency."""


def run_weft(command: str, limit_kb: int = 0) -> dict[str, Any]:
    """Show a command, run it, and return its result. If it fails, show its output and exit."""
    shown = f"(ulimit -d {limit_kb};\n    weft {command})" if limit_kb else f"weft {command}"
    print("$", shown.replace(" -p ", " \\\n    -p "), flush=True)
    parent = os.getpid()

    def set_up_child() -> None:
        die_with_parent(parent)
        if limit_kb:
            resource.setrlimit(resource.RLIMIT_DATA, (1024 * limit_kb, 1024 * limit_kb))

    process = subprocess.Popen(
        [sys.executable, "-m", "weft", *shlex.split(command), "--json"],
        cwd=ROOT,
        env=ENVIRONMENT,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=set_up_child,
    )
    try:
        with Console().status("Training"):
            output, messages = process.communicate(timeout=TIMEOUT_S)
    except KeyboardInterrupt:
        process.communicate(timeout=TIMEOUT_S)  # Ctrl-C has also reached the command, which now cleans up
        raise
    if process.returncode:
        print(messages, file=sys.stderr)
        raise SystemExit(process.returncode)
    result: dict[str, Any] = json.loads(output.splitlines()[-1])
    return result


def memory_limit_kb() -> int:
    """Return a limit that leaves ``ROOM_KB`` for training. What torch itself takes depends on its build."""
    # The first optimizer imports much more of torch.
    program = "import torch; torch.optim.AdamW([torch.zeros(1)]); print(open('/proc/self/status').read())"
    words = subprocess.check_output([sys.executable, "-c", program], env=ENVIRONMENT, text=True).split()
    used_kb = int(words[words.index("VmData:") + 1])
    return round(used_kb + ROOM_KB, -4)


def describe_comparison(comparison: Comparison) -> str:
    """Return a short table and the report's headlines. Exit if the comparison is incomplete."""
    for row in comparison.all_rows:
        if row.failure:
            raise SystemExit(f"The demo has failed, because {row.entry} did not finish: {row.failure}")
    goal = comparison.goal
    if goal is None or not comparison.advice.winner:
        raise SystemExit("The demo has failed, because no pattern has learned.")

    columns = "  {:<20}{:>20}{:>12}{:>18}"
    lines = [columns.format("", f"time to {goal}", "final loss", "sent per machine")]
    for row in comparison.ranking:
        loss = f"{row.at_end('loss').middle:.3f}"
        sent = format_bytes(row.spread("bytes_per_worker").middle)
        lines.append(columns.format(comparison.labels[row.entry], time_to_goal(row, goal), loss, sent))
    lines += headlines(comparison)
    lines += [f"warning: {text}" for text in comparison.warnings]
    lines.append(f"Report: {Path(comparison.folder, PAGE)}")
    return "\n".join(lines)


def describe_recovery(chaos: dict[str, Any]) -> str:
    (fault,) = chaos["faults"]
    text = f"Worker {fault['member']} was killed after step {fault['step']}."
    if fault["recover_s"] is not None:
        text += f" Training resumed {format_seconds(fault['detect_s'] + fault['recover_s'])} later."
    relation = f"differ by {chaos['difference']:g} from" if chaos["difference"] else "are bit-equal to"
    return f"{text}\nThe final parameters {relation} those of an undisturbed run."


def run_with_slowdown() -> weft.RunResult:
    """Train under ``--pattern auto``, with a worker that sleeps in proportion to its work in ``SLOW_STEPS``."""
    print(f"The demo injects the fault: from step {SLOW_STEPS[0]}, worker 1 takes {SLOWDOWN} times as long to compute.")
    print(f'>>> weft.run("{TASK}", pattern="auto", workers=2, steps={SLOW_STEPS[-1]}, faults=...)', flush=True)
    faults = [slow(rank=1, factor=SLOWDOWN, step=step) for step in SLOW_STEPS]
    with Console().status("Training"):
        return weft.run(
            str(ROOT / TASK), pattern="auto", workers=2, steps=SLOW_STEPS[-1], faults=faults, device="cpu", quiet=True
        )


def step_time(events: list[Event], first: int, last: int) -> str:
    """Return the median time of worker 0's steps from ``first`` to ``last``, as measured."""
    seconds = []
    for event in events:
        ticks = event.values
        if event.kind == "ticks" and event.member == 0 and first <= ticks["first"] <= ticks["last"] <= last:
            busy_s = sum(ticks[name] for name in ("compute_s", "exchange_s", "wait_s", "data_s"))
            seconds.append(busy_s / (ticks["last"] - ticks["first"] + 1))
    return format_seconds(statistics.median(seconds)) if seconds else "an unknown time"


def describe_adapting(switches: list[dict[str, Any]], events: list[Event]) -> str:
    slowed = [switch for switch in switches if switch["step"] >= SLOW_STEPS[0]]
    last_slow = slowed[0]["step"] if slowed else SLOW_STEPS[-1]
    before = step_time(events, 2, SLOW_STEPS[0] - 1)
    lines = [f"A step took {before} before the slowdown, and then {step_time(events, SLOW_STEPS[0], last_slow)}."]
    lines += [f"After step {switch['step']}, the run switched to {switch['to']}." for switch in switches]
    if not switches:
        return f"{lines[0]}\nThe run kept its plan, because it measured no gain that was worth a switch."
    shares = [event.values["shares"] for event in events if event.kind == "balance"]
    if shares:
        lines.append(f"The workers ended with {' and '.join(map(str, shares[-1]))} examples of each batch.")
    lines.append(f"From then on, a step took {step_time(events, switches[-1]['step'] + 2, SLOW_STEPS[-1])}.")
    return "\n".join(lines)


def describe_fitting(run: dict[str, Any]) -> str:
    options = (run.get("fitted") or {}).get("pattern_options")
    if not options:
        return "The batch fit, so Weft changed nothing. This system may not enforce ulimit -d."
    flags = " ".join(f"-o {name}={value}" for name, value in options.items())
    return (
        f"The trial step ran out of memory, so Weft switched to {flags}.\n"
        f"The run finished its {run['steps']} steps with the same global batch."
    )


def main() -> None:
    print(INTRODUCTION)
    comparison = read(ROOT / run_weft(COMPARE)["folder"])
    assert comparison is not None
    print(describe_comparison(comparison))

    print("\n2. What happens when a worker is killed?")
    print(describe_recovery(run_weft(CHAOS)))

    print("\n3. What happens when a worker slows down?")
    result = run_with_slowdown()
    print(describe_adapting(result.layout["switches"], list(read_events(Path(result.run_dir, "events.jsonl")))))

    print("\n4. What happens when a batch does not fit in memory?", flush=True)
    print(describe_fitting(run_weft(LARGE_BATCH, memory_limit_kb())))


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        raise SystemExit(130) from None
