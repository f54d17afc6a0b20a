"""A reader for small numeric tables, in CSV or spreadsheet files, that are used to configure a run."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from weft.data.tables.column_types import numbered_records, records_in
from weft.data.tables.files import CHUNK, lines_before, open_file, shortened
from weft.data.tables.layout import TableOptions, open_table
from weft.data.tables.number_format import NotNumber, numbers
from weft.data.tables.records import pieces, record_ends
from weft.errors import DataError


def read_numbers(path: str, names: Sequence[str]) -> Iterator[tuple[int, list[float]]]:
    """Yield the line number of each record and its values in the requested columns, with NaN for missing values.

    ``names`` must be lowercase, and are matched against the header case-insensitively. Raises DataError if a column is
    missing or contains text.
    """
    with open_file(path) as file:
        _, text, table = open_table(file, path, TableOptions())
        header = [name.casefold() for name in table.columns]
        keys = list[str]()
        for name in names:
            if header.count(name) != 1:
                found = f"has: {shortened(', '.join(table.names))}" if table.has_header else "has no header row"
                raise DataError(f"{path} needs exactly one column named {name!r}, but it {found}.")
            if doubt := table.doubts.get(table.columns[header.index(name)]):
                raise DataError(doubt)
            keys.append(str(header.index(name)))
        text.seek(table.begin)
        ends = record_ends(text, quoted=True, base=table.begin, path=path, end=table.end)
        for part in pieces(ends, table.begin, CHUNK, None, path):
            data = part.read(text)
            before = lines_before(text, part.begin)
            records = records_in(data, part, table.by_position(), text, *keys)
            lines = [before + line for line, _ in numbered_records(data, table)]
            try:
                columns = [numbers(records[key], table.decimal).fill_null(math.nan).to_pylist() for key in keys]
            except NotNumber as error:
                where = f"{path}, line {lines[min(error.row, len(lines) - 1)]}"
                raise DataError(f"{where}: {shortened(error.value)!r} is not a number.") from None
            # A record of quoted empty cells has no entry in ``lines``. It is all NaN, so it must not be dropped.
            lines += [before + 1] * (records.num_rows - len(lines))
            yield from zip(lines, map(list, zip(*columns, strict=True)), strict=False)
