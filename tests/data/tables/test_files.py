"""One small table and one text, in the formats that people, Windows and spreadsheet programs save.

Each format yields the same records, or a DataError that names the cause, the line and the option to set.
"""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import lzma
import subprocess
import sys
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from tests.support.data.series import read_column
from tests.support.data.table_files import german, spreadsheet
from tests.support.tiers import rest_full

from weft.data import Shards
from weft.data.formats import Csv
from weft.data.shards import Reader, each
from weft.data.tables.layout import TableOptions
from weft.errors import ConfigError, DataError, UnknownName
from weft.tasks.text import Text
from weft.tasks.wordvec import WordVec, words_of

ROWS = [(f"2024-01-{d:02}", 980 + 7.25 * d, d - 4, "Köln" if d % 2 else "Málaga, port") for d in range(1, 13)]
NAMES = ("day", "load", "change", "place")


def table(
    separator: str = ",", number: Callable[[float], str] = str, names: tuple[str, ...] | None = NAMES, end: str = "\n"
) -> str:
    rows = [[day, number(load), str(change), f'"{place}"'] for day, load, change, place in ROWS]
    return "".join(separator.join(row) + end for row in ([[*names]] if names else []) + rows)


def read(path: Path, **options: Any) -> Any:
    shards = Shards(path, **options)
    reader = Reader(shards, shards.scan())
    return reader.records(np.arange(len(reader)))


def packed(name: str) -> bytes:
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as archive:
        archive.writestr(name, table())
        archive.writestr("__MACOSX/._" + name, b"\0\0")
    return out.getvalue()


def zstd(text: str) -> bytes:
    out = pa.BufferOutputStream()
    with pa.CompressedOutputStream(out, "zstd") as stream:
        stream.write(text.encode())
    return out.getvalue().to_pybytes()


def page(head: str = "", *, closed: bool = True) -> str:
    """Return HTML like the .xls exports of web portals: the table is nested in another, next to a small one."""
    cells = [NAMES, *[(day, f"{load:,.2f}", str(change), place) for day, load, change, place in ROWS]]
    end = "</td>" if closed else ""
    rows = "".join(f"<tr>{''.join(f'<td class=x>{cell}{end}' for cell in row)}" for row in cells)
    menu = "<table><tr><td>Home<td>Help<tr><td>Log out</table>"
    return f"<!DOCTYPE html>\n<html><head>{head}</head><body><table><tr><td>{menu}<td><TABLE>{rows}</TABLE></table></body></html>"


def excel_2003() -> str:
    def cell(value: Any) -> str:
        kind = "String" if isinstance(value, str) else "Number"
        return f'<Cell><Data ss:Type="{kind}">{value}</Data></Cell>'

    rows = "".join(f"<Row>{''.join(map(cell, row))}</Row>" for row in [NAMES, *ROWS])
    return (
        '<?xml version="1.0"?>\n<?mso-application progid="Excel.Sheet"?>\n<Workbook xmlns="urn:schemas-microsoft-com:office:spreadsheet">'
        f'<Worksheet ss:Name="Data"><Table>{rows}</Table></Worksheet></Workbook>'
    )


