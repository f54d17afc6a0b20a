"""A job that is started anew, by torchrun or out of the queue, gives its commands again: which run had each begun?"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from weft.config import Config, RunFolder
from weft.utils.run_origin import Launch, Origin

RUNS = Path("runs")
#: While a job waits, these may change.
MAY_CHANGE = ("weft", "torch", "python", "task source")


def command_of(request: Mapping[str, str], config: Config) -> dict[str, str]:
    """What was asked for, to be known again. ``request``: as processes compare theirs before they begin."""
    command = {name: value for name, value in request.items() if name not in MAY_CHANGE}
    if config.cluster == "torchrun":  # as many as there are: hosts come and go
        del command["workers"]
    if not config.task.target:  # an object: what it is made of follows from the program and its arguments
        command["arguments"] = repr(sys.argv[1:])
    return command


def find_place(
    config: Config, run_dir: str | Path | None, name: str, now: Launch, command: Mapping[str, str]
) -> tuple[Path, Origin | None]:
    """The folder for a run; with its Origin if this very command has begun it. ``name``: of a new one in runs/.

    Raises RunFolderError where ``run_dir`` holds another run.
    """
    if run_dir:
        path = Path(run_dir)
        if RunFolder.holds_run(path):
            origin = RunFolder.open(path).origin()
            if (whose := another(path, origin, now, command)) is not None:
                raise RunFolder.taken(path, whose)
            return path, origin
        return path, None
    for path in _by_name(config, name, now):
        if not RunFolder.holds_run(path):
            return path, None
        folder = RunFolder.open(path)
        origin = folder.origin()
        if another(path, origin, now, command) is None and folder.writer() is None:
            return path, origin
    raise AssertionError("names never end")


def _by_name(config: Config, name: str, now: Launch) -> Iterator[Path]:
    """Out of the queue a job cannot know what the time was when it began."""
    if now.requeued:
        yield from (p for p in sorted(RUNS.glob(f"{config.task.name}-{config.pattern}-*")) if RunFolder.holds_run(p))
    yield RUNS / name
    yield from (RUNS / f"{name}-{number}" for number in itertools.count(2))


def another(path: Path, origin: Origin, now: Launch, command: Mapping[str, str]) -> str | None:
    """None: the run there is the one that this command began. Else whose it is, as far as that explains something."""
    before = origin.begun_by
    if before is None or not now.is_again(before, finished=RunFolder(path).result() is not None):
        return ""
    changed = [
        f"{name} {origin.command.get(name, 'nothing')}, here {command.get(name, 'nothing')}"
        for name in sorted(origin.command.keys() | command.keys())
        if origin.command.get(name) != command.get(name)
    ]
    return f"which another command of this job began ({'; '.join(changed)})" if changed else None
