"""Console output of the commands: the live view of a run, and JSON."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from weft.report.run_display import RunDisplay
from weft.report.safe_console import SafeConsole
from weft.utils.safe_text import escape_controls

if TYPE_CHECKING:
    from weft.plan import HardwarePlan
from weft.utils.status import status_to

SIGPIPE_STATUS = 141  # the exit status that shells report for SIGPIPE


class PipedConsole(SafeConsole):
    """A console that ends the command when the program reading its output exits, as in `weft run ... | head`.

    If training is in progress, the run saves a checkpoint before it stops.
    """

    def on_broken_pipe(self) -> None:
        self.quiet = True
        discard_output()
        if not callable(signal.getsignal(signal.SIGTERM)):
            raise SystemExit(SIGPIPE_STATUS)
        # Not SIGINT: if a signal to the whole job killed the reader, a second one would skip the checkpoint.
        signal.raise_signal(signal.SIGTERM)


class Terminal(RunDisplay):
    """Shows the progress and the result of a run on the console.

    Args:
        as_json: Whether to print the result as JSON. All other output then goes to stderr.
        quiet: Whether another process of the run is responsible for printing the output.
        verbose: Whether to print the full plan and summary.
    """

    def __init__(self, as_json: bool, quiet: bool, verbose: bool = False) -> None:
        super().__init__(PipedConsole(stderr=as_json))
        self.as_json = as_json
        self.quiet = quiet
        self.brief = not verbose
        self.shows_status = True

    def on_status(self, text: str) -> None:
        if self.shows_status:
            super().on_status(text)

    def close_with(self, result: Any) -> None:
        self.show_result(result.as_json())
        self.print_json(result.as_json())

    def show_probe(self, measure: Callable[[Callable[[str], None]], Any]) -> None:
        import msgspec

        from weft.codecs.selection import advice
        from weft.report.probe import render_probe

        with self.console.status("measuring") as status, status_to(status.update):  # shown only on a terminal
            probe = measure(lambda what: status.update(f"measuring: {what}"))
        if self.as_json:
            self.print_json({**msgspec.to_builtins(probe), "advice": advice(probe)})
        elif not self.quiet:
            self.console.print(render_probe(probe))

    def show_hardware_plan(self, make_plan: Callable[[], HardwarePlan]) -> None:
        import msgspec

        from weft.report.hardware_plan import print_hardware_plan

        self.shows_status = self.console.is_terminal  # `weft explain > FILE` writes only the plan
        plan = make_plan()
        self.printout.flush()
        print_hardware_plan(plan, self.console)
        self.print_json(msgspec.to_builtins(plan))

    def print_json(self, value: dict[str, Any]) -> None:
        """Print ``value`` if JSON output was requested and this process is the one that prints."""
        if self.as_json and not self.quiet:
            print_json(value)


@contextmanager
def open_terminal(as_json: bool, quiet: bool, verbose: bool = False) -> Iterator[Terminal]:
    terminal = Terminal(as_json, quiet, verbose)
    try:
        with status_to(terminal.on_status):
            yield terminal
    except BaseException as error:
        terminal.leave(error)
        raise


def echo(text: object, stderr: bool = False, flush: bool = False) -> None:
    """Print plain text, with control characters escaped."""
    print(escape_controls(str(text)), file=sys.stderr if stderr else sys.stdout, flush=flush)


def print_json(value: dict[str, Any]) -> None:
    import math

    clean = {k: None if isinstance(v, float) and not math.isfinite(v) else v for k, v in value.items()}
    print(json.dumps(clean, default=str), flush=True)


def discard_output() -> None:
    """Redirect stdout to the null device, so that Python does not report the broken pipe at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
