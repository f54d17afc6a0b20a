"""`weft.attach`, which connects a script's process to the other workers of a run."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import sys
import traceback
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

import msgspec
import torch

from weft.comm.link import all_gather_object
from weft.config import RunFolder
from weft.driver.request import name_pattern
from weft.errors import ConfigError, Mismatch, WeftError, to_wire
from weft.patterns.base import Pattern
from weft.scripts.attached_run import AttachedRun
from weft.scripts.equivalence.trial import Trial
from weft.scripts.hints import hint_for
from weft.scripts.lockstep import DECIDE_TOGETHER, Lockstep, line_of_script
from weft.scripts.random_numbers import broadcast_random_state, seed_all, set_state
from weft.scripts.recorder import Recorder
from weft.scripts.rendezvous import Rendezvous
from weft.scripts.request import (
    LAUNCH,
    Launched,
    Note,
    Request,
    make_config,
    open_folder,
    request_from_environment,
    say,
)


def attach(
    pattern: Pattern | str | None = None,
    *,
    pattern_options: Mapping[str, Any] | None = None,
    run_dir: str | Path | None = None,
    track: str | None = None,
    keep: int | None = None,
    deadline_s: float | None = None,
    insecure: bool = False,
) -> AttachedRun:
    """Connect this script to the other workers started by `weft launch`, torchrun, srun or mpirun.

    A script started without a launcher runs as a single process. Call this before the script uses random numbers,
    because all workers adopt the random state of worker 0. A second call returns the same run. The arguments mirror the
    options of `weft launch`, for scripts that are started another way.

    Args:
        pattern: A pattern instance or name: "allreduce" (the default), "localsgd", "gossip" or "sharded".
        pattern_options: Options for a pattern that is given by name.
        run_dir: The run folder. Defaults to a new folder in runs/.
        track: Trackers to log to, separated by commas: "wandb", "mlflow", "tensorboard".
        keep: The number of checkpoints to keep. Defaults to 3.
        deadline_s: The timeout for a worker waiting on another. Defaults to 1800.
        insecure: Allow unencrypted, unauthenticated traffic between hosts.

    Returns:
        This worker's handle on the run.

    Raises:
        ConfigError: If the arguments are invalid, conflict with the launcher's options, or differ between workers.

    Example:
        run = weft.attach()
        model, optimizer, loader = run.prepare(model, optimizer, loader)
    """
    name, options = (
        name_pattern(pattern or "allreduce", pattern_options or {}) if pattern or pattern_options else (None, {})
    )
    folder = None if run_dir is None else str(run_dir)
    asked = Request(pattern=name, options=options, run_dir=folder, track=track, keep=keep, deadline_s=deadline_s)
    return this_process().attach(asked, insecure)


class Process:
    """The per-process state of a script: its attached run, and the hooks that report errors and exit."""

    def __init__(self) -> None:
        told = os.environ.pop(LAUNCH, None)  # removed, so that the script's subprocesses do not act as workers
        self.launched = None if told is None else msgspec.json.decode(told, type=Launched)
        self.run: AttachedRun | None = None
        self.asked, self.world = Request(), 1
        self.pid = os.getpid()
        self.print_error, sys.excepthook = sys.excepthook, self.on_error

    def attach(self, asked: Request, insecure: bool) -> AttachedRun:
        if self.run is not None:
            if not self.run.finished and asked in (Request(), self.asked):
                return self.run
            if self.world > 1:
                raise ConfigError(
                    "weft.attach() can be called only once with several workers. To train another model, call "
                    "run.prepare again."
                )
            self.run.finish()
        launched, self.asked = self.launched, asked
        if settings := launched and launched.trial:  # the launcher has chosen the pattern and the folder
            asked = Request()
            seed_all(0)
        request = (launched.request if launched else request_from_environment(os.environ)).merged(
            asked, "weft.attach(...)"
        )
        rendezvous = Rendezvous(launched)
        self.world = rendezvous.world
        config = make_config(request, sys.argv, self.world)
        rendezvous.meet(config.deadline_s, insecure)
        link = rendezvous.link(torch.device("cpu"))
        patterns = all_gather_object(link, f"{config.pattern} {config.pattern_options or ''}".strip())
        if other := next((rank for rank, each in enumerate(patterns) if each != patterns[0]), 0):
            raise ConfigError(
                f"Rank 0 uses the pattern {patterns[0]}, but rank {other} uses {patterns[other]}. Start all ranks "
                "with the same pattern."
            )
        run_dir = launched.folder if launched and (launched.request.run_dir or not asked.run_dir) else request.run_dir
        folder = open_folder(run_dir, config) if link.rank == 0 else None
        path = Path(all_gather_object(link, folder and str(folder.path))[0])
        state = broadcast_random_state(link)
        locks = launched is None or launched.folder != str(path)
        recorder = Recorder(folder or RunFolder(path), config, writes=link.rank == 0, locks=locks)
        set_state(state)
        lockstep = Lockstep(link)
        trial = Trial(settings, lockstep, functools.partial(self.end_trial, lockstep)) if settings else None
        self.run = AttachedRun(rendezvous, lockstep, recorder, self.on_prepared, trial)
        self.end_first()
        return self.run

    def on_prepared(self) -> None:
        self.note(prepared=True)
        self.end_first()

    def end_trial(self, lockstep: Lockstep, verdict: str | WeftError) -> NoReturn:
        """Report the verdict of an equivalence trial to the launcher, and exit immediately.

        The script's cleanup code is skipped, so that it cannot save or upload a half-trained model.
        """
        if isinstance(verdict, str):
            self.note(verdict=verdict)
        else:
            self.note(error=to_wire(verdict))
        lockstep.link.close()
        os._exit(0 if isinstance(verdict, str) else verdict.code)

    def end_first(self) -> None:
        """Register the exit hook again, so that it runs before the ``atexit`` hooks of libraries imported so far."""
        atexit.unregister(self.on_exit)
        atexit.register(self.on_exit)

    def note(self, **told: Any) -> None:
        if self.launched is not None:
            with open(self.launched.notes, "ab", buffering=0) as notes:
                notes.write(msgspec.json.encode(Note(self.launched.rank, **told)) + b"\n")

    def on_error(self, kind: type[BaseException], error: BaseException, stack: TracebackType | None) -> None:
        """Report an uncaught exception and end the run. This is installed as ``sys.excepthook``.

        Weft's own errors are shown without a traceback, and `weft launch` prints them once for all workers.
        """
        if os.getpid() != self.pid or hasattr(sys, "ps1"):  # a child process, or an interactive prompt
            self.print_error(kind, error, stack)
            return
        if self.run is not None and self.world > 1 and (hint := hint_for(error)):
            error.add_note(f"weft: {hint}")
        wire = to_wire(error, "".join(traceback.format_exception(error)))
        if isinstance(error, WeftError):
            if isinstance(error, Mismatch) and error.ranks:  # raised by a link, whose message has no advice for scripts
                wire["message"] = f"{wire['message'].removesuffix('.')}. {DECIDE_TOGETHER}"
            if line := line_of_script(traceback.extract_tb(stack)):
                wire["message"] = f"{line}: {wire['message']}"
            if self.launched is None:
                say(f"error: {wire['message']}")
        elif self.launched is None or not isinstance(error, KeyboardInterrupt):
            self.print_error(kind, error, stack)
        self.note(error=wire)
        if self.run is not None:
            self.run.finish(error)

    def on_exit(self) -> None:
        if self.run is None or os.getpid() != self.pid:
            return
        # the other workers report the error, and this one keeps the script's exit status
        with contextlib.suppress(WeftError):
            self.run.finish()


@functools.cache
def this_process() -> Process:
    return Process()
