"""Two literal quotation marks must not merge the records between them into one value."""

from pathlib import Path

import pytest

from weft.data import Shards
from weft.data.shards import Reader
from weft.errors import DataError


def count(path: Path, separator: str, odd: dict[int, str]) -> int:
    path.write_text(f"id{separator}text\n" + "".join(f"{k}{separator}{odd.get(k, 'words')}\n" for k in range(40)))
    shards = Shards(str(path))
    return len(Reader(shards, shards.scan()))


@pytest.mark.parametrize(("separator", "last"), [("\t", 6), ("\t", 9), (",", 9)])
def test_records_between_stray_quotes_are_named(separator: str, last: int, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=f"lines 7 to {last + 2} each look like a record"):
        count(tmp_path / "a.csv", separator, {5: '"it begins', last: 'it ends"'})


@pytest.mark.parametrize("separator", "\t,")
def test_values_of_several_lines_are_read(separator: str, tmp_path: Path) -> None:
    assert count(tmp_path / "a.csv", separator, {5: '"Hello\nwell, yes\nbye, Ann"', 9: '"Ann\n12, High St"'}) == 40


@pytest.mark.full
def test_stray_quotes_are_detected_late_in_a_file(tmp_path: Path) -> None:
    odd = {90_000: '"it begins', 90_003: 'it ends"'}
    (path := tmp_path / "a.tsv").write_text(
        "id\ttext\n" + "".join(f"{k}\t{odd.get(k, 'words')}\n" for k in range(99_000))
    )
    with pytest.raises(DataError, match="lines 90002 to 90005"):
        Shards(str(path), buffer_mb=1).scan()
