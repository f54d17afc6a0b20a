"""Layout detection and parsing for text tables.

``detect_format`` infers the separator, header, footer and number format from the first and last lines. If they are
ambiguous, it raises a DataError that names the option to set. ``parse`` reads any range of records in that format.
"""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any, BinaryIO, NamedTuple
from unicodedata import normalize

import msgspec
import numpy as np

from weft.data.remote import file_size
from weft.data.scanned_file import read_at
from weft.data.tables.cells import (
    MISSING,
    MOSTLY,
    fit,
    has_digit,
    is_number,
    is_word,
    kind_of_cells,
    rough_int,
    trimmed,
)
from weft.data.tables.files import AUTO, CHUNK, Content, check_encoding, decode, identify, plain, shortened, text_start
from weft.data.tables.foreign_tables import HTML, detect_foreign_format, stated_encoding
from weft.data.tables.number_format import find_decimal
from weft.data.tables.records import MAX_LINE_BYTES, line_too_long, record_ends
from weft.data.tables.table_header import find_header
from weft.errors import ConfigError, DataError

SEPARATORS = ",;\t|"
NAMED = {"tab": "\t", "\\t": "\t", "comma": ",", "semicolon": ";", "space": " "}
SAMPLE = 200  # leading rows used to detect the layout
TAIL = 1 << 16  # trailing bytes searched for rows of totals

COMMENT = re.compile(r"\s*(#+|%+|//+|!+)(\s+(?=\S)|\s*$)")  # a comment marker at the start of a line
TOTAL = re.compile(
    r"(grand |sub)?-?total(e|s|es|en|i)?|sums?|summe|gesamt(summe)?|insgesamt|somme|suma|soma"
    r"|average|mean|mittelwert|durchschnitt|moyenne|media|итого|всего|合计|总计|合計|総計|합계",
    re.IGNORECASE,
)


@dataclass(frozen=True)
class TableOptions:
    """User-specified options that override layout detection."""

    encoding: str = AUTO
    separator: str = AUTO
    decimal: str = AUTO
    header: str = AUTO
    footer: str = AUTO
    sheet: str = ""

    def __post_init__(self) -> None:
        object.__setattr__(self, "encoding", check_encoding(self.encoding))
        separator = NAMED.get(self.separator, self.separator)
        if separator != AUTO and (len(separator) != 1 or separator.isalnum() or separator in '"\n\r.'):
            raise ConfigError(
                f"separator={self.separator!r} is invalid. Use 'tab' or a single character such as ';' or ','. "
                "Letters, digits, periods, double quotes and line breaks are not allowed."
            )
        object.__setattr__(self, "separator", separator)
        if self.decimal not in (AUTO, ".", ","):
            raise ConfigError(f"decimal={self.decimal!r} is invalid. Use '.' or ','.")
        if self.decimal == separator != AUTO:
            raise ConfigError(f"separator and decimal cannot both be {separator!r}. Change one of them.")
        if self.header not in (AUTO, "no") and not (self.header.isdecimal() and int(self.header)):
            raise ConfigError(
                f"header={self.header!r} is invalid. Use the line number of the header (the first line is 1), or "
                "header=no if the file has no header."
            )
        if self.footer != AUTO and not self.footer.isdecimal():
            raise ConfigError(
                f"footer={self.footer!r} is invalid. Use the number of lines to skip at the end of the file, or 0."
            )


@dataclass(frozen=True)
class TableFormat:
    """The detected layout of a table.

    ``columns`` holds the name of every column, in order. Empty columns at the end, which come from trailing separators,
    have the name "" and are not read.
    """

    path: str
    columns: list[str]
    separator: str = ","
    decimal: str = "."
    begin: int = 0  # byte offset of the first record
    end: int = 0  # byte offset after the last record
    doubts: dict[str, str] = field(default_factory=dict)  # error message for each column with ambiguous numbers
    has_header: bool = True
    num_sampled: int = SAMPLE  # number of records used for detection
    spaced: bool = False  # whether a space follows each separator, even before a quote

    @property
    def names(self) -> list[str]:
        return [name for name in self.columns if name]

    @property
    def is_usual(self) -> bool:
        """Whether the table uses the RFC 4180 defaults and all its columns have names."""
        return (self.separator, self.decimal, self.spaced) == (",", ".", False) and all(self.columns)

    def by_position(self) -> TableFormat:
        """Return a copy with columns named "0", "1" and so on, because the real names may contain duplicates."""
        return replace(self, columns=[str(k) for k in range(len(self.columns))])


