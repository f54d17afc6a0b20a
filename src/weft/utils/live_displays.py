"""The Rich displays that this process is redrawing, which must make way for a debugger's prompt."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rich.live import Live

SHOWN: list[Live] = []  # outermost first


@contextlib.contextmanager
def hidden_displays() -> Iterator[None]:
    """Erase the displays and show the cursor, and draw them again after the block."""
    with contextlib.ExitStack() as undo:
        undo.callback(setattr, sys, "stdout", sys.stdout)  # starting a display redirects it
        for live in SHOWN[::-1]:
            undo.callback(live.start, refresh=True)
            undo.callback(live.update, live.get_renderable())
            live.update("")  # otherwise the next start would erase as many lines as the display had
            live.stop()
        yield
