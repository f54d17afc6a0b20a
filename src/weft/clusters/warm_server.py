"""A copy of the fork server that imports a task's libraries during the preflight, and then forks the task's workers.

Workers and restarts therefore import nothing again. The original stays clean, so it takes over if the imports turn
out to be unsafe before a fork, and for the next task. On the other hosts, a copy follows the first host's preflight.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import random
import socket
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import psutil

from weft.clusters.message_pipe import Closed, Pipe
from weft.machine.child_processes import kill_trees
from weft.user_code.library_imports import ImportReport, module_files
from weft.utils.tracebacks import one_line

NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
LAG_S = 10.0  # how far the copy's imports may lag behind those of the preflight
FORWARDED_LAG_S = 120.0  # another host may have a slower disk, and must import the libraries anyway
EXIT_S = 0.5
FORK_SAFE_THREADS = {"jemalloc_bg_thd"}  # of pyarrow's allocator, which has fork handlers


class WarmServer:
    """The fork server's connection to its copy.

    Args:
        task: Identifies the task and its code. It is None until a start names it, if another host's reports come first.
        run: The copy's main function, which gets its end of the connection.

    Attributes:
        is_forwarded: Whether it follows the reports of another host, whose own copy is compared with the preflight.
        is_serving: Whether it has taken over the starts.
        is_verified: Whether it is known to be safe with all the imports that it has been sent.
    """

    def __init__(self, task: object, run: Callable[[Pipe], None]) -> None:
        self.task = task
        self.is_forwarded = task is None
        self.is_serving = False
        self.is_verified = False
        self._is_lost = False  # it has crashed, or has missed a timeout
        ours, theirs = socket.socketpair()
        with theirs:
            pid = os.fork()
            if pid == 0:
                try:
                    ours.close()
                    run(Pipe(theirs))
                finally:
                    os._exit(1)
        self._socket = ours
        self.pipe = Pipe(ours)
        self._process = psutil.Process(pid)

    def follow(self, report: ImportReport) -> None:
        """Make the copy import a module."""
        self.is_verified = False
        with self._timeout():
            if not self._is_lost:
                self.pipe.send({"do": "import", "report": report})

    def verify(self, relay: Callable[[Any], None], files: Mapping[str, str] | None = None) -> str:
        """Wait for the copy's imports. Return why it must not fork workers, or "".

        Args:
            relay: Receives the copy's other messages.
            files: The modules of the preflight, once it has ended.
        """
        replies: list[dict[str, Any]] = []
        with self._timeout():
            if not self._is_lost:
                self.pipe.send({"do": "verify"})
            while not (replies or self._is_lost):
                for message in self.pipe.read():
                    (replies.append if message["event"] == "verified" else relay)(message)
        if self._is_lost:
            return "importing them a second time crashed or took too long"
        for name, file in replies[0]["files"].items():
            if files is not None and files.get(name) != file:
                return f"the task replaces the module {name}"
        problem = str(replies[0]["problem"])
        self.is_verified = not problem and (files is not None or self.is_forwarded)
        return problem

    @contextlib.contextmanager
    def _timeout(self) -> Iterator[None]:
        self._socket.settimeout(FORWARDED_LAG_S if self.is_forwarded else LAG_S)
        try:
            yield
        except Closed:
            self._is_lost = True
        finally:
            self._socket.settimeout(None)

    def close(self) -> None:
        self.pipe.close()
        if self.is_serving:  # it removes its shared memory first
            psutil.wait_procs([self._process], EXIT_S)
        if self._process.is_running():
            kill_trees([self._process.pid])


class RepeatedImports:
    """The imports of the copy, and what they have left behind."""

    def __init__(self) -> None:
        self._problem = ""
        self._environ: dict[bytes, bytes] | None = None
        self._has_stopped = False
        self._modules: set[str] = set()
        self._resources: set[str] = set()

    def repeat(self, report: ImportReport) -> None:
        environ = self._environment_for(report)
        if environ is None:
            return
        modules = set(sys.modules)
        resources = process_resources()
        generators = generator_states(report.is_seeded)
        try:
            with borrowed_environment(environ), reseeding_in_forks(), importing():
                importlib.import_module(report.module)
        except Exception as error:
            self._problem = self._problem or f"importing {report.module} fails: {one_line(error)}"
        if generator_states(report.is_seeded) != generators:
            self._problem = f"importing {report.module} uses a global random generator"
        self._modules |= sys.modules.keys() - modules
        self._resources |= process_resources() - resources

    def _environment_for(self, report: ImportReport) -> dict[bytes, bytes] | None:
        """Return this host's environment at that point of the task, or None once it is unknown."""
        self._environ = report.environ or self._environ
        if self._environ is not None:
            return self._environ

        # The report is from another host. A variable that exists here might be one that the task only defaults.
        variables = report.variables
        if variables is None or any(os.environb.get(name, value) != value for name, value in variables.items()):
            self._has_stopped = True
        return None if self._has_stopped else dict(os.environb) | (variables or {})

    def outcome(self) -> dict[str, Any]:
        """Return the reply for ``WarmServer.verify``."""
        problem = self._problem
        for resource in sorted(self._resources & process_resources()):
            problem = f"importing them leaves {resource}"
        return {"event": "verified", "problem": problem, "files": module_files(self._modules)}


