"""Reading a time series column. Missing values are rejected or filled as configured, in every file format."""

from __future__ import annotations

import datetime
import gzip
import math
import re
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.support.data.series import read_column
from tests.support.data.table_files import german, spreadsheet
from tests.support.tiers import rest_full

from weft.errors import ConfigError, DataError, UnknownName
from weft.tasks.series import Series
from weft.tasks.series_data.missing_values import Missing

VALUES = [None, 1.5, None, None, 4.5, 5.5, None, 8.0, None]
FILLED: dict[Missing, list[float]] = {
    "ffill": [1.5, 1.5, 1.5, 4.5, 5.5, 5.5, 8.0, 8.0],
    "interpolate": [1.5, 2.5, 3.5, 4.5, 5.5, 6.75, 8.0],
    "drop": [1.5, 4.5, 5.5, 8.0],
}


def cells(gap: str, decimal: str = ".") -> list[str]:
    return [gap if value is None else str(value).replace(".", decimal) for value in VALUES]


def two_columns(gap: str, separator: str = ",", decimal: str = ".") -> str:
    rows = [f"2024-01-0{k + 1}{separator}{cell}\n" for k, cell in enumerate(cells(gap, decimal))]
    return "".join([f"day{separator}load\n", *rows])


FORMS: dict[str, tuple[str, bytes]] = {
    "empty cells": ("t.csv", two_columns("").encode()),
    "NaN": ("t.csv", two_columns("NaN").encode()),
    "n/a, decimal commas": ("t.csv", two_columns("n/a", ";", ",").encode()),
    "UTF-16, packed": ("t.csv.gz", gzip.compress(two_columns(" ", "\t").encode("utf-16"))),
    "spreadsheet": (
        "t.xlsx",
        spreadsheet([("day", "load"), *((f"2024-01-0{k + 1}", v or "") for k, v in enumerate(VALUES))]),
    ),
    "one column, quotes": ("t.csv", "".join(["load\n", *(cell + "\n" for cell in cells('""'))]).encode()),
}


@pytest.mark.parametrize(
    ("form", "missing"), [*((form, "interpolate") for form in FORMS), ("empty cells", "ffill"), ("empty cells", "drop")]
)
def test_missing_values_are_filled_in_alike_in_every_form(tmp_path: Path, form: str, missing: Missing) -> None:
    name, content = FORMS[form]
    (tmp_path / name).write_bytes(content)
    with pytest.raises(DataError, match=r"line [24], column 'load' .*missing=ffill .*interpolate or drop"):
        read_column(tmp_path / name, "load")
    assert read_column(tmp_path / name, "load", missing=missing).tolist() == FILLED[missing]


@pytest.mark.parametrize("end", rest_full(["\n", "\r\n", "  \n"]))
def test_empty_lines_of_a_single_column_are_missing_values(tmp_path: Path, end: str) -> None:
    """Empty lines before the first value and after the last are ignored."""
    (tmp_path / "t.csv").write_bytes("".join(line + end for line in ["load", *cells(""), ""]).encode())
    (tmp_path / "t.xlsx").write_bytes(spreadsheet([("load",), *((value or "",) for value in VALUES)]))
    for name in ("t.csv", "t.xlsx"):
        with pytest.raises(DataError, match="line 4, column 'load' is empty"):
            read_column(tmp_path / name, "")
        assert read_column(tmp_path / name, "", missing="interpolate").tolist() == FILLED["interpolate"]
        assert read_column(tmp_path / name, "", missing="ffill").tolist() == FILLED["ffill"][:-1]


ODD_CELLS = {
    "inf": "Replace it with a finite number.$",
    "about 3": "Save the column as plain numbers",
    "20 °C": "Save the column as plain numbers",
    "#DIV/0!": "Replace it with a finite number. If it marks a missing value, set na_values='#DIV/0!'",
    "n.a.": "Replace it with a finite number. If it marks a missing value, set na_values='n.a.'",
    "-": "Write 0 if it means zero. If it marks a missing value, set na_values=-",
}


