"""The other hosts run their checks during the preflight."""

import json

import pytest
from tests.support.ssh_runs import Run, assert_clean, assert_equals_one_host

pytestmark = [pytest.mark.multiprocess, pytest.mark.hosts]

#: Logs the calls on all hosts. A loss waits until a second process has called ``data``.
LOGGING = """
from pathlib import Path

def logged(name, original):
    def method(self, *args):
        until = time.monotonic() + 60
        while name == "loss" and Path({log!r}).read_text().count("data") < 2:
            assert time.monotonic() < until, "the other host has not started"
            time.sleep(0.05)
        result = original(self, *args)
        with open({log!r}, "a") as file:
            file.write(name + " ")
        return result
    return method

for name in ("data", "model", "loss"):
    setattr(Portable, name, logged(name, getattr(Portable, name)))
"""


def checks_of(run):
    return json.loads((run.folder / "result.json").read_text())["verified"]["checked"]


def test_a_host_is_checked_once_the_first_has_built_the_task(hosts):
    a = hosts[0]
    log = a.base / "calls"
    with a.path("task.py").open("a") as file:
        file.write(LOGGING.format(log=str(log)))
    run = Run(a, "--hosts a,b --steps 3")
    run.finish()
    calls = log.read_text().split()
    assert calls[:3] == ["data", "model", "data"]
    assert calls.count("data") == 4  # one check and one worker on each host
    assert "host_losses" in checks_of(run)
    assert_equals_one_host(run.folder, "-w 1 --steps 3")


def test_a_preflight_that_runs_out_of_memory_is_repeated_with_the_checks(hosts):
    a, b, _ = hosts
    a.path("full").touch()
    run = Run(a, "--hosts a,b --steps 3")
    assert "accumulate" in run.finish()
    assert "host_losses" in checks_of(run)
    assert_equals_one_host(run.folder, "-w 1 --steps 3")
    assert_clean(a, b)
