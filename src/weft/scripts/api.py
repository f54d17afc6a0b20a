"""`weft.attach`: a script takes its place among the workers of a run, until it ends."""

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
from weft.scripts.random_numbers import seed_all, set_state, state_of_first
from weft.scripts.recorder import Recorder
from weft.scripts.rendezvous import Rendezvous
from weft.scripts.request import LAUNCH, Launched, Note, Request, make_config, of_environment, open_folder, say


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
    """Join the workers that `weft launch`, torchrun, srun or mpirun have started; a script that was started alone is one process.

        run = weft.attach()
        model, optimizer, loader = run.prepare(model, optimizer, loader)

    Call it before the script draws random numbers: all workers go on with those of worker 0. The arguments are the options of `weft launch`, for scripts that
    are started otherwise; ``insecure``: several hosts may talk in the clear. A second call returns the same run.
    """
    name, options = (
        name_pattern(pattern or "allreduce", pattern_options or {}) if pattern or pattern_options else (None, {})
    )
    folder = None if run_dir is None else str(run_dir)
    asked = Request(pattern=name, options=options, run_dir=folder, track=track, keep=keep, deadline_s=deadline_s)
    return this_process().attach(asked, insecure)


class Process:
    """Its run, and how its end is told."""

    def __init__(self) -> None:
        told = os.environ.pop(LAUNCH, None)  # programs that the script starts are no workers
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
                raise ConfigError("the workers of a script attach once: for another model, call run.prepare again.")
            self.run.finish()
        launched, self.asked = self.launched, asked
        if settings := launched and launched.trial:  # the launcher has chosen the pattern and the folder
            asked = Request()
            seed_all(0)
        request = (launched.request if launched else of_environment(os.environ)).merged(asked, "weft.attach(...)")
        rendezvous = Rendezvous(launched)
        self.world = rendezvous.world
        config = make_config(request, sys.argv, self.world)
        rendezvous.meet(config.deadline_s, insecure)
        link = rendezvous.link(torch.device("cpu"))
        patterns = all_gather_object(link, f"{config.pattern} {config.pattern_options or ''}".strip())
        if other := next((rank for rank, each in enumerate(patterns) if each != patterns[0]), 0):
            raise ConfigError(
                f"rank 0 has the pattern {patterns[0]}, and rank {other} {patterns[other]}: start all alike."
            )
        run_dir = launched.folder if launched and (launched.request.run_dir or not asked.run_dir) else request.run_dir
        folder = open_folder(run_dir, config) if link.rank == 0 else None
        path = Path(all_gather_object(link, folder and str(folder.path))[0])
        state = state_of_first(link)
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
        """Exit at once, so that the script's cleanup code does not save or upload a half-trained model."""
        if isinstance(verdict, str):
            self.note(verdict=verdict)
        else:
            self.note(error=to_wire(verdict))
        lockstep.link.close()
        os._exit(0 if isinstance(verdict, str) else verdict.code)

    def end_first(self) -> None:
        """Before the libraries that have been loaded until now end."""
        atexit.unregister(self.on_exit)
        atexit.register(self.on_exit)

    def note(self, **told: Any) -> None:
        if self.launched is not None:
            with open(self.launched.notes, "ab", buffering=0) as notes:
                notes.write(msgspec.json.encode(Note(self.launched.rank, **told)) + b"\n")

    def on_error(self, kind: type[BaseException], error: BaseException, stack: TracebackType | None) -> None:
        """In the place of sys.excepthook. Weft's own errors take one line, which `weft launch` prints once for all workers."""
        if os.getpid() != self.pid or hasattr(sys, "ps1"):  # a child, or a prompt at which the user goes on
            self.print_error(kind, error, stack)
            return
        if self.run is not None and self.world > 1 and (hint := hint_for(error)):
            error.add_note(f"weft: {hint}")
        wire = to_wire(error, "".join(traceback.format_exception(error)))
        if isinstance(error, WeftError):
            if isinstance(error, Mismatch) and error.ranks:  # a link's, which knows nothing of scripts
                wire["message"] += f". {DECIDE_TOGETHER}"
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
        with contextlib.suppress(WeftError):  # the others raise it too; this one keeps the script's exit status
            self.run.finish()


@functools.cache
def this_process() -> Process:
    return Process()
