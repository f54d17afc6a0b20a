"""Runs generated cases: new ones from a seed, or those that are named. CONTRIBUTING.md describes the test."""

from __future__ import annotations

import argparse
import contextlib
import gc
import importlib
import multiprocessing
import os
import queue
import random
import re
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from itertools import islice
from pathlib import Path

import torch
from tests.generated.cases import BY_NAME, Case, coverage, generate
from tests.generated.judge import imports_of, judging
from tests.generated.runs import Run

from weft.machine.linux import die_with_parent

ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",
    "TRANSFORMERS_VERBOSITY": "error",
}
LONGEST_CAUSE = 400  # characters
STARTUP_S = 300  # what a job may need besides a case's own timeout


class Timeout(BaseException):
    """Raised in a case that takes too long. No handler for ordinary errors may swallow it."""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.generated", description=__doc__)
    parser.add_argument(
        "names", nargs="*", metavar="CASE", help="entries, separated by commas, such as tied,sharded,kill"
    )
    parser.add_argument("--cases", type=int, default=100, help="the number of new cases, if none are named")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="the default is a fresh one")
    parser.add_argument("--having", choices=BY_NAME, metavar="ENTRY", help="an entry that every new case has")
    parser.add_argument("--skip", type=int, default=0, help="leave out the first cases, to continue a stopped round")
    parser.add_argument("--rerun", type=Path, metavar="FILE", help="run the cases that failed in this saved output")
    parser.add_argument("--jobs", type=int, default=1, help="the number of cases that run at once")
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu", help="the device of Weft's runs")
    parser.add_argument("--timeout", type=int, default=240, help="seconds per case")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the run folders here, and print tracebacks")
    parser.add_argument("--list", action="store_true", help="print the cases without running them")
    arguments = parser.parse_args()
    if arguments.rerun:
        arguments.names += re.findall(r"^FAILED python -m tests.generated (\S+)", arguments.rerun.read_text(), re.M)
    try:
        arguments.named = [Case.parse(name) for name in dict.fromkeys(arguments.names)]
    except ValueError as error:
        parser.error(str(error))
    return arguments


def work(cases: list[Case], arguments: argparse.Namespace, folder: str, taken, results) -> None:
    """Judge the next case that no job has taken, until none is left."""

    def time_out(*_: object) -> None:
        raise Timeout(f"The case took more than {arguments.timeout} s.")

    die_with_parent(multiprocessing.parent_process().pid)
    Run.device = arguments.device
    signal.signal(signal.SIGALRM, time_out)
    with judging(Path(tempfile.mkdtemp(prefix="job-", dir=folder)), cases) as judge:
        while True:
            with taken.get_lock():
                number = taken.value
                taken.value += 1
            if number >= len(cases):
                return
            began = time.monotonic()
            passed = []
            cause = ""
            signal.alarm(arguments.timeout)
            try:
                passed = judge.judge(cases[number], keep=bool(arguments.keep))
            except (Exception, Timeout) as error:
                cause = " ".join(f"{type(error).__name__}: {error}".split())[:LONGEST_CAUSE]
                if arguments.keep:
                    traceback.print_exc()
            signal.alarm(0)
            results.put((number, passed, cause, time.monotonic() - began))


def run_cases(cases: list[Case], arguments: argparse.Namespace, folder: str) -> Counter[str]:
    """Print a line per case, and return how many passed each oracle or failed."""
    # Jobs are forked, so they share these imports.
    for module in imports_of(cases):
        importlib.import_module(module)
    gc.freeze()
    context = multiprocessing.get_context("fork")
    results = context.Queue()
    shared = (cases, arguments, folder, context.Value("i", 0), results)
    jobs = [context.Process(target=work, args=shared) for _ in range(min(arguments.jobs, len(cases)))]
    for job in jobs:
        job.start()

    counts: Counter[str] = Counter()
    unfinished = set(range(len(cases)))
    try:
        while unfinished:
            number, passed, cause, seconds = results.get(timeout=arguments.timeout + STARTUP_S)
            unfinished.remove(number)
            progress = f"[{len(cases) - len(unfinished)}/{len(cases)}, {seconds:.1f} s]"
            if cause:
                print(f"FAILED {cases[number].command}  # {progress} {cause}", flush=True)
            else:
                print(f"ok {progress} {cases[number]}: {', '.join(passed)}", flush=True)
            counts.update(passed or ["failed"])
    except queue.Empty:
        for number in sorted(unfinished):
            print(f"FAILED {cases[number].command}  # A job died or hung before it finished this case.")
            counts["failed"] += 1
    finally:
        for job in jobs:
            job.join(timeout=0 if unfinished else 30)
            job.kill()
    return counts


def main() -> int:
    arguments = parse_arguments()
    cases = arguments.named
    if not (cases or arguments.rerun):
        print(f"Seed {arguments.seed}", flush=True)
        generated = generate(arguments.seed, BY_NAME.get(arguments.having))
        cases = list(islice(generated, arguments.skip, arguments.cases))

    counts: Counter[str] = Counter()
    if arguments.list:
        print(*cases, sep="\n")
    else:
        os.environ.update(ENVIRONMENT)
        torch.set_num_threads(1)
        if arguments.keep:
            arguments.keep.mkdir(parents=True, exist_ok=True)
            place = contextlib.nullcontext(arguments.keep.resolve())
        else:
            place = tempfile.TemporaryDirectory(prefix="weft-generated-")
        with place as folder:
            counts = run_cases(cases, arguments, folder)
        failed = counts["failed"]
        outcomes = ", ".join(f"{name} {count}" for name, count in sorted(counts.items()) if name != "failed")
        print(f"{failed} of {len(cases)} cases failed. Passed: {outcomes or 'none'}.")
    covered, compatible = coverage(cases)
    print(f"These cases cover {covered} of {compatible} compatible pairs.")
    return int(counts["failed"] > 0)


if __name__ == "__main__":
    sys.exit(main())
