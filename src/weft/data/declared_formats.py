"""Formats that read tables according to a ``Schema``. Each record is parsed on its own."""

from __future__ import annotations

import csv
import io
import json
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Any, BinaryIO

import numpy as np

from weft.data.formats import (
    ArrayRows,
    Csv,
    FileIndex,
    Format,
    JsonLines,
    LoadedPart,
    Parquet,
    Scan,
    TextLines,
    read_span,
)
from weft.data.schema import DTYPES, Schema
from weft.data.tables.column_types import check_stray_quotes
from weft.data.tables.files import decode, identify, lines_before, plain, shortened
from weft.data.tables.layout import allow_long_cells, as_declared, declared_format
from weft.data.tables.records import pieces, record_ends
from weft.errors import ConfigError, DataError

Records = Iterator[tuple[int, Any]]  # each record's line or record number, and its cells by name


@dataclass(frozen=True)
class Declared(Format):
    """Base class for formats that check and convert the records of the format ``base``."""

    unit = "record"  # what the numbers in error messages count
    base: Any
    schema: Schema

    @abstractmethod
    def records(self, file: BinaryIO, entry: FileIndex, part: int) -> Records: ...

    def plain(self, file: BinaryIO, entry: FileIndex) -> Any:
        return self.base.plain(file, entry)

    def read(self, file: BinaryIO, entry: FileIndex, part: int, schema: Mapping[str, Any]) -> LoadedPart:
        return ArrayRows(self.convert(self.records(file, entry, part), entry.path, entry.table.get("decimal", ".")))

    def convert(self, records: Records, path: str, decimal: str) -> dict[str, Any]:
        """Return an array for each declared column, or raise DataError at the first violation."""
        columns = self.schema.columns
        converters = {name: column.converter(decimal) for name, column in columns.items()}
        values: dict[str, list[Any]] = {name: [] for name in columns}
        for number, record in records:
            where = f"{path}, {self.unit} {number}"
            for name, convert in converters.items():
                if not isinstance(record, dict) or name not in record:
                    raise DataError(f"{where} has no column {name!r}, which the schema declares. Add or rename it.")
                try:
                    values[name].append(convert(record[name]))
                except ValueError as error:
                    raise DataError(f"{where}, column {name!r}: {shortened(repr(record[name]))} {error}.") from None
        return {name: np.array(values[name], DTYPES[str(column.type)]) for name, column in columns.items()}


class DeclaredParquet(Declared):
    def scan(self, file: BinaryIO, path: str, part_bytes: int, most: int) -> Scan:
        scan = self.base.scan(file, path, part_bytes, most)
        entry = scan.entry(path, size=0, mtime_ns=0)
        file = self.plain(file, entry)
        for part in range(len(scan.counts)):
            self.read(file, entry, part, {})
        return Scan({}, scan.cuts, scan.counts, scan.content, scan.table)

    def records(self, file: BinaryIO, entry: FileIndex, part: int) -> Records:
        rows = self.base.read(file, entry, part, {})
        table = rows.table.rename_columns(as_declared(rows.table.column_names, self.schema.columns, entry.path))
        names = [name for name in table.column_names if name in self.schema.columns]
        return enumerate(table.select(names).to_pylist(), rows.first + 1)


class DeclaredJsonLines(Declared):
    base: JsonLines

    def scan(self, file: BinaryIO, path: str, part_bytes: int, most: int) -> Scan:
        return self.base.scan(file, path, part_bytes, most, lambda lines: self.convert(self._parse(lines), path, "."))

    def records(self, file: BinaryIO, entry: FileIndex, part: int) -> Records:
        return self._parse(self.base.read(file, entry, part, {}))

    def _parse(self, lines: TextLines) -> Records:
        for number, line in enumerate(lines.take(np.arange(len(lines.bounds))), lines.first + 1):
            where = f"{lines.path}, record {number}"
            try:
                record = json.loads(line)
            except ValueError:
                raise DataError(f"{where} is not one JSON object. Write one per line.") from None
            if isinstance(record, dict) and not self.schema.columns.keys() <= record.keys():
                record = dict(zip(as_declared(record, self.schema.columns, where), record.values(), strict=True))
            yield number, record


class DeclaredCsv(Declared):
    unit = "line"

    def scan(self, file: BinaryIO, path: str, part_bytes: int, most: int) -> Scan:
        options = self.base.stated
        content = identify(file, path, encoding=options.encoding, sheet=options.sheet, by_first_line=True)
        text = plain(file, path, content)
        table = declared_format(text, path, options, list(self.schema.columns), most)
        layout = {"columns": table.columns, "separator": table.separator, "decimal": table.decimal}
        scan = Scan({}, [table.begin], [], content.unless_plain(), layout)
        line = lines_before(text, table.begin) + 1
        text.seek(table.begin)
        ends = record_ends(text, quoted=True, base=table.begin, path=path, end=table.end)
        for part in pieces(ends, table.begin, part_bytes, most, path):
            data = part.read(text)
            decode(data, part.begin, text, path)
            check_stray_quotes(data, part, table, text)
            first, *_ = self.convert(_csv_records(data, path, layout, line), path, table.decimal).values()
            scan.cuts.append(part.end)
            scan.counts.append(len(first))
            line += data.count(b"\n")
        return scan

    def records(self, file: BinaryIO, entry: FileIndex, part: int) -> Records:
        # Line numbers do not matter here, because the scan has checked every record.
        return _csv_records(read_span(file, entry, part), entry.path, entry.table, line=1)


def _csv_records(data: bytes, path: str, layout: Mapping[str, Any], line: int) -> Records:
    separator = layout["separator"]
    begin = 0
    for end in chain.from_iterable(record_ends(io.BytesIO(data), quoted=True)):
        span = data[begin:end].decode(errors="replace")  # a stored index may cover invalid bytes in undeclared columns
        begin = end
        line += span.count("\n")
        text = allow_long_cells(span.lstrip("\r\n"))
        number = line - text.count("\n")
        if not text.strip(" \t\r\n" + separator):
            continue
        try:
            cells = next(csv.reader([text.rstrip(" \r\n")], delimiter=separator, skipinitialspace=True, strict=True))
            yield number, dict(zip(layout["columns"], cells, strict=True))
        except (csv.Error, ValueError):
            raise DataError(
                f"{path}, line {number} is not a CSV record of {len(layout['columns'])} cells: {shortened(text)!r}. "
                'Fix its separators, line ending or quotes (write an inner quote as ""), or set separator= or footer=.'
            ) from None


def with_schema(base: Format, schema: Schema) -> Format:
    """Return the format that reads the files of ``base`` according to ``schema``."""
    if isinstance(base, Csv) and not base.types:
        return DeclaredCsv(base, schema)
    if isinstance(base, Parquet):
        return DeclaredParquet(base, schema)
    if isinstance(base, JsonLines):
        return DeclaredJsonLines(base, schema)
    raise ConfigError(
        "Shards: schema= applies only to Parquet, JSON Lines, and CSV files or spreadsheets without Csv(types=...). "
        f"Remove it, or change the format, which is {base.name}."
    )
