"""Starts, monitors and stops the worker processes of `weft launch`. This module does not import torch."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import termios
import time
import tty
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec

from weft.config import RunFolder
from weft.errors import Interrupted, MemberFailed, PeerLost, WeftError, from_wire
from weft.machine.child_processes import die_with_parent
from weft.machine.resource_limits import usable_cores
from weft.scripts.request import LAUNCH, Launched, Note, Request, TrialSettings
from weft.utils.run_origin import HASH_SEED

POLL_S = 0.05
FAILURE_S = 3.0  # grace period for the other workers to exit after one has failed
STOP_S = 30.0  # grace period for a script that saves when it receives a signal
TAIL_BYTES = 3000
STDIN, STDOUT, STDERR = range(3)


def run_workers(
    arguments: Sequence[str],
    request: Request,
    world: int,
    folder: RunFolder,
    environment: Mapping[str, str],
    trial: TrialSettings | None = None,
    is_verified: bool = False,
) -> list[Note]:
    """Run Python with ``arguments`` on ``world`` workers, and return the reports that they sent to the launcher.

    Raises:
        MemberFailed: If a worker fails. A ``WeftError`` from a worker is re-raised with its own type instead.
        Interrupted: If the user stops the workers.
    """
    defaults = {"OMP_NUM_THREADS": str(max(1, int(usable_cores()) // world)), HASH_SEED: "0"}
    folder.logs.mkdir(exist_ok=True)  # copies of a run folder often lack it
    with contextlib.ExitStack() as at_end:
        store, notes = at_end.enter_context(file_in_memory()), at_end.enter_context(file_in_memory())
        signals = at_end.enter_context(caught_signals())
        processes, logs = [], []
        for rank in range(world):
            launched = Launched(
                request=request,
                rank=rank,
                world=world,
                store=store,
                notes=notes,
                folder=str(folder.path),
                trial=trial,
                is_verified=is_verified,
            )
            env = {**defaults, **os.environ, **environment, LAUNCH: msgspec.json.encode(launched).decode()}
            streams = (STDIN, STDERR if trial else STDOUT, STDERR)  # only the real launch writes to stdout
            if rank:
                logs.append(at_end.enter_context(contextlib.closing(WorkerLog(log_of(folder, rank)))))
                streams = logs[-1].streams
            processes.append(at_end.enter_context(worker([sys.executable, "-u", *arguments], env, streams)))
        failed = watch(processes, logs, signals)
        received = msgspec.json.Decoder(Note).decode_lines(Path(notes).read_bytes())
    if signals and trial:
        raise Interrupted("Stopped during the equivalence check.")
    if signals:
        raise Interrupted(f"Stopped. To resume from the last run.save(), launch again with --run-dir {folder.path}")
    if failed:
        raise first_failure(failed, received, folder)
    return received


@contextlib.contextmanager
def file_in_memory() -> Iterator[str]:
    """Yield the path of an in-memory file, which leaves nothing on disk even if this process is killed."""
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


class WorkerLog:
    """Redirects the output of a worker other than worker 0 to the log file at ``path``, and gives it an empty stdin.

    If worker 0 has a terminal, the worker gets a pseudo-terminal of the same size, because progress bars query the
    size.
    """

    def __init__(self, path: Path) -> None:
        self.file = path.open("ab", buffering=0)
        self.terminal, self._worker_end = os.openpty() if any(map(os.isatty, range(3))) else (-1, -1)
        plain = (subprocess.DEVNULL, self.file.fileno(), self.file.fileno())
        stdin, stdout, stderr = (self._worker_end if os.isatty(fd) else plain[fd] for fd in range(3))
        self.streams = stdin, stdout, stderr
        if self.terminal >= 0:
            termios.tcsetwinsize(self._worker_end, termios.tcgetwinsize(next(filter(os.isatty, range(3)))))
            tty.setraw(self._worker_end)
            mode = termios.tcgetattr(self._worker_end)
            mode[tty.CC][termios.VMIN] = 0  # a read returns end-of-file instead of blocking
            termios.tcsetattr(self._worker_end, termios.TCSANOW, mode)
            os.set_blocking(self.terminal, False)

    def copy_output(self) -> bool:
        """Copy pending output from the pseudo-terminal to the log file. Return False if there was nothing to copy."""
        try:
            return bool(self.file.write(os.read(self.terminal, 1 << 16)))
        except OSError:
            return False

    def close(self) -> None:
        if self.terminal >= 0:
            while self.copy_output():
                pass
            os.close(self.terminal)
            os.close(self._worker_end)
        self.file.close()


@contextlib.contextmanager
def worker(program: Sequence[str], env: Mapping[str, str], streams: Sequence[int]) -> Iterator[subprocess.Popen[bytes]]:
    """Start a worker process, and kill its whole process group when the context exits."""
    stdin, stdout, stderr = (None if stream == fd else stream for fd, stream in enumerate(streams))
    process = subprocess.Popen(
        program,
        env=env,
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
        start_new_session=True,  # Ctrl-C arrives once, from the launcher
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


def watch(
    processes: Sequence[subprocess.Popen[bytes]], logs: Sequence[WorkerLog], signals: Sequence[int]
) -> dict[int, int]:
    """Wait until all workers have ended or their grace period is over. Return the failed ranks' exit statuses."""
    failed: dict[int, int] = {}
    until: float | None = None
    output, by_terminal = select.poll(), {log.terminal: log for log in logs if log.terminal >= 0}
    for terminal in by_terminal:
        output.register(terminal, select.POLLIN)
    while True:
        # A second Ctrl-C ends the wait. Schedulers repeat SIGTERM, so that does not.
        statuses = [process.poll() for process in processes]
        failed |= {rank: status for rank, status in enumerate(statuses) if status}
        if None not in statuses or signal.SIGINT in signals[1:] or (until is not None and time.monotonic() > until):
            return failed
        if until is None and signals:
            until = time.monotonic() + STOP_S
            for process in processes:
                process.send_signal(signals[0])
        elif until is None and failed:
            until = time.monotonic() + FAILURE_S
        for terminal, _ in output.poll(1000 * POLL_S):
            by_terminal[terminal].copy_output()


def first_failure(failed: dict[int, int], notes: Sequence[Note], folder: RunFolder) -> WeftError:
    """Return the root cause of a failure, preferring any other error to a lost connection."""
    errors = {note.rank: note.error for note in notes if note.error}
    echoes = {rank for rank, error in errors.items() if isinstance(from_wire(error), PeerLost)}
    rank = min([*sorted(failed.keys() - errors.keys()), *sorted(errors)], key=lambda each: each in echoes)
    if rank in errors:
        error, shown = from_wire(errors[rank]), errors[rank]["traceback"]
        if type(error) is not WeftError:  # one of Weft's own errors, which needs no traceback
            return error
        cause = error.message
    else:
        status = failed[rank]
        cause = f"it exited with status {status}" if status > 0 else f"it was killed by {signal.Signals(-status).name}"
        shown = tail(log_of(folder, rank)) if rank else ""
    return MemberFailed(f"Worker {rank} failed: {cause}", member=rank, cause=cause, traceback=shown if rank else "")


def tail(path: Path) -> str:
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - TAIL_BYTES))
        return file.read().decode(errors="replace")