@pytest.mark.parametrize("cell", ODD_CELLS)
def test_non_numeric_cell_is_missing_only_if_in_na_values(tmp_path: Path, cell: str) -> None:
    (tmp_path / "t.csv").write_text(f"load\n1\n{cell}\n3\n\n5\n")
    with pytest.raises(DataError, match=f"line 3, column 'load' contains '{cell}'. {ODD_CELLS[cell]}"):
        read_column(tmp_path / "t.csv", "load", missing="drop")
    assert read_column(tmp_path / "t.csv", "load", missing="drop", na_values=cell).tolist() == [1, 3, 5]


@pytest.mark.parametrize(
    ("cells", "words"),
    [
        (["Lund", "Oslo", "Bergen"], "The column contains text. Choose a numeric column"),
        (["2024-02-01", "2024-02-02", "2024-02-03"], "The column contains dates or times. Choose a numeric column"),
        (["16:40", "16:41", "16:45"], "The column contains dates or times. Choose a numeric column"),
    ],
)
def test_a_non_numeric_column_is_rejected(tmp_path: Path, cells: list[str], words: str) -> None:
    (tmp_path / "t.csv").write_text("\n".join(["x,load", *(f"{k},{cell}" for k, cell in enumerate(cells))]))
    with pytest.raises(DataError, match=f"line 2, column 'load' contains '{cells[0]}'. {words}"):
        read_column(tmp_path / "t.csv", "load")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("day   load\n1     5.5\n2     6.5\n", "If its columns are separated by spaces, set separator=space"),
        (
            '"day,load"\n"1,5.5"\n"2,6.5"\n',
            "Each line is enclosed in quotes, so it is read as one column. Remove the quotes",
        ),
        ("price\n1\n2\n", "The table has only one column"),
    ],
)
def test_error_explains_why_a_table_has_one_column(tmp_path: Path, text: str, words: str) -> None:
    (tmp_path / "t.csv").write_text(text)
    with pytest.raises(UnknownName, match=words):
        read_column(tmp_path / "t.csv", "load")


def test_a_repeated_header_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("day,load\n" + "2024-01-01,5\n" * 9 + "day,load\n2024-01-01,5\n")
    with pytest.raises(
        DataError, match="line 11, column 'load' contains 'load'. The header is repeated there. Remove that line"
    ):
        read_column(tmp_path / "t.csv", "load")


AMOUNTS: dict[str, Callable[[float], str]] = {
    "minus behind": lambda x: f"{abs(x):.2f}" + "-" * (x < 0),
    "minus behind, with decimal commas": lambda x: german(abs(x)) + "-" * (x < 0),
    "brackets": lambda x: f"({-x:,.2f})" if x < 0 else f"{x:,.2f}",
    "dollars in brackets": lambda x: f"$({-x:,.2f})" if x < 0 else f"${x:,.2f}",
    "dollars": lambda x: f"${x:,.2f}".replace("$-", "-$"),
    "euros behind": lambda x: german(x) + "\u00a0€",
    "rupees": lambda x: f"₹ {'-' * (x < 0)}12,0{abs(x):,.2f}",
    "percent": lambda x: f"{100 * x:.0f} %",
}


@pytest.mark.parametrize("form", rest_full(AMOUNTS, keep=3))
def test_accounting_number_formats_are_parsed(tmp_path: Path, form: str) -> None:
    values = [round((-1) ** k * (1000 + 37.25 * k), 2) for k in range(40)]
    rows = [f"2024-01-01T{k // 2:02}:{k % 2 * 30:02};{AMOUNTS[form](x)}" for k, x in enumerate(values)]
    (tmp_path / "t.csv").write_text("\n".join(["day;load", *rows]), encoding="utf-8")
    sign = [math.copysign(1.2e6, x) if form == "rupees" else 0 for x in values]
    assert read_column(tmp_path / "t.csv", "load").tolist() == [a + b for a, b in zip(values, sign)]


@pytest.mark.parametrize("cells", [["20%", "21%", "20"], ["$20", "€20", "21"]])
def test_two_units_in_a_column_are_refused(tmp_path: Path, cells: list[str]) -> None:
    (tmp_path / "t.csv").write_text("\n".join(["load", *cells]), encoding="utf-8")
    with pytest.raises(
        DataError, match="column 'load' contains both '.*20.*' and '.*20.*'. Write all its values in the same unit"
    ):
        read_column(tmp_path / "t.csv", "")


