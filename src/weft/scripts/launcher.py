"""`weft launch`: a process of the script for each worker, watched until none is left. No torch here."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import msgspec

from weft.clusters import under_torchrun
from weft.config import RunFolder
from weft.errors import ConfigError, Interrupted, MemberFailed, PeerLost, WeftError, from_wire
from weft.machine.child_processes import die_with_parent
from weft.machine.resource_limits import usable_cores
from weft.run_origin import HASH_SEED
from weft.scripts.request import LAUNCH, PATTERN, Launched, Note, Request, make_config, of_environment, open_folder

POLL_S = 0.05
FAILURE_S = 3.0  # for the others to end by themselves, after one has failed
STOP_S = 30.0  # for a script that saves when it is told to stop
TAIL_BYTES = 3000


def launch(command: Sequence[str], request: Request, workers: int, threads: int | None, is_module: bool) -> None:
    """``command``: the script and its arguments. Raises MemberFailed if a worker fails, Interrupted if the user stops them."""
    if under_torchrun():
        raise ConfigError(
            f'`weft launch` starts workers itself, and here they are started already: give the script to torchrun or srun, and its pattern as {PATTERN}="localsgd every=10".'
        )
    if not is_module and not Path(command[0]).is_file():
        raise ConfigError(
            f"there is no script {command[0]!r}: give a Python file, or -m and a module. A task is started by `weft run`."
        )
    request = request.merged(of_environment(os.environ), "the environment")
    folder = open_folder(request.run_dir, make_config(request, command, workers))
    program = [sys.executable, "-u", *["-m"] * is_module, *command]
    with contextlib.ExitStack() as at_end:
        at_end.enter_context(folder.locked())
        at_end.callback(remove_if_unused, folder)
        store, notes = at_end.enter_context(file_in_memory()), at_end.enter_context(file_in_memory())
        signals = at_end.enter_context(caught_signals())
        processes = []
        for rank in range(workers):
            launched = Launched(
                request=request, rank=rank, world=workers, store=store, notes=notes, folder=str(folder.path)
            )
            processes.append(at_end.enter_context(worker(program, launched, threads, folder)))
        failed = watch(processes, signals)
        told = msgspec.json.Decoder(Note).decode_lines(Path(notes).read_bytes())
        if signals:
            raise Interrupted(f"stopped. What the script has saved by run.save() it finds with --run-dir {folder.path}")
        if failed:
            raise first_failure(failed, told, folder)
        if not any(note.prepared for note in told) and not {"-h", "--help"} & {*command}:
            raise ConfigError(
                f"{command[0]} gave Weft no model, so each worker has run it alone. Add `run = weft.attach()` and "
                "`model, optimizer, loader = run.prepare(model, optimizer, loader)`: docs/scripts.md."
            )


def remove_if_unused(folder: RunFolder) -> None:
    if not RunFolder.holds_run(folder.path):
        folder.remove_if_unused()


@contextlib.contextmanager
def file_in_memory() -> Iterator[str]:
    """Its path. Nothing of it stays behind, however this process ends."""
    fd = os.memfd_create("weft")
    try:
        yield f"/proc/{os.getpid()}/fd/{fd}"
    finally:
        os.close(fd)


@contextlib.contextmanager
def caught_signals() -> Iterator[list[int]]:
    caught: list[int] = []
    before = {n: signal.signal(n, lambda number, _: caught.append(number)) for n in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield caught
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def worker(
    program: Sequence[str], launched: Launched, threads: int | None, folder: RunFolder
) -> Iterator[subprocess.Popen[bytes]]:
    """Worker 0 has the terminal, and the others a log each. At the end it is gone, with all that it has started."""
    unless_set = {"OMP_NUM_THREADS": str(max(1, int(usable_cores()) // launched.world)), HASH_SEED: "0"}
    env = unless_set | dict(os.environ) | {LAUNCH: msgspec.json.encode(launched).decode()}
    if threads is not None:
        env["OMP_NUM_THREADS"] = env["MKL_NUM_THREADS"] = str(threads)
    with log_of(folder, launched.rank).open("ab") if launched.rank else contextlib.nullcontext() as log:
        process = subprocess.Popen(
            program,
            env=env,
            stdin=subprocess.DEVNULL if log else None,
            stdout=log,
            stderr=log,
            start_new_session=True,  # Ctrl-C comes once, from the launcher
            preexec_fn=partial(die_with_parent, os.getpid()),
        )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait(STOP_S)


def log_of(folder: RunFolder, rank: int) -> Path:
    return folder.logs / f"worker-{rank}.log"


def watch(processes: Sequence[subprocess.Popen[bytes]], signals: Sequence[int]) -> dict[int, int]:
    """Until all have ended, or are not waited for any longer. Returns the exit status of those that failed, by rank, the first one first."""
    failed: dict[int, int] = {}
    until: float | None = None
    while True:
        statuses = [process.poll() for process in processes]
        failed |= {rank: status for rank, status in enumerate(statuses) if status}
        if None not in statuses or len(signals) > 1 or (until is not None and time.monotonic() > until):
            return failed
        if until is None and signals:
            until = time.monotonic() + STOP_S
            for process in processes:
                process.send_signal(signals[0])
        elif until is None and failed:
            until = time.monotonic() + FAILURE_S
        time.sleep(POLL_S)


def first_failure(failed: dict[int, int], notes: Sequence[Note], folder: RunFolder) -> WeftError:
    """Those that have only missed another worker come last."""
    errors = {note.rank: note.error for note in notes if note.error}
    echoes = {rank for rank, error in errors.items() if isinstance(from_wire(error), PeerLost)}
    rank = min([*sorted(failed.keys() - errors.keys()), *sorted(errors)], key=lambda each: each in echoes)
    if rank in errors:
        error, shown = from_wire(errors[rank]), errors[rank]["traceback"]
        if type(error) is not WeftError:  # one of Weft's, which says all
            return error
        cause = error.message
    else:
        status = failed[rank]
        cause = f"it ended with status {status}" if status > 0 else f"it was killed by {signal.Signals(-status).name}"
        shown = tail(log_of(folder, rank)) if rank else ""
    return MemberFailed(f"worker {rank} failed: {cause}", member=rank, cause=cause, traceback=shown if rank else "")


def tail(path: Path) -> str:
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - TAIL_BYTES))
        return file.read().decode(errors="replace")
