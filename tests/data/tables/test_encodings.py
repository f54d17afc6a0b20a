"""Legacy encodings are never guessed.

Column names and values are rejected until the encoding is specified, and the error lists the encodings that fit.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from tests.support.data.series import read_column

from weft.data import Shards
from weft.data.shards import Reader
from weft.errors import ConfigError, DataError
from weft.tasks.wordvec import WordVec

LOADS = [980 + 7.25 * k for k in range(12)]


def write(path: Path, names: tuple[str, str, str], word: str, encoding: str, last: str = "") -> Path:
    rows = [f"2024-01-{k + 1:02};{load};{word}" for k, load in enumerate(LOADS)]
    path.write_bytes("\n".join([";".join(names), *rows, last]).encode(encoding))
    return path


def read(path: Path, **options: Any) -> Any:
    shards = Shards(path, **options)
    reader = Reader(shards, shards.scan())
    return reader.records(np.arange(len(reader)))


def test_non_utf8_column_names_require_the_encoding_option(tmp_path: Path) -> None:
    names = ("Дата", "Нагрузка", "Город")
    path = write(tmp_path / "t.csv", names, "Москва", "cp1251")
    for attempt in (lambda: read(path), lambda: read_column(path, "1")):
        with pytest.raises(DataError, match=r"t.csv, line 1: .* not UTF-8.*encoding=cp1251 reads 'Дата'") as caught:
            attempt()
        assert "cp1252" not in str(caught.value)
    records = read(path, encoding="cp1251")
    assert tuple(records) == names
    assert records["Нагрузка"].tolist() == LOADS
    assert set(records["Город"]) == {"Москва"}


def test_only_what_is_used_needs_an_encoding(tmp_path: Path) -> None:
    """Title rows above the header and the values of other columns need no encoding."""
    path = write(tmp_path / "t.csv", ("day", "load", "city"), "Москва", "cp1251")
    path.write_bytes("Отчёт\n\n".encode("cp1251") + path.read_bytes())
    assert read(path)["load"].tolist() == read_column(path, "load").tolist() == LOADS
    with pytest.raises(DataError, match="line 4: .*encoding=cp1251 reads 'Москва'"):
        read(path)["city"]


WORDS = {
    "cp1252": "Größe",
    "cp1250": "wartość",
    "cp1251": "значение",
    "cp1253": "τιμή",
    "cp1254": "değer",
    "cp1255": "ערך",
    "cp1256": "القيمة",
    "cp1257": "reikšmė",
    "cp932": "気温",
    "gb18030": "温度",
    "cp949": "온도",
    "mac_roman": "Größe",
    "cp866": "Значение",
}


@pytest.mark.parametrize("encoding", WORDS)
def test_error_lists_the_right_encoding_among_at_most_five(tmp_path: Path, encoding: str) -> None:
    path = write(tmp_path / "t.csv", ("day", "load", WORDS[encoding]), "x", encoding)
    with pytest.raises(DataError) as caught:
        read(path)
    message = caught.value.message
    assert f"encoding={encoding} reads '{WORDS[encoding]}'" in message
    assert message.count("encoding=") <= 5


def test_a_total_row_in_a_legacy_encoding_is_skipped(tmp_path: Path) -> None:
    path = write(tmp_path / "t.csv", ("day", "load", "city"), "x", "cp1251", last=f"Итого;{sum(LOADS)};")
    assert read_column(path, "load").tolist() == read(path)["load"].tolist() == LOADS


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
    with pytest.raises(DataError, match="line 3: .* not UTF-8.*encoding=cp1252 reads 'Größe'"):
        read(tmp_path / "t.csv")
    with pytest.raises(DataError, match="line 3 has 3 cells, but the table has 2"):
        read(tmp_path / "t.csv", encoding="cp1252")
