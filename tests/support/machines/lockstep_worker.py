"""A worker that waits after each step until the launcher has judged it, so that a switch happens at a known step."""

import time
from pathlib import Path

from weft.runtime import main
from weft.runtime.reporter import Reporter

ENTRY = f"{__name__}:work"
TIMEOUT_S = 120


def answers_of(run_dir):
    return Path(f"{run_dir}.answers")


def wait_until(is_done):
    until = time.monotonic() + TIMEOUT_S
    while not is_done():
        if time.monotonic() > until:
            raise TimeoutError("The launcher has not judged the step.")
        time.sleep(0.002)


def work(handle):
    add = Reporter.add

    def add_and_wait(reporter, point):
        add(reporter, point)
        reporter.flush()
        if reporter.rank == 0:
            answer = answers_of(handle.spec.payload["run_dir"]) / str(point.version)
            wait_until(answer.exists)
            if answer.with_suffix(".switch").exists():
                wait_until(lambda: handle.is_switch_requested)

    Reporter.add = add_and_wait
    main.work(handle)
