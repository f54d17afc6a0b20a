"""Long lines and highly compressed files are read, or rejected, in bounded memory."""

import csv
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from weft.data import Shards
from weft.data.shards import GROUP, MB, Reader
from weft.data.tables.layout import TableOptions
from weft.errors import DataError
from weft.tasks.series_data.time_series import read_series


@pytest.fixture(autouse=True)
def default_csv_limit() -> Iterator[None]:
    before = csv.field_size_limit(128 << 10)
    yield
    csv.field_size_limit(before)


def open_shards(path: Path, **options: float) -> Reader:
    shards = Shards(path, **options)
    return Reader(shards, shards.scan())


def first_column(path: Path) -> list[float]:
    return read_series(str(path), TableOptions(), lambda table: 0)[0].tolist()


@pytest.mark.parametrize("cell", ["word" * 50_000, "a, b; " * 40_000 + "c", "line\n" * 40_000 + "end"], ids=len)
def test_a_cell_of_200_kb_is_read(cell: str, tmp_path: Path) -> None:
    (path := tmp_path / "t.csv").write_text(f'x,text\n1.5,"{cell}"\n2.5,short\n0.5,other\n')
    assert open_shards(path)[0]["text"] == cell
    assert first_column(path) == [1.5, 2.5, 0.5]


def test_a_cell_may_have_more_digits_than_python_converts(tmp_path: Path) -> None:
    (path := tmp_path / "t.csv").write_text("x,bits\n" + "".join(f"{k % 3}.5,{'10' * 3000}{k % 2}\n" for k in range(8)))
    assert first_column(path) == [k % 3 + 0.5 for k in range(8)]
    assert open_shards(path)[1]["bits"] == "10" * 3000 + "1"


def test_an_error_after_a_long_cell_names_its_line(tmp_path: Path) -> None:
    (path := tmp_path / "t.csv").write_text("x,text\n" + "1.5,a\n" * 300 + f"2.5,{'a' * 200_000}\noops,b\n1.5,c\n")
    with pytest.raises(DataError, match="line 303.*'oops'"):
        first_column(path)


@pytest.mark.parametrize("read", [open_shards, first_column])
@pytest.mark.parametrize("lines_before", [0, 1, 300])
def test_a_huge_line_is_rejected_without_being_loaded(read, lines_before: int, tmp_path: Path) -> None:
    head = [b"x,y\n", *[b"1.5,2.5\n"] * 300][:lines_before]
    with (path := tmp_path / "t.csv").open("wb") as file:
        file.writelines([*head, *[b"1.5," * (MB // 4)] * 64, b"\n"])
    tracemalloc.start()
    try:
        with pytest.raises(DataError, match="longer than 4 MiB|allows at most 4194304"):
            read(path)
        assert tracemalloc.get_traced_memory()[1] < 48 * MB
    finally:
        tracemalloc.stop()
        path.unlink()


def test_deeply_nested_json_is_rejected(tmp_path: Path) -> None:
    (path := tmp_path / "t.jsonl").write_text("[1]\n" + "[" * 200_000 + "]" * 200_000 + "\n")
    with pytest.raises(DataError, match="line 2: JSON is nested more than"):
        open_shards(path)


TEXTS = [f"{k % 5}{'x' * 1000}" for k in range(4000)]


@pytest.mark.parametrize(
    ("values", "options"),
    [
        (pa.array(TEXTS), {}),
        (pa.array(TEXTS).dictionary_encode(), {}),
        (pa.array(sorted(TEXTS)), {"use_dictionary": False, "column_encoding": {"x": "DELTA_BYTE_ARRAY"}}),
        (pa.array([[text] for text in TEXTS]), {"row_group_size": 1500}),
        (pa.array([""] * 3072 + TEXTS[:928]), {}),
        (pa.FixedSizeListArray.from_arrays(pa.array(np.zeros(4000 * 128, "f8")), 128), {}),
        (pa.array([f"{k:1000}" for k in range(4000)]), {}),
        (pa.array([f"{k // 5:1000}" for k in range(4000)]), {}),
        (pa.array([f"{k:1000}" for k in range(2000)] + TEXTS[:2000]), {"row_group_size": 2000}),
        (pa.array([f"{k:100}" for k in range(3072)] + TEXTS[:1] * 928), {}),
    ],
    ids=[
        "repeated text",
        "categories",
        "shared prefixes",
        "lists of text",
        "text at the end",
        "zeros",
        "unique",
        "five times",
        "repeats later",
        "boilerplate",
    ],
)
@pytest.mark.parametrize("measured_bytes", [0, 4 * MB])
def test_parquet_parts_are_bounded_by_their_decoded_size(
    values: pa.Array, options: dict, tmp_path: Path, monkeypatch, measured_bytes: int
) -> None:
    monkeypatch.setattr("weft.data.formats.MEASURED_FILE_BYTES", measured_bytes)
    parquet.write_table(pa.table({"id": range(4000), "x": values}), tmp_path / "t.parquet", **options)
    reader = open_shards(tmp_path / "t.parquet", buffer_mb=4)
    assert max(reader.index.part_sizes()[-2:]) * 1000 < 1.2 * 4 * MB / GROUP
    rows = np.arange(0, 4000, 37)
    records = reader.records(rows)
    assert records["id"].tolist() == rows.tolist()
    assert list(records["x"]) == values.take(rows).to_pylist()