def wave(low: float, high: float, digits: int = 1) -> list[float]:
    return [round(low + (high - low) * (0.5 + 0.5 * math.sin(k / 5)), digits) for k in range(300)]


SENTINELS: dict[str, tuple[list[float], list[float], str]] = {
    "temperature": (wave(-20, 35), [-999.9], "-999.9"),
    "once": (wave(-20, 35), [-9999], "-9999"),
    "in the cold": (wave(-55, 30), [-99.9] * 3, "-99.9"),
    "wind direction": (wave(0, 360, 0), [999] * 3, "999"),
    "rain": ([0.0] * 200 + wave(0, 30), [99.99] * 3, "99.99"),
    "no rain": ([0.0] * 200, [-999] * 3, "-999"),
    "river": ([x**3 for x in wave(1, 15)], [-99, -99], "-99"),
    "pressure": (wave(980, 1040), [9999.9], "9999.9"),
    "two of them": (wave(0, 50), [-999, -9999, -999], "-9999,-999"),
    "a model's": (wave(250, 310), [1e20, 1e20], "1e+20"),
}


@pytest.mark.parametrize("form", rest_full(SENTINELS))
def test_sentinel_values_require_na_values(tmp_path: Path, form: str) -> None:
    measured, others, names = SENTINELS[form]
    values = [*measured[:9], *others, *measured[9:]]
    (tmp_path / "t.csv").write_text("\n".join(["load", *map(str, values)]))
    with pytest.raises(DataError, match=f"column 'load' contains .* na_values={re.escape(names)} and missing=ffill"):
        read_column(tmp_path / "t.csv", "")
    with pytest.raises(DataError, match="line 11, column 'load' contains .*missing=ffill"):
        read_column(tmp_path / "t.csv", "", na_values=names)
    assert read_column(tmp_path / "t.csv", "", missing="drop", na_values=names).tolist() == measured
    assert read_column(tmp_path / "t.csv", "", na_values="no").tolist() == values


MEASURED_NINES: dict[str, list[float]] = {
    "among others": [*wave(0, 2000, 0), 999, 999],
    "at an end": [*wave(-999, 999, 0), 999, -999],
    "saturated": [min(x, 999) for x in wave(100, 1300, 0)],
    "prices": [999, 999, 799, 749, 999, 699, 999] * 9,
    "on or off": [0, 0, 99, 99, 99, 0] * 9,
    "a percentage": [*wave(60, 99.9), 99.9, 99.9],
    "humps": [x**4 for x in wave(0, 5.6, 2)] + [999.0],
    "gains and losses": [round(1000 * math.tan(k * 1.3) ** 3 / 50) for k in range(60)] + [-999],
    "orders": [1, 2, 3, 1, 1, 2, 12, 4, 99, 1, 99, 2] * 3,
    "few": [5, 7, 999],
}


@pytest.mark.parametrize("form", rest_full(MEASURED_NINES, keep=3))
def test_plausible_values_that_resemble_sentinels_are_kept(tmp_path: Path, form: str) -> None:
    (tmp_path / "t.csv").write_text("\n".join(["load", *map(str, MEASURED_NINES[form])]))
    assert read_column(tmp_path / "t.csv", "").tolist() == MEASURED_NINES[form]


@pytest.mark.parametrize("cell", ["-999,9", "-999.9", "-999,90,k.A."])
def test_na_values_accepts_a_decimal_comma_or_point(tmp_path: Path, cell: str) -> None:
    rows = [f"{k};{german(x)}" for k, x in enumerate([20.5, -999.9, 21.25, 22])]
    (tmp_path / "t.csv").write_text("\n".join(["t;load", *rows]))
    assert read_column(tmp_path / "t.csv", "load", missing="drop", na_values=cell).tolist() == [20.5, 21.25, 22]


def test_missing_option_of_the_series_task(tmp_path: Path) -> None:
    wave = [str(math.sin(k / 5)) if k % 7 else "" for k in range(1, 200)]
    (tmp_path / "t.csv").write_text("\n".join(["day,load", *(f"{k},{cell}" for k, cell in enumerate(wave))]))
    options = {"data": str(tmp_path / "t.csv"), "column": "load", "window": 5}
    (windows,) = Series(**options, missing="interpolate").data()[0].tensors
    assert len(windows) == 159 - 5
    assert windows.isfinite().all()
    with pytest.raises(UnknownName, match="missing-value strategy 'zero'.*ffill"):
        Series(**options, missing="zero")
    with pytest.raises(ConfigError, match="na_values require a data file"):
        Series(missing="drop")


