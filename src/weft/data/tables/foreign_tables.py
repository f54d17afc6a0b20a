"""Conversion of HTML tables, Excel 2003 XML and backslash-escaped CSV to standard CSV.

Banks and web portals export HTML or XML under a spreadsheet suffix. MySQL, Spark and others escape quotes with a
backslash.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
import zipfile
from collections.abc import Iterator
from html.parser import HTMLParser
from typing import BinaryIO

from weft.errors import DataError

HTML = "html"
BACKSLASHES = "backslashes"
#: The first tag of an HTML or XML page, after any byte-order mark, comments and declarations.
PAGE = re.compile(
    rb"\s*(\xef\xbb\xbf)?(\s|<!--.*?-->|<[?].*?>)*"
    rb"<(!doctype html|html|head|meta|style|body|div|center|table|([a-z]+:)?workbook)\b",
    re.IGNORECASE | re.DOTALL,
)
CHARSET = re.compile(rb"(?:charset|encoding)\s*=\s*[\"']?\s*([\w-]+)", re.IGNORECASE)
#: A quoted value that contains a backslash-escaped quote.
ESCAPED_QUOTE = re.compile(rb'(?:^|[,;\t|\n])"(?:[^"\\]|\\.)*?\\"[^\s,;|"]', re.DOTALL)
VALUE = re.compile(rb'"(?:[^"\\]|\\.|"")*+"', re.DOTALL)
AFTER_VALUE = b" ,;|\t\r\n"
QUOTED = re.compile(rb'"[^"\\]*"|"|\\.', re.DOTALL)
#: A formula cell without a cached value. String formulas are excluded, because their value may be empty.
UNCALCULATED = re.compile(rb'<c(?![^>]*t="str")[^>]*>\s*<f[^>]*>[^<]*</f>\s*(<v\s*/>|<v></v>|</c>)')
SPREADSHEETML = {"row": "tr", "cell": "td"}
MAIN_TABLE_RATIO = 4  # a page's main table must have this many times the cells of any other


def detect_foreign_format(head: bytes) -> str:
    """Detect from the first bytes of a file whether it must be converted to standard CSV.

    Returns ``HTML`` for an HTML or XML page, ``BACKSLASHES`` for CSV with backslash-escaped quotes, and "" otherwise.
    """
    if PAGE.match(head):
        return HTML
    if b'\\"' not in head or not ESCAPED_QUOTE.search(head):
        return ""
    head = head[: head.rfind(b"\n") + 1]
    is_alike = all(head[value.end()] in AFTER_VALUE for value in VALUE.finditer(head))
    return BACKSLASHES if is_alike else ""  # if not, a value may end in a backslash, and the parser reports it


def stated_encoding(head: bytes) -> str:
    """Return the encoding that an HTML or XML page declares, or "" if it declares none that Python knows.

    The result is also "" for valid UTF-8, because an editor keeps the declaration when it converts a page.
    """
    found = CHARSET.search(head[:4096])
    is_utf8 = head.decode(errors="ignore").encode() == head
    try:
        return codecs.lookup(found[1].decode()).name if found and not is_utf8 else ""
    except LookupError:
        return ""


def as_csv(chunks: Iterator[bytes], form: str, path: str) -> Iterator[bytes]:
    return _without_backslashes(chunks) if form == BACKSLASHES else _page_as_csv(chunks, path)


def _without_backslashes(chunks: Iterator[bytes]) -> Iterator[bytes]:
    r"""Convert backslash escapes within quotes to CSV: \" becomes "", and \\ becomes a single backslash."""
    is_quoted = False
    rest = b""

    def plain(token: re.Match[bytes]) -> bytes:
        nonlocal is_quoted
        if token[0] == b'"':
            is_quoted = not is_quoted
        if not is_quoted or token[0][:1] == b'"':
            return token[0]
        return {b'\\"': b'""', b"\\\\": b"\\"}.get(token[0], token[0])

    for chunk in chunks:
        data = rest + chunk
        whole = len(data) - (len(data) - len(data.rstrip(b"\\"))) % 2  # do not split an escape sequence
        data, rest = data[:whole], data[whole:]
        yield QUOTED.sub(plain, data)
    yield rest


