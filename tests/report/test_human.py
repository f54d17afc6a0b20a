import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples

from weft.report.formatting import (
    format_bytes,
    format_count,
    format_members,
    format_metric,
    format_seconds,
    format_share,
)


def test_bytes() -> None:
    expected = [
        (0, "0 B"),
        (999, "999 B"),
        (999.6, "1 kB"),
        (1000, "1 kB"),
        (84_700, "84.7 kB"),
        (25_400_000, "25.4 MB"),
        (999_700, "1 MB"),
        (1.5e9, "1.5 GB"),
    ]
    assert [format_bytes(value) for value, _ in expected] == [text for _, text in expected]


def test_seconds() -> None:
    expected = [
        (0, "0 s"),
        (21e-6, "21 us"),
        (0.104, "104 ms"),
        (0.9996, "1 s"),
        (12.34, "12.3 s"),
        (59.97, "1 min 00 s"),
        (125.2, "2 min 05 s"),
        (3599.7, "1 h 00 min"),
        (3900, "1 h 05 min"),
        (183_600, "2 d 03 h"),
        (float("nan"), "?"),
        (float("inf"), "?"),
    ]
    assert [format_seconds(value) for value, _ in expected] == [text for _, text in expected]


def test_counts() -> None:
    expected = [
        (0, "0"),
        (0.4321, "0.432"),
        (12, "12"),
        (5234.4, "5,234"),
        (99_999, "99,999"),
        (150_000, "150k"),
        (3_260_000, "3.26M"),
        (1.2e9, "1.2B"),
    ]
    assert [format_count(value) for value, _ in expected] == [text for _, text in expected]


def test_metrics() -> None:
    expected = [(2.5, "2.500"), (0.97216, "0.9722"), (1234.4, "1234"), (float("nan"), "nan"), (float("inf"), "inf")]
    assert [format_metric(value) for value, _ in expected] == [text for _, text in expected]


def test_share() -> None:
    assert format_share(0.724) == "72 %"


@pytest.mark.parametrize(
    ("members", "text"),
    [
        ([0], "worker 0"),
        ([0, 1], "workers 0-1"),
        ([7, 3, 1, 2, 5, 6], "workers 1-3, 5-7"),
        ([0, 2], "workers 0, 2"),
        ([-1], "worker"),
    ],
)
def test_members(members: list[int], text: str) -> None:
    assert format_members("worker", members) == text


@few_examples
@given(st.floats(1, 1e15))
def test_bytes_round_trip(num_bytes: float) -> None:
    number, unit = format_bytes(num_bytes).split()
    exponent = ["B", "kB", "MB", "GB", "TB", "PB"].index(unit)
    assert float(number) < 1000
    assert float(number) * 1000**exponent == pytest.approx(num_bytes, rel=0.006)