class SampledRow(NamedTuple):
    begin: int
    end: int
    line: int
    text: str


def open_table(
    file: BinaryIO, path: str, options: TableOptions, max_line_bytes: int = MAX_LINE_BYTES
) -> tuple[Content, BinaryIO, TableFormat]:
    """Convert a file to UTF-8 text if necessary, and detect the layout of its table.

    Returns:
        The file's compression and encoding, an open file with the text, and the layout.
    """
    content = identify(file, path, encoding=options.encoding, sheet=options.sheet)
    text = plain(file, path, content)
    from_sheet = content.packed == "spreadsheet"
    head = read_at(text, 0, CHUNK)
    if not from_sheet and (form := detect_foreign_format(head)):
        encoding = content.encoding or (stated_encoding(head) if form == HTML else "")
        content = msgspec.structs.replace(content, form=form, encoding=encoding)
        text = plain(file, path, content)
        options = replace(options, separator=",") if form == HTML else options
    return content, text, detect_format(text, path, options, from_sheet=from_sheet, max_line_bytes=max_line_bytes)


def detect_format(
    file: BinaryIO, path: str, options: TableOptions, *, from_sheet: bool = False, max_line_bytes: int = MAX_LINE_BYTES
) -> TableFormat:
    """Detect the layout of a table. Set ``from_sheet`` if the text is CSV that was converted from a spreadsheet."""
    rows = _first_rows(file, path, max_line_bytes)
    rows, separator = _stated_separator(rows, options)
    if from_sheet:
        separator = ","
    separator, decimal = _split_or_decimal(
        rows, separator, "." if from_sheet and options.decimal == AUTO else options.decimal, path
    )
    _check_quotes(rows, separator, path)
    cells = _without_comment_signs(rows, separator)
    filled = [k for k, row in enumerate(cells) if any(row)] or [0]
    rows = [rows[k] for k in filled]
    cells = [cells[k] for k in filled]
    width = _width(cells)
    first, names = _checked_header(rows, cells, separator, options.header, path)
    body = [fit(c, width) for c in cells[first:] if len(trimmed(c)) <= width]
    kinds = _kinds(body, width)
    columns = _column_names(names, body, width)
    doubts: dict[str, str] = {}
    if decimal == AUTO:
        lines = [row.line for row in rows[first:]]
        decimal, unclear = find_decimal(cells[first:], lines, kinds, separator, path)
        doubts = {columns[k]: why for k, why in unclear.items()}
    begin = _after_blank(file, rows[first - 1].end if first else rows[0].begin, separator)
    upper = body[: max(2, len(body) * 2 // 3)]  # in a short table, the sample includes totals and notes
    end = _end(file, path, begin, separator, _kinds(upper, width), options.footer)
    return TableFormat(
        path, columns, separator, decimal, begin, end, doubts, bool(names), len(body), _is_spaced(rows, separator)
    )


def _checked_header(
    rows: list[SampledRow], cells: list[list[str]], separator: str, header: str, path: str
) -> tuple[int, list[str]]:
    """Find and validate the header. Return the index of the first record in ``rows``, and the header's names."""
    width = _width(cells)
    lines = [row.line for row in rows]
    first, names = find_header(cells, lines, width, header, path)
    if separator == " " and (row := next((k for k in range(first) if names and cells[k][:width] == names), -1)) >= 0:
        names = _one_word_each(cells[row], rows[row], names, header, path)
    if first and names and names[0] == "" and len(cells[first - 1]) == width - 1:
        _check_row_names(cells[first:], rows[first], width, path)
    return first, names


def _column_names(names: list[str], body: list[list[str]], width: int) -> list[str]:
    """Complete the header's ``names`` by numbering the unnamed columns, up to the last one that has a value."""
    last = max((k for k in range(width) if any(c[k] for c in body)), default=-1)  # later ones are trailing separators
    taken = set(names)
    numbered = [f"unnamed {k}" if str(k) in taken else str(k) for k in range(last + 1)] + [""] * (width - last - 1)
    return [name or number for name, number in zip(names or numbered, numbered)]


def declared_format(file: BinaryIO, path: str, options: TableOptions, names: list[str], most: int) -> TableFormat:
    """Return the layout of a table that has the columns ``names``, from its header and ``options`` alone.

    The header is the first row that has all the names, or else the first that has them in another letter case. The
    decimal mark stays ``AUTO`` if it could be a comma. ``most`` is the size limit of a record, in bytes.
    """
    separators = [options.separator]
    if options.separator == AUTO:
        separators = sorted(SEPARATORS, key=lambda separator: separator == options.decimal)
    if options.header == "no":
        columns = names
        separator = separators[0]
        begin = text_start(file)
    else:
        candidates = (
            (split(normalize("NFC", row.text), separator), separator, row.end)
            for row in _first_rows(file, path, max(most, MAX_LINE_BYTES))
            if options.header in (AUTO, str(row.line))
            for separator in separators
        )
        columns, separator, begin = max(candidates, key=lambda one: _header_fit(one[0], names), default=([], "", 0))
        columns = as_declared(columns, names, path)
    for name in names:
        if columns.count(name) != 1:
            raise DataError(
                f"{path} has {columns.count(name) or 'no'} columns named {name!r}, but the schema declares one. Its "
                f"header is {shortened(str(columns), 200)}. Fix the header, or set header=, separator= or encoding=."
            )
    decimal = "." if options.decimal == AUTO and separator == "," else options.decimal
    end = _end(file, path, begin, separator, [], options.footer)
    return TableFormat(path, columns, separator, decimal, begin, end)


def _header_fit(cells: list[str], names: list[str]) -> tuple[bool, int]:
    lowered = {cell.lower() for cell in cells}
    return {*names} <= {*cells}, sum(name.lower() in lowered for name in names)


def as_declared(columns: Collection[str], names: Collection[str], where: str) -> list[str]:
    """Return ``columns`` in the letter case of the declared ``names``. An exact match takes precedence.

    Raises:
        DataError: If several columns fit one name, or one column fits several names.
    """
    absent = [name for name in names if name not in columns]
    renamed: dict[str, str] = {}
    for name in absent:
        fitting = [column for column in columns if column.lower() == name.lower() and column not in names]
        rivals = [other for other in absent if other.lower() == name.lower()]
        if fitting and max(len(fitting), len(rivals)) > 1:
            raise DataError(
                f"{where} has the columns {fitting}, and the schema declares {rivals}. They differ only in letter "
                "case, so the match is ambiguous. Spell the names in the file as the schema does."
            )
        renamed |= dict.fromkeys(fitting, name)
    return [renamed.get(column, column) for column in columns]


def _kinds(rows: list[list[str]], width: int) -> list[str]:
    return [kind_of_cells(row[column] for row in rows) for column in range(width)]


def allow_long_cells(text: str) -> str:
    """Raise the csv module's field size limit (128 KiB by default) if ``text`` exceeds it, and return ``text``."""
    if len(text) > csv.field_size_limit():
        csv.field_size_limit(max(len(text), 2**31 - 1))  # in one step, because the limit is shared by all threads
    return text


def split(text: str, separator: str) -> list[str]:
    try:
        cells = next(csv.reader([allow_long_cells(text)], delimiter=separator, skipinitialspace=True), [])
    except csv.Error:  # a line break outside quotes
        cells = text.split(separator)
    return [cell.strip() for cell in cells]


def _without_comment_signs(rows: list[SampledRow], separator: str) -> list[list[str]]:
    """Split the rows into cells, after removing comment markers such as ``#`` from the leading rows.

    NumPy and other programs write the header as a comment, sometimes with spaces instead of ``separator`` between the
    names. A ``#`` that is itself the name of the first column is kept.
    """
    cells = [split(row.text, separator) for row in rows]
    width = _width([row for row in cells if any(row)] or cells)
    signs = [COMMENT.match(row.text) for row in rows]
    num = next((k for k, sign in enumerate(signs) if not sign), 0)
    if not num or (num == 1 and len(cells[0]) == width and re.fullmatch(r"\W+", cells[0][0])):
        return cells
    texts = [row.text[sign.end() :] for row, sign in zip(rows, signs) if sign][:num]
    plain = [split(text, separator) for text in texts]
    if all(len(row) != width for row in plain):
        plain = [text.split() if len(text.split()) == width else row for text, row in zip(texts, plain)]
    return plain + cells[num:]


def _one_word_each(cells: list[str], row: SampledRow, names: list[str], header: str, path: str) -> list[str]:
    """Check that the header of a space-separated table has at most one word per column, and return ``names``.

    Extra words mean that a name contains a space, so names cannot be matched to columns. This raises DataError, unless
    the user set ``header`` explicitly. In that case, an empty list is returned and the columns are numbered.
    """
    if len(cells) <= len(names):
        return names
    if header != AUTO:
        return []
    raise DataError(
        f"{path}, line {row.line} ({shortened(row.text.strip())}) looks like a header, but has {len(cells)} words for "
        f"{len(names)} column{'s' * (len(names) != 1)}. Put quotes around column names that contain spaces, or set "
        f"header={row.line} and refer to the columns by index, starting at 0."
    )


def _check_quotes(rows: list[SampledRow], separator: str, path: str) -> None:
    """Raise DataError if a stray quote has merged several lines into one row."""
    for row in rows:
        if (
            "\n" in row.text.rstrip("\r\n")
            and len([*csv.reader(io.StringIO(allow_long_cells(row.text), newline=""), delimiter=separator)]) > 1
        ):
            raise quoting_error(path, row.line, row.line + row.text.rstrip("\r\n").count("\n"))


def quoting_error(path: str, first: int, last: int) -> DataError:
    return DataError(
        f"{path}: the quotation marks {f'somewhere in lines {first} to {last}' if last > first else f'on line {first}'}"
        " do not follow the CSV standard (RFC 4180). If a value contains a quotation mark, enclose the value in "
        'quotation marks and write the inner one as "".'
    )


def _first_rows(file: BinaryIO, path: str, max_line_bytes: int) -> list[SampledRow]:
    """Return up to ``SAMPLE`` non-blank rows from the start of the file."""
    begin = text_start(file)
    file.seek(begin)
    data = b""
    size = CHUNK
    while more := file.read(size):
        data += more
        if data.count(b"\n") > 1 or len(data) > 2 * max_line_bytes:
            break
        size = len(data)  # the row is incomplete, so double the amount read
    whole = begin + len(data) == file_size(file)
    rows: list[SampledRow] = []
    start = 0
    line = 1
    first_line = 1
    while start < len(data) and len(rows) < SAMPLE:
        stop = start
        quotes = 0
        while True:
            at = data.find(b"\n", stop)
            quotes += data.count(b'"', stop, len(data) if at < 0 else at)
            stop = len(data) if at < 0 else at + 1
            line += 1
            if at < 0 or quotes % 2 == 0:
                break
        if stop - start > max_line_bytes:
            raise line_too_long(f"{path}, line {first_line}", max_line_bytes)
        if at < 0 and rows and not whole:  # the row continues past the data that was read
            break
        text = decode(data[start:stop], begin + start, file, path)
        if text.strip():
            rows.append(SampledRow(begin + start, begin + stop, first_line, text))
        start = stop
        first_line = line
    if not rows:
        raise DataError(f"{path} is empty: it contains only blank lines.")
    return rows


def _stated_separator(rows: list[SampledRow], options: TableOptions) -> tuple[list[SampledRow], str]:
    """Determine the separator from the user's options, or else from an Excel-style ``sep=;`` first line.

    Returns the rows without that line, and the separator, which is ``AUTO`` if neither source specifies it.
    """
    stated = re.fullmatch(r'"?sep=(.)"?', rows[0].text.strip("\r\n"))
    if stated and len(rows) > 1:
        return rows[1:], stated[1] if options.separator == AUTO else options.separator
    return rows, options.separator


# -- separator


def _split_or_decimal(rows: list[SampledRow], separator: str, decimal: str, path: str) -> tuple[str, str]:
    """Return the column separator and the decimal separator, detecting the former if it is ``AUTO``.

    ``decimal`` is returned unchanged, unless the table turns out to be a single column of numbers with decimal commas.
    """
    if separator != AUTO:
        return separator, decimal
    candidates = [s for s in SEPARATORS if s != decimal]
    scores = {s: _score(rows, s) for s in candidates}
    best = _separator_from_header(rows, max(candidates, key=lambda s: scores[s]), candidates)
    if scores[best] == 0:
        unused = next((s for s in candidates if not any(s in row.text for row in rows)), "\x1f")
        return unused, decimal
    if best == "," and decimal == AUTO and _one_column_of_decimals(rows, path):
        return ";", ","
    return best, decimal


def _score(rows: list[SampledRow], separator: str) -> float:
    """Score a candidate separator from 0 to 1.

    The score is high if most rows split into the same number of cells, and few cells contain another separator.
    """
    cells = [split(row.text, separator) for row in rows]
    wide = Counter(len(c) for c in cells if len(c) > 1)
    if not wide:
        return 0
    width, num = max(wide.items(), key=lambda item: (item[1], item[0]))
    some = [cell for c in cells if len(c) == width for cell in c]
    others = set(SEPARATORS) - {separator}
    unclean = sum(1 for cell in some if others & set(cell) and not is_number(cell))
    return num / len(rows) * (1 - unclean / len(some))


def _separator_from_header(rows: list[SampledRow], best: str, candidates: list[str]) -> str:
    """Use the header to double-check the highest-scoring separator, ``best``, and return the separator to use.

    Another candidate is preferred only if it splits the header and the records into the same number of cells, and there
    is evidence against ``best``. Either ``best`` does not split the header (the header is ``id,rgb`` and a record is
    ``5,5;0;250``), or it is always followed by a space, as in prose (``7;Miller, Ann``).
    """
    cells = {s: [split(row.text, s) for row in rows] for s in candidates}
    start = next((k for k in range(len(rows)) if any(len(cells[s][k]) > 1 for s in candidates)), 0)  # skip titles
    width = _width(cells[best])
    full = next((k for k, row in enumerate(cells[best]) if len(row) == width), 0)
    alike = [s for s in candidates if _splits_evenly(cells[s][start:])]
    if full <= start:
        alike = [s for s in alike if not _is_followed_by_space(rows[start:], s)]
        return alike[0] if len(alike) == 1 and _is_followed_by_space(rows[start:], best) else best
    columns = zip(cells[best][full], *(row for row in cells[best][full + 1 :] if len(row) == width))
    has_names = any(is_word(name) and kind_of_cells(below) == "number" for name, *below in columns)
    return alike[0] if len(alike) == 1 and not has_names else best


def _splits_evenly(cells: list[list[str]]) -> bool:
    """Return True if the first row has several cells and most rows have the same number."""
    width = len(cells[0])
    return width > 1 and sum(len(row) == width for row in cells) >= MOSTLY * len(cells)


def _is_followed_by_space(rows: list[SampledRow], separator: str) -> bool:
    return all(row.text.count(separator) == row.text.count(separator + " ") for row in rows)


def _one_column_of_decimals(rows: list[SampledRow], path: str) -> bool:
    """Return True if rows such as ``97,00`` are one number with a decimal comma rather than two columns.

    The evidence is a header without a comma, rows without one, or leading zeros as in ``97,05``. Raises DataError if
    the rows are ambiguous.
    """
    texts = [row.text.strip() for row in rows]
    pairs = [text for text in texts if re.fullmatch(r"[+-]?\d+,\d+", text)]
    single = [text for text in texts if re.fullmatch(r"[+-]?\d+", text)]
    if len(pairs) + len(single) < len(texts) - 1 or not pairs:
        return False
    headed = len(pairs) + len(single) == len(texts) - 1
    if headed and (texts[0] in pairs or texts[0] in single):
        return False
    if headed:
        return "," not in texts[0]
    if single:
        return True
    whole, part = zip(*(pair.split(",") for pair in pairs))
    if any(len(p) > 1 and p.startswith("0") for p in part) or len(pairs) < 3:
        return len(pairs) >= 3
    steps = {rough_int(b) - rough_int(a) for a, b in pairwise(whole)}
    if len(steps) == 1 and steps != {0}:  # evenly spaced, so this is an index column followed by a value
        return False
    raise DataError(
        f"{path}, line {rows[0].line}: {pairs[0]!r} could be one number or two columns. Set decimal=',' for one "
        "number, or separator=',' for two columns."
    )


def _check_row_names(cells: list[list[str]], row: SampledRow, width: int, path: str) -> None:
    """Raise DataError unless the first column holds row names, for a table with one more column than header names.

    R exports tables in this form. Without row names, the extra column is ambiguous: the last column may be unnamed, or
    a decimal comma may have split a number in two.
    """
    columns = list(zip(*(fit(each, width) for each in cells)))
    is_text = kind_of_cells(columns[0]) == "text" and len({*columns[0]}) == len(columns[0])
    counts = all(map(str.isdecimal, columns[0])) and {rough_int(b) - rough_int(a) for a, b in pairwise(columns[0])} <= {
        1
    }
    has_points = any("." in cell and is_number(cell) for each in cells for cell in each)
    may_be_cut = not has_points and any(
        all(re.fullmatch(r"\d{1,3}", cell) for cell in column) for column in columns[1:]
    )
    if is_text or (counts and not may_be_cut):
        return
    raise DataError(
        f"{path}, line {row.line} ({shortened(row.text.strip())}) has {width} values, but the header has {width - 1} "
        f"name{'s' * (width != 2)}. If a number has a decimal comma, quote it or separate the columns with ';'. "
        "Otherwise, name all columns in the header."
    )


def _is_spaced(rows: list[SampledRow], separator: str) -> bool:
    some = [row.text for row in rows if f'{separator} "' in row.text]
    return bool(some) and all(text.count(separator + " ") == text.count(separator) for text in some)


def _width(cells: list[list[str]]) -> int:
    """Estimate the number of columns, as the most common number of cells in a row.

    The first third of the rows is ignored, because it may contain titles.
    """
    counts = Counter(len(c) for c in cells[-max(1, len(cells) * 2 // 3) :])
    return max(counts.items(), key=lambda item: (item[1], item[0]))[0]


# -- start and end of the records


def _after_blank(file: BinaryIO, begin: int, separator: str) -> int:
    """Return the byte offset of the first non-blank line from ``begin`` on. Lines of only separators are blank."""
    blank = re.match(rb"([ \t%b]*\r?\n)*" % re.escape(separator.encode()), read_at(file, begin, TAIL))
    return begin + (blank.end() if blank else 0)


def _end(file: BinaryIO, path: str, begin: int, separator: str, kinds: list[str], footer: str) -> int:
    """Return the byte offset after the last record, excluding trailing blank rows and totals.

    Raises DataError if ``footer`` is "auto" and a trailing line could be either a record or a footer.
    """
    blank = b"\r\n \t" + separator.encode()
    size = file.seek(0, io.SEEK_END)
    start = max(begin, size - TAIL)
    file.seek(start)
    data = file.read()
    end = len(data.rstrip(blank))
    num_left_out = 0
    doubtful = ""
    while end > 0:
        at = data.rfind(b"\n", 0, end) + 1
        if at == 0 and start > begin:
            break
        text = decode(data[at:end], start + at, file, path, final=False)
        verdict = num_left_out < int(footer) if footer != AUTO else _is_total(text, separator, kinds)
        if verdict is False:
            break
        doubtful = text if verdict is None else doubtful
        num_left_out += 1
        end = len(data[:at].rstrip(blank))
    if doubtful and num_left_out > 1:
        raise DataError(
            f"{path}: the last {num_left_out} lines (including {shortened(doubtful)!r}) may be totals or notes. Set "
            f"footer={num_left_out} to skip them, or footer=0 to keep them."
        )
    if doubtful:
        raise DataError(
            f"{path}: the last line ({shortened(doubtful)}) may be a row of totals or a note. Set footer=1 to skip it, "
            "or footer=0 to keep it."
        )
    if end == 0 and num_left_out:
        return begin
    return start + data.find(b"\n", end) + 1 if b"\n" in data[end:] else size


def _is_total(text: str, separator: str, kinds: list[str]) -> bool | None:
    """Decide whether a line at the end of a table is a row of totals.

    Returns:
        True if it has a word such as "Total" in a number or date column, False if it is an ordinary record, and None if
        it is ambiguous. Without ``kinds``, a line is ambiguous if it starts with such a word, and a record otherwise.
    """
    if not kinds:
        return None if _is_total_label(next(filter(None, split(text, separator)), "")) else False
    if text.count('"') % 2:
        return False
    cells = split(text, separator)[: len(kinds)]
    first = next((k for k, cell in enumerate(cells) if cell), 0)
    at_column = next((k for k, cell in enumerate(cells) if _is_total_label(cell)), None)
    if at_column is not None:
        if kinds[at_column] in ("number", "date"):
            return True
        return None if "number" in kinds and at_column == first else False
    if len(kinds) == 1 or kinds[first] not in ("number", "date") or not is_word(cells[first]):
        return False
    return None if kinds[first] == "date" or not has_digit(cells[first]) else False  # A17 is an ID


def _is_total_label(cell: str) -> bool:
    return bool(TOTAL.fullmatch(cell.rstrip(":")))


# -- records


class Parsed(NamedTuple):
    table: Any  # a pyarrow.Table
    blank: int  # number of skipped rows that had only spaces and separators
    wrong: list[str]  # skipped lines that had the wrong number of cells


def parse(
    data: bytes, table: TableFormat, kinds: Mapping[str, str] | None = None, only: Iterable[str] | None = None
) -> Parsed:
    """Parse the records in ``data`` into columns, which are strings unless ``kinds`` specifies a type.

    Raises ArrowInvalid if a conversion fails.
    """
    import pyarrow as pa
    from pyarrow import csv as pacsv

    wrong = list[str]()

    def skip(row: Any) -> str:
        wrong.append(row.text)
        return "skip"

    if table.separator == " ":  # collapse the spaces that align columns
        data = re.sub(rb'("[^"]*")|(^|(?<=\n)) +| +', lambda m: m[1] or (b"" if m[2] is not None else b" "), data)
    data, blank = _without_blank(data, table.separator)
    if table.spaced:
        data = re.sub(rb'(^|\n|%b) +"' % re.escape(table.separator.encode()), rb'\1"', data)
    names = table.columns if only is None else [name if name in only else "" for name in table.columns]
    kept = [k for k, name in enumerate(names) if name]
    types = {str(k): pa.type_for_alias((kinds or {}).get(names[k], "string")) for k in kept}
    parsed = pacsv.read_csv(
        pa.BufferReader(data),
        pacsv.ReadOptions(
            use_threads=False, block_size=len(data) + 1, column_names=[str(k) for k in range(len(names))]
        ),
        pacsv.ParseOptions(
            delimiter=table.separator,
            newlines_in_values=True,
            invalid_row_handler=skip,
        ),
        pacsv.ConvertOptions(
            column_types=types,
            include_columns=list(types),
            null_values=MISSING,
            decimal_point=table.decimal,
            check_utf8=False,  # a stored index may cover invalid bytes in columns that its run does not use
        ),
    )
    return Parsed(parsed.rename_columns([names[k] for k in kept]), blank, wrong)


def _without_blank(data: bytes, separator: str) -> tuple[bytes, int]:
    """Remove the separator-only rows that spreadsheets export, and return the data and the number of rows removed."""
    blank = b" \t\r\n" + separator.encode()
    if not matches(data, rf"(^|\n)[ \t{re.escape(separator)}]+\r?(\n|$)"):
        return data, 0
    ends = np.concatenate([np.zeros(1, np.int64), *record_ends(io.BytesIO(data), quoted=True)])
    rows = [data[a:b] for a, b in pairwise(ends.tolist())]
    filled = [row for row in rows if row.strip(blank)]
    return b"".join(filled), len(rows) - len(filled)


def matches(data: bytes, expression: str) -> bool:
    """Return True if the regular expression matches anywhere in ``data``. Uses Arrow, which is faster than ``re``."""
    import pyarrow as pa
    from pyarrow import compute as pc

    whole = pa.Array.from_buffers(
        pa.large_binary(), 1, [None, pa.py_buffer(np.array([0, len(data)])), pa.py_buffer(data)]
    )
    return bool(pc.match_substring_regex(whole, expression)[0].as_py())
