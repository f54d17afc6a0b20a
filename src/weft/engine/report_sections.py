"""Plain data for the sections that a pattern adds to a run's report (``Pattern.report_sections``)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True)
class ReportTable:
    columns: Sequence[str]
    rows: Sequence[Sequence[str | float]]


@dataclass(frozen=True)
class Line:
    """A curve, with gaps at non-finite values. ``dots`` marks the individual points, which suits sparse data."""

    label: str
    xs: Sequence[float]
    ys: Sequence[float]
    dots: bool = False


@dataclass(frozen=True)
class Chart:
    """Lines over a common x axis. The report also lists their values in a table."""

    title: str
    x_label: str
    lines: Sequence[Line]
    y_label: str = ""
    from_zero: bool = False


@dataclass(frozen=True)
class Drawing:
    """An SVG image with a fixed size. ``alt`` is its text alternative."""

    alt: str
    svg: str


@dataclass(frozen=True)
class Pictures:
    """A grid of base64-encoded PNG images with named rows. An empty string leaves a gap."""

    title: str
    columns: Sequence[str]
    rows: Sequence[tuple[str, Sequence[str]]]


@dataclass(frozen=True)
class Section:
    title: str
    text: str = ""
    charts: Sequence[Chart] = field(default_factory=tuple)
    tables: Sequence[ReportTable] = field(default_factory=tuple)
    drawings: Sequence[Drawing] = field(default_factory=tuple)
    pictures: Sequence[Pictures] = field(default_factory=tuple)