FORMS: dict[str, tuple[str, str | bytes]] = {
    "as it is": ("t.csv", table()),
    "byte-order mark": ("t.csv", "\ufeff" + table()),
    "UTF-16": ("t.csv", table().encode("utf-16")),
    "UTF-16 without mark": ("t.csv", table().encode("utf-16-le")),
    "Windows line ends": ("t.csv", table(end="\r\n")),
    "old Mac line ends": ("t.csv", table(end="\r")),
    "no line end at the end": ("t.csv", table().rstrip()),
    "blank lines": ("t.csv", table().replace("2024-01-05", "\n   \n2024-01-05") + "\n\n"),
    "rows of separators": ("t.csv", table() + ",,,\n,,,\n"),
    "separators at the end": ("t.csv", table(end=",,\n")),
    "semicolons": ("t.csv", table(";")),
    "tabs": ("t.tsv", table("\t")),
    "spaces after separators": ("t.csv", table(", ")),
    "Excel's first line": ("t.csv", "sep=;\n" + table(";")),
    "decimal commas and thousands": ("t.csv", table(";", german)),
    "thousands in English": ("t.csv", table(number=lambda x: f'"{x:,.2f}"')),
    "title rows": ("t.csv", "Load of the port\nmade by,Anna\n\n" + table()),
    "total row": ("t.csv", table() + f"Total,{sum(row[1] for row in ROWS)},,\n"),
    "units below the names": ("t.csv", table().replace("place\n", "place\n,MW,%,\n")),
    "names in capitals": ("t.csv", table(names=("Day", "LOAD", "Change ", "place"))),
    "accents as characters of their own": ("t.csv", table().replace("ö", "o\u0308").replace("á", "a\u0301")),
    "gzip": ("t.csv.gz", gzip.compress(table().encode())),
    "bzip2": ("t.csv.bz2", bz2.compress(table().encode())),
    "xz": ("t.csv.xz", lzma.compress(table(";", german).encode("utf-16"))),
    "zstd": ("t.csv.zst", zstd(table())),
    "suffix in capitals": ("T.CSV.GZ", gzip.compress(table().encode())),
    "gzip without its suffix": ("t.csv", gzip.compress(table().encode())),
    "unpacked by a browser": ("t.csv.gz", table()),
    "zip": ("t.zip", packed("t.csv")),
    "spreadsheet": ("t.xlsx", spreadsheet([NAMES, *ROWS])),
    "web page": ("t.xls", page()),
    "web page with open cells": ("t.csv", page(closed=False)),
    "web page in an old encoding": ("t.xls", page('<meta charset="windows-1252">').encode("cp1252")),
    "web page converted to UTF-8": ("t.xls", page('<meta charset="windows-1252">')),
    "XML of Excel 2003": ("t.xls", excel_2003()),
}
RARE_FORMS = {
    "UTF-16 without mark",
    "old Mac line ends",
    "bzip2",
    "xz",
    "zstd",
    "web page with open cells",
    "web page in an old encoding",
}


@pytest.mark.parametrize(
    "form", [pytest.param(form, marks=[pytest.mark.full] if form in RARE_FORMS else []) for form in FORMS]
)
def test_a_table_reads_the_same_in_every_form(tmp_path: Path, form: str) -> None:
    name, content = FORMS[form]
    path = tmp_path / name
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    records = read(path)
    days, loads, changes, places = (records[name] for name in NAMES)
    assert [*zip(days, loads, changes, places)] == ROWS
    assert (loads.dtype, changes.dtype) == (np.float64, np.int64)
    assert read_column(path, "load").tolist() == [row[1] for row in ROWS]


