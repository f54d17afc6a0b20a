"""The live view in a Jupyter notebook: one cell output that is updated in place, without ipywidgets."""

from __future__ import annotations

import importlib
import io
import sys
from typing import Any

from rich.console import Console
from rich.live import Live

from weft.plan import Plan
from weft.report.safe_console import SafeConsole
from weft.report.terminal import LiveView

WIDTH = 100
HTML = (
    '<pre style="white-space:pre;overflow-x:auto;line-height:normal;font-family:Menlo,Consolas,monospace">{code}</pre>'
)


def in_notebook() -> bool:
    """Return True in a notebook kernel. IPython in a terminal has no kernel."""
    get_shell = getattr(sys.modules.get("IPython"), "get_ipython", None)
    return get_shell is not None and hasattr(get_shell(), "kernel")


def cell_console() -> Console:
    """Return a console that prints to stdout, because notebooks style stderr as an error."""
    return SafeConsole(force_jupyter=False, force_terminal=False, color_system="standard", width=WIDTH)


class CellOutput(Live):
    """A replacement for Rich's ``Live``, which requires ipywidgets in a notebook."""

    _handle: Any = None

    def start(self, refresh: bool = False) -> None:
        self._handle = importlib.import_module("IPython.display").display({"text/plain": ""}, raw=True, display_id=True)

    def refresh(self) -> None:
        if self._handle is not None:
            page = SafeConsole(file=io.StringIO(), record=True, force_jupyter=False, width=WIDTH)
            page.print(self.get_renderable())
            html = page.export_html(clear=False, code_format=HTML, inline_styles=True)
            self._handle.update({"text/plain": page.export_text(), "text/html": html}, raw=True)

    def stop(self) -> None:
        if self._handle is not None and self.transient:
            self._handle.update({"text/plain": ""}, raw=True)
        self._handle = None


class NotebookView(LiveView):
    def __init__(self, plan: Plan, console: Console) -> None:
        super().__init__(plan, console, interactive=False)
        self._live = CellOutput(console=console, auto_refresh=False)
