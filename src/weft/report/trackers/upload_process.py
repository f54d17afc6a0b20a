"""Management of the MLflow and W&B upload processes. The launcher waits for them only after training has ended."""

from __future__ import annotations

import contextlib
import math
import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec

from weft.events import Event
from weft.plan import Plan
from weft.storage.run_folder import TRACKERS, RunFolder
from weft.utils.manual_pages import with_page
from weft.utils.redaction import Redaction

MODULE = "weft.report.trackers"
FINISH_S = 60.0  # the timeout for all trackers together, after the run has ended
SILENT_S = 5.0  # after waiting this long, tell the user which trackers are still uploading


def tracker_folder(folder: RunFolder, tracker: str) -> Path:
    path = folder.path / TRACKERS / tracker
    path.mkdir(parents=True, exist_ok=True)
    return path


def one_line_error(error: Exception) -> str:
    """Format the error as one line, with any password in a URL hidden."""
    return f"{type(error).__name__}: {Redaction(' '.join(str(error).split())).settings[:500].rstrip('.')}"


class UploadProcess:
    """A subprocess that uploads a run to one tracker. The ``notify`` callback receives its URL and any warnings."""

    def __init__(self, tracker: str, folder: RunFolder, notify: Callable[[Event], None]) -> None:
        self.tracker = tracker
        self._notify = notify
        self._arguments = ["-m", MODULE, tracker, str(folder.path)]
        self._log = tracker_folder(folder, tracker) / "upload.log"
        self._heard = b""
        self._cause = ""
        self._ended = False
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-P", *self._arguments, "--launcher", str(os.getpid())],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=os.environ | {"PYTHONPATH": os.pathsep.join(str(path) for path in sys.path if path)},
                start_new_session=True,  # only the launcher should receive Ctrl-C
            )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._status = self._process.stdin
        self._notices = self._process.stdout
        os.set_blocking(self._notices.fileno(), False)

    def poll(self) -> bool:
        """Forward the process's notices, and return True if it is still running."""
        if self._ended:
            return False
        code = self._process.poll()
        *lines, self._heard = (self._heard + (self._notices.read() or b"")).split(b"\n")
        for line in lines:
            with contextlib.suppress(msgspec.MsgspecError):  # Python's startup may print other text
                kind, text = msgspec.json.decode(line, type=tuple[str, str])
                if kind == "error":
                    self._cause = text
                else:
                    self.say(kind, text)
        if code is not None:
            self.kill()
        if code:
            self.warn(self._cause or f"the upload process exited with status {code}")
        return code is None

    def finish(self, status: str) -> None:
        if not self._ended:
            with contextlib.suppress(BrokenPipeError):
                self._status.write(f"{status}\n".encode())

    def kill(self) -> None:
        self._ended = True
        self._process.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(SILENT_S)
        self._status.close()
        self._notices.close()

    def say(self, kind: str, text: str) -> None:
        self._notify(Event(kind=kind, role="driver", values={"text": text}))

    def warn(self, cause: str) -> None:
        text = (
            f"--track {self.tracker} failed: {cause} (see {self._log}). Training is not affected. After the run, "
            f"upload the missing data with `python {shlex.join(self._arguments)}`."
        )
        self.say("warning", with_page(text, "trackers"))


class Uploads:
    """An exporter that manages one upload process for each tracker that needs one (MLflow and W&B).

    ``close`` sends ``status`` to these processes as the run's final status.
    """

    name = "--track"

    def __init__(self, trackers: Sequence[str], folder: RunFolder, notify: Callable[[Event], None]) -> None:
        self.choices: dict[str, str] = {}
        self.status = "failed"
        self._unstarted = list(trackers)
        self._folder = folder
        self._notify = notify
        self._processes: list[UploadProcess] = []

    def on_plan(self, plan: Plan) -> None:
        pass

    def on_event(self, event: Event) -> None:
        if event.kind in ("finished", "failed", "stopped"):
            self.status = event.kind
        while self._unstarted and event.kind == "started":  # a run rejected earlier leaves nothing in a tracker
            self._processes.append(UploadProcess(self._unstarted.pop(0), self._folder, self._notify))
        for process in self._processes:
            process.poll()

    def close(self) -> None:
        try:
            for process in self._processes:
                process.finish(self.status)
            self._wait()
        finally:
            while self._processes:
                self._processes.pop().kill()

    def _wait(self) -> None:
        began = time.monotonic()
        say_at = SILENT_S
        with _counting_signals() as signals:
            while busy := [process for process in self._processes if process.poll()]:
                waited = time.monotonic() - began
                if signals or waited > FINISH_S:
                    for process in busy:
                        process.warn(f"the upload had not finished {waited:.0f} s after the run ended")
                    return
                if waited > say_at:
                    say_at = math.inf
                    names = " and ".join(process.tracker for process in busy)
                    busy[0].say("tracker", f"Waiting up to {FINISH_S:.0f} s for {names}. Press Ctrl-C to skip.")
                time.sleep(0.05)


@contextlib.contextmanager
def _counting_signals() -> Iterator[list[int]]:
    """Record Ctrl-C in the yielded list instead of raising, so that the run's result is not lost."""
    signals: list[int] = []
    with contextlib.ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            before = signal.signal(signal.SIGINT, lambda number, _: signals.append(number))
            stack.callback(signal.signal, signal.SIGINT, before)
        yield signals
