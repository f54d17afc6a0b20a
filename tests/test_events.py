"""The event log survives a writer crash: complete lines are read, and a partial line does not corrupt later ones."""

from __future__ import annotations

import ast
import re
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples
from tests.support.reports.event_keys import PAYLOADS, check_keys

import weft
from weft.events import Event, EventLog, read_events
from weft.report.totals import RunTotals


@few_examples
@given(torn=st.binary(max_size=200_000).filter(lambda b: b"\n" not in b), num=st.integers(0, 3))
def test_partial_last_line_is_truncated_on_reopen(tmp_path_factory, torn: bytes, num: int) -> None:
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


def test_long_partial_line_is_truncated_on_reopen(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    path.write_bytes(b"x" * 300_000)
    EventLog(path).close()
    assert path.read_bytes() == b""


def test_reader_does_not_parse_fragments_of_a_line_being_written() -> None:
    line = msgspec.json.encode(Event(kind="a")) + b"\n"
    growing = mock.MagicMock()
    growing.open.return_value.__enter__.return_value = [line, line[:9], line[9:]]  # a line read in mid-write
    assert [event.kind for event in read_events(growing)] == ["a"]


def test_throughput_after_resuming_without_the_first_reporting_worker() -> None:
    def tick(member: int, step: int) -> Event:
        values = {"first": step, "last": step, "examples": 8, "bytes_sent": 0}
        return Event(kind="ticks", member=member, step=step, time=step, values=values)

    totals = RunTotals(3)
    totals.restore_history([tick(1, 1), tick(0, 1)], 1)
    for step in (2, 3):
        totals.add(tick(0, step))
    assert totals.speed.examples_per_s == 8


@pytest.mark.ci
def test_producers_and_readers_use_the_declared_keys() -> None:
    """Check the source, because many kinds occur only after rare faults."""
    produced = set()
    for path in Path(weft.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Call(ast.Attribute(attr="emit" | "send"), [ast.Constant(str(kind))], keywords):
                    keys = {keyword.arg for keyword in keywords}
                    check_keys(kind, keys - {None}, is_complete=None not in keys)
                    produced.add(kind)
                case ast.Match(subject, cases) if ast.unparse(subject) == "event.kind":
                    for case in cases:
                        keys = set(re.findall(r"values(?:\[|\.get\()['\"](\w+)", ast.unparse(case)))
                        for kind in re.findall(r"'(\w+)'", ast.unparse(case.pattern)):
                            check_keys(kind, keys, is_complete=False)
    assert produced >= {"ticks", "restarted", "view"}, "a method that emits events was renamed"


@pytest.mark.ci
@pytest.mark.parametrize("pattern", ["allreduce", "ps", "gossip", "federated"])
def test_the_events_of_a_run_match_their_payload_types(tmp_path: Path, pattern: str) -> None:
    options = {"check_equivalence": True, "keep_best": "loss"} if pattern == "allreduce" else {}
    weft.run("digits-mlp", pattern=pattern, workers=2, cluster="inprocess", steps=4, run_dir=tmp_path, **options)
    for event in read_events(tmp_path / "events.jsonl"):
        check_keys(event.kind, set(event.values), is_complete=True)
        msgspec.convert(event.values, PAYLOADS[event.kind])
