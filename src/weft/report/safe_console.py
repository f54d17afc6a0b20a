"""A Rich console that can safely display text from tasks and other processes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rich.console import Console, ConsoleOptions, RenderableType
from rich.live import Live
from rich.segment import Segment

from weft.utils.live_displays import SHOWN
from weft.utils.safe_text import escape_controls


class SafeConsole(Console):
    """A console that shows text literally. Control characters, markup and hyperlinks in it have no effect."""

    def __init__(self, **options: Any) -> None:
        super().__init__(markup=False, emoji=False, **options)

    def set_live(self, live: Live) -> bool:
        is_outermost = super().set_live(live)
        SHOWN.append(live)
        return is_outermost

    def clear_live(self) -> None:
        super().clear_live()
        SHOWN.remove(next(live for live in reversed(SHOWN) if live.console is self))

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterator[Segment]:
        for text, style, control in super().render(renderable, options):
            if style and style.link:  # a link's target is written to the terminal unfiltered
                style = style.update_link(None)
            yield Segment(text if control else escape_controls(text), style, control)
