import math

import pytest

from weft.utils.formatting import format_bytes, format_rate, format_seconds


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


@pytest.mark.parametrize(
    ("rate", "words"), [(12.5e6, "100 Mbit/s"), (999.9e3 / 8, "1 Mbit/s"), (1e12, "8 Tbit/s"), (math.inf, "any")]
)
def test_rates_are_formatted_in_bits_per_second(rate: float, words: str) -> None:
    assert format_rate(rate) == words
