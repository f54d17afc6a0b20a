"""The sections that a pattern adds to the report of its runs."""

from __future__ import annotations

import base64
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from markupsafe import Markup

from weft.config import Config
from weft.engine.report_sections import Section
from weft.errors import WeftError
from weft.events import Event
from weft.patterns import registry
from weft.report.charts import line_chart
from weft.report.formatting import format_metric
from weft.report.html_elements import html_table, markup


def pattern_sections(config: Config, stand_in: Mapping[str, Any], events: Iterable[Event]) -> Sequence[Section]:
    """Return the pattern's sections, or a notice if this version of Weft does not know the pattern or its options."""
    try:
        pattern = registry.build_without_import(config.pattern, config.pattern_options, stand_in)
    except WeftError as error:
        return [Section(config.pattern, f"This pattern's section is unavailable: {error}")]
    if pattern is None:
        text = f"This pattern's section is unavailable, because {config.pattern} is not built in."
        return [Section(config.pattern_name, text)]
    return pattern.report_sections(events)


def render_section(section: Section, key: str) -> Markup:
    """Render a pattern's section. ``key`` is the prefix for the ids of its charts."""
    body = markup("<p>{}</p>", section.text) if section.text else Markup("")
    for drawing in section.drawings:
        data = base64.b64encode(drawing.svg.encode()).decode()
        body += markup('<img src="data:image/svg+xml;base64,{}" alt="{}">', data, drawing.alt)
    for number, chart in enumerate(section.charts):
        body += line_chart(f"{key}-{number}", chart, format_metric)
    for table in section.tables:
        body += html_table(table.columns, table.rows)
    for pictures in section.pictures:
        rows = [
            (name, *(image(png, f"{column}, {name}") for column, png in zip(pictures.columns, row, strict=True)))
            for name, row in pictures.rows
        ]
        body += html_table(("", *pictures.columns), rows, pictures.title)
    return body


def image(png: str, alt: str) -> Markup:
    return markup('<img src="data:image/png;base64,{}" alt="{}">', png, alt) if png else Markup("")
