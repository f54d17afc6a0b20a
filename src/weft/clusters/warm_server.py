"""A copy of the fork server that imports a task's libraries during the preflight, and then forks the task's workers.

Workers and restarts therefore import nothing again. The original stays clean, so it takes over if the imports turn
out to be unsafe before a fork, and for the next task.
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

import msgspec
import psutil

from weft.clusters.message_pipe import Closed, Pipe
from weft.machine.child_processes import kill_trees
from weft.user_code.library_imports import ImportReport, module_files
from weft.utils.tracebacks import one_line

NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
LAG_S = 10.0  # how far the copy's imports may lag behind those of the preflight
EXIT_S = 0.5
FORK_SAFE_THREADS = {"jemalloc_bg_thd"}  # of pyarrow's allocator, which has fork handlers


class WarmServer:
    """The fork server's connection to its copy.

    Args:
        task: Identifies the task and its code.
        run: The copy's main function, which gets its end of the connection.
    """

    def __init__(self, task: object, run: Callable[[Pipe], None]) -> None:
        self.task = task
        self.is_serving = False
        self._files: dict[str, str] | None = None
        ours, theirs = socket.socketpair()
        with theirs:
            pid = os.fork()
            if pid == 0:
                try:
                    ours.close()
                    run(Pipe(theirs))
                finally:
                    os._exit(1)
        ours.settimeout(LAG_S)
        self._socket = ours
        self.pipe = Pipe(ours)
        self._process = psutil.Process(pid)

    def follow(self, report: ImportReport) -> None:
        """Pass on one of the preflight's reports."""
        self._files = report.files
        try:
            self.pipe.send(msgspec.structs.replace(report, files=None))
        except Closed:
            self.pipe.close()

    def start_serving(self) -> str:
        """Wait for the copy's imports. Return why it must not fork workers, or ""."""
        if self._files is None:
            return "the preflight did not finish"
        try:
            problem, files = next(messages_of(self.pipe))
        except Closed:
            return "importing them a second time crashed or took too long"
        for name, file in files.items():
            if self._files.get(name) != file:
                return f"the task replaces the module {name}"
        self._socket.settimeout(None)
        self.is_serving = not problem
        return str(problem)

    def close(self) -> None:
        self.pipe.close()
        if self.is_serving:  # it removes its shared memory first
            psutil.wait_procs([self._process], EXIT_S)
        if self._process.is_running():
            kill_trees([self._process.pid])


def messages_of(pipe: Pipe) -> Iterator[Any]:
    while True:
        yield from pipe.read()


def repeat_imports(original: Pipe) -> None:
    """Import the reported modules in the copy. Reply with any problem, and with the files of the new modules."""
    with open(os.devnull, "w") as devnull:
        os.dup2(devnull.fileno(), 2)  # the preflight shows the same warnings
    modules = set(sys.modules)
    resources = process_resources()
    problem = ""
    environ: dict[bytes, bytes] = {}
    for message in messages_of(original):
        report = msgspec.convert(message, ImportReport)
        if not report.module:
            break
        environ = report.environ or environ
        generators = generator_states(report.is_seeded)
        try:
            with borrowed_environment(environ), reseeding_in_forks(), importing():
                importlib.import_module(report.module)
        except Exception as error:
            problem = problem or f"importing {report.module} fails: {one_line(error)}"
        if generator_states(report.is_seeded) != generators:
            problem = f"importing {report.module} uses a global random generator"

    for resource in sorted(process_resources() - resources):
        problem = f"importing them leaves {resource}"
    original.send([problem, module_files(sys.modules.keys() - modules)])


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
