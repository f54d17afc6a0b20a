"""Console output of a run, from its plan to its closing summary. The CLI and the Python API share it."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # `weft --help` imports this file
    from rich.console import Console

    from weft.events import Event
    from weft.plan import Plan
    from weft.report.terminal import LiveView, Printout


def is_terminal(stream: Any) -> bool:
    """Return True if ``stream`` is an open terminal. It may be any object with a ``write`` method."""
    return hasattr(stream, "isatty") and not getattr(stream, "closed", False) and bool(stream.isatty())


class RunDisplay:
    """An Observer that prints to a console. Set ``notebook`` if the console is the output of a notebook cell."""

    def __init__(self, console: Console, notebook: bool = False) -> None:
        self.console = console
        self.notebook = notebook
        self.brief = True  # whether to omit the details of the plan and the summary
        self.view: LiveView | None = None
        self._is_training = False
        self._statuses: set[str] = set()

    @cached_property
    def printout(self) -> Printout:
        from weft.report.terminal import Printout

        return Printout(self.console)

    def on_status(self, text: str) -> None:
        """Print what the run is doing before it trains. A spinner would garble the prompts of ssh and debuggers."""
        if not self._is_training and text not in self._statuses:  # a resize or a memory fit repeats the preflight
            self._statuses.add(text)
            self.printout.clear_bar()
            self.console.print(f"{text}...", style="dim", markup=False, highlight=False)
        elif self.view is None:
            self.printout.repeats.restart(0)

    def on_plan(self, plan: Plan) -> None:
        from weft.report.notebook import NotebookView
        from weft.report.terminal import LiveView, render_plan

        self.printout.flush()
        console = self.console
        console.print(render_plan(plan, self.brief))
        self.view = NotebookView(plan, console) if self.notebook else LiveView(plan, console, console.is_terminal)
        self.view.repeats = self.printout.repeats
        self.view.repeats.restart(0)  # worker 0 follows the preflight

    def on_event(self, event: Event) -> None:
        if event.kind == "tracker":
            from weft.report.terminal import output_line, print_unwrapped

            print_unwrapped(output_line(-1, event.values["text"]), self.console)
        elif self.view is not None:
            if event.kind == "plan":
                self._start(self.view)
            self.view.on_event(event)
        elif event.kind == "warning":
            self.console.print(f"warning: {event.values['text']}", markup=False)
        elif event.kind == "trying":
            self.console.print(event.values["text"], markup=False, highlight=False)

    def _start(self, view: LiveView) -> None:
        """Start the live view.

        Rich redirects stdout so that printed text appears above the view. If stdout is a file or a pipe, this method
        restores it, so that the text still arrives there.
        """
        self._is_training = True
        stdout = sys.stdout
        view.__enter__()
        if not is_terminal(stdout):
            sys.stdout = stdout

    def on_output(self, member: int, text: str) -> None:
        (self.view or self.printout).on_output(member, text)

    def on_idle(self) -> None:
        if self.view is not None:
            self.view.on_idle()

    def show_result(self, result: Mapping[str, Any]) -> None:
        from weft.report.terminal import closing_summary

        if (view := self.view) is not None:
            self.leave(None)
            self.console.print(closing_summary(result, view.summary, view.plan, self.brief))

    def leave(self, error: BaseException | None) -> None:
        if "printout" in vars(self):  # otherwise, do not import the terminal's modules
            self.printout.flush()
        if self.view is not None:
            self.view.__exit__(type(error) if error else None, error, None)
            self.view = None
