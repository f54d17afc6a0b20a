"""Runs a function as the workers of a script, in forked processes: these need not import torch again."""

from __future__ import annotations

import gc
import multiprocessing
import os
import sys
import tempfile
import traceback
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch._dynamo  # each optimizer imports it
from tests.support.warning_rule import checked_warning

import weft.scripts.api
import weft.scripts.attached.sharded  # noqa: F401
from weft.clusters.base import LinkSpec, MemberSpec
from weft.errors import PeerLost
from weft.events import read_events
from weft.patterns.registry import build
from weft.scripts.ddp.interception import intercept
from weft.scripts.process import this_process
from weft.scripts.request import PATTERN, request_from_environment
from weft.scripts.script_log import ScriptLog, Warnings
from weft.scripts.spec import ScriptSpec, TrialSettings
from weft.storage.run_folder import RunFolder


def on_workers(
    script: Callable[[], Any], folder: Path, workers: int = 2, pattern: str = "allreduce", **settings: Any
) -> list[Any]:
    """Return each worker's result, or raise the first error. ``pattern`` can have options: "localsgd every=2"."""
    statuses, _ = fork_workers(script, folder, workers, pattern, **settings)
    assert statuses == [0] * workers
    found = [torch.load(folder / f"returned-{rank}", "cpu", weights_only=False) for rank in range(workers)]
    if errors := [each for each in found if isinstance(each, Exception)]:
        raise min(errors, key=lambda error: isinstance(error, PeerLost))
    return found


def verdict_of(script: Callable[[], Any], folder: Path, workers: int = 2) -> str:
    """Run the two trials of ``--check-equivalence``, and return the verdict or the error's message."""
    trial = TrialSettings(tape=str(folder), steps=3, tolerance=None)
    for world in (1, workers):
        _, notes = fork_workers(script, folder / str(world), world, "allreduce", trial)
        for path in (folder / str(world)).glob("returned-*"):
            if not isinstance(error := torch.load(path, weights_only=False), PeerLost | None):
                raise error
    return next(note.get("verdict") or note["error"]["message"] for note in notes if "prepared" not in note)


def warnings_in(folder: Path) -> list[str]:
    events = read_events(folder / "run" / "events.jsonl")
    return [checked_warning(event.values["text"]) for event in events if event.kind == "warning"]


def from_source(source: str) -> Callable[[], Any]:
    """Return a script that executes ``source`` as train.py and returns its variable ``result``."""

    def script() -> Any:
        exec(compile(source, "train.py", "exec"), names := {})
        return names.get("result")

    return script


def init_process_group(backend: str = "gloo") -> None:
    """Replace ``torch.distributed.init_process_group`` in a script under ``on_workers``."""
    handle = this_process().handle
    store = torch.distributed.PrefixStore("script", handle.store)
    torch.distributed.init_process_group(backend, store=store, rank=handle.spec.member, world_size=handle.world)


class Launcher:
    """Stands in for a worker's connection to `weft launch`. Worker 0 writes the run folder."""

    def __init__(self, rank: int, world: int, scratch: Path, folder: Path) -> None:
        self.spec, self.world, self.scratch = MemberSpec(rank, "worker", "", {}), world, scratch
        self.store = torch.distributed.FileStore(str(scratch / "store"))
        self.store.set_timeout(timedelta(seconds=60))
        self.set, self.get = self.store.set, self.store.get
        self.multi_get = self.store.multi_get
        self.check = self.store.check
        self.log = ScriptLog(RunFolder(folder), Warnings()) if rank == 0 else None

    def rendezvous(self):
        return self, LinkSpec("tcp", self.world, 60.0)

    def record_call(self, call) -> None:
        pass

    def send(self, message) -> None:
        if not {"begin", "event"} & message.keys():
            with (self.scratch / "notes").open("ab", buffering=0) as notes:
                notes.write(msgspec.json.encode(message) + b"\n")
        elif self.log is not None:
            self.log.on_message(message)


def fork_workers(
    script: Callable[[], Any],
    folder: Path,
    workers: int,
    pattern: str,
    trial: TrialSettings | None = None,
    **settings: Any,
) -> tuple[list[int | None], list[dict[str, Any]]]:
    (folder / "run" / "checkpoints").mkdir(parents=True, exist_ok=True)
    request = msgspec.structs.replace(request_from_environment({PATTERN: pattern}), deadline_s=60.0)
    build("allreduce", {})  # imports the option checks once, and not in each worker
    placed = {"folder": str(folder / "run"), "hosts": [list(range(workers))]}
    spec = ScriptSpec(command=["train.py"], request=request, workers=workers, trial=trial, **placed, **settings)

    def work(rank: int, scratch: Path) -> None:
        gc.freeze()  # a checkpoint searches all objects for schedulers, and must not find those of other tests
        torch.set_num_threads(1)  # rebuilds the thread pool, for which the autograd threads of GPUs would race
        os.chdir(folder)
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        this_process.cache_clear()
        process = this_process()
        process.handle, process.spec = Launcher(rank, workers, scratch, folder / "run"), spec
        intercept(process)
        sys.argv = ["train.py"]
        torch.set_default_dtype(torch.float64)
        torch.manual_seed(rank)  # like new processes, they start with different random states
        error = None
        try:
            found = script()
        except Exception as met:
            met.add_note(traceback.format_exc())
            found = error = met
        torch.save(found, f"returned-{rank}")
        if error is None:
            process.on_exit()
        elif process.run is not None:
            process.run.finish(error)
        if process.handle.log is not None:
            process.handle.log.close(error)

    with tempfile.TemporaryDirectory() as scratch:
        (notes := Path(scratch, "notes")).touch()
        fork = multiprocessing.get_context("fork")
        processes = [fork.Process(target=work, args=(rank, Path(scratch))) for rank in range(workers)]
        for process in processes:
            process.start()
        for process in processes:
            process.join(120)
            process.kill()
        return [each.exitcode for each in processes], msgspec.json.Decoder().decode_lines(notes.read_bytes())
