"""Column type inference for text tables, based on every row of the file.

Integer columns are int64, or double if any value is fractional or missing. Values that only look numeric are strings:
02139, IDs such as 12E3, and integers that are too long to represent exactly. Stray text in a numeric column is reported
only when the column is used.
"""

from __future__ import annotations

import csv
import io
import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, BinaryIO, NamedTuple
from unicodedata import normalize

import numpy as np
import numpy.typing as npt

from weft.data.partition import Indices
from weft.data.tables.cells import MISSING, MOSTLY
from weft.data.tables.columns import Columns, Lazy
from weft.data.tables.files import decode, lines_before, shortened
from weft.data.tables.layout import (
    TableFormat,
    allow_long_cells,
    matches,
    parse,
    quoting_error,
    split,
)
from weft.data.tables.number_format import NotNumber, numbers
from weft.data.tables.records import RecordSpan
from weft.errors import DataError
from weft.machine.linux import allowed_cpus

#: Prefix of a schema entry that holds an error message instead of a type. It is raised only if the column is used.
ERROR_PREFIX = "!"
MAX_SCAN_THREADS = 8
FIRST = 4  # parts that are scanned sequentially before using threads
EXACT = 2**53  # float64 cannot distinguish consecutive integers from here on
TRUE = ["true", "True", "TRUE"]
FALSE = ["false", "False", "FALSE"]
NUMERIC = ("int64", "double")
#: Provisional type of a column of integers and values such as 12E3. Programs write floats as 1.2e+04, so these count as
#: IDs unless a cell has a fraction or a sign.
MAY_BE_IDS = "ids"
ESCAPED = rb'\\"[^"%b\r\n]'  # a quote escaped with a backslash, which is not valid CSV


class PartType(NamedTuple):
    """The type that was inferred for a column from one part of the file.

    ``kind`` is "null", "bool", "int64", "double", "string" or ``MAY_BE_IDS``.
    """

    kind: str
    missing: bool
    filled: int = 0
    strange: int = 0  # number of non-numeric values
    example: str = ""


def classify(texts: Any, decimal: str) -> PartType:
    import pyarrow as pa
    from pyarrow import compute as pc

    trimmed = pc.ascii_trim_whitespace(texts)
    some = pc.filter(trimmed, pc.invert(pc.is_in(trimmed, pa.array(MISSING))))
    missing = len(some) < len(texts)
    filled = len(some)
    if not filled:
        return PartType("null", missing)
    if pc.all(pc.is_in(some, pa.array(TRUE + FALSE))).as_py():
        return PartType("bool", missing, filled)
    if pc.any(pc.match_substring_regex(some, r"^[+-]?(0[0-9]+|[0-9]{19,})$")).as_py():
        return PartType("string", missing, filled, filled)
    may_be_ids = _may_be_ids(some, decimal)
    try:
        values = numbers(some, decimal)
    except NotNumber as error:
        return PartType(MAY_BE_IDS if may_be_ids else "double", missing, filled, error.count, error.value)
    if may_be_ids:
        return PartType(MAY_BE_IDS, missing, filled)
    if pc.any(pc.match_substring_regex(some, rf"[{decimal}eEnN]")).as_py():
        return PartType("double", missing, filled)
    if missing and pc.max(pc.abs(values)).as_py() >= EXACT:
        return PartType("string", missing, filled, filled)
    return PartType("int64", missing, filled)


def _may_be_ids(texts: Any, decimal: str) -> bool:
    from pyarrow import compute as pc

    return bool(
        pc.any(pc.match_substring_regex(texts, "^[0-9]+E[0-9]+$")).as_py()
        and not pc.any(pc.match_substring_regex(texts, rf"^[+-]|[{decimal}e]|E[+-]")).as_py()
    )


