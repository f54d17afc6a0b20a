import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples

from weft.report.formatting import format_count, format_members, format_metric, format_share
from weft.utils.formatting import format_bytes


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
