"""The terminal of `weft launch`: worker 0's unchanged output, a status line below it, and a closing summary."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from typing import Self

from weft.clusters.base import Printed, Streams
from weft.events import Event
from weft.job.result import RunResult
from weft.plan import Plan
from weft.report.formatting import format_metric, format_share, format_throughput
from weft.report.summary import Summary
from weft.scripts.metrics import main_metric
from weft.scripts.script_log import Warnings, measures_communication
from weft.scripts.spec import say
from weft.utils.formatting import format_bytes, format_seconds
from weft.utils.safe_text import sanitize
from weft.utils.shell_commands import weft_command

REFRESH_S = 0.25
SAVE = "\x1b7"
RESTORE = "\x1b8"
ERASE = "\x1b[2K"


def own_streams() -> Streams:
    """Describe this process's standard streams."""
    stdin, stdout, stderr = map(os.isatty, range(3))
    size = (24, 80)
    if terminals := [fd for fd in (2, 1, 0) if os.isatty(fd)]:
        columns, rows = os.get_terminal_size(terminals[0])
        size = (rows, columns)
    is_merged = False
    with contextlib.suppress(OSError):
        is_merged = os.path.sameopenfile(1, 2)
    return Streams((stdin, stdout, stderr), size, is_merged)


class ScriptConsole(Warnings):
    """Shows a script's progress.

    The status line is kept out of the terminal's scrolling region, so the script's own progress bars and prompts work.
    """

    def __init__(self) -> None:
        self.summary = Summary()
        self.plan: Plan | None = None
        self._is_live = os.isatty(2) and os.environ.get("TERM", "dumb") != "dumb"
        self._rows = 0  # the terminal's height while the status line is shown
        self._drawn_s = 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        if self._rows:
            with contextlib.suppress(OSError):
                write(2, f"{SAVE}\x1b[r\x1b[{self._rows};1H{ERASE}{RESTORE}".encode())
            self._rows = 0

    def show(self, printed: Printed) -> None:
        write(printed.stream, printed.data)

    def on_plan(self, plan: Plan) -> None:
        self.plan = plan

    def on_event(self, event: Event) -> None:
        super().on_event(event)
        self.summary.add(event)

    def on_idle(self) -> None:
        if not self._is_live or not self.summary.members or time.monotonic() - self._drawn_s < REFRESH_S:
            return
        self._drawn_s = time.monotonic()
        try:
            columns, rows = os.get_terminal_size(2)
        except OSError:  # the terminal has been closed
            return
        if rows < 3:
            return
        # Move down and up again, which frees the last row if the cursor is in it.
        region = f"\x1bD\x1bM{SAVE}\x1b[1;{rows - 1}r{RESTORE}" if rows != self._rows else ""
        line = sanitize(self.status()).replace("\n", " ")[: columns - 1]
        self._rows = rows
        write(2, f"{region}{SAVE}\x1b[{rows};1H{ERASE}\x1b[0;7m{line}\x1b[0m{RESTORE}".encode())

    def status(self) -> str:
        assert self.plan is not None
        summary = self.summary
        name = main_metric(self.summary.script_metrics)
        metric = [f"{name} {format_metric(summary.script_metrics[name])}"] if name else []
        parts = [f"step {summary.step}", format_throughput(summary.speed.examples_per_s, summary.steps_per_s), *metric]
        return " · ".join([self.plan.pattern, *parts, self._shares(), self._sent()])

    def _shares(self) -> str:
        assert self.plan is not None
        names = {} if measures_communication(self.plan) else {"compute": "compute and communication"}
        shares = self.summary.total.shares.items()
        return " ".join(f"{names.get(name, name)} {format_share(x)}" for name, x in shares if x >= 0.005)

    def _sent(self) -> str:
        each = max(member.bytes_per_step for member in self.summary.members.values())
        return f"{format_bytes(each)} sent per worker and step"

    def show_result(self, result: RunResult) -> None:
        if not self.summary.members:
            return
        speed = format_throughput(result.examples_per_s, self.summary.steps_per_s)
        parts = [f"{result.steps:,} steps · {format_seconds(result.seconds)} with startup", speed, self._shares()]
        say(" · ".join([*parts, self._sent()] if result.world > 1 else parts))
        if result.bottleneck and not result.bottleneck.startswith("nothing"):
            say(f"bottleneck: {result.bottleneck}")
        say(f"For charts, run: {weft_command('report', os.path.relpath(result.run_dir))}")


def write(fd: int, data: bytes) -> None:
    stream = sys.stdout if fd == 1 else sys.stderr
    stream.flush()
    if hasattr(stream, "buffer"):
        stream.buffer.write(data)
    else:
        stream.write(data.decode(errors="replace"))
    stream.flush()
