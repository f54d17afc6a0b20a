"""HTML tables and notes, with their text escaped."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from markupsafe import Markup

LONG_TEXT = 28  # a cell with more characters than this may wrap


concat = Markup().join


class PageSection(NamedTuple):
    key: str
    title: str
    body: Markup


def markup(template: str, *values: object) -> Markup:
    """Fill the placeholders of a trusted HTML ``template`` with the escaped ``values``."""
    return Markup(template).format(*values)


def note(text: str) -> Markup:
    return markup('<p class="note">{}</p>', text)


def html_table(columns: Sequence[str], rows: Iterable[Sequence[object]], caption: str = "") -> Markup:
    """Render a table that scrolls horizontally if it is too wide."""
    head = concat(markup('<th scope="col">{}</th>', c) for c in columns)
    body = concat(markup("<tr>{}</tr>", concat(_cell(v) for v in row)) for row in rows)
    title = markup("<caption>{}</caption>", caption) if caption else ""
    return markup(
        '<div class="scroll" tabindex="0" role="region" aria-label="{}"><table>{}<thead><tr>{}</tr></thead>'
        "<tbody>{}</tbody></table></div>",
        caption or "table",
        title,
        head,
        body,
    )


def _cell(value: object) -> Markup:
    if isinstance(value, int | float) and not isinstance(value, bool):
        return markup('<td class="n">{}</td>', f"{value:,}" if isinstance(value, int) else f"{value:,.6g}")
    numeric = isinstance(value, str) and value[:1].isdigit() and len(value) < 14
    length = len(value.striptags() if isinstance(value, Markup) else str(value))
    if numeric:
        kind = "n"
    elif length > LONG_TEXT:
        kind = "long"
    else:
        kind = "short"
    return markup('<td class="{}">{}</td>', kind, value)
