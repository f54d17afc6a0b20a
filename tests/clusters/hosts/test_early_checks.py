"""The hosts import, check and load during the preflight."""

import json
import os

import pytest
from tests.support.machines.ssh_runs import Run, assert_clean, assert_equals_one_host

pytestmark = [pytest.mark.multiprocess, pytest.mark.hosts]

#: Logs the calls on all hosts. A loss waits until both checks and both workers have called ``data``.
LOGGING = """
from pathlib import Path

def logged(name, original):
    def method(self, *args):
        until = time.monotonic() + 60
        while name == "loss" and Path({log!r}).read_text().count("data") < 4:
            assert time.monotonic() < until, "the other processes have not started"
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


def test_the_hosts_check_and_load_once_the_first_has_built_the_task(hosts):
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


#: Fills a cache slowly, and notes if another process is doing so or has done so.
CACHING = """
from pathlib import Path

def data(self, original=Portable.data):
    for cache in (Path({shared!r}), Path("own-cache")):
        if not cache.exists():
            with open(f"{{cache}}.log", "a") as file:
                file.write("filled ")
            time.sleep(1)
            cache.touch()
    return original(self)

Portable.data = data
"""


def test_an_empty_cache_is_filled_once(hosts):
    a, b, _ = hosts
    with a.path("task.py").open("a") as file:
        file.write(CACHING.format(shared=str(a.base / "cache")))
    Run(a, "--hosts a:2,b:2 --steps 3").finish()
    logs = [a.base / "cache.log", a.path("own-cache.log"), b.path("own-cache.log")]
    assert [log.read_text() for log in logs] == ["filled "] * 3


#: Stands in for one of the known libraries.
LIBRARY = """
import os
try:
    from extension import SCALE
except ImportError:
    SCALE = 1
IMPORTED_BY = os.getpid()
CACHE = os.environ.get("TRL_CACHE")
with open({log!r}, "a") as file:
    file.write(os.readlink("/proc/self/ns/net") + "\\n")
"""
#: The first host's ``data`` waits until both hosts have imported the library.
IMPORTING = """
import json, sys, types
{prelude}
import trl
from pathlib import Path

def data(self, original=Portable.data):
    until = time.monotonic() + 60
    while len(set(Path({log!r}).read_text().split())) < 2:
        assert time.monotonic() < until, "the other host has not imported the library"
        time.sleep(0.05)
    return original(self)

def after_update(self, model):
    seen = [trl.IMPORTED_BY != os.getpid(), trl.CACHE == os.environ.get("TRL_CACHE"), trl.SCALE]
    Path("seen").write_text(json.dumps(seen))

Portable.data = data
Portable.after_update = after_update
"""
#: The code before the import, and then whether the workers of the other host share it, and the scale that they see.
PRELUDES = {
    "variable": ("os.environ['TRL_CACHE'] = 'mine'", True, 2),
    "stub": ("sys.modules['extension'] = types.SimpleNamespace(SCALE=3)", False, 3),
    "variable of one host": ("if not os.path.exists('task.py'): os.environ['TRL_CACHE'] = 'other'", True, 2),
}


@pytest.mark.parametrize("case", PRELUDES)
def test_all_hosts_import_at_once_what_is_safe(hosts, case):
    a, b, _ = hosts
    prelude, is_shared, scale = PRELUDES[case]
    log = str(a.base / "imports")
    packages = a.base / "site-packages"
    (packages / "trl").mkdir(parents=True)
    (packages / "trl" / "__init__.py").write_text(LIBRARY.format(log=log))
    (packages / "extension.py").write_text("SCALE = 2")
    with a.path("task.py").open("a") as file:
        file.write(IMPORTING.format(prelude=prelude, log=log))
    path = os.pathsep.join([str(packages), *filter(None, [os.environ.get("PYTHONPATH")])])
    run = Run(a, "--hosts a,b --steps 3 --env PYTHONPATH", env={"PYTHONPATH": path})
    run.finish()
    assert json.loads(b.path("seen").read_text()) == [is_shared, True, scale]
    assert "host_losses" in checks_of(run)
    assert_clean(a, b)


#: Makes every process believe that it waits for a core during this share of its time.
MEASURING = """
import time, weft.machine.linux
weft.machine.linux.run_queue_time_s = lambda: {delay} * time.perf_counter()
"""


@pytest.mark.parametrize(("delay", "measurers"), [(0, ["link workers"]), (1, ["link workers", "launcher"])])
def test_the_link_is_measured_during_the_checks_unless_that_lacks_cores(hosts, delay, measurers):
    a = hosts[0]
    (a.base / "sitecustomize.py").write_text(MEASURING.format(delay=delay))
    path = os.pathsep.join([str(a.base), *filter(None, [os.environ.get("PYTHONPATH")])])
    run = Run(a, "--hosts a,b --steps 3 --pattern pipeline --env PYTHONPATH", env={"PYTHONPATH": path})
    run.finish()
    timeline = json.loads((run.folder / "result.json").read_text())["start_timeline"]
    assert [each["process"] for each in timeline if each["phase"] == "measuring the link"] == measurers
    assert run.events("measured")[0]["bytes_per_s"] > 0
    assert_equals_one_host(run.folder, "-w 1 --steps 3")
