"""Long time gaps split a series, and no example spans one. Nights, weekends and holidays are not gaps."""

from __future__ import annotations

import datetime
import math
import random
from collections.abc import Callable, Iterable
from itertools import pairwise
from pathlib import Path

import pytest
from tests.support.data.series import read_column
from tests.support.tiers import rest_full

from weft.data.tables.layout import TableOptions
from weft.errors import DataError
from weft.tasks.series import Series, read_segments

START = datetime.datetime(2022, 1, 3)


def lengths(path: Path) -> list[int]:
    return [len(some) for some in read_segments(path, "load", TableOptions(), "refuse", "auto")]


def write(path: Path, times: Iterable[object]) -> Path:
    path.write_text("\n".join(["time,load", *(f"{time},{k * 7 % 11}" for k, time in enumerate(times))]))
    return path


def days(num: int, *, weekends: bool = True) -> list[datetime.datetime]:
    every = (START + datetime.timedelta(k) for k in range(2 * num))
    return [day for day in every if weekends or day.weekday() < 5][:num]


GAP = datetime.timedelta(60)
FORMS: dict[str, Callable[[datetime.datetime], object]] = {
    "ISO": lambda time: time,
    "German": lambda time: f"{time:%d.%m.%Y %H:%M}",
    "American": lambda time: f"{time:%m/%d/%Y %I:%M %p}",
    "a month in words": lambda time: f"{time:%d %b %Y}",
    "Unix": lambda time: int(time.timestamp()),
}


@pytest.mark.parametrize("form", rest_full(FORMS))
def test_a_long_gap_splits_the_series(tmp_path: Path, form: str) -> None:
    times = [FORMS[form](day + GAP * (k >= 120)) for k, day in enumerate(days(300))]
    assert lengths(write(tmp_path / "t.csv", times)) == [120, 180]
    assert lengths(write(tmp_path / "t.csv", times[::-1])) == [120, 180], "the newest first"


def trading(num: int, minutes: int) -> list[datetime.datetime]:
    """From nine to five on weekdays, without some holidays."""
    every = (START + datetime.timedelta(minutes=minutes * k) for k in range(10 * num))
    return [t for t in every if t.weekday() < 5 and 9 <= t.hour < 17 and not 20 < t.timetuple().tm_yday < 28][:num]


def events(num: int) -> list[datetime.datetime]:
    draw, time = random.Random(0), START
    return [time := time + datetime.timedelta(seconds=1 + draw.expovariate(1 / 300)) for _ in range(num)]


CONTINUOUS: dict[str, list[datetime.datetime]] = {
    "weekdays": days(500, weekends=False),
    "trading by the hour": trading(900, 60),
    "trading by the minute": trading(9000, 1),
    "events": events(3000),
    "some rows missing": [day for k, day in enumerate(days(400)) if k % 50 not in (7, 8)],
    "by the hour, then by the day": [
        *(START - datetime.timedelta(hours=k) for k in range(500, 0, -1)),
        *days(200),
    ],
    "months": [datetime.datetime(1990 + k // 12, k % 12 + 1, 1) for k in range(300)],
}


@pytest.mark.full
@pytest.mark.parametrize("form", CONTINUOUS)
def test_normal_gaps_do_not_split_the_series(tmp_path: Path, form: str) -> None:
    times = CONTINUOUS[form]
    assert lengths(write(tmp_path / "t.csv", times)) == [len(times)]


@pytest.mark.full
def test_a_long_gap_is_found_among_overnight_gaps(tmp_path: Path) -> None:
    times = [time + GAP * (k >= 5000) for k, time in enumerate(trading(9000, 1))]
    assert lengths(write(tmp_path / "t.csv", times)) == [5000, 4000]


@pytest.mark.smoke
def test_no_example_spans_a_gap(tmp_path: Path) -> None:
    """Each value is its day number, so consecutive values in an example always differ by the same amount."""
    rows = [f"{day + GAP * (k >= 120):%Y-%m-%d},{k + 60 * (k >= 120)}" for k, day in enumerate(days(300))]
    (tmp_path / "t.csv").write_text("\n".join(["day,load", *rows]))
    task = Series(str(tmp_path / "t.csv"), "load", window=20)
    (train,), (test,) = (part.tensors for part in task.data())
    assert (len(train), len(test)) == (120 - 20 + 120 - 20, 60 - 20)
    steps = {round(b - a, 4) for example in train.tolist() for a, b in pairwise(example)}
    assert len(steps) <= 2, "but for rounding"
    assert max(steps) < 1.01 * min(steps)
    assert [value for name, value in task.notes().items() if "gaps in time" in name] == [1]
    joined = Series(str(tmp_path / "t.csv"), "load", window=20, missing="drop")
    assert len(joined.data()[0]) == 240 - 20
    assert len(joined.notes()) == 1


def test_values_are_not_filled_in_over_a_gap(tmp_path: Path) -> None:
    rows = [f"{day + GAP * (k >= 20):%Y-%m-%d},{'' if k in (19, 20) else k}" for k, day in enumerate(days(40))]
    (tmp_path / "t.csv").write_text("\n".join(["day,load", *rows]))
    assert read_column(tmp_path / "t.csv", "load", missing="interpolate").tolist() == [*range(19), *range(21, 40)]


@pytest.mark.full
def test_segments_shorter_than_the_window_are_rejected(tmp_path: Path) -> None:
    times = [day + GAP * min(k // 50, 4) for k, day in enumerate(days(300))]
    (tmp_path / "t.csv").write_text("\n".join(["day,load", *(f"{t},{math.sin(k)}" for k, t in enumerate(times))]))
    with pytest.raises(
        DataError, match="has gaps in time, and the longest segment in its first 240 values has length 50"
    ):
        Series(str(tmp_path / "t.csv"), "load", window=55).data()
    assert len(Series(str(tmp_path / "t.csv"), "load", window=55, missing="drop").data()[0]) == 240 - 55