class ColumnTypes:
    """A scanner that infers the type of each column of a text table, one part of the file at a time."""

    def __init__(self, table: TableFormat, given: Mapping[str, str], file: BinaryIO) -> None:
        self.table = table
        self.given = given
        self.file = file
        self.kinds = {name: "null" for name in table.names if name not in given}
        self.missing: set[str] = set()
        self.filled = dict.fromkeys(self.kinds, 0)
        self.strange = dict.fromkeys(self.kinds, 0)
        self.examples: dict[str, tuple[RecordSpan, str]] = {}
        self._has_long = False  # whether any integer reaches EXACT
        self._codes = codes(table.separator)

    def learn(self, parts: Iterable[RecordSpan]) -> Iterator[tuple[RecordSpan, int]]:
        """Infer the column types from ``parts``, and yield each part together with its number of records.

        The parts are parsed in a thread pool, because parsing takes most of the time and releases the GIL.
        """
        threads = min(MAX_SCAN_THREADS, allowed_cpus())
        waiting: deque[tuple[RecordSpan, Future[tuple[int, dict[str, PartType]]]]] = deque()
        with ThreadPoolExecutor(threads) as pool:
            for number, part in enumerate(parts):
                data = part.read(self.file)  # now, while the file still has it in memory
                if number < FIRST:  # the first parts establish the types that the fast path expects
                    yield part, self._merge(part, *self.inspect_part(part, data))
                    continue
                waiting.append((part, pool.submit(self.inspect_part, part, data)))
                if len(waiting) > threads:
                    part, looked = waiting.popleft()
                    yield part, self._merge(part, *looked.result())
            for part, looked in waiting:
                yield part, self._merge(part, *looked.result())

    def inspect_part(self, part: RecordSpan, data: bytes) -> tuple[int, dict[str, PartType]]:
        """Return the part's number of records, and the type of each column that is not yet known to be text."""
        open_ones = {name: kind for name, kind in self.kinds.items() if kind != "string"}
        if open_ones and all(kind in NUMERIC for kind in open_ones.values()) and not matches(data, self._codes):
            decode(data, part.begin, self.file, self.table.path)
            if quick := self._parse_numeric(data, part, open_ones):
                check_stray_quotes(data, part, self.table, self.file)
                return quick
        records = records_in(data, part, self.table, self.file)
        return records.num_rows, {name: classify(records[name], self.table.decimal) for name in open_ones}

    def _parse_numeric(
        self, data: bytes, part: RecordSpan, kinds: dict[str, str]
    ) -> tuple[int, dict[str, PartType]] | None:
        """Try the fast path: parse the part with the numeric column types inferred so far. Return None on failure."""
        import pyarrow as pa
        from pyarrow import compute as pc

        try:
            parsed = parse(data, self.table, kinds, kinds)
        except pa.ArrowInvalid:
            return None
        if parsed.wrong or parsed.table.num_rows + parsed.blank != part.lines:
            return None
        found = {}
        for name, kind in kinds.items():
            column = parsed.table[name]
            if kind == "int64":
                ends = pc.min_max(column).as_py()
                self._has_long |= max(abs(ends["min"] or 0), abs(ends["max"] or 0)) >= EXACT
            num = len(column) - column.null_count
            found[name] = PartType(kind if num else "null", column.null_count > 0, num)
        return parsed.table.num_rows, found

    def _merge(self, part: RecordSpan, count: int, found: Mapping[str, PartType]) -> int:
        for name, now in found.items():
            before = self.kinds[name]
            if now.missing:
                self.missing.add(name)
            self.filled[name] += now.filled
            self.strange[name] += now.strange
            if now.example:
                self.examples.setdefault(name, (part, now.example))
            if before == "null" or now.kind == "null":
                self.kinds[name] = now.kind if before == "null" else before
            elif before != now.kind:
                self.kinds[name] = _common_type(before, now.kind)
            if self.strange[name] > (1 - MOSTLY) * self.filled[name]:
                self.kinds[name] = "string"
        return count

    def result(self) -> dict[str, str]:
        """Return the type of each column, or ``ERROR_PREFIX`` and an error message if the column is unusable."""
        return {name: self._type(name) for name in self.table.names}

    def _type(self, name: str) -> str:
        kind = self.given.get(name) or self._kind(name)
        why = ""
        if kind in NUMERIC and name in self.kinds:
            why = self._strange(name) if name in self.examples else self.table.doubts.get(name, "")
        return ERROR_PREFIX + why if why else kind

    def _kind(self, name: str) -> str:
        kind = self.kinds[name]
        if kind == MAY_BE_IDS:
            return "string"
        if name not in self.missing or kind not in ("int64", "bool"):
            return kind
        if kind == "bool":
            return "bool?"
        return "string" if self._has_long else "double"

    def _strange(self, name: str) -> str:
        part, value = self.examples[name]
        line = lines_before(self.file, part.begin) + line_of(part.read(self.file), self.table, name, value)
        return (
            f"{self.table.path}, line {line}, column {name!r} contains {shortened(value)!r}, but the column is "
            f'numeric. Fix the value, or read the column as text with format=Csv(types={{"{name}": "string"}}).'
        )


