"""Federated rounds on simulated devices with a virtual clock."""

from __future__ import annotations

from itertools import islice
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples

from weft.errors import ConfigError
from weft.patterns.federated.device_simulation import DAY_S, HOUR_S, Devices, Fleet, read_trace

EVEN = Devices("silos", example_s=0.1, mbit=8.0)


def test_round_time_of_equal_devices_is_compute_plus_transfer() -> None:
    """10 examples of 0.1 s; 1 MB each way at 8 Mbit/s."""
    rounds = list(islice(Fleet(EVEN, [10] * 5, 2_000_000, 5, 0).rounds(), 3))
    assert [r.clients for r in rounds] == [[0, 1, 2, 3, 4]] * 3
    assert [r.seconds for r in rounds] == pytest.approx([3.0] * 3)
    assert rounds[2].begun == pytest.approx(6.0)


@pytest.mark.full
@few_examples
@given(st.integers(0, 99), st.integers(1, 8), st.floats(1, 3), st.floats(0, 0.5), st.floats(0.1, 1))
def test_a_round_ends_with_the_last_required_client(
    seed: int, needed: int, over: float, leaves: float, available: float
) -> None:
    devices = Devices("phones", example_s=0.1, mbit=1.0, spread=1.0, available=available, leaves=leaves, over=over)
    fleet = Fleet(devices, list(range(1, 101)), 1000, needed, seed)
    rounds = list(islice(fleet.rounds(), 20))
    assert rounds == list(islice(fleet.rounds(), 20))
    for k, one in enumerate(rounds):
        assert 1 <= len(one.clients) <= needed
        assert len(set(one.clients)) == len(one.clients)
        assert one.seconds >= max(fleet.duration_s[one.clients]) - 1e-6
        assert k == 0 or one.begun == pytest.approx(rounds[k - 1].begun + rounds[k - 1].seconds)


def test_over_selection_drops_the_slow_clients() -> None:
    devices = Devices("phones", example_s=0.1, mbit=8.0, over=2.0)
    fleet = Fleet(devices, [1] * 10 + [100] * 10, 0, 10, 0)
    taken = np.zeros(20)
    for one in islice(fleet.rounds(), 50):
        taken[one.clients] += 1
        assert one.dropped["late"] == 10
    assert (taken == [50] * 10 + [0] * 10).all()


def test_a_round_timeout_keeps_the_clients_that_finished() -> None:
    devices = Devices("phones", example_s=1.0, mbit=8.0, deadline_s=5.0)
    (one,) = islice(Fleet(devices, [1, 2, 3, 10], 0, 4, 0).rounds(), 1)
    assert (one.clients, one.seconds, one.dropped["late"]) == ([0, 1, 2], 5.0, 1)
    with pytest.raises(ConfigError, match="The fastest device takes 10 s, and devices.deadline_s=5"):
        next(Fleet(devices, [10, 20], 0, 2, 0).rounds())


@pytest.mark.full
@given(st.integers(0, 99), st.integers(1, 20), st.integers(1, 30), st.floats(0, 0.5), st.floats(0.1, 1), st.booleans())
def test_async_rounds(seed: int, needed: int, concurrency: int, leaves: float, available: float, limit: bool) -> None:
    """Client start and end times must agree with the concurrency limit and the model version each client began with."""
    devices = Devices("phones", example_s=1, spread=1.0, available=available, leaves=leaves, deadline_s=100.0 * limit)
    fleet = Fleet(devices, list(range(1, 31)), 1000, needed, seed, concurrency)
    rounds = list(islice(fleet.rounds(), 30))
    assert rounds == list(islice(fleet.rounds(), 30))
    ends = [one.begun + one.seconds for one in rounds]
    assert [one.begun for one in rounds[1:]] == pytest.approx(ends[:-1])
    for k, one in enumerate(rounds):
        assert len(set(one.clients)) == needed
        assert one.clients == sorted(one.clients)
        for client, version in zip(one.clients, one.begins, strict=True):
            assert 0 <= version <= k
            earliest, latest = rounds[version].begun, ends[version]
            assert one.begun - latest - 1e-6 <= fleet.duration_s[client] <= ends[k] - earliest + 1e-6
        assert all(version in earlier.needed for version in one.begins for earlier in rounds[version:k])
        assert len(one.needed) <= concurrency


