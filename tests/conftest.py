"""Fixtures for all tests: a shared fork server, virtual hosts, and the check for stray processes."""

from __future__ import annotations

import fcntl
import gc
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from hypothesis import settings
from tests.support import gpus
from tests.support.processes import SESSION_VARIABLE, fail_on_strays

import weft
from weft.clusters import local
from weft.driver.request import GRAIN_BYTES
from weft.testing.hosts import why_not

pytest_plugins = ["tests.support.tiers", "tests.support.s3"]

#: Modules that test files import, and so does every worker whose task is defined in a test file.
IMPORTS = (
    "pytest",
    "hypothesis",
    "weft.cli",
    "weft.finished_run.difference",
    "weft.report.html",
    "weft.testing.conformance",
)
#: Variables that change from test to test and that no worker reads, so they need no new fork server.
NOT_FOR_WORKERS = ("PYTEST_CURRENT_TEST", "COLUMNS", "TERM", "FORCE_COLOR")

os.environ[SESSION_VARIABLE] = str(os.getpid())
os.environ["HF_UPDATE_DOWNLOAD_COUNTS"] = "0"  # otherwise datasets reports each load_dataset() to its server

pytest.register_assert_rewrite("weft.testing.conformance")

# A process that has used torch's thread pool hangs the children it forks, and many tests fork.
torch.set_num_threads(1)

# No deadlines, because the machine may be busy. The default profile always draws the same examples, so that a failure
# points at the change under test. `--hypothesis-profile search` draws more examples, and different ones each time.
settings.register_profile("weft", deadline=None, derandomize=True)
settings.register_profile("search", deadline=None, derandomize=False, max_examples=1000)
settings.load_profile("weft")


@pytest.fixture(scope="session", autouse=True)
def warm() -> Iterator[None]:
    """Share fork servers between runs, because importing torch would dominate the tests' time."""
    surroundings = local.surroundings

    def without_test_variables() -> dict[str, str]:
        return {name: value for name, value in surroundings().items() if name not in NOT_FOR_WORKERS}

    with pytest.MonkeyPatch.context() as patch, weft.warm(IMPORTS):
        patch.setattr(local, "surroundings", without_test_variables)
        yield
    fail_on_strays("A test without the multiprocess mark")


@pytest.fixture(scope="session", autouse=True)
def split_small_models() -> Iterator[None]:
    """Split the tests' tiny models like the large ones that they stand for. ``default_split`` undoes this."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("weft.driver.request.GRAIN_BYTES", 0)
        yield


@pytest.fixture
def default_split(monkeypatch: pytest.MonkeyPatch) -> None:
    """Split models by their size, as in a user's run."""
    monkeypatch.setattr("weft.driver.request.GRAIN_BYTES", GRAIN_BYTES)


@pytest.fixture
def small_heap() -> Iterator[None]:
    """Hide existing objects from the garbage collector, which takes seconds to scan the imports of all test files.

    Deferred initialization calls ``gc.collect``. Objects that the test creates are collected as usual.
    """
    gc.freeze()
    yield
    gc.unfreeze()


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
