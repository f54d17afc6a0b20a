"""File formats for ``Shards``.

A scan counts the records of a file and splits it into parts of about equal size. Each part can then be read on its own,
so memory use depends on the size of a part and not on the size of the file.
"""

from __future__ import annotations

import json
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any, BinaryIO, ClassVar, Protocol

import msgspec
import numpy as np
import numpy.typing as npt

from weft.data.partition import Indices
from weft.data.remote import file_size
from weft.data.tables.column_types import ERROR_PREFIX, ColumnTypes, TextColumns
from weft.data.tables.columns import Columns, Lazy
from weft.data.tables.files import (
    AUTO,
    CHUNK,
    RAW,
    SPREADSHEETS,
    Content,
    check_no_sheet,
    decode,
    identify,
    lines_before,
    plain,
    shortened,
    temporary,
    text_start,
)
from weft.data.tables.foreign_tables import uncalculated
from weft.data.tables.layout import TableFormat, TableOptions, open_table
from weft.data.tables.records import MAX_LINE_BYTES, NEWLINE, RecordSpan, check_length, pieces, record_ends
from weft.errors import ConfigError, DataError
from weft.storage.bounded_json import TOO_DEEP, has_too_deep_line, is_too_deep
from weft.utils.arithmetic import ceil_div
from weft.utils.name_lists import counted


class FileIndex(msgspec.Struct, frozen=True, omit_defaults=True):
    """The index of one file: where its parts are, and its size and modification time when it was scanned.

    ``cuts`` holds the start of each part and the end of the last, as byte offsets (row groups or batches for Parquet).
    ``counts`` holds the number of records in each part. Fields with default values are not serialized, so they do not
    affect ``Index.digest``.
    """

    path: str
    size: int
    mtime_ns: int
    cuts: list[int]  # (parts + 1,)
    counts: list[int]  # (parts,)
    content: Content | None = None
    table: dict[str, Any] = {}
    checksums: str | None = None  # in place of ``mtime_ns``: 8 hex digits per block, or an object's version

    def unpacked_bytes(self, part_bytes: int) -> int:
        """Estimate the size of the copy that ``Format.plain`` makes, if a part has at most ``part_bytes``."""
        if "rows" in self.table:  # Parquet with large row groups
            return len(self.counts) * part_bytes
        return 0 if self.content is None else self.cuts[-1]


class Scan(msgspec.Struct, frozen=True):
    schema: dict[str, Any]
    cuts: list[int]
    counts: list[int]
    content: Content | None = None  # how to decode the file into the text that ``cuts`` refers to
    table: dict[str, Any] = {}  # other JSON-serializable details that ``read`` needs

    def entry(self, path: str, size: int, mtime_ns: int, checksums: str | None = None) -> FileIndex:
        return FileIndex(path, size, mtime_ns, self.cuts, self.counts, self.content, self.table, checksums)


class LoadedPart(Protocol):
    """One part of a file, loaded into memory."""

    def take(self, rows: Indices) -> Columns: ...


class Format(ABC):
    """Base class for scanning and reading one kind of file.

    The caller opens the files. Invalid content raises a ``DataError`` that names the file. With mirrors or URLs,
    the file that ``plain`` and ``read`` receive has no file descriptor.
    """

    name: ClassVar[str]

    @abstractmethod
    def scan(self, file: BinaryIO, path: str, part_bytes: int, most: int) -> Scan:
        """Count the records of a file, and split it into parts of about ``part_bytes`` bytes.

        Raises DataError if a single record takes more than ``most`` bytes.
        """

    @abstractmethod
    def read(self, file: BinaryIO, entry: FileIndex, part: int, schema: Mapping[str, Any]) -> LoadedPart: ...

    def plain(self, file: BinaryIO, entry: FileIndex) -> BinaryIO:
        """Return the file to pass to ``read``: ``file`` itself, or a decompressed and decoded temporary copy."""
        return file if entry.content is None else plain(file, entry.path, entry.content)

    def options(self, given: Mapping[str, str]) -> Format:
        """Return this format with the ``given`` options, such as the encoding or the separator, applied.

        Raises ConfigError if the format does not support one of them.
        """
        if given:
            raise ConfigError(
                f"Shards: {next(iter(given))}= applies only to text files and tables, but the format is {self.name}. "
                "Remove the option."
            )
        return self

    def join(self, one: dict[str, Any], other: dict[str, Any], paths: tuple[str, str]) -> dict[str, Any]:
        """Return the common schema of two files, or raise a DataError that describes how they differ."""
        for what in one:
            if one[what] != other[what]:
                raise DataError(
                    f"The shards have different schemas: {what} is {one[what]} in {paths[0]} and {other[what]} in "
                    f"{paths[1]}. Write all shards with the same schema, or exclude one of these files."
                )
        return one