DATES = {
    "ISO": "%Y-%m-%d",
    "with a time": "%Y-%m-%dT%H:%M:%SZ",
    "American": "%m/%d/%Y",
    "American, to 12 hours": "%m/%d/%Y %I:%M %p",
    "German": "%d.%m.%y",
    "a month's name": "%d %b %Y",
    "compact": "%Y%m%d",
}


@pytest.mark.parametrize("form", rest_full(DATES))
def test_a_newest_first_table_is_reversed(tmp_path: Path, form: str) -> None:
    """Otherwise the model would predict the past from the future."""
    start = datetime.datetime(2023, 11, 20, 6)
    rows = [f"a,{start + datetime.timedelta(hours=12 * k):{DATES[form]}},{k or 'NA'}" for k in range(100)]
    for name, some in (("oldest.csv", rows), ("newest.csv", rows[::-1])):
        (tmp_path / name).write_text("\n".join(["place,day,load", *some]))
        assert read_column(tmp_path / name, "load", missing="ffill").tolist() == [*range(1, 100)]


@pytest.mark.parametrize("form", rest_full(["%Y,%m,%d", "%d,%m,%Y", "%m,%d,%Y"]))
def test_newest_first_is_detected_from_three_date_columns(tmp_path: Path, form: str) -> None:
    start = datetime.date(2022, 1, 1)
    rows = [f"{start + datetime.timedelta(k):{form}},{k * 7 % 11}" for k in range(400)]
    for name, some in (("oldest.csv", rows), ("newest.csv", rows[::-1])):
        (tmp_path / name).write_text("\n".join(["a,b,c,load", *some]))
        assert read_column(tmp_path / name, "load").tolist() == [k * 7 % 11 for k in range(400)], name


SPELLED = {
    "Jan 05, 2024": lambda day: f"{day:%b %d, %Y}",
    "January 5, 2024": lambda day: f"{day:%B} {day.day}, {day.year}",
    "Sun, 05 Jan 2024": lambda day: f"{day:%a, %d %b %Y}",
    "5. Januar 2024": lambda day: f"{day.day}. {GERMAN[day.month - 1]} {day.year}",
    "5 janv. 2024": lambda day: f"{day.day} {FRENCH[day.month - 1]} {day.year}",
}
GERMAN = [
    "Januar",
    "Februar",
    "März",
    "April",
    "Mai",
    "Juni",
    "Juli",
    "August",
    "September",
    "Oktober",
    "November",
    "Dezember",
]
FRENCH = ["janv.", "févr.", "mars", "avr.", "mai", "juin", "juil.", "août", "sept.", "oct.", "nov.", "déc."]


@pytest.mark.parametrize("form", rest_full(SPELLED))
def test_newest_first_is_detected_from_dates_with_month_names(tmp_path: Path, form: str) -> None:
    days = [datetime.date(2023, 1, 1) + datetime.timedelta(9 * k) for k in range(80)]
    rows = [f"{SPELLED[form](day)};{k}" for k, day in enumerate(days)]
    (tmp_path / "t.csv").write_text("\n".join(["day;load", *rows[::-1]]), encoding="utf-8")
    assert read_column(tmp_path / "t.csv", "load").tolist() == [*range(80)]


def test_an_unnamed_last_column_is_rejected(tmp_path: Path) -> None:
    rows = [f"2023-01-{k + 1:02},{20 + k}.5,50.0,ok" for k in range(28)]
    (tmp_path / "t.csv").write_text("\n".join(["date,temp,hum", *rows]))
    with pytest.raises(DataError, match="has 4 values, but the header has 3 names.*name all columns"):
        read_column(tmp_path / "t.csv", "temp")


