"""Fixtures for all tests: a shared fork server, virtual hosts, and the check for stray processes."""

from __future__ import annotations

import fcntl
import gc
import importlib.util
import os
import tempfile
import warnings
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
import torch
from hypothesis import settings
from tests.support import gpus
from tests.support.processes import SESSION_VARIABLE, fail_on_strays
from tests.support.warm_python import TEMPLATES

import weft
from weft.clusters import local
from weft.testing.hosts import why_not

pytest_plugins = ["tests.support.tiers", "tests.support.services.s3", "tests.support.patterns.site_processes"]

#: Modules that test files import, and so does every worker whose task is defined in a test file.
IMPORTS = (
    "pytest",
    "hypothesis",
    "dp_accounting",
    "networkx",
    "tests.support.recipes",
    "tests.support.patterns.parameter_server",
    "tests.support.probed_runs",
    "tests.support.patterns.split",
    "tests.support.strikes",
    "tests.support.tasks",
    "weft.cli",
    "weft.driver",
    "weft.finished_run.difference",
    "weft.report.html",
    "weft.testing.conformance",
)
#: What the commands of a ``warm`` test find imported, besides the modules that its mark names.
COMMAND_IMPORTS = (
    *(module for module in IMPORTS if not module.startswith("tests.")),
    "torch._dynamo",
    "torch.distributed.fsdp",
    "torch.distributed.launcher.api",
    "weft.runtime.main",
)
#: Variables that change from test to test and that no worker reads, so they need no new fork server.
NOT_FOR_WORKERS = ("PYTEST_CURRENT_TEST", "COLUMNS", "TERM", "FORCE_COLOR")

os.environ[SESSION_VARIABLE] = str(os.getpid())
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
os.environ["HF_UPDATE_DOWNLOAD_COUNTS"] = "0"  # otherwise datasets reports each load_dataset() to its server

pytest.register_assert_rewrite("weft.testing.conformance", "tests.support.reports", "tests.support.scripts")

# A process that has used torch's thread pool hangs the children it forks, and many tests fork.
torch.set_num_threads(1)

# No deadlines, because the machine may be busy. The default profile always draws the same examples, so that a failure
# points at the change under test. `--hypothesis-profile search` draws more examples, and different ones each time.
settings.register_profile("weft", deadline=None, derandomize=True)
settings.register_profile("search", deadline=None, derandomize=False, max_examples=1000)
settings.load_profile("weft")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide the imports of all test files from the garbage collector, which would scan them again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(scope="session", autouse=True)
def warm() -> Iterator[None]:
    """Share fork servers between runs, because importing torch would dominate the tests' time."""
    surroundings = local.surroundings

    def without_test_variables() -> dict[str, str]:
        return {name: value for name, value in surroundings().items() if name not in NOT_FOR_WORKERS}

    with pytest.MonkeyPatch.context() as patch, weft.warm(IMPORTS):
        patch.setattr(local, "surroundings", without_test_variables)
        yield
    TEMPLATES.close()
    fail_on_strays("A test without the multiprocess mark")


@pytest.fixture(autouse=True)
def warm_commands(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fork the Python commands of a ``warm`` test from a template process, unless the test is also marked ``cold``."""
    mark = request.node.get_closest_marker("warm")
    if mark is None or request.node.get_closest_marker("cold"):
        yield
        return
    installed = [module for module in mark.args if importlib.util.find_spec(module.partition(".")[0])]
    TEMPLATES.modules = (*COMMAND_IMPORTS, *installed)
    TEMPLATES.install()
    yield
    TEMPLATES.uninstall()


@pytest.fixture
def split_finely(monkeypatch: pytest.MonkeyPatch) -> None:
    """Split tiny models into FSDP blocks and micro-batches, like the large ones that they stand for."""
    monkeypatch.setattr("weft.driver.request.GRAIN_BYTES", 0)


@pytest.fixture
def strict_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail on each warning that no mark allows, including those that a run reports to the ``Messages`` observer."""
    warnings.simplefilter("error", UserWarning, append=True)  # the filters of marks come first
    monkeypatch.setattr("tests.support.recipes.Messages.issues_warnings", True)


@pytest.fixture
def small_heap() -> None:
    """Hide existing objects from the garbage collector, which takes long to scan the imports of earlier tests.

    Deferred initialization calls ``gc.collect``. Objects that the test creates are collected as usual.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def with_hosts(request: pytest.FixtureRequest) -> Iterator[None]:
    """Skip ``hosts`` tests where namespaces are unavailable. Give ``hosts(alone=True)`` tests exclusive use of them."""
    if (mark := request.node.get_closest_marker("hosts")) is None:
        yield
        return
    if why := why_not():
        pytest.skip(why)
    with (Path(tempfile.gettempdir()) / f"weft-tests-hosts-{os.getuid()}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX if mark.kwargs.get("alone") else fcntl.LOCK_SH)
        yield
        fcntl.flock(lock, fcntl.LOCK_UN)  # also for children that have it open


@pytest.fixture(autouse=True)
def with_gpus(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the processes of a ``gpus(n)`` test at least n GPUs, or skip the test. Hide the GPUs from all other tests."""
    if (mark := request.node.get_closest_marker("gpus")) is None:
        if gpus.real_gpus():
            monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
        return
    try:
        for name, value in gpus.environment(*mark.args).items():
            monkeypatch.setenv(name, value)
    except gpus.NoGpus as why:
        pytest.skip(str(why))


@pytest.fixture(autouse=True)
def no_stray_processes(request: pytest.FixtureRequest) -> Iterator[None]:
    """Scan after multiprocess tests only, because a scan costs more than most other tests."""
    yield
    if request.node.get_closest_marker("multiprocess"):
        fail_on_strays("The test")