@dataclass(frozen=True)
class ArrayRows:
    """An in-memory part of a file, stored as one array or as one array per column."""

    columns: Columns

    def take(self, rows: Indices) -> Columns:
        if isinstance(self.columns, dict):
            return Lazy(self.columns, lambda name: self.columns[name][rows], len(rows))
        return self.columns[rows]


@dataclass(frozen=True)
class Npy(Format):
    """NumPy ``.npy`` files. Each record is a slice along the first axis."""

    name = "npy"

    def scan(self, file: BinaryIO, path: str, part_bytes: int, most: int) -> Scan:
        size = file_size(file)
        try:
            version = np.lib.format.read_magic(file)
            if version not in ((1, 0), (2, 0)):
                raise ValueError(
                    f"it uses version {version[0]}.{version[1]} of the format, but only 1.0 and 2.0 are supported"
                )
            header = np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
            shape, by_column, dtype = header(file)
        except ValueError as error:
            raise DataError(f"{path} is not a .npy file that can be streamed: {error}.") from error
        if not shape or by_column or dtype.hasobject or dtype.names:
            if not shape:
                what = "is a scalar"
            elif by_column:
                what = "is in Fortran order"
            else:
                what = f"has dtype {dtype}"
            raise DataError(
                f"{path} cannot be streamed because its array {what}. Save a C-contiguous numeric array with at least "
                "one dimension, for example with np.save(path, np.ascontiguousarray(array))."
            )
        begin = file.tell()
        row = dtype.itemsize * math.prod(shape[1:])
        if begin + shape[0] * row != size:
            raise DataError(
                f"{path} is truncated or corrupt. Its header declares {counted(shape[0], 'row')} of "
                f"{counted(row, 'byte')}. Including the header, the file should have {begin + shape[0] * row} bytes, "
                f"but it has {size}. Write the file again."
            )
        check_length(row, most, path, "a row")
        counts = _equal_parts(shape[0], max(1, part_bytes // max(row, 1)))
        return Scan({"dtype": dtype.str, "shape": list(shape[1:])}, _offsets(begin, counts, row), counts)

    def read(self, file: BinaryIO, entry: FileIndex, part: int, schema: Mapping[str, Any]) -> LoadedPart:
        dtype = np.dtype(schema["dtype"])
        out = np.empty((entry.counts[part], *schema["shape"]), dtype)
        _read_into(file, out, entry, part)
        return ArrayRows(out if dtype.isnative else out.astype(dtype.newbyteorder("=")))


@dataclass(frozen=True)
class Windows(Format):
    """A format that reads a file as fixed-size windows of bytes. An incomplete last window is dropped.

    Args:
        size: Length of a window in bytes.
        stride: Distance in bytes between the starts of consecutive windows, from 1 to ``size``.
        end: Function that maps the size of a file to the offset at which its windows must end. Use it to reserve the
            tail of each file for validation.
        encoding: ``"raw"`` reads the bytes unchanged. With an encoding name or ``"auto"``, the file must be text, and
            the windows hold its UTF-8 bytes.

    Raises:
        ConfigError: If ``stride`` is not between 1 and ``size``.

    Example:
        >>> corpus = Shards("books/*.txt", format=Windows(size=129, stride=128))
    """

    name = "windows"
    size: int
    stride: int
    end: Callable[[int], int] | None = None
    encoding: str = RAW

    def __post_init__(self) -> None:
        if self.size < 1:
            raise ConfigError(f"Windows: size={self.size} is invalid. Use 1 or more.")
        if self.stride < 1:
            raise ConfigError(f"Windows: stride={self.stride} is invalid. Use a value from 1 to size={self.size}.")
        if self.stride > self.size:
            raise ConfigError(
                f"Windows: size={self.size} and stride={self.stride} would skip the bytes between windows. Use a "
                "stride that does not exceed the size."
            )

    def scan(self, file: BinaryIO, path: str, part_bytes: int, most: int) -> Scan:
        content = None
        begin = 0
        if self.encoding != RAW:
            content = identify(file, path, encoding=self.encoding)
            check_no_sheet(content, path)
            file = plain(file, path, content)
            # Check only the start, so that the scan does not download the whole file.
            file.seek(0)
            decode(file.read(CHUNK), 0, file, path, final=False)
            begin = text_start(file)
        size = file_size(file)
        end = self.end(size) if self.end else size
        check_length(self.size, most, path, "a window")
        num = max(0, (end - begin - self.size) // self.stride + 1)
        counts = _equal_parts(num, max(1, part_bytes // self.stride))
        schema = {"size": self.size, "stride": self.stride}
        return Scan(schema, _offsets(begin, counts, self.stride), counts, content and content.unless_plain())

    def read(self, file: BinaryIO, entry: FileIndex, part: int, schema: Mapping[str, Any]) -> LoadedPart:
        data = np.empty((entry.counts[part] - 1) * self.stride + self.size, np.uint8)
        _read_into(file, data, entry, part)
        return ArrayRows(np.lib.stride_tricks.sliding_window_view(data, self.size)[:: self.stride])


@dataclass(frozen=True)
class Lines(Format):
    """Text files in which each line, without its line ending, is a record.

    By default, the encoding is UTF-8 unless the first four bytes indicate UTF-16 or UTF-32.
    """

    name = "lines"
    encoding: str = AUTO

    def options(self, given: Mapping[str, str]) -> Format:
        if unknown := sorted(set(given) - {"encoding"}):
            raise ConfigError(
                f"Shards: {unknown[0]}= applies only to tables, but these files are read as lines of text. Remove the "
                "option."
            )
        return replace(self, **given) if given else self

    def scan(
        self, file: BinaryIO, path: str, part_bytes: int, most: int, visit: Callable[[TextLines], object] | None = None
    ) -> Scan:
        """Scan the file, and pass the lines of each part to ``visit``."""
        if file_size(file) == 0:
            return Scan({}, [0], [])
        content = identify(file, path, encoding=self.encoding)
        check_no_sheet(content, path)
        text = plain(file, path, content)
        begin = text_start(text)
        cuts = [begin]
        counts = []
        first = 0
        text.seek(begin)
        for part in pieces(record_ends(text, quoted=False, base=begin), begin, part_bytes, most, path):
            data = part.read(text)
            count = self.check(data, part, text, path)
            if visit is not None:
                visit(TextLines.of(data, count, path, first))
            first += count
            counts.append(count)
            cuts.append(part.end)
        return Scan({}, cuts, counts, content.unless_plain())

    def check(self, data: bytes, part: RecordSpan, text: BinaryIO, path: str) -> int:
        """Validate the lines of one part, and return its number of records."""
        decode(data, part.begin, text, path)
        return part.lines

    def read(self, file: BinaryIO, entry: FileIndex, part: int, schema: Mapping[str, Any]) -> TextLines:
        return TextLines.of(read_span(file, entry, part), entry.counts[part], entry.path, sum(entry.counts[:part]))


@dataclass(frozen=True)
class JsonLines(Lines):
    """JSON Lines files. Blank lines are skipped, and invalid JSON is reported before training starts."""

    def check(self, data: bytes, part: RecordSpan, text: BinaryIO, path: str) -> int:
        super().check(data, part, text, path)
        try:
            if not has_too_deep_line(data):
                return len(JSON_LINES.decode_lines(data))
        except (msgspec.DecodeError, RecursionError):  # check line by line to locate the error
            pass
        lines = [line for line in data.split(b"\n") if line.strip()]
        with suppress(DataError):  # only an error needs line numbers, for which the file is read again
            for line in lines:
                self._check_line(line, 0, path)
            return len(lines)
        for number, line in enumerate(data.split(b"\n"), lines_before(text, part.begin) + 1):
            if line.strip():
                self._check_line(line, number, path)
        return len(lines)

    @staticmethod
    def _check_line(line: bytes, number: int, path: str) -> None:
        if is_too_deep(line):
            raise DataError(f"{path}, line {number}: {TOO_DEEP}. Flatten the record, or remove the line.")
        try:
            json.loads(line)  # unlike msgspec, json accepts NaN, which many programs write
        except ValueError as error:
            why = f"{error.msg}, column {error.colno}" if isinstance(error, json.JSONDecodeError) else str(error)
            remedy = "Fix the line."
            if number == 1 and line.strip()[:1] in (b"[", b"{"):
                remedy = "Each line must be a complete JSON value. To convert a JSON array, use jq -c '.[]'."
            raise DataError(
                f"{path}, line {number} is not valid JSON ({why}): {shortened(line.decode().strip())!r}. {remedy}"
            ) from error


JSON_LINES = msgspec.json.Decoder(msgspec.Raw)


@dataclass(frozen=True)
class TextLines:
    data: bytes
    bounds: Indices  # (lines, 2)
    path: str
    first: int  # number of records in the file before this part

    @classmethod
    def of(cls, data: bytes, count: int, path: str, first: int) -> TextLines:
        """Split ``data`` into ``count`` records. If it has more lines, the blank ones are not records."""
        ends = np.flatnonzero(np.frombuffer(data, np.uint8) == NEWLINE) + 1
        if data and not data.endswith(b"\n"):
            ends = np.append(ends, len(data))
        bounds = np.stack([np.append(0, ends[:-1]), ends], 1)
        if len(bounds) != count:
            bounds = bounds[[not data[a:b].isspace() for a, b in bounds.tolist()]]
        return cls(data, bounds, path, first)

    def take(self, rows: Indices) -> Columns:
        out = np.empty(len(rows), object)
        for k, row in enumerate(rows.tolist()):
            begin, end = self.bounds[row]
            out[k] = self.data[begin:end].rstrip(b"\r\n").decode()
        return out


# -- formats read with pyarrow


class _ColumnarFormat(Format):
    """Base class for formats with named columns. Numeric columns are read as typed arrays, and others as objects.

    The schema maps each column name to a type name. A trailing ``?`` marks an integer or boolean column that has
    missing values and is therefore read as float64. If a column cannot be read, its entry is ``ERROR_PREFIX`` followed
    by the error message.
    """

    def join(self, one: dict[str, Any], other: dict[str, Any], paths: tuple[str, str]) -> dict[str, Any]:
        if list(one) != list(other):
            only = ", ".join(sorted(set(one) ^ set(other)))
            how = f"Only one of the files has {shortened(only)}" if only else "Only the order differs"
            raise DataError(
                f"The shards have different columns: {paths[0]} has {shortened(', '.join(one))}, but {paths[1]} has "
                f"{shortened(', '.join(other))}. {how}. Write all shards with the same columns in the same order."
            )
        return {name: self.join_types(name, one[name], other[name], paths) for name in one}

    def join_types(self, name: str, one: str, other: str, paths: tuple[str, str]) -> str:
        for this, that in ((one, other), (other, one)):
            if this == that or this.startswith(ERROR_PREFIX) or this == that + "?":
                return this
        return (
            f"{ERROR_PREFIX}The shards have different types: column {name!r} is {one} in {paths[0]} and {other} in "
            f"{paths[1]}. {self.remedy(name)}"
        )

    def remedy(self, name: str) -> str:
        return "Write the column with the same type in every file."


@dataclass(frozen=True)
class Csv(_ColumnarFormat):
    """The format for delimited text files and spreadsheets.

    Args:
        types: Explicit column types, as in ``Csv(types={"id": "string"})``. The type of any other column is inferred
            from all its values.
        stated: Options, such as the separator or the header line, that override the detected layout.
    """

    name = "csv"
    types: Mapping[str, str] = field(default_factory=dict)
    stated: TableOptions = field(default_factory=TableOptions)

    def options(self, given: Mapping[str, str]) -> Format:
        return replace(self, stated=replace(self.stated, **given)) if given else self

    def scan(self, file: BinaryIO, path: str, part_bytes: int, most: int) -> Scan:
        for kind in self.types.values():
            _arrow_type(kind)
        content, text, table = open_table(file, path, self.stated, max(most, MAX_LINE_BYTES))
        names = table.names
        if len(set(names)) < len(names):
            twice = next(name for name in names if names.count(name) > 1)
            raise DataError(
                f"{path} has more than one column named {shortened(twice)!r}. Give each column a unique name."
            )
        if unknown := sorted(set(self.types) - set(names)):
            raise DataError(
                f"types= refers to the column {unknown[0]!r}, which is not in {path}. Its columns are: "
                f"{shortened(', '.join(names), 200)}."
            )
        types = ColumnTypes(table, self.types, text)
        cuts = [table.begin]
        counts = []
        text.seek(table.begin)
        ends = record_ends(text, quoted=True, base=table.begin, path=path, end=table.end)
        for part, count in types.learn(pieces(ends, table.begin, part_bytes, most, path)):
            cuts.append(part.end)
            counts.append(count)
        kept = (
            {}
            if table.is_usual
            else {name: getattr(table, name) for name in ("columns", "separator", "decimal", "spaced")}
        )
        schema = types.result()
        if content.packed == "spreadsheet" and "null" in schema.values() and (why := uncalculated(file)):
            errors = {name: f"{ERROR_PREFIX}{path}: column {name!r} is empty. {why}." for name in schema}
            schema = {name: errors[name] if kind == "null" else kind for name, kind in schema.items()}
        return Scan(schema, cuts, counts, content.unless_plain(), kept)

    def join_types(self, name: str, one: str, other: str, paths: tuple[str, str]) -> str:
        if "null" in (one, other):  # an empty column is compatible with any type
            return one if other == "null" else other
        if {one, other} == {"int64", "double"}:
            return "double"
        return super().join_types(name, one, other, paths)

    def remedy(self, name: str) -> str:
        return f'Specify the type with format=Csv(types={{"{name}": "string"}}).'

    def read(self, file: BinaryIO, entry: FileIndex, part: int, schema: Mapping[str, Any]) -> LoadedPart:
        table = TableFormat(entry.path, **({"columns": list(schema)} | entry.table))
        span = RecordSpan(entry.cuts[part], entry.cuts[part + 1], entry.counts[part])
        return TextColumns.read(file, span, table, schema, sum(entry.counts[:part]))


@dataclass(frozen=True)
class Parquet(_ColumnarFormat):
    """The format for Parquet files, which are read one row group at a time.

    If a decoded row group is too large for the shuffle buffer, the file is first copied to a temporary file with
    smaller batches, because a row group does not support random access.
    """

    name = "parquet"

    def scan(self, file: BinaryIO, path: str, part_bytes: int, most: int) -> Scan:
        with _parquet_errors(path):
            opened = _parquet(file)
            groups = list(map(opened.metadata.row_group, range(opened.num_row_groups)))
            missing = {
                column.path_in_schema
                for group in groups
                for column in map(group.column, range(group.num_columns))
                if column.statistics is not None and column.statistics.null_count
            }
            schema = {
                f.name: f"{f.type}?" if f.name in missing and _lacks_nan(f.type) else str(f.type)
                for f in opened.schema_arrow
            }
        filled = [k for k, group in enumerate(groups) if group.num_rows]
        sizes = []
        samples: list[float] | None = [] if file_size(file) > MEASURED_FILE_BYTES else None
        for k in filled:
            with _parquet_errors(f"{path}, row group {k}"):
                sizes.append(_decoded_sizes(opened, k, most, samples))
        if all(sum(nbytes for _, nbytes in group) <= most for group in sizes):
            return Scan(schema, [*filled, len(groups)], [groups[k].num_rows for k in filled])
        rows, nbytes = np.array([stretch for group in sizes for stretch in group]).T
        row_bytes = math.ceil((nbytes / rows).max())
        check_length(row_bytes, most, path, "a row")
        expansion = max(1.0, nbytes.sum() / file_size(file))  # part_bytes refers to the file's size
        part_bytes = max(1, min(most, int(part_bytes * expansion)))
        ends = np.interp(np.arange(0, nbytes.sum(), part_bytes), np.cumsum([0, *nbytes]), np.cumsum([0, *rows]))
        counts = np.diff(np.unique(np.append(ends, rows.sum()).astype(np.int64))).tolist()
        return Scan(schema, list(range(len(counts) + 1)), counts, table={"rows": max(1, part_bytes // row_bytes)})

    def plain(self, file: BinaryIO, entry: FileIndex) -> BinaryIO:
        if not entry.table:
            return file
        with _parquet_errors(entry.path):
            return temporary(entry.path, lambda out: _write_batches(_parquet(file), out, entry))

    def read(self, file: BinaryIO, entry: FileIndex, part: int, schema: Mapping[str, Any]) -> LoadedPart:
        with _parquet_errors(f"{entry.path}, row group {entry.cuts[part]}"):
            if entry.table:
                pa = arrow()
                file.seek(0)
                table = pa.Table.from_batches([pa.ipc.open_file(pa.PythonFile(file)).get_batch(part)])
            else:
                table = _parquet(file).read_row_group(entry.cuts[part], use_threads=False)
        return ArrowRows(table, schema, entry.path, sum(entry.counts[:part]))


#: Bytes per value of Parquet's fixed-width types.
WIDTHS = {"BOOLEAN": 1, "INT32": 4, "FLOAT": 4, "INT64": 8, "DOUBLE": 8, "INT96": 12}
#: Encodings that store a repeated string or prefix once, so the metadata does not bound the decoded size.
SHARED_STRINGS = {"PLAIN_DICTIONARY", "RLE_DICTIONARY", "DELTA_BYTE_ARRAY"}
#: The initial and the maximum rows per batch when measuring strings.
SAMPLED_ROWS = 16
MEASURED_ROWS = 1024
MEASURED_FILE_BYTES = 4 << 20  # sampling a smaller file would save little
TEXT_ROW_BYTES = 32  # fewer stored bytes per row may be mostly references to a dictionary


def _decoded_sizes(parquet: Any, index: int, most: int, samples: list[float] | None) -> list[tuple[int, float]]:
    """Estimate how much memory a Parquet row group takes once it is decoded.

    Parquet records only the encoded size, which can be thousands of times smaller. The size of a numeric column can be
    computed from its length, but dictionary-encoded strings have to be read and measured.

    Text is not read if its stored size per row is within a factor of two of a sample's decoded size, because it is then
    hardly repeated. The first call for a file adds that size to ``samples``. With None, all strings are measured.

    Returns:
        A (number of rows, bytes) pair for each consecutive chunk of the row group.
    """
    group = parquet.metadata.row_group(index)
    known = stored = 0
    strings = []
    for k in range(group.num_columns):
        column = group.column(k)
        if column.physical_type == "BYTE_ARRAY" and SHARED_STRINGS & set(column.encodings):
            strings.append(column.path_in_schema)
            stored += column.total_uncompressed_size
        else:
            width = WIDTHS.get(column.physical_type) or max(4, parquet.schema.column(k).length)
            known += max(column.total_uncompressed_size, column.num_values * width)
    if not strings:
        return [(group.num_rows, known)]

    def tables() -> Iterator[Any]:
        head = next(_tables(parquet, SAMPLED_ROWS, row_groups=[index], columns=strings))
        row_bytes = max(1, head.nbytes // len(head), group.total_byte_size // group.num_rows)
        return _tables(parquet, max(1, min(MEASURED_ROWS, most // row_bytes)), row_groups=[index], columns=strings)

    if samples is not None and stored > TEXT_ROW_BYTES * group.num_rows:
        if not samples:
            rows = nbytes = 0
            for table in tables():
                rows += len(table)
                nbytes += table.nbytes
                if nbytes > 2 * CHUNK:  # by default, writers stop sharing strings once the dictionary has 1 MiB
                    break
            samples.append(nbytes / rows)
        expected = samples[0] * group.num_rows
        if 0.5 < expected / stored < 2:
            return [(group.num_rows, known + max(stored, expected))]
    return [(t.num_rows, t.nbytes + known * t.num_rows / group.num_rows) for t in tables() if t.num_rows]


def _without_dictionaries(schema: Any) -> Any:
    pa = arrow()
    return pa.schema([f.with_type(f.type.value_type) if pa.types.is_dictionary(f.type) else f for f in schema])


def _tables(parquet: Any, rows: int, **selection: Any) -> Iterator[Any]:
    """Yield fully decoded tables of at most ``rows`` rows."""
    for batch in parquet.iter_batches(batch_size=rows, use_threads=False, **selection):
        table = arrow().Table.from_batches([batch])
        schema = _without_dictionaries(batch.schema)
        yield table if schema.equals(batch.schema) else table.cast(schema)


def _write_batches(parquet: Any, out: BinaryIO, entry: FileIndex) -> None:
    """Copy a Parquet file to ``out`` in Arrow IPC format, with one record batch for each part of ``entry``."""
    pa = arrow()
    tables = _tables(parquet, entry.table["rows"])
    waiting = []
    num = 0
    with pa.ipc.new_file(pa.PythonFile(out, "w"), _without_dictionaries(parquet.schema_arrow)) as writer:
        for count in entry.counts:
            while num < count:
                if (table := next(tables, None)) is None:
                    raise _truncated_error(entry)
                waiting.append(table)
                num += table.num_rows
            table = pa.concat_tables(waiting)
            writer.write_batch(table.slice(0, count).combine_chunks().to_batches()[0])
            waiting = [table.slice(count)]
            num = num - count


class ArrowRows:
    """An in-memory part of a Parquet file. Each column is converted to an array when it is accessed."""

    def __init__(self, table: Any, schema: Mapping[str, str], path: str, first: int) -> None:
        self.table = table
        self.schema = schema
        self.path = path
        self.first = first
        self._arrays: dict[str, npt.NDArray[Any]] = {}

    def take(self, rows: Indices) -> Columns:
        return Lazy(self.table.column_names, lambda name: self._take(name, rows), len(rows))

    def _take(self, name: str, rows: Indices) -> npt.NDArray[Any]:
        kind = self.schema[name]
        column = self.table[name]
        if kind.startswith(ERROR_PREFIX):
            raise DataError(kind.removeprefix(ERROR_PREFIX))
        if _lacks_nan(column.type) or arrow().types.is_floating(column.type):
            if name not in self._arrays:
                self._arrays[name] = self._numbers(name, kind, column)
            return self._arrays[name][rows]
        out = np.empty(len(rows), object)
        column = column.take(arrow().array(rows))
        try:
            out[:] = column.to_pylist()
        except ValueError:  # Python's datetime does not support nanoseconds
            out[:] = list(column.to_numpy())
        return out

    def _numbers(self, name: str, kind: str, column: Any) -> npt.NDArray[Any]:
        pa = arrow()
        if kind.endswith("?"):
            try:
                column = (column.cast(pa.int8()) if kind == "bool?" else column).cast(pa.float64())
            except pa.ArrowInvalid as error:
                raise DataError(
                    f"{self.path}: column {name!r} has missing values, but its integers are too large to convert to "
                    f"float64 ({error}). Fill in the missing values, or store the column as text."
                ) from error
        elif column.null_count and _lacks_nan(column.type):
            row = int(np.flatnonzero(column.is_null().to_numpy())[0])
            raise DataError(
                f"{self.path}, record {self.first + row + 1}: column {name!r} is empty, but {kind} cannot represent "
                "missing values. Fill in the value, or store the column as floating point to read it as NaN."
            )
        values: npt.NDArray[Any] = column.to_numpy()
        return values


def _lacks_nan(kind: Any) -> bool:
    types = arrow().types
    return bool(types.is_integer(kind) or types.is_boolean(kind))


def arrow() -> Any:
    import pyarrow  # imported lazily: it takes 0.1 s, and most runs do not need it

    return pyarrow


def _arrow_type(name: str) -> Any:
    try:
        return arrow().type_for_alias(name)
    except ValueError as error:
        raise ConfigError(
            f"{name!r} is not a column type. Use a type such as string, int64, float, double or bool."
        ) from error


def _parquet(file: BinaryIO) -> Any:
    from pyarrow import parquet

    # Without buffering, pyarrow reads a column of an entire row group at once.
    return parquet.ParquetFile(file, buffer_size=CHUNK, pre_buffer=False)


@contextmanager
def _parquet_errors(where: str) -> Iterator[None]:
    try:
        yield
    except (arrow().ArrowException, OSError) as error:
        raise DataError(f"{where} is corrupt or is not in Parquet format: {error}. Write the file again.") from error


# -- helpers


def _equal_parts(records: int, largest: int) -> list[int]:
    """Return the sizes of the fewest nearly equal parts that hold ``records`` records, at most ``largest`` each."""
    parts = ceil_div(records, largest)
    return [records * (k + 1) // parts - records * k // parts for k in range(parts)]


def _offsets(begin: int, counts: list[int], stride: int) -> list[int]:
    return [begin, *(begin + stride * np.cumsum(counts, dtype=np.int64)).tolist()]


def read_span(file: BinaryIO, entry: FileIndex, part: int) -> bytes:
    begin, end = entry.cuts[part : part + 2]
    file.seek(begin)
    data = file.read(end - begin)
    if len(data) != end - begin:
        raise _truncated_error(entry)
    return data


def _read_into(file: BinaryIO, out: npt.NDArray[Any], entry: FileIndex, part: int) -> None:
    file.seek(entry.cuts[part])
    if out.nbytes and file.readinto(out.reshape(-1).view(np.uint8).data) != out.nbytes:  # type: ignore[attr-defined]
        raise _truncated_error(entry)


def _truncated_error(entry: FileIndex) -> DataError:
    return DataError(
        f"{entry.path} is shorter than the {entry.size} bytes that it had when it was scanned. Restore the original "
        "file, or start a new run."
    )


BY_SUFFIX: dict[str, Format] = {
    ".npy": Npy(),
    ".csv": Csv(),
    ".parquet": Parquet(),
    ".txt": Lines(),
    ".jsonl": JsonLines(),
    ".ndjson": JsonLines(),
    **dict.fromkeys((".tsv", ".tab", *SPREADSHEETS), Csv()),
}