def test_error_suggests_both_name_row_and_unit_row_as_header(tmp_path: Path) -> None:
    rows = [f"2024-01-{k + 1:02},{20 + k}.5,50.0" for k in range(28)]
    (tmp_path / "t.csv").write_text(
        "\n".join(["# moved, on 3 May; new", "", "time,temp,humidity", "UTC,degC,%", *rows])
    )
    with pytest.raises(DataError, match="lines 3 and 4 could both be the header.* header=3 or header=4"):
        read_column(tmp_path / "t.csv", "temp")


@pytest.mark.parametrize("cents", ["00", "05", "25"])
def test_decimal_commas_in_a_comma_separated_file_are_rejected(tmp_path: Path, cents: str) -> None:
    (tmp_path / "t.csv").write_text("\n".join(["t,load", *(f"{k},{1000 + k},{cents}" for k in range(100))]))
    with pytest.raises(DataError, match=r"line 2 \(0,1000,.*3 values, but the header has 2 names.*decimal comma"):
        read_column(tmp_path / "t.csv", "load")


def test_dates_in_no_order_are_refused(tmp_path: Path) -> None:
    rows = [f"2024-01-{(k * 7) % 30 + 1:02},{k}" for k in range(30)]
    (tmp_path / "t.csv").write_text("\n".join(["day,load", *rows]))
    with pytest.raises(DataError, match="t.csv: the dates in column 'day' are not in order.*Sort the rows"):
        read_column(tmp_path / "t.csv", "load")


def test_end_of_daylight_saving_time_is_accepted(tmp_path: Path) -> None:
    hours = [0, 1, 2, 2, 3, 4, 5, 6, 7]
    (tmp_path / "t.csv").write_text("".join(f"2024-10-27 0{h}:{30 * (k % 2):02},{k}\n" for k, h in enumerate(hours)))
    assert read_column(tmp_path / "t.csv", "1").tolist() == [*range(9)]


UNIX = 1_700_000_000
FALLING: dict[str, Callable[[int], str]] = {
    "years": lambda k: f"{1600 + k}",
    "years beside months": lambda k: f"{2000 + k // 12},{k % 12 + 1}",
    "months": lambda k: f"{datetime.date(2000 + k // 12, k % 12 + 1, 1):%b-%y}",
    "quarters": lambda k: f"{1900 + k // 4}-Q{k % 4 + 1}",
    "quarters first": lambda k: f"Q{k % 4 + 1} {1900 + k // 4}",
    "months of a year": lambda k: f"{k % 12 + 1:02}/{2000 + k // 12}",
    "weeks": lambda k: f"{2000 + k // 52}-W{k % 52 + 1:02}",
    "hours": lambda k: f"{datetime.datetime(2023, 1, 1) + datetime.timedelta(hours=k):%Y%m%d%H}",
    "Unix seconds": lambda k: f"{UNIX + 3600 * k}",
    "Unix milliseconds": lambda k: f"{1000 * (UNIX + 3600 * k)}",
    "an id with gaps": lambda k: f"{3 * k + k % 2}",
    "an id with letters": lambda k: f"A{k}",
    "seconds with fractions": lambda k: f"{k / 10}",
}


@pytest.mark.parametrize("form", rest_full(FALLING))
def test_newest_first_is_detected_from_periods_timestamps_and_ids(tmp_path: Path, form: str) -> None:
    rows = [f"{FALLING[form](k)},{k * 7 % 11}" for k in range(250)]
    names = ["time", "month", "load"] if rows[0].count(",") == 2 else ["time", "load"]
    for name, some in (("oldest.csv", rows), ("newest.csv", rows[::-1])):
        (tmp_path / name).write_text("\n".join([",".join(names), *some]))
        assert read_column(tmp_path / name, "load").tolist() == [k * 7 % 11 for k in range(250)], name


def test_ascending_row_index_does_not_hide_descending_times(tmp_path: Path) -> None:
    """pandas writes such an index column."""
    rows = [f"{k},{2000 - k},{k % 5}" for k in range(100)]
    (tmp_path / "t.csv").write_text("\n".join([",year,load", *rows]))
    assert read_column(tmp_path / "t.csv", "load").tolist() == [k % 5 for k in range(100)][::-1]


