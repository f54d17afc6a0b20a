"""What commands print: a run while it goes on, and JSON."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import TYPE_CHECKING, Any

from rich.console import Console

if TYPE_CHECKING:
    from weft.report.terminal import Printout


READER_GONE = 141  # exit status, as shells tell of SIGPIPE


class PipedConsole(Console):
    """Where the reader goes away (`weft run ... | head`), the command ends; a run stops as after Ctrl-C, and saves."""

    def on_broken_pipe(self) -> None:
        self.quiet = True
        discard_output()
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            raise SystemExit(READER_GONE)
        signal.raise_signal(signal.SIGINT)


class Terminal:
    """Shows a run on the console: on stderr where stdout is for JSON. ``quiet``: another process of the run does."""

    def __init__(self, as_json: bool, quiet: bool) -> None:
        self.as_json, self.quiet = as_json, quiet
        self.brief = True  # a plan without its reasons
        self.console = PipedConsole(stderr=as_json)
        self.view: Any = None
        self.plan: Any = None

    @cached_property
    def printout(self) -> Printout:
        from weft.report.terminal import Printout

        return Printout(self.console)

    def on_plan(self, plan: Any) -> None:
        from weft.report.terminal import LiveView, render_plan

        self.plan = plan
        self.console.print(render_plan(plan, self.brief))
        self.view = LiveView(plan, self.console, self.console.is_terminal)

    def on_event(self, event: Any) -> None:
        if self.view is None:
            if event.kind == "warning":
                self.console.print(f"warning: {event.values['text']}", markup=False)
            elif event.kind == "trying":
                self.console.print(event.values["text"], markup=False, highlight=False)
            return
        if event.kind == "plan":
            self.view.__enter__()
        self.view.on_event(event)

    def on_output(self, member: int, text: str) -> None:
        if self.view is not None:
            self.view.on_output(member, text)
        else:
            self.printout.on_output(member, text)

    def on_idle(self) -> None:
        if self.view is not None:
            self.view.on_idle()

    def close_with(self, result: Any) -> None:
        from weft.report.terminal import closing_summary

        if self.view is not None:
            summary = self.view.summary
            self.leave(None)
            self.console.print(closing_summary(result.as_json(), summary, self.plan))
        self.print_json(result.as_json())

    def show_probe(self, measure: Callable[[Callable[[str], None]], Any]) -> None:
        import msgspec

        from weft.codec_choice import advice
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

    def leave(self, error: BaseException | None) -> None:
        if self.view is not None:
            self.view.__exit__(type(error) if error else None, error, None)
            self.view = None


@contextmanager
def open_terminal(as_json: bool, quiet: bool) -> Iterator[Terminal]:
    terminal = Terminal(as_json, quiet)
    try:
        yield terminal
    except BaseException as error:
        terminal.leave(error)
        raise


def print_json(value: dict[str, Any]) -> None:
    import math

    clean = {k: None if isinstance(v, float) and not math.isfinite(v) else v for k, v in value.items()}
    print(json.dumps(clean, default=str), flush=True)


def discard_output() -> None:
    """Nobody reads it any more, and Python would complain when it ends."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
