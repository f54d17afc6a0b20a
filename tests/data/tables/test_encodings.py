"""UTF-8 and UTF-16 open without an option. Any other encoding gives an error that names ``encoding=``."""

from __future__ import annotations

import gzip
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from tests.support.data.series import read_column

from weft.data import Schema, Shards
from weft.data.formats import Windows
from weft.data.shards import Reader
from weft.data.tables.files import CHUNK, Content
from weft.errors import ConfigError, DataError
from weft.tasks.wordvec import WordVec

LOADS = [980 + 7.25 * k for k in range(12)]


def write(path: Path, names: tuple[str, str, str], word: str, encoding: str) -> Path:
    rows = [f"2024-01-{k + 1:02};{load};{word}" for k, load in enumerate(LOADS)]
    path.write_bytes("\n".join([";".join(names), *rows, ""]).encode(encoding))
    return path


def read(path: Path, **options: Any) -> Any:
    shards = Shards(path, **options)
    reader = Reader(shards, shards.scan())
    return reader.records(np.arange(len(reader)))


@pytest.mark.parametrize(
    ("line", "text"),
    [(1, "day;load;Город"), (3000, "2024-01-01;5.5;Москва"), (5000, "Итого;5.5;")],
    ids=["header", "unused column", "total"],
)
def test_a_legacy_encoding_requires_the_option(tmp_path: Path, line: int, text: str) -> None:
    lines = ["day;load;city", *["2024-01-01;5.5;7"] * 4999]
    lines[line - 1] = text
    path = tmp_path / "t.csv"
    path.write_bytes("\n".join(lines).encode("cp1251"))
    for attempt in (
        lambda: read(path, buffer_mb=0.05),
        lambda: read(path, schema=Schema({"load": float})),
        lambda: read(path, format=Windows(8, 8, encoding="auto")),
        lambda: read_column(path, "load"),
    ):
        with pytest.raises(DataError, match=rf"t.csv, line {line}: the byte 0x.. is not UTF-8.*encoding="):
            attempt()
    assert set(read(path, encoding="cp1251")["load"]) == {5.5}


@pytest.mark.parametrize(
    ("text", "saved", "encoding"),
    [
        ("Дата и нагрузка\n", "utf-16-le", "auto"),
        ("一 one\n", "utf-16-le", "auto"),  # starts with a zero byte, as big-endian ASCII does
        ("day and load\n", "utf-16-le", "utf-16-be"),
        ("day and load\n", "utf-16", "cp1252"),
    ],
)
def test_utf16_is_never_read_with_another_codec(tmp_path: Path, text: str, saved: str, encoding: str) -> None:
    path = tmp_path / "t.txt"
    path.write_bytes((text * 3).encode(saved))
    with pytest.raises(DataError, match="contains binary data. Set encoding="):
        read(path, encoding=encoding)
    assert read(path, encoding=saved).tolist() == [text.strip()] * 3


def test_a_stray_nul_is_not_binary_data(tmp_path: Path) -> None:
    (tmp_path / "t.txt").write_text("a line of text\n" * 9 + "padded\0\n")
    assert read(tmp_path / "t.txt")[-1] == "padded\0"


def test_windows_accept_a_character_at_the_end_of_the_checked_start(tmp_path: Path) -> None:
    (tmp_path / "t.txt").write_bytes(b"a" * (CHUNK - 1) + "éa".encode())
    assert Shards(tmp_path / "t.txt", format=Windows(8, 8, encoding="auto")).scan()


@pytest.mark.parametrize("schema", [None, Schema({"load": float})])
@pytest.mark.parametrize("content", [None, Content("gzip"), Content(returns=True)])
def test_a_stored_index_reads_what_a_scan_rejects(tmp_path: Path, content: Content | None, schema: Any) -> None:
    """Version 0.8 indexed tables with invalid bytes in unused columns, and compressed files under any suffix."""
    path = write(tmp_path / "t.csv", ("day", "load", "city"), "Koln", "ascii")
    shards = Shards(path, schema=schema)
    index = shards.scan()
    data = path.read_bytes().replace(b"Koln", "Köln".encode("cp1252"))
    if content:
        data = gzip.compress(data) if content.packed else data.replace(b"\n", b"\r")
    path.write_bytes(data)
    stat = path.stat()
    entry = msgspec.structs.replace(index.files[0], size=stat.st_size, mtime_ns=stat.st_mtime_ns, content=content)
    stored = msgspec.structs.replace(index, files=[entry])
    assert Reader(shards, shards.same(stored)).records(np.arange(len(LOADS)))["load"].tolist() == LOADS


def test_non_breaking_space_as_thousands_separator_in_cp1252(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_bytes("jour;ventes\n2024-01-01;1\xa0234,50\n2024-01-02;987,00\n".encode("cp1252"))
    for attempt in (lambda: read(tmp_path / "t.csv")["ventes"], lambda: read_column(tmp_path / "t.csv", "ventes")):
        with pytest.raises(DataError, match="line 2: .* not UTF-8.*encoding=cp1252"):
            attempt()
    assert read(tmp_path / "t.csv", encoding="cp1252")["ventes"].tolist() == [1234.5, 987]


def test_another_encoding_is_rejected_for_a_utf8_file(tmp_path: Path) -> None:
    path = write(tmp_path / "t.csv", ("day", "load", "Größe"), "Köln", "utf-8")
    for attempt in (lambda: read(path, encoding="cp1252"), lambda: WordVec(text=str(path), encoding="cp1252").corpus()):
        with pytest.raises(ConfigError, match=r"t.csv is UTF-8, and encoding=cp1252 would garble"):
            attempt()
    assert set(read(path, encoding="utf-8")["Größe"]) == {"Köln"}


@pytest.mark.parametrize("ends", [("\r", "\n"), ("\r", "\r\n"), ("\r\n", "\n"), ("\r", "\r")])
def test_mixed_line_endings(tmp_path: Path, ends: tuple[str, str]) -> None:
    rows = ["day,load,note", *(f'2024-01-{k + 1:02},{load},"a\nb"' for k, load in enumerate(LOADS))]
    (tmp_path / "t.csv").write_bytes("".join(row + ends[k % 2] for k, row in enumerate(rows)).encode())
    records = read(tmp_path / "t.csv")
    assert records["load"].tolist() == LOADS
    assert set(records["note"]) == {"a\nb"}


def test_a_line_with_too_many_cells_in_an_old_encoding(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_bytes(("a,b\nx,1\nGröße,2,3\n" + "y,4\n" * 9).encode("cp1252"))
    with pytest.raises(DataError, match="line 3: .* not UTF-8.*encoding="):
        read(tmp_path / "t.csv")
    with pytest.raises(DataError, match="line 3 has 3 cells, but the table has 2"):
        read(tmp_path / "t.csv", encoding="cp1252")
