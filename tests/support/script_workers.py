"""Runs a function as the workers of a script, in forked processes: these need not import torch again."""

from __future__ import annotations

import gc
import multiprocessing
import os
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch._dynamo  # each optimizer imports it

import weft.scripts.sharded  # noqa: F401
from weft.errors import PeerLost
from weft.events import read_events
from weft.patterns.registry import build
from weft.scripts.api import this_process
from weft.scripts.processes import file_in_memory
from weft.scripts.request import LAUNCH, PATTERN, Launched, Note, TrialSettings, request_from_environment


def on_workers(script: Callable[[], Any], folder: Path, workers: int = 2, pattern: str = "allreduce") -> list[Any]:
    """Return its result on each worker, or raise its first error. ``pattern`` has options, as in "localsgd every=2"."""
    statuses, _ = _fork(script, folder, workers, pattern)
    assert statuses == [0] * workers
    found = [torch.load(folder / f"returned-{rank}", weights_only=False) for rank in range(workers)]
    if errors := [each for each in found if isinstance(each, Exception)]:
        raise min(errors, key=lambda error: isinstance(error, PeerLost))
    return found


def verdict_of(script: Callable[[], Any], folder: Path, workers: int = 2) -> str:
    """Run the two trials of ``--check-equivalence``, and return the verdict or the error's message."""
    trial = TrialSettings(tape=str(folder), steps=3, tolerance=None)
    for world in (1, workers):
        _, notes = _fork(script, folder / str(world), world, "allreduce", trial)
        for path in (folder / str(world)).glob("returned-*"):
            if not isinstance(error := torch.load(path, weights_only=False), PeerLost | None):
                raise error
    return next(note.error["message"] if note.error else note.verdict for note in notes if not note.prepared)


def warnings_in(folder: Path) -> list[str]:
    return [event.values["text"] for event in read_events(folder / "run" / "events.jsonl") if event.kind == "warning"]


def from_source(source: str) -> Callable[[], Any]:
    """Return a script that executes ``source`` as train.py and returns its variable ``result``."""

    def script() -> Any:
        exec(compile(source, "train.py", "exec"), names := {})
        return names.get("result")

    return script


def _fork(
    script: Callable[[], Any], folder: Path, workers: int, pattern: str, trial: TrialSettings | None = None
) -> tuple[list[int | None], list[Note]]:
    folder.mkdir(exist_ok=True)
    request = msgspec.structs.replace(request_from_environment({PATTERN: pattern}), deadline_s=60.0)
    build("allreduce", {})  # imports the option checks once, and not in each worker

    def work(launched: Launched) -> None:
        gc.freeze()  # a checkpoint searches all objects for schedulers, and must not find those of other tests
        os.chdir(folder)
        os.environ[LAUNCH] = msgspec.json.encode(launched).decode()
        sys.argv = ["train.py"]
        torch.set_default_dtype(torch.float64)
        torch.manual_seed(launched.rank)  # like new processes, they start with different random states
        error = None
        try:
            found = script()
        except Exception as met:
            met.add_note(traceback.format_exc())
            found = error = met
        torch.save(found, f"returned-{launched.rank}")
        if error is None:
            this_process().on_exit()
        elif (run := this_process().run) is not None:
            run.finish(error)

    with file_in_memory() as store, file_in_memory() as notes:
        known = {"request": request, "world": workers, "store": store, "notes": notes, "folder": str(folder / "run")}
        fork = multiprocessing.get_context("fork")
        processes = [fork.Process(target=work, args=(Launched(rank=k, trial=trial, **known),)) for k in range(workers)]
        for process in processes:
            process.start()
        for process in processes:
            process.join(120)
            process.kill()
        return [each.exitcode for each in processes], msgspec.json.Decoder(Note).decode_lines(Path(notes).read_bytes())
