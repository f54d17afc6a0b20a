"""Runs a framework's script in forked workers, with and without kills, and compares everything that it produces."""

from __future__ import annotations

import csv
import json
import os
import re
import signal
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from tests.support.scripts.script_workers import fork_workers, init_process_group, on_workers, warnings_in
from torch.optim.optimizer import register_optimizer_step_post_hook

from weft.scripts.process import this_process

TIMINGS = re.compile(r"runtime|per_second|time_elapsed|preparation_time|step_time|Timer")
AFTER_TRAINING = -1  # as a kill step, this ends the script after its last line


def as_script(script: Callable[[], Any], kill_at: int = 0) -> Callable[[], Any]:
    """Give ``script`` torchrun's environment. Worker 1 is killed after ``kill_at`` optimizer steps of this start."""
    steps = 0

    def kill() -> None:
        if os.environ["RANK"] == "1":
            os.kill(os.getpid(), signal.SIGKILL)

    def count(*_: object) -> None:
        nonlocal steps
        steps += 1
        if steps == kill_at:
            kill()

    def main() -> Any:
        handle = this_process().handle
        rank = str(handle.spec.member)
        world = str(handle.world)
        os.environ.update(RANK=rank, LOCAL_RANK=rank, GROUP_RANK="0", WORLD_SIZE=world, LOCAL_WORLD_SIZE=world)
        os.environ.update(TORCHELASTIC_RUN_ID="test", MASTER_ADDR="127.0.0.1", MASTER_PORT="1", OMP_NUM_THREADS="1")
        os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
        torch.set_default_dtype(torch.float32)
        init_process_group()
        register_optimizer_step_post_hook(count)
        names = {"__name__": "__main__", "script": script}
        exec(compile("result = script()", "train.py", "exec"), names)  # the outermost frame of a script
        if kill_at:
            torch.distributed.barrier()
            kill()
        return names["result"]

    return main


def start_and_kill(folder: Path, script: Callable[[], Any], kill_at: int, **settings: Any) -> None:
    """Run ``script`` under ``--recover`` until a worker is killed, which is at its end if it has fewer steps."""
    statuses, _ = fork_workers(as_script(script, kill_at), folder, 2, "allreduce", recovers=True, **settings)
    if statuses[1] != -signal.SIGKILL:
        raise torch.load(folder / "returned-1", weights_only=False)


def finish(folder: Path, script: Callable[[], Any], **settings: Any) -> list[Any]:
    return on_workers(as_script(script), folder, recovers=True, **settings)


def compare_with_twin(
    root: Path, script: Callable[[], Any], kills: Iterable[int], save_every: int
) -> tuple[list[str], list[str]]:
    """Return the paths of the results and files that differ from a run without ``--recover``, and any new warnings."""
    folder = root / "project"  # the same for both, because checkpoints hold absolute paths
    expected = {"returned": on_workers(as_script(script), folder), "files": read_outputs(folder)}
    usual = warnings_in(folder)
    folder.rename(root / "twin")
    for kill_at in kills:
        start_and_kill(folder, script, kill_at, save_every=save_every)
    actual = {"returned": finish(folder, script, save_every=save_every), "files": read_outputs(folder)}
    differing = list(differences(actual, expected))
    print(*(f"DIFFERS {each}" for each in differing[:6]), sep="\n")
    return differing, [text for text in warnings_in(folder) if text not in usual]


def read_outputs(folder: Path) -> dict[str, Any]:
    outputs: dict[str, Any] = {}
    scalars = []
    for file in sorted(folder.rglob("*")):
        name = str(file.relative_to(folder))
        if name.startswith(("run/", "returned-")) or file.is_dir():
            continue
        if file.name.startswith("events.out"):
            scalars += read_scalars(file)
        else:
            outputs[name] = os.readlink(file) if file.is_symlink() else read_file(file)

    # A restart repeats the code after the call, which logs its evaluation at the last step.
    last = max((step for _, step, _ in scalars), default=0)
    scalars = [each for each in scalars if each[1] < last] + list({each for each in scalars if each[1] == last})
    return outputs | {"tensorboard": sorted(scalars)}


def read_file(file: Path) -> Any:
    if file.suffix == ".safetensors":
        return load_file(file)
    if file.suffix in (".ckpt", ".pt"):
        return torch.load(file, weights_only=False)
    if file.suffix == ".json":
        return json.loads(file.read_text())
    if file.suffix == ".csv":
        return list(csv.DictReader(file.read_text().splitlines()))
    if file.suffix == ".pth":  # random states
        return repr(torch.load(file, weights_only=False)["cpu"].tolist())
    return None if file.suffix == ".bin" else file.read_bytes()


def read_scalars(file: Path) -> Iterator[tuple[str, int, str]]:
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

    for event in LegacyEventFileLoader(str(file)).Load():
        for value in event.summary.value:
            if value.HasField("simple_value") and not TIMINGS.search(value.tag) and value.tag != "hp_metric":
                yield value.tag, event.step, repr(value.simple_value)


def differences(actual: Any, expected: Any, path: str = "") -> Iterator[str]:
    """Yield the paths at which two nested values differ in any bit, apart from timings."""
    if isinstance(expected, list | tuple) and isinstance(actual, list | tuple):
        actual = dict(enumerate(actual))
        expected = dict(enumerate(expected))
    if isinstance(expected, Mapping) and isinstance(actual, Mapping):
        for key in {**expected, **actual}:
            if TIMINGS.search(str(key)):
                continue
            if key in expected and key in actual:
                yield from differences(actual[key], expected[key], f"{path}/{key}")
            else:
                yield f"{path}/{key} is {'missing' if key in expected else 'unexpected'}"
    elif describe(actual) != describe(expected):
        yield f"{path}: {describe(actual)[:60]} instead of {describe(expected)[:60]}"


def describe(value: Any) -> str:
    return f"{value.tolist()} {value.dtype}" if isinstance(value, torch.Tensor) else repr(value)
