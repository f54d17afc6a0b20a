"""A log of events survives its writer: what was whole is read, and what was torn does not spoil what follows."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples

from weft.events import Event, EventLog, read_events
from weft.report.totals import Totals


@few_examples
@given(torn=st.binary(max_size=200_000).filter(lambda b: b"\n" not in b), num=st.integers(0, 3))
def test_a_torn_line_is_cut_before_the_next_is_written(tmp_path_factory, torn: bytes, num: int) -> None:
    path: Path = tmp_path_factory.mktemp("log") / "events.jsonl"
    whole = [Event(kind="a", step=k) for k in range(num)]
    log = EventLog(path)
    for event in whole:
        log.write(event)
    log.close()
    with path.open("ab") as file:
        file.write(torn)
    log = EventLog(path)
    log.write(last := Event(kind="b"))
    log.close()
    assert list(read_events(path)) == [*whole, last]


def test_a_long_torn_line_too(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    path.write_bytes(b"x" * 300_000)
    EventLog(path).close()
    assert path.read_bytes() == b""


def test_a_line_that_is_ended_while_the_log_is_read_is_not_read_in_halves() -> None:
    line = msgspec.json.encode(Event(kind="a")) + b"\n"
    growing = mock.MagicMock()
    growing.open.return_value.__enter__.return_value = [line, line[:9], line[9:]]  # as a file yields them then
    assert [event.kind for event in read_events(growing)] == ["a"]


def test_speed_after_a_resume_without_the_worker_that_told_first() -> None:
    def tick(member: int, step: int) -> Event:
        values = {"first": step, "last": step, "examples": 8, "bytes_sent": 0}
        return Event(kind="ticks", member=member, step=step, time=step, values=values)

    totals = Totals(3)
    totals.restore_history([tick(1, 1), tick(0, 1)], 1)
    for step in (2, 3):
        totals.add(tick(0, step))
    assert totals.speed.examples_per_s == 8