class _Page(HTMLParser):
    """A parser that collects the tables of a page. It accepts omitted end tags where HTML allows them."""

    def __init__(self) -> None:
        super().__init__(convert_charrefs=True)
        self.tables: list[list[list[str]]] = []
        self.title = ""
        self._open: list[list[list[str]]] = []  # innermost last
        self._below: dict[int, tuple[int, str]] = {}  # column -> (remaining rows, text) of a cell that spans rows
        self._text: list[str] | None = None  # text of the open cell
        self._in_title = False
        self._width = 1
        self._height = 1

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        tag = SPREADSHEETML.get(tag.rpartition(":")[2], tag.rpartition(":")[2])
        given = {name.rpartition(":")[2]: value or "" for name, value in attrs}
        self._in_title = tag == "title"
        if tag == "table":
            self._end_cell()
            self.tables.append([])
            self._open.append(self.tables[-1])
            self._below = {}
        elif not self._open:
            return
        elif tag == "tr":
            self._end_cell()
            self._open[-1].append([])
        elif tag in ("td", "th"):
            self._end_cell()
            self._open[-1] += [] if self._open[-1] else [[]]
            self._continue_rowspans()
            self._open[-1][-1] += [""] * (_number(given, "index", 1) - 1 - len(self._open[-1][-1]))
            self._width = _number(given, "colspan", 1) + _number(given, "mergeacross", 0)
            self._height = _number(given, "rowspan", 1) + _number(given, "mergedown", 0)
            self._text = []
        elif tag in ("br", "p", "div") and self._text is not None:
            self._text.append(" ")

    def handle_endtag(self, tag: str) -> None:
        tag = SPREADSHEETML.get(tag.rpartition(":")[2], tag.rpartition(":")[2])
        self._in_title = False
        if tag in ("td", "th", "tr", "table"):
            self._end_cell()
        if tag == "table" and self._open:
            self._open.pop()

    def handle_data(self, data: str) -> None:
        if self._text is not None:
            self._text.append(data)
        elif self._in_title:
            self.title += data.strip()

    def _continue_rowspans(self) -> None:
        """Fill in the next cells of the current row that are covered by a ``rowspan`` from an earlier row."""
        row = self._open[-1][-1]
        while len(row) in self._below:
            rows, text = self._below.pop(len(row))
            if rows > 1:
                self._below[len(row)] = rows - 1, text
            row.append(text)

    def _end_cell(self) -> None:
        if self._text is None or not self._open:
            return
        text = " ".join("".join(self._text).split())
        self._text = None
        row = self._open[-1][-1]
        for cell in [text, *[""] * (self._width - 1)]:
            if self._height > 1:
                self._below[len(row)] = self._height - 1, cell
            row.append(cell)
        self._continue_rowspans()


def _number(given: dict[str, str], name: str, default: int) -> int:
    value = given.get(name, "").strip()
    return min(int(value), 1000) if value.isdecimal() else default


def _page_as_csv(chunks: Iterator[bytes], path: str) -> Iterator[bytes]:
    page = _Page()
    page.feed(b"".join(chunks).decode("utf-8", "surrogateescape"))
    page.close()
    tables = [[row for row in table if any(row)] for table in page.tables]
    tables = [table for table in tables if len(table) > 1 and max(map(len, table)) > 1]
    tables.sort(key=lambda table: -sum(map(len, table)))
    title = f" ({page.title[:60]!r})" if page.title else ""
    if not tables:
        raise DataError(
            f"{path} is a web page{title} without a table. It may be a login or error page that was downloaded "
            "instead of the data. Open it in a browser to check."
        )
    if len(tables) > 1 and sum(map(len, tables[0])) < MAIN_TABLE_RATIO * sum(map(len, tables[1])):
        raise DataError(
            f"{path} is a web page{title} with {len(tables)} tables. Open it in a spreadsheet program, and save the "
            "table that you need as CSV."
        )
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(tables[0])
    yield text.getvalue().encode("utf-8", "surrogateescape")


def uncalculated(file: BinaryIO) -> str:
    """Return an error hint if the spreadsheet has formulas that were never calculated, and "" otherwise."""
    if not zipfile.is_zipfile(file):
        return ""
    with zipfile.ZipFile(file) as archive:
        sheets = [name for name in archive.namelist() if name.startswith("xl/worksheets/") and name.endswith(".xml")]
        if not any(UNCALCULATED.search(archive.read(name)) for name in sheets):
            return ""
    return "The file has formulas that were never calculated. Open it in a spreadsheet program, and save it again"