def test_a_slow_async_client_is_stale_and_does_not_block_others() -> None:
    """Two clients take 1 s and one takes 10 s, so the fast ones report 10 times each in 10 s."""
    fleet = Fleet(Devices("silos", example_s=1.0, mbit=8.0), [1, 1, 10], 0, 1, 0, 3)
    rounds = list(islice(fleet.rounds(), 21))
    assert sum(one.clients == [2] for one in rounds) == 1
    slow = next(k for k, one in enumerate(rounds) if one.clients == [2])
    assert rounds[slow].begins == [0]
    assert slow >= 17


def test_devices_that_always_time_out_raise_instead_of_hanging(tmp_path: Path) -> None:
    slow = Devices("phones", example_s=1.0, deadline_s=5.0)
    with pytest.raises(ConfigError, match="Only 1 of the 2 required clients returned an update within"):
        next(Fleet(slow, [1, 50, 50, 50], 0, 2, 0, 3).rounds())
    (trace := tmp_path / "trace.csv").write_text("client,from,to\n1,0,9\n2,0,9\n3,0,9\n")
    with pytest.raises(ConfigError, match="of the 1 required clients"):
        next(
            Fleet(
                Devices("phones", example_s=1.0, deadline_s=5.0, trace=str(trace)), [1, 50, 50, 50], 0, 1, 0, 2
            ).rounds()
        )


def test_a_trace_may_begin_on_another_day(tmp_path: Path) -> None:
    (trace := tmp_path / "trace.csv").write_text("client,from,to\n0,30,40\n1,30,40\n")
    for concurrency in (0, 2):
        fleet = Fleet(Devices("phones", example_s=1.0, trace=str(trace)), [1, 1], 0, 2, 0, concurrency)
        assert 29.9 * HOUR_S < next(fleet.rounds()).seconds < 31 * HOUR_S


def test_traces(tmp_path: Path) -> None:
    path = tmp_path / "trace.csv"
    path.write_text("client,from,to\n0,0,1\n1,0.5,2\n0,1.5,2\n")
    fleet = Fleet(Devices("phones", example_s=1.0, trace=str(path)), [1, 1, 1], 0, 2, 0)
    found = [fleet.available(hours * HOUR_S).tolist() for hours in (0.2, 0.7, 1.2, 1.7, 2.2)]
    assert found == [[0], [0, 1], [1], [0, 1], [0]]  # and again from the beginning
    assert next(fleet.rounds()).seconds >= 0.5 * HOUR_S
    for text, says in {
        "client,from,to\n0,2,3\n0,1,4\n": "line 3: client 0 has an invalid window from 1 to 4.* previous window .3.",
        "client,from,to\n7,2,3\n": "client 7 does not exist",
        "client,from,to\n0,a,3\n": "line 2",
        "client,from,to\n0,0,1\n\n1,2,\n": "line 4: got client=1, from=2, to=nan",
        "client,from,to\n0.5,2,3\n": "integer client number",
        "client,start,to\n0,2,3\n": "one column named 'from', but it has: client, start, to",
        "client,from,to\n": "lists no clients",
    }.items():
        path.write_text(text)
        with pytest.raises(ConfigError, match=says):
            Fleet(Devices("phones", example_s=1.0, trace=str(path)), [1, 1, 1], 0, 2, 0)


def test_too_few_available_devices_are_rejected() -> None:
    devices = Devices("phones", example_s=1.0, available=0.01)
    with pytest.raises(ConfigError, match="never available at once"):
        next(Fleet(devices, [1] * 10, 0, 10, 0).rounds())
    assert DAY_S == 24 * HOUR_S


@pytest.mark.parametrize("options", [{"mbit": 0.0}, {"available": 1.5}, {"over": 0.5}, {"leaves": 1.0}])
def test_invalid_options_are_rejected(options: dict[str, float]) -> None:
    with pytest.raises(ConfigError, match=f"devices.{next(iter(options))}="):
        Devices("phones", example_s=1.0, **options)


@pytest.mark.parametrize(
    "data",
    [
        "client,from,to\r\n0,0,1\r\n1,0.5,2\r\n".encode("utf-8-sig"),
        "Client\tFrom\tTO\n0\t0\t1\n1\t0.5\t2\n".encode("utf-16"),
        b"client;from;to\n0;0;1\n\n1;0,5;2\n;;\n",
        b"to, phone, client, from\n1, old, 0, 0\n2, new, 1, 0.5",
    ],
    ids=["BOM", "UTF-16 with tabs", "decimal comma", "other columns"],
)
def test_a_trace_is_read_like_any_table(data: bytes, tmp_path: Path) -> None:
    (path := tmp_path / "trace.csv").write_bytes(data)
    assert read_trace(str(path), 2) == {0: [(0, 3600)], 1: [(1800, 7200)]}