def test_columns_of_a_headerless_table_are_numbered(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text(table(names=None))
    records = read(path)
    assert list(records) == ["0", "1", "2", "3"]
    assert records["1"].tolist() == [row[1] for row in ROWS]
    assert read_column(path, "1").tolist() == [row[1] for row in ROWS]


WITH_SEPARATORS_IN_CELLS = {
    "colours": ("id,rgb\n", "{k},{k};0;250\n", "rgb", "7;0;250"),
    "colours below a title": ("Colours of the port\n\nid,rgb\n", "{k},{k};0;250\n", "rgb", "7;0;250"),
    "text": ("id,text\n", "{k},a;b;c\n", "text", "a;b;c"),
    "names of people": ("id;name, first\n", "{k};Miller, Ann\n", "name, first", "Miller, Ann"),
    "genres": ("id;genres\n", "{k};Action|Comedy|Drama\n", "genres", "Action|Comedy|Drama"),
}


@pytest.mark.parametrize(
    ("form", "end"),
    [*((form, "") for form in WITH_SEPARATORS_IN_CELLS), ("colours", "40 rows\n"), ("names of people", "40 rows\n")],
)
def test_the_header_determines_the_separator(tmp_path: Path, form: str, end: str) -> None:
    """The separator inside the cells would split the rows more evenly, or into cleaner numbers."""
    head, row, name, value = WITH_SEPARATORS_IN_CELLS[form]
    (tmp_path / "t.csv").write_text(head + "".join(row.format(k=k) for k in range(40)) + end)
    records = read(tmp_path / "t.csv", footer=1 if end else 0)
    assert records["id"].tolist() == [*range(40)]
    assert records[name][7] == value


def test_a_comma_in_the_title_is_not_a_separator(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("Port, Berlin\nid;load, MW\n" + "".join(f"{k};{k},5\n" for k in range(40)))
    assert read(tmp_path / "t.csv")["load, MW"][7] == 7.5


COMMENTED = {
    "numpy, spaces": (" ", "# t temp load\n"),
    "numpy, commas": (",", "# t,temp,load\n"),
    "numpy, names parted otherwise": ("\t", "# t temp load\n"),
    "gnuplot": (" ", "# Made by the logger in the port of Berlin\n#\n#  t   temp   load\n"),
    "MATLAB": (" ", "% t temp load\n"),
    "no comment": (" ", "t temp load\n"),
    "a long title": (" ", "Made by the logger in Berlin\nt temp load\n"),
}


@pytest.mark.parametrize("form", rest_full(COMMENTED, keep=2))
def test_the_header_may_be_in_a_comment(tmp_path: Path, form: str) -> None:
    separator, head = COMMENTED[form]
    rows = [separator.join([f"{k}.5", f"{20 + k % 7}.25", f"{1000 + k}.75"]) for k in range(40)]
    (tmp_path / "t.csv").write_text(head + "\n".join(rows))
    options = {"separator": "space"} if separator == " " else {}
    records = read(tmp_path / "t.csv", **options)
    assert list(records) == ["t", "temp", "load"]
    assert records["temp"][:2].tolist() == [20.25, 21.25]
    assert read_column(tmp_path / "t.csv", "temp", TableOptions(**options))[0] == 20.25


@pytest.mark.parametrize("separator", [",", " "])
def test_a_column_may_be_named_with_the_comment_character(tmp_path: Path, separator: str) -> None:
    rows = [separator.join([str(k + 1), f"{1000 + k}.75"]) for k in range(40)]
    (tmp_path / "t.csv").write_text(f"#{separator}load\n" + "\n".join(rows))
    assert read_column(tmp_path / "t.csv", "load", TableOptions(separator=separator))[0] == 1000.75


def test_a_header_with_more_words_than_columns_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("Load MW Temp C\n" + "".join(f"{1000 + k}.5 {k}.25\n" for k in range(40)))
    with pytest.raises(DataError, match=r"line 1 \(Load MW Temp C\) .* has 4 words for 2 columns.*header=1"):
        read_column(tmp_path / "t.csv", "Temp", TableOptions(separator=" "))
    assert read_column(tmp_path / "t.csv", "1", TableOptions(separator=" ", header="1"))[0] == 0.25


def test_names_may_be_numbers(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text(table(names=("time", "773869", "767541", "0")))
    assert read(path)["773869"].tolist() == read_column(path, "773869").tolist() == [row[1] for row in ROWS]
    assert read_column(path, "1").tolist() == [row[1] for row in ROWS]
    path.write_text(
        "0,1,2\n" + "".join(f"{k}.5,{k}.25,{k}\n" for k in range(9))
    )  # as pandas names columns without names
    assert read(path)["0"].tolist() == [k + 0.5 for k in range(9)]


@pytest.mark.parametrize("names", [",2019,2020", ",0,1", ",0"])
def test_numeric_header_is_detected_with_an_unnamed_index_column(tmp_path: Path, names: str) -> None:
    """pandas writes such headers."""
    rows = [f"{k}" + f",{1000 + k}.5" * names.count(",") for k in range(9)]
    (tmp_path / "t.csv").write_text("\n".join([names, *rows]))
    assert read_column(tmp_path / "t.csv", names.split(",")[1]).tolist() == [1000.5 + k for k in range(9)]


def test_first_row_of_a_counter_with_a_gap_is_not_a_header(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("".join(f"{k};{k * 7 % 5}\n" for k in range(20) if k != 1))
    assert len(read_column(tmp_path / "t.csv", "1")) == 19


@pytest.mark.parametrize("name", ["773869.0", '"773,869"', "7.73869E+05", "773 869"])
def test_a_reformatted_numeric_column_name_is_still_a_header(tmp_path: Path, name: str) -> None:
    (tmp_path / "t.csv").write_text(table(names=("time", name, "767541", "0")))
    assert read_column(tmp_path / "t.csv", "1").tolist() == [row[1] for row in ROWS]


ONE_COLUMN = {
    "thousands": ("970\n992\n1.059\n1.104\n980\n1.003\n", [970, 992, 1059, 1104, 980, 1003]),
    "decimal commas": ("97,00\n99,20\n105,05\n100,40\n", [97.0, 99.2, 105.05, 100.4]),
    "named decimal commas": ("price\n1,5\n12,25\n7\n", [1.5, 12.25, 7]),
    "points": ("0.125\n1.250\n1.375\n", [0.125, 1.25, 1.375]),
}


@pytest.mark.parametrize("form", ONE_COLUMN)
def test_a_column_of_numbers(tmp_path: Path, form: str) -> None:
    text, values = ONE_COLUMN[form]
    (tmp_path / "t.csv").write_text(text)
    assert read_column(tmp_path / "t.csv", "").tolist() == values


def test_a_malformed_first_value_is_not_a_header(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("about 5.1,3.5,a\n" + "4.9,3.1,b\n" * 30)
    (tmp_path / "one.csv").write_text("load\nabout 970\n" + "980\n" * 30)
    records = read(tmp_path / "t.csv")
    assert len(records["1"]) == 31
    with pytest.raises(DataError, match="line 1, column '0' contains 'about 5.1'"):
        records["0"]
    with pytest.raises(DataError, match="line 2, column 'load' contains 'about 970'"):
        read_column(tmp_path / "one.csv", "")


def test_html_cells_with_colspan_and_rowspan(tmp_path: Path) -> None:
    rows = "".join(f"<tr><td rowspan=2>day {k}<td>1<td>{k}.5<tr><td>2<td>{k}.75" for k in range(9))
    (tmp_path / "t.xls").write_text(f"<table><tr><th colspan=3>Loads<tr><th>day<th>half<th>load{rows}</table>")
    records = read(tmp_path / "t.xls")
    assert records["day"][:3].tolist() == ["day 0", "day 0", "day 1"]
    assert records["load"][:3].tolist() == [0.5, 0.75, 1.5]


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ("<p>Your session has ended.</p>", r"t.csv is a web page \('Sign in'\) without a table.*login"),
        ("<table><tr><td>a<td>b<tr><td>1<td>2</table>" * 2, r"with 2 tables\. .*save the table that you need as CSV"),
    ],
)
def test_html_without_exactly_one_table_is_rejected(tmp_path: Path, body: str, words: str) -> None:
    (tmp_path / "t.csv").write_text(f"<html><head><title>Sign in</title></head><body>{body}</body></html>")
    with pytest.raises(DataError, match=words):
        read(tmp_path / "t.csv")


def test_formulas_without_cached_values_are_rejected(tmp_path: Path) -> None:
    """Programs that do not evaluate formulas write such files."""
    content = io.BytesIO(spreadsheet([("day", "load", "twice"), *[(f"day {k}", k, 12345) for k in range(9)]]))
    out = io.BytesIO()
    with zipfile.ZipFile(content) as old, zipfile.ZipFile(out, "w") as new:
        for name in old.namelist():
            new.writestr(name, old.read(name).replace(b"<v>12345</v>", b"<f>B2*2</f><v />"))
    (tmp_path / "t.xlsx").write_bytes(out.getvalue())
    words = (
        "column 'twice' is empty. The file has formulas that were never calculated. Open it in a spreadsheet program"
    )
    with pytest.raises(DataError, match=words):
        read_column(tmp_path / "t.xlsx", "twice")
    records = read(tmp_path / "t.xlsx")
    assert records["load"].tolist() == [*range(9)]
    with pytest.raises(DataError, match=words):
        records["twice"]


@pytest.mark.full
def test_quotes_escaped_by_backslashes(tmp_path: Path) -> None:
    """MySQL, Spark and Python's csv module can be configured to write this format."""
    some = ['say "hi", you', "C:\\", 'two\nlines "x"', '5" pipe', "a\\b", '\\"', "plain", ""]
    texts = [
        some[k % len(some)] + "x" * (k % 97) * (k % 3) for k in range(40_000)
    ]  # over 1 MB, which is read at a time
    with (tmp_path / "t.csv").open("w", newline="") as file:
        writer = csv.writer(file, doublequote=False, escapechar="\\", quoting=csv.QUOTE_NONNUMERIC, lineterminator="\n")
        writer.writerows([["id", "text"], *enumerate(texts)])
    records = read(tmp_path / "t.csv")
    assert records["id"].tolist() == [*range(len(texts))]
    assert records["text"].tolist() == texts


def test_inconsistent_quote_escaping_is_rejected(tmp_path: Path) -> None:
    r"""Where a value ends with a backslash, "say \"hi\"" can only be a mistake."""
    (tmp_path / "t.csv").write_text('name,x\n"C:\\",1\n"say \\"hi\\"",2\n')
    with pytest.raises(DataError, match="t.csv: the quotation marks on line 3 do not follow .*RFC 4180"):
        read(tmp_path / "t.csv")
    (tmp_path / "t.csv").write_text('name,x\n"C:\\",1\n"say ""hi""",2\n')
    assert read(tmp_path / "t.csv")["name"].tolist() == ["C:\\", 'say "hi"']


def test_columns_aligned_by_spaces(tmp_path: Path) -> None:
    rows = [f"{day:<12}{load:>9}   {change:>4}\n" for day, load, change, _ in ROWS]
    (tmp_path / "t.csv").write_text("".join(["  day   load   change\n", *rows]))
    with pytest.raises(DataError, match="line 2, .*separator=space if the columns are separated by spaces"):
        read_column(tmp_path / "t.csv", "")
    records = read(tmp_path / "t.csv", separator="space")
    assert [*zip(records["day"], records["load"], records["change"])] == [row[:3] for row in ROWS]
    assert read_column(tmp_path / "t.csv", "load", TableOptions(separator="space")).tolist() == [row[1] for row in ROWS]


def test_column_types_are_inferred_from_the_entire_file(tmp_path: Path) -> None:
    """The file has many parts, and values far beyond the first parts affect the types."""
    rows = [[str(k), str(k), str(k), str(k), "1"] for k in range(5000)]
    rows[4000] = ["", "0.5", "0123", "12345678901234567890", "NA"]
    (tmp_path / "t.csv").write_text("\n".join(["missing,broken,code,long,na", *map(",".join, rows)]))
    records = read(tmp_path / "t.csv", buffer_mb=0.05)
    assert records["missing"].dtype == records["broken"].dtype == records["na"].dtype == np.float64
    assert np.isnan(records["missing"][4000])
    assert np.isnan(records["na"][4000])
    assert records["missing"][4001] == 4001
    assert records["broken"][3999:4002].tolist() == [3999, 0.5, 4001]
    assert records["code"][4000] == "0123"
    assert records["long"][3999:4001].tolist() == ["3999", "12345678901234567890"]


IDS_OR_NUMBERS: dict[str, tuple[list[str], Any]] = {
    "ids": (["1E1", "2E5", "12E3"], "1E1"),
    "ids beside whole numbers": (["205", "2E5", "117"], "205"),
    "an id far below": ([*["205"] * 4000, "2E5"], "205"),
    "small letters": (["1e5", "2e5", "1e6"], 1e5),
    "signs": (["1E+05", "2E+05", "5E-01"], 1e5),
    "points": (["1.5E3", "2E5", "7E3"], 1500),
    "a point far below": (["2E5", *["7E3"] * 4000, "0.5"], 2e5),
}


@pytest.mark.parametrize("form", rest_full(IDS_OR_NUMBERS, keep=2))
def test_ids_with_an_e_are_not_parsed_as_floats(tmp_path: Path, form: str) -> None:
    cells, first = IDS_OR_NUMBERS[form]
    (tmp_path / "t.csv").write_text("\n".join(["id,x", *(f"{cell},1" for cell in cells)]))
    assert read(tmp_path / "t.csv", buffer_mb=0.05)["id"][0] == first
    assert read(tmp_path / "t.csv", format=Csv(types={"id": "double"}))["id"][0] == float(first)


def test_invalid_columns_raise_only_when_accessed(tmp_path: Path) -> None:
    rows = ["used,strange", *(f"{k},{k}" for k in range(99)), "99,oops"]
    (tmp_path / "t.csv").write_text("\n".join(rows))
    records = read(tmp_path / "t.csv")
    assert records["used"].sum() == 4950
    with pytest.raises(
        DataError, match=r"t.csv, line 101, column 'strange' contains 'oops', but the column is numeric.*string"
    ):
        records["strange"]
    assert each(records)[3]["used"] == 3
    assert read(tmp_path / "t.csv", format=Csv(types={"strange": "string"}))["strange"][99] == "oops"
    with pytest.raises(UnknownName, match="Unknown column 'usde'. Did you mean 'used'"):
        records["usde"]


def test_parquet_columns_with_nulls_are_readable(tmp_path: Path) -> None:
    from pyarrow import parquet

    times = pa.array([1704067200123456789, None, 3], pa.timestamp("ns"))
    columns = {"x": [1, 2, 3], "coupon": pa.array([7, None, 9]), "time": times, "ok": pa.array([True, None, False])}
    parquet.write_table(pa.table(columns), tmp_path / "t.parquet")
    records = read(tmp_path / "t.parquet")
    assert records["x"].tolist() == [1, 2, 3]
    assert np.array_equal(records["coupon"], [7, np.nan, 9], equal_nan=True)
    assert np.array_equal(records["ok"], [1, np.nan, 0], equal_nan=True)
    assert records["time"][0] == np.datetime64(1704067200123456789, "ns")


@pytest.mark.full
def test_row_groups_larger_than_the_buffer(tmp_path: Path) -> None:
    from pyarrow import parquet

    ids = np.arange(50_000)
    columns = {"id": ids, "text": pa.array([f"t{k}" for k in ids]).dictionary_encode()}
    parquet.write_table(pa.table(columns), tmp_path / "t.parquet", row_group_size=30_000)
    shards = Shards(tmp_path / "t.parquet", buffer_mb=0.5, split=4)
    reader = Reader(shards, shards.scan())
    assert len(reader.index.shards()) == 4
    order = np.random.default_rng(0).permutation(50_000)[:300]
    records = reader.records(order)
    assert records["id"].tolist() == order.tolist()
    assert records["text"].tolist() == [f"t{k}" for k in order]


@pytest.mark.multiprocess
def test_memory_does_not_grow_with_the_row_group_size(tmp_path: Path) -> None:
    """Measures peak resident memory while reading from a single 100 MB row group."""
    from pyarrow import parquet

    ids = np.arange(6_000_000)
    columns = {"id": ids, "x": ids / 7}
    parquet.write_table(pa.table(columns), tmp_path / "t.parquet", use_dictionary=False, row_group_size=len(ids))
    script = (
        "import resource, numpy as np, pyarrow.parquet\n"
        "from weft.data.shards import Reader, Shards\n"
        f"shards = Shards({str(tmp_path / 't.parquet')!r}, buffer_mb=8)\n"
        "def peak_kb(): return int(next(l for l in open('/proc/self/status') if l.startswith('VmHWM')).split()[1])\n"
        "pyarrow.array([0])\n"  # imports pandas, if it is installed
        "before = peak_kb()\n"
        "reader = Reader(shards, shards.scan())\n"
        "assert reader.records(np.array([5_000_000, 3]))['id'].tolist() == [5_000_000, 3]\n"
        "print(peak_kb() - before)\n"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) < 40 << 10, "kilobytes"


AMBIGUITIES = {
    "a thousand or a decimal": (
        "x;y\n1.234;2.345\n3.456;4.567\n",
        "t.csv, line 2: 1.234 could mean 1234 or 1.234. Set decimal=',' or decimal='.'.",
        {"decimal": "."},
        [1.234, 3.456],
    ),
    "one column or two": (
        "1,5\n2,7\n1,1\n3,4\n",
        "t.csv, line 1: '1,5' could be one number or two columns. Set decimal=',' for one number, or separator=',' for two columns.",
        {"separator": ","},
        [1, 2, 1, 3],
    ),
    "names or values": (
        "2019,2020\n" + "".join(f"{k}.5,{k}.25\n" for k in range(1, 9)),
        "t.csv, line 1 (2019, 2020) could be a header or data. Set header=1 or header=no",
        {"header": "1"},
        [k + 0.5 for k in range(1, 9)],
    ),
    "years above a count": (
        "2019,2020\n" + "".join(f"{k},{1000 + k}.25\n" for k in range(9)),
        "t.csv, line 1 (2019, 2020) could be a header or data. Set header=1 or header=no",
        {"header": "1"},
        [*range(9)],
    ),
    "a name or a value": (
        "Anna,5\nBob,3\nCid,4\n",
        "t.csv, line 1 (Anna, 5) could be a header or data. Set header=1 or header=no",
        {"header": "no"},
        ["Anna", "Bob", "Cid"],
    ),
    "a row of totals": (
        "x,y\nA,1\nB,2\nTotal,3\n",
        "t.csv: the last line (Total,3) may be a row of totals or a note. Set footer=1",
        {"footer": "1"},
        ["A", "B"],
    ),
    "a total in any language": (
        "day,y\n" + "".join(f"2024-01-0{k},5\n" for k in range(1, 9)) + "Razem,40\n",
        "t.csv: the last line (Razem,40) may be a row of totals or a note. Set footer=1",
        {"footer": "1"},
        [f"2024-01-0{k}" for k in range(1, 9)],
    ),
    "notes below": (
        "day,y\n"
        + "".join(f"2024-01-0{k},5\n" for k in range(1, 9))
        + "\nSource: the city,\nTotal,40\nRetrieved in May,\n",
        "t.csv: the last 3 lines (including 'Source: the city') may be totals or notes. Set footer=3",
        {"footer": "3"},
        [f"2024-01-0{k}" for k in range(1, 9)],
    ),
    "wavelengths or values": (
        "day,450.5,451.5\n" + "".join(f"2024-01-0{k},450.{k},460.{k}\n" for k in range(1, 9)),
        "t.csv, line 1 (day, 450.5, 451.5) could be a header or data. Set header=1 or header=no",
        {"header": "1"},
        [f"2024-01-0{k}" for k in range(1, 9)],
    ),
}


@pytest.mark.parametrize("doubt", AMBIGUITIES)
def test_ambiguity_gives_a_short_error_and_an_option_resolves_it(tmp_path: Path, doubt: str) -> None:
    text, message, option, values = AMBIGUITIES[doubt]
    path = tmp_path / "t.csv"
    path.write_text(text)
    with pytest.raises(DataError) as caught:
        next(iter(read(path).values()))
    assert message in caught.value.message
    assert len(caught.value.message) < 200 + len(str(tmp_path))
    assert next(iter(read(path, **option).values())).tolist() == values


def test_options_are_applied_or_refused(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text("a comment, with a comma\n" + table("|", german))
    assert read(path, separator="|", decimal=",", header=2)["load"].tolist() == [row[1] for row in ROWS]
    for options, words in (
        ({"decimal": "x"}, "decimal='x'"),
        ({"separator": "ab"}, "separator='ab'"),
        ({"separator": ",", "decimal": ","}, "cannot both be ','"),
        ({"header": "first"}, "header='first'"),
        ({"footer": -1}, "footer='-1'"),
        ({"encoding": "latin-15"}, "encoding='latin-15' is not a known encoding"),
    ):
        with pytest.raises(ConfigError, match=words):
            Shards(path, **options)
    np.save(tmp_path / "a.npy", np.zeros(3))
    with pytest.raises(ConfigError, match="decimal= applies only to text files and tables, but the format is npy"):
        Shards(tmp_path / "a.npy", decimal=",").scan()
    with pytest.raises(ConfigError, match="sheet='x' applies only to spreadsheets"):
        Shards(path, sheet="x").scan()
    assert TableOptions(separator="tab").separator == "\t"


def test_resume_rejects_changed_table_options(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text(table(";", german))
    index = Shards(path).scan()
    assert Shards(path, separator=";").same(index) is index
    with pytest.raises(ConfigError, match=r"decimal='.' cannot be used, .* with decimal=','. Remove the option"):
        Shards(path, decimal=".").same(index)
    with pytest.raises(ConfigError, match="cannot be used, because the run started .* with encoding='utf-8'"):
        Shards(path, encoding="windows-1252").same(index)


def test_json_lines(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text('\ufeff{"a": 1}\n\n{"a": NaN}\r\n   \n{"a": "é"}\n\n')
    assert read(path).tolist() == ['{"a": 1}', '{"a": NaN}', '{"a": "é"}']
    path.write_text('{"a": 1}\n' * 70 + '{"a": 1,}\n{"a": 2}\n')
    with pytest.raises(DataError, match=r"a.jsonl, line 71 is not valid JSON .*: '{\"a\": 1,}'"):
        read(path)
    path.write_text('[\n  {"a": 1}\n]\n')
    with pytest.raises(DataError, match="line 1 is not valid JSON .*Each line must be a complete JSON value"):
        read(path)


def test_words_in_any_script() -> None:
    assert words_of("हिन्दी भाषा सुंदर है।") == ["हिन्दी", "भाषा", "सुंदर", "है"]
    assert words_of("nai\u0308ve 3d x2 don't été") == ["naïve", "x2", "don", "t", "été"]


def test_text_in_other_encodings(tmp_path: Path) -> None:
    text = "The café owner wrote about the long road, and the señora read it. " * 60
    words = {}
    for name, content, options in (
        ("plain.txt", text.encode(), {}),
        ("mark.txt", b"\xef\xbb\xbf" + text.encode(), {}),
        ("wide.txt", text.encode("utf-16"), {}),
        ("old.txt", text.encode("cp1252"), {"encoding": "cp1252"}),
        ("packed.txt.gz", gzip.compress(text.encode()), {}),
    ):
        path = tmp_path / name
        path.write_bytes(content)
        words[name] = WordVec(text=str(path), **options).corpus().words
        train, test = Text(str(path), seq_len=8, **options).data()
        reader = Reader(train, train.scan())
        start = bytes(reader.records(np.arange(3))[:, :8].tobytes())
        assert start == text.encode()[:24], name
        assert bytes(test.tensors[0][-1].numpy()) in text.encode()
    assert all(found == words["plain.txt"] for found in words.values())
    assert "café" in words["plain.txt"]
    with pytest.raises(DataError, match=r"old.txt, line 1: the byte 0xe9 is not UTF-8.*encoding=cp1252"):
        WordVec(text=str(tmp_path / "old.txt")).corpus()


def test_empty_binary_corrupt_or_missing_files_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "empty.txt").touch()
    (tmp_path / "picture.txt").write_bytes(b"\x89PNG\r\n" + bytes(range(256)) * 9)
    (tmp_path / "cut.txt.gz").write_bytes(gzip.compress(b"some text " * 999)[:-20])
    (tmp_path / "sheet.txt").write_bytes(spreadsheet([NAMES, *ROWS]))
    for name, words in (
        ("empty.txt", "empty.txt is empty"),
        ("picture.txt", "picture.txt is not utf-8 text: it contains binary data"),
        ("sheet.txt", "A spreadsheet needs its suffix"),
        ("cut.txt.gz", "cut.txt.gz cannot be decompressed as gzip.*download it again"),
        ("none.txt", "none.txt cannot be read: No such file"),
        ("", "cannot be read: Is a directory"),
    ):
        with pytest.raises(DataError, match=words):
            WordVec(text=str(tmp_path / name)).corpus()
        with pytest.raises(DataError, match=words):
            Text(str(tmp_path / name), seq_len=8).data()[0].scan()
        with pytest.raises(DataError, match=words):
            read_column(tmp_path / name, "")