def _common_type(*kinds: str) -> str:
    """Return the common type of a column whose parts have different types."""
    if not {*kinds} <= {*NUMERIC, MAY_BE_IDS}:
        return "string"
    return "double" if "double" in kinds else MAY_BE_IDS


def codes(separator: str) -> str:
    """Return a regular expression that matches cells such as 02139 and 12E3, which may be IDs."""
    separator = re.escape(separator)
    return rf'(^|["\n{separator}])([+-]?0[0-9]+|[0-9]+E[0-9]+)(["\r\n{separator}]|$)'


def records_in(data: bytes, part: RecordSpan, table: TableFormat, file: BinaryIO, *only: str) -> Any:
    """Parse a part into an Arrow table of strings, limited to the columns in ``only`` if any are given.

    Raises DataError if a record is not UTF-8, or has the wrong number of cells or invalid quoting.
    """
    decode(data, part.begin, file, table.path)
    parsed = parse(data, table, None, only or None)
    if b'\\"' in data and (escape := re.search(ESCAPED % re.escape(table.separator).encode(), data)):
        line = lines_before(file, part.begin) + data.count(b"\n", 0, escape.start()) + 1
        raise quoting_error(table.path, line, line)
    if parsed.wrong:
        text = parsed.wrong[0]
        line = lines_before(file, part.begin) + data[: max(0, data.find(text.encode()))].count(b"\n") + 1
        num = len(split(text, table.separator))
        raise DataError(
            f"{table.path}, line {line} has {num} cell{'s' * (num != 1)}, but the table has {len(table.columns)} "
            f"column{'s' * (len(table.columns) != 1)}. The line is {shortened(text.strip())!r}. Fix the line, or set "
            "separator=, header= or footer= if the layout was detected incorrectly."
        )
    if parsed.table.num_rows + parsed.blank != part.lines:
        first = lines_before(file, part.begin) + 1
        raise quoting_error(table.path, first, first + data.count(b"\n"))
    check_stray_quotes(data, part, table, file)
    return parsed.table


def check_stray_quotes(data: bytes, part: RecordSpan, table: TableFormat, file: BinaryIO) -> None:
    """Raise DataError if stray quotation marks join several lines that each look like a record into a single one.

    This happens in files that were written without quoting. A legitimate multi-line value can contain commas too, so
    unless the separator is a tab, the error is raised only for three or more lines that share a numeric column.
    """
    width = len(table.columns)
    separator = table.separator.encode()
    if width < 2 or b'"' not in data or data.count(b"\n", 0, -1) < part.lines:
        return
    rows: list[list[bytes]] = []
    is_open = False
    for number, line in enumerate(data.split(b"\n"), 1):
        is_open ^= line.count(b'"') % 2 == 1
        if is_open or rows:
            rows.append(line.split(separator))
        if is_open or not rows:
            continue
        if all(len(row) == width for row in rows) and (separator == b"\t" or (len(rows) > 2 and _has_numbers(rows))):
            last = lines_before(file, part.begin) + number
            raise DataError(
                f"{table.path}: lines {last - len(rows) + 1} to {last} each look like a record, but quotation marks "
                "join them into a single record. If a value contains a quotation mark, enclose the value in quotation "
                'marks and write the inner one as "". If the lines really are one record, save the table as Parquet.'
            )
        rows = []


def _has_numbers(rows: list[list[bytes]]) -> bool:
    return any(all(re.fullmatch(rb"\s*-?\d[\d.]*\s*", cell) for cell in column) for column in zip(*rows, strict=True))


def numbered_records(data: bytes, table: TableFormat) -> Iterator[tuple[int, list[str]]]:
    """Yield the 1-based line number at which each record in ``data`` starts, and the record's cells."""
    lines = io.StringIO(allow_long_cells(data.decode()), newline="")
    reader = csv.reader(lines, delimiter=table.separator, skipinitialspace=True)
    before = 0
    for cells in reader:
        if len(table.columns) == 1 or any(map(str.strip, cells)):
            yield before + 1, cells
        before = reader.line_num