def test_a_possible_countdown_column_is_rejected(tmp_path: Path) -> None:
    """A countdown looks like descending years or ids, which would cause the series to be reversed."""
    for first in (2000, 700):
        (tmp_path / "t.csv").write_text("\n".join(["cycles left,load", *(f"{first - k},{k % 7}" for k in range(300))]))
        with pytest.raises(DataError, match="'cycles left' decreases in every row.*countdown, remove it"):
            read_column(tmp_path / "t.csv", "load")


MEASURED: dict[str, Callable[[int], str]] = {
    "over a few rows": lambda k: f"{9 - k}" if k < 9 else "",
    "at first only": lambda k: f"{abs(230 - k)}",
    "beside a time": lambda k: f"{1000 - k},{k}",
    "in fractions": lambda k: f"{100 * 0.99**k:.4f}",
    "pressure in a year's range": lambda k: f"{1020 - int(k**0.5)}",
    "weight in a year's range, beside a time": lambda k: f"{2100 - 3 * k - k % 2},{k}",
}


@pytest.mark.parametrize("form", rest_full(MEASURED, keep=2))
def test_a_decreasing_measurement_does_not_reverse_the_rows(tmp_path: Path, form: str) -> None:
    rows = [f"{MEASURED[form](k)},{k % 5}" for k in range(300)]
    names = ["measured", "t", "load"] if rows[0].count(",") == 2 else ["measured", "load"]
    (tmp_path / "t.csv").write_text("\n".join([",".join(names), *rows]))
    assert read_column(tmp_path / "t.csv", "load").tolist() == [k % 5 for k in range(300)]


def test_an_unlabeled_total_is_rejected_even_if_rounded(tmp_path: Path) -> None:
    loads = [1000 + 300 * math.sin(k / 5) for k in range(400)]
    rows = [f"{k},{load:.2f}" for k, load in enumerate(loads)]
    for total in (f"{sum(loads):.2f}", f"{sum(loads):.0f}"):
        (tmp_path / "t.csv").write_text("\n".join(["time,load", *rows, f",{total}"]))
        with pytest.raises(DataError, match="the last value .* is the sum of all earlier values.* Set footer=1"):
            read_column(tmp_path / "t.csv", "load")


@pytest.mark.filterwarnings("error")
def test_an_overflowing_sum_is_not_detected_as_a_total(tmp_path: Path) -> None:
    values = [1e308, 1e308, 1e308, -1e308, 1.7e308]
    (tmp_path / "t.csv").write_text("".join(f"{value}\n" for value in values))
    assert read_column(tmp_path / "t.csv", "").tolist() == values


def stamp(k: float, form: str = "%Y-%m-%dT%H:%M") -> str:
    return f"{datetime.datetime(2023, 1, 1) + datetime.timedelta(hours=k):{form}}"


SEVERAL: dict[str, tuple[list[str], str]] = {
    "in turn": (
        [f"{stamp(k // 2)},{'AB'[k % 2]}" for k in range(400)],
        "for each value of column 'place'. Keep the rows of one series, such as 'A'",
    ),
    "sensors in turn": (
        [f"{stamp(k // 3)},{k % 3 + 1}" for k in range(400)],
        "for each value of column 'place'. Keep the rows of one",
    ),
    "shops in turn, by day": (
        [f"{stamp(24 * (k // 3), '%Y-%m-%d')},{k % 3 + 1}" for k in range(400)],
        "for each value of column 'place'. Keep the rows of one",
    ),
    "one below the other": (
        [f"{stamp(k % 300)},{'AB'[k // 300]}" for k in range(600)],
        "for each value of column 'place'",
    ),
    "with other times": (
        [f"{stamp(k % 300 - k // 300 * 500)},5" for k in range(600)],
        "jump back from 2023.* to 2022-12",
    ),
    "by year": ([f"{1990 + k % 30},{k // 30}" for k in range(600)], "jump back from 2019 to 1990"),
    "more than are looked at first": (
        [f"{stamp(k // 300)},shop {k % 300}" for k in range(3000)],
        "for each value of column 'place'",
    ),
    "the newest first": ([f"{stamp(-k % 300)},5" for k in range(600)], "jump back"),
}


