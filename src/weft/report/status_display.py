"""The progress of a command that starts many runs: printed lines and one live status line."""

from __future__ import annotations

import sys
from typing import Self

from rich.console import Console
from rich.live import Live
from rich.spinner import Spinner
from rich.text import Text

from weft.report.notebook import CellOutput, in_notebook
from weft.report.run_display import is_terminal


class StatusDisplay:
    """A context manager that shows a status line in a terminal or a notebook. A file gets only the printed lines."""

    first_status = ""

    def __init__(self, console: Console) -> None:
        self.console = console
        self._spinner = Spinner("dots", style="status.spinner")
        live = CellOutput if in_notebook() else Live
        self._live = live(self._spinner, console=console, transient=True, redirect_stdout=is_terminal(sys.stdout))

    def __enter__(self) -> Self:
        self._live.start()
        self.set_status(self.first_status)
        return self

    def __exit__(self, *exc: object) -> None:
        self._live.stop()

    def set_status(self, text: str) -> None:
        if text != str(self._spinner.text):
            self._spinner.update(text=Text(text))
            self._live.refresh()

    def on_warning(self, text: str) -> None:
        self.print(f"warning: {text}")

    def print(self, text: str) -> None:
        self.console.print(Text(text), soft_wrap=True)
