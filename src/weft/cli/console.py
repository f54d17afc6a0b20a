"""What commands print: a run while it goes on, and JSON."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from weft.report.run_display import RunDisplay
from weft.report.safe_console import SafeConsole
from weft.utils.safe_text import escape_controls

READER_GONE = 141  # exit status, as shells tell of SIGPIPE


class PipedConsole(SafeConsole):
    """Where the reader goes away (`weft run ... | head`), the command ends; a run stops as after Ctrl-C, and saves."""

    def on_broken_pipe(self) -> None:
        self.quiet = True
        discard_output()
        if not callable(signal.getsignal(signal.SIGTERM)):
            raise SystemExit(READER_GONE)
        # Not SIGINT: if a signal to the whole job killed the reader, a second one would skip the checkpoint.
        signal.raise_signal(signal.SIGTERM)


class Terminal(RunDisplay):
    """Shows a run on the console: on stderr where stdout is for JSON. ``quiet``: another process of the run does."""

    def __init__(self, as_json: bool, quiet: bool) -> None:
        super().__init__(PipedConsole(stderr=as_json))
        self.as_json, self.quiet = as_json, quiet

    def close_with(self, result: Any) -> None:
        self.show_result(result.as_json())
        self.print_json(result.as_json())

    def show_probe(self, measure: Callable[[Callable[[str], None]], Any]) -> None:
        import msgspec

        from weft.codecs.selection import advice
        from weft.report.probe import render_probe

        with self.console.status("measuring") as status:  # nothing where nobody looks
            found = measure(lambda what: status.update(f"measuring: {what}"))
        if self.as_json:
            self.print_json({**msgspec.to_builtins(found), "advice": advice(found)})
        elif not self.quiet:
            self.console.print(render_probe(found))

    def print_json(self, value: dict[str, Any]) -> None:
        """If it was asked for, and unless another process of the run does."""
        if self.as_json and not self.quiet:
            print_json(value)


@contextmanager
def open_terminal(as_json: bool, quiet: bool) -> Iterator[Terminal]:
    terminal = Terminal(as_json, quiet)
    try:
        yield terminal
    except BaseException as error:
        terminal.leave(error)
        raise


def echo(text: object, stderr: bool = False) -> None:
    """Print plain text, with control characters escaped."""
    print(escape_controls(str(text)), file=sys.stderr if stderr else sys.stdout)


def print_json(value: dict[str, Any]) -> None:
    import math

    clean = {k: None if isinstance(v, float) and not math.isfinite(v) else v for k, v in value.items()}
    print(json.dumps(clean, default=str), flush=True)


def discard_output() -> None:
    """Nobody reads it any more, and Python would complain when it ends."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
