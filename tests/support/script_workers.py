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
from weft.patterns.registry import build
from weft.scripts.api import this_process
from weft.scripts.launcher import file_in_memory
from weft.scripts.request import LAUNCH, PATTERN, Launched, of_environment


def on_workers(script: Callable[[], Any], folder: Path, workers: int = 2, pattern: str = "allreduce") -> list[Any]:
    """What it returns on each, in float64 and in ``folder``; or its first error. ``pattern``: with its options, "localsgd every=2"."""
    folder.mkdir(exist_ok=True)
    request = msgspec.structs.replace(of_environment({PATTERN: pattern}), deadline_s=60.0)
    build("allreduce", {})  # what checks options is imported here once, not in each worker

    def work(launched: Launched) -> None:
        gc.freeze()  # a checkpoint looks through all objects for schedulers: not through those of other tests
        os.chdir(folder)
        os.environ[LAUNCH] = msgspec.json.encode(launched).decode()
        sys.argv = ["train.py"]
        torch.set_default_dtype(torch.float64)
        torch.manual_seed(launched.rank)  # as new processes, they begin with other numbers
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
        processes = [fork.Process(target=work, args=(Launched(rank=rank, **known),)) for rank in range(workers)]
        for process in processes:
            process.start()
        for process in processes:
            process.join(120)
            process.kill()
    assert [process.exitcode for process in processes] == [0] * workers
    found = [torch.load(folder / f"returned-{rank}", weights_only=False) for rank in range(workers)]
    if errors := [each for each in found if isinstance(each, Exception)]:
        raise min(errors, key=lambda error: isinstance(error, PeerLost))
    return found
