"""HTML tables and notes, with their text escaped."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from markupsafe import Markup

LONG_TEXT = 28  # a cell with more characters than this may wrap


def note(text: str) -> Markup:
    return Markup('<p class="note">{}</p>').format(text)


def html_table(columns: Sequence[str], rows: Iterable[Sequence[object]], caption: str = "") -> Markup:
    """Render a table that scrolls horizontally if it is too wide."""
    head = Markup("").join(Markup('<th scope="col">{}</th>').format(c) for c in columns)
    body = Markup("").join(Markup("<tr>{}</tr>").format(Markup("").join(_cell(v) for v in row)) for row in rows)
    title = Markup("<caption>{}</caption>").format(caption) if caption else ""
    return Markup(
        '<div class="scroll" tabindex="0" role="region" aria-label="{}"><table>{}<thead><tr>{}</tr></thead>'
        "<tbody>{}</tbody></table></div>"
    ).format(caption or "table", title, head, body)


def _cell(value: object) -> Markup:
    if isinstance(value, int | float) and not isinstance(value, bool):
        return Markup('<td class="n">{}</td>').format(f"{value:,}" if isinstance(value, int) else f"{value:,.6g}")
    numeric = isinstance(value, str) and value[:1].isdigit() and len(value) < 14
    length = len(value.striptags() if isinstance(value, Markup) else str(value))
    kind = "n" if numeric else "long" if length > LONG_TEXT else "short"
    return Markup('<td class="{}">{}</td>').format(kind, value)
