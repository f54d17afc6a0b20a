"""Output in a Jupyter notebook: results, and a live view that is updated in place without ipywidgets."""

from __future__ import annotations

import importlib
import io
import pkgutil
import sys
from collections.abc import Callable, Iterator
from typing import Any, ClassVar

from rich.console import Console
from rich.live import Live
from rich.segment import Segment

from weft.plan import Plan
from weft.report.safe_console import SafeConsole
from weft.report.terminal import LiveView
from weft.utils.redaction import Redaction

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


class _SharedPage(SafeConsole):
    """A console that hides secrets such as a script's --token, because notebooks are saved and shared."""

    def render(self, *args: Any, **kwargs: Any) -> Iterator[Segment]:
        for segment in super().render(*args, **kwargs):
            yield segment._replace(text=Redaction(segment.text).settings)


def record(show: Callable[[Console], None]) -> dict[str, str]:
    """Return what ``show`` prints to a console as plain text and as escaped HTML, keyed by MIME type."""
    page = _SharedPage(file=io.StringIO(), record=True, force_jupyter=False, width=WIDTH)
    show(page)
    html = page.export_html(clear=False, code_format=HTML, inline_styles=True)
    return {"text/plain": page.export_text(), "text/html": html}


class PrintedResult:
    """A mixin for a result that displays as the output of its command, in a notebook and at the Python prompt."""

    __slots__ = ()
    #: The "module:function" that prints the result to a console. It is a name because that module imports the result.
    _printer: ClassVar[str]

    def _printed(self) -> dict[str, str]:
        return record(lambda page: pkgutil.resolve_name(self._printer)(self, page))

    def __repr__(self) -> str:
        return self._printed()["text/plain"].strip()

    def _repr_html_(self) -> str:
        return self._printed()["text/html"]


class CellOutput(Live):
    """A replacement for Rich's ``Live``, which requires ipywidgets in a notebook."""

    _handle: Any = None

    def start(self, refresh: bool = False) -> None:
        self._handle = importlib.import_module("IPython.display").display({"text/plain": ""}, raw=True, display_id=True)

    def refresh(self) -> None:
        if self._handle is not None:
            self._handle.update(record(lambda page: page.print(self.get_renderable())), raw=True)

    def stop(self) -> None:
        if self._handle is not None and self.transient:
            self._handle.update({"text/plain": ""}, raw=True)
        self._handle = None


class NotebookView(LiveView):
    def __init__(self, plan: Plan, console: Console) -> None:
        super().__init__(plan, console, interactive=False)
        self._live = CellOutput(console=console, auto_refresh=False)