def process_resources() -> set[str]:
    """Describe what a fork would lose or wrongly share: threads, children, open files, sockets and a CUDA context."""
    resources = {f"the process {child.pid} running" for child in psutil.Process().children()}
    for thread in Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):
            name = (thread / "comm").read_text().strip()
            if name not in FORK_SAFE_THREADS:
                resources.add(f"the thread {thread.name} ({name}) running")
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            target = os.readlink(descriptor)
            # Counting GPUs opens their devices, which is harmless. Only CUDA itself opens nvidia-uvm.
            if not descriptor.is_char_device() or "nvidia-uvm" in target:
                resources.add(f"{target} open")
    if sys.modules["torch"].cuda.is_initialized():
        resources.add("CUDA initialized")
    return resources


def generator_states(is_seeded: bool) -> list[Any]:
    """Return the states of the global generators. Until it is seeded, Python's differs in every process anyway."""
    import numpy as np
    import torch

    _, keys, *position = np.random.get_state()
    return [is_seeded and random.getstate(), list(keys), position, torch.get_rng_state().tolist()]


@contextlib.contextmanager
def reseeding_in_forks() -> Iterator[None]:
    """Give each fork its own seeds for the unseeded generators that the block creates.

    ``datasets`` names its cache files with one, so a restarted worker would otherwise load the wrong files.
    """
    seeds: dict[random.Random, Any] = {}
    seed = random.Random.seed

    def record(self: random.Random, a: Any = None, version: int = 2) -> None:
        seeds[self] = a
        seed(self, a, version)

    def reseed() -> None:
        for generator, given in seeds.items():
            if given is None and os.getppid() == server:
                seed(generator)

    server = os.getpid()
    os.register_at_fork(after_in_child=reseed)
    random.Random.seed = record  # type: ignore[method-assign]
    try:
        yield
    finally:
        random.Random.seed = seed  # type: ignore[method-assign]


@contextlib.contextmanager
def borrowed_environment(environ: Mapping[bytes, bytes]) -> Iterator[None]:
    """Use other environment variables within the block. Those that the block itself sets are kept."""
    original = dict(os.environb)
    os.environb.clear()
    os.environb.update(environ)
    try:
        yield
    finally:
        original.update(os.environb.items() - environ.items())
        os.environb.clear()
        os.environb.update(original)


@contextlib.contextmanager
def importing() -> Iterator[None]:
    """Make imports inside this block safe and cheap for a process that forks afterward.

    Garbage collection is disabled during the block, and all objects are frozen at its end. Otherwise the collector
    would slow down the imports and make forked children copy shared memory pages.

    Some modules look for GPUs on import, but CUDA must not be initialized before a fork. PYTORCH_NVML_BASED_CUDA_CHECK
    prevents that. The variable is set only during the block, because it also makes torch count GPUs that it cannot use.
    """
    gc.disable()
    was_set = NVML_CHECK in os.environ
    os.environ.setdefault(NVML_CHECK, "1")
    try:
        yield
    finally:
        if not was_set:
            os.environ.pop(NVML_CHECK, None)
        gc.freeze()
        gc.enable()