@pytest.mark.parametrize("form", rest_full(SEVERAL))
def test_several_series_in_a_table_are_not_taken_for_one(tmp_path: Path, form: str) -> None:
    rows, cause = SEVERAL[form]
    (tmp_path / "t.csv").write_text("\n".join(["time,place,load", *(f"{row},{k % 7}" for k, row in enumerate(rows))]))
    with pytest.raises(DataError, match=f"t.csv.* 'time' .*{cause}"):
        read_column(tmp_path / "t.csv", "load")


ONE: dict[str, Callable[[int], str]] = {
    "hours in a column": lambda k: f"{stamp(k, '%Y-%m-%d')},{k % 24}",
    "half-hours in a column": lambda k: f"{stamp(k / 2, '%d.%m.%Y')},{k % 48 + 1}",
    "months in a column": lambda k: f"{2000 + k // 12},{k % 12 + 1}",
    "times in a column": lambda k: f"{stamp(k, '%Y-%m-%d')},{stamp(k, '%H:%M')}",
    "months in words": lambda k: f"{2000 + k // 12},{datetime.date(2000, k % 12 + 1, 1):%B}",
    "seconds in a column": lambda k: f"{stamp(k // 6 / 60)},{k % 6 * 10}",
    "seconds left out, and a state": lambda k: f"{stamp(k // 6 / 60)},{'good' if k % 50 else 'bad'}",
    "short years first": lambda k: f"{stamp(24 * k, '%y-%m-%d')},A",
    "clocks set back": lambda k: f"{stamp(k if k < 99 else k - 1)},A",
}


@pytest.mark.parametrize("form", rest_full(ONE))
def test_repeated_times_in_a_single_series_are_accepted(tmp_path: Path, form: str) -> None:
    rows = [f"{ONE[form](k)},{k % 7}" for k in range(500)]
    (tmp_path / "t.csv").write_text("\n".join(["time,more,load", *rows]))
    assert read_column(tmp_path / "t.csv", "load").tolist() == [k % 7 for k in range(500)]


TURNS: dict[str, Callable[[int], str]] = {
    "two stations": lambda k: "AB"[k % 2],
    "in another order": lambda k: "AB"[(k + k // 2) % 2],
    "three, after a row number": lambda k: f"{['Lund', 'Ålesund', 'Oslo'][k % 3]},{k}",
    "polled one after the other": lambda k: f"{['in', 'out'][k % 2]},{stamp(k / 60)}",
}


@pytest.mark.parametrize("form", rest_full(TURNS))
def test_interleaved_series_are_rejected(tmp_path: Path, form: str) -> None:
    rows = [f"{k % 7},{TURNS[form](k)}" for k in range(300)]
    names = ["load", "place", "t"][: rows[0].count(",") + 1]
    (tmp_path / "t.csv").write_text("\n".join([",".join(names), *rows]), encoding="utf-8")
    with pytest.raises(
        DataError, match="contains several series: column 'place' cycles through '.*', '.*' and so on. Keep the"
    ):
        read_column(tmp_path / "t.csv", "load")


IN_TURN_OF_ONE: dict[str, Callable[[int], str]] = {
    "weekdays": lambda k: f"{datetime.date(2024, 1, 1 + k % 7):%A}",
    "German weekdays": lambda k: ["Mo", "Di", "Mi", "Do", "Fr", "Sa", "So"][k % 7],
    "French months": lambda k: FRENCH[k % 12],
    "quarters": lambda k: f"Q{k % 4 + 1}",
    "seasons": lambda k: ["Winter", "Spring", "Summer", "Fall"][k % 4],
    "tides": lambda k: "HL"[k % 2],
    "a state": lambda k: "on" if math.sin(k * k) > 0 else "off",
    "a flag": lambda k: "bad" if k % 10 == 0 else "good",
    "always the same": lambda k: "Oslo",
    "a name for each": lambda k: f"run {k}",
}


@pytest.mark.parametrize("form", rest_full(IN_TURN_OF_ONE))
def test_repeated_labels_in_a_single_series_are_accepted(tmp_path: Path, form: str) -> None:
    (tmp_path / "t.csv").write_text(
        "\n".join(["load,more", *(f"{k % 7},{IN_TURN_OF_ONE[form](k)}" for k in range(336))]), encoding="utf-8"
    )
    assert read_column(tmp_path / "t.csv", "load").tolist() == [k % 7 for k in range(336)]