def line_of(data: bytes, table: TableFormat, name: str, value: str) -> int:
    """Return the 1-based line number of the first record with ``value`` in column ``name``, or 1 if none has it."""
    at = table.columns.index(name)
    records = numbered_records(data, table)
    return next((line for line, cells in records if at < len(cells) and cells[at].strip() == value.strip()), 1)


class TextColumns:
    """One part of a text table in memory. Each column is converted to an array when it is accessed."""

    def __init__(self, records: Any, table: TableFormat, schema: Mapping[str, str], first: int) -> None:
        self.records = records
        self.table = table
        self.schema = schema
        self.first = first
        self._arrays: dict[str, npt.NDArray[Any]] = {}

    @classmethod
    def read(
        cls, file: BinaryIO, part: RecordSpan, table: TableFormat, schema: Mapping[str, str], first: int
    ) -> TextColumns:
        """Read and parse one part of ``file``. ``first`` is the number of records that precede the part."""
        import pyarrow as pa

        file.seek(part.begin)
        data = file.read(part.end - part.begin)
        if len(data) < part.end - part.begin:
            raise DataError(
                f"{table.path} is shorter than it was when it was scanned. Restore the original file, or start a new "
                "run."
            )
        quick = {
            name: kind for name, kind in schema.items() if kind not in ("null", "bool?") and kind[0] != ERROR_PREFIX
        }
        try:
            records = parse(data, table, quick).table
        except pa.ArrowInvalid:
            records = parse(data, table).table
        if records.num_rows != part.lines:
            raise DataError(
                f"{table.path}: the block that starts at record {first + 1} had {part.lines} "
                f"record{'s' * (part.lines != 1)} when the file was scanned, but now has {records.num_rows}. The file "
                "may have changed. Start a new run."
            )
        return cls(records, table, schema, first)

    def take(self, rows: Indices) -> Columns:
        return Lazy(self.schema, lambda name: self._take(name, rows), len(rows))

    def _take(self, name: str, rows: Indices) -> npt.NDArray[Any]:
        kind = self.schema[name]
        if kind.startswith(ERROR_PREFIX):
            raise DataError(kind.removeprefix(ERROR_PREFIX))
        if kind not in ("string", "null"):
            if name not in self._arrays:
                self._arrays[name] = self._numbers(name, kind)
            return self._arrays[name][rows]
        import pyarrow as pa

        texts = self.records[name].take(pa.array(rows)).to_pylist()
        out = np.empty(len(rows), object)
        # macOS writes accents as combining characters, so normalize them to make equal words compare equal.
        out[:] = [normalize("NFC", text.strip(" \t")) for text in texts]
        return out

    def _numbers(self, name: str, kind: str) -> npt.NDArray[Any]:
        import pyarrow as pa
        from pyarrow import compute as pc

        column = self.records[name]
        if pa.types.is_string(column.type):
            if kind in ("bool", "bool?"):
                column = pc.ascii_trim_whitespace(column)
                column = pc.if_else(pc.is_in(column, pa.array(MISSING)), None, pc.is_in(column, pa.array(TRUE)))
                column = column if kind == "bool" else column.cast(pa.int8()).cast(pa.float64())
            else:
                try:
                    column = numbers(column, self.table.decimal).cast(pa.type_for_alias(kind))
                except NotNumber as error:
                    raise self._wrong(name, error.row, f"contains {shortened(error.value)!r}") from error
                except pa.ArrowInvalid as error:
                    raise DataError(
                        f"{self.table.path}, column {name!r} cannot be converted to {kind}: {error}."
                    ) from error
        if column.null_count and not pa.types.is_floating(column.type):
            row = int(np.flatnonzero(column.is_null().to_numpy())[0])
            raise self._wrong(name, row, f"is empty, but {kind} cannot represent missing values")
        values: npt.NDArray[Any] = column.to_numpy()
        return values

    def _wrong(self, name: str, row: int, what: str) -> DataError:
        return DataError(
            f"{self.table.path}, record {self.first + row + 1}: column {name!r} {what}. Fix the value, or read the "
            f'column as another type, such as "double" or "string", with format=Csv(types={{"{name}": "double"}}).'
        )
