"""Concurrent output of several processes is printed in complete lines."""

from __future__ import annotations

import io
import os
import re
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console
from tests.support.few_examples import few_examples
from tests.support.reports.live_view import Clock, make_plan

from weft.clusters.worker_output import OutputDecoder, output_pipe
from weft.report.lines import LineBuffer
from weft.report.terminal import LINE_EVERY_S, LiveView, Printout


def through(pieces: Iterable[bytes]) -> str:
    """Decode the pieces as the fork server does when it forwards a worker's output."""
    printed = OutputDecoder()
    return "".join([*map(printed.add, pieces), printed.end()])


def lines_of(text: str) -> list[str]:
    lines = LineBuffer()
    return [*lines.add(0, text), *lines.finish().values()]


words = st.text(st.characters(codec="utf-8", exclude_characters="\r\n"), min_size=1).filter(lambda w: w.strip())


@few_examples
@given(st.lists(words, min_size=1), st.data())
def test_lines_are_reassembled_from_arbitrary_chunks(lines: list[str], data: st.DataObject) -> None:
    """Chunks may end inside a character, and the last line has no newline."""
    written = "\n".join(lines).encode()
    cuts = sorted(data.draw(st.lists(st.integers(0, len(written)))))
    pieces = [written[a:b] for a, b in zip([0, *cuts], [*cuts, len(written)], strict=True)]
    assert through(pieces) == "\n".join(lines) + "\n"
    assert lines_of(through(pieces)) == lines


def test_partial_lines_of_different_workers_are_not_mixed() -> None:
    lines = LineBuffer()
    assert [lines.add(0, "epoch "), lines.add(1, "loss"), lines.add(0, "3\nep"), lines.add(1, " 2\n")] == [
        [],
        [],
        ["epoch 3"],
        ["loss 2"],
    ]
    assert lines.finish() == {0: "ep"}


@pytest.mark.parametrize(
    ("pieces", "lines"),
    [
        (["\r 10%", "\r 60%", "\r100%", "\n", "done\n"], ["100%", "done"]),  # tqdm
        (["\r 10%", "skipped a file\n", "\r 60%", "\n"], [" 10%", "skipped a file", " 60%"]),  # print beside a bar
        (["\r 10%", "\r     \r", "told by tqdm.write\n", "\r 20%", "\n"], ["told by tqdm.write", " 20%"]),
        (["\r 10%", "\r     \r"], []),  # tqdm(leave=False)
        (["10%\r", "20%\r", "ready\n"], ["ready"]),  # print(..., end="\r")
        (["a\r\n", "b\r\n"], ["a", "b"]),
        (["loading ... ", "done\n"], ["loading ... done"]),
        (["\n", "a\n", "\n"], ["", "a", ""]),
        (["page\x0cbreak\x85 \u2028line\n"], ["page\x0cbreak\x85 \u2028line"]),  # str.splitlines would cut here
    ],
)
def test_progress_bars_and_text_stay_apart(pieces: list[str], lines: list[str]) -> None:
    assert lines_of(through(piece.encode() for piece in pieces)) == lines


def test_the_pipe_keeps_writes_apart() -> None:
    read, write = output_pipe()
    printed = OutputDecoder()
    for piece in (b"\r 10%", b"skipped\n"):
        os.write(write, piece)
    assert printed.read(read) == "\r 10%\nskipped\n"
    assert printed.read(read) == ""
    assert not printed.ended
    os.close(write)
    assert printed.read(read) == ""
    assert printed.ended
    os.close(read)


def test_an_unterminated_line_uses_bounded_memory() -> None:
    lines = LineBuffer()
    for k in range(10_000):
        assert lines.add(0, f"\r{k:100}") == []
    assert sum(map(len, lines.finish().values())) <= 101
    assert sum(len(line) for _ in range(1000) for line in lines.add(0, "x" * 1000)) > 900_000


@pytest.mark.parametrize("interactive", [False, True])
def test_long_lines_and_bars_on_a_narrow_terminal(interactive: bool) -> None:
    console = Console(file=io.StringIO(), force_terminal=interactive, width=40)
    clock = Clock()
    long = " ".join(f"word{k}" for k in range(30))
    with LiveView(make_plan(), console, interactive, clock=clock) as view:
        view.on_output(0, f"{long[:50]}")
        view.on_output(1, "other\n")
        view.on_output(0, f"{long[50:]}\n\r 30%|###")
        clock.now += LINE_EVERY_S
        view.on_idle()
        view.on_output(0, "\r100%|###\n")
        view.on_output(1, "no end")
    text = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", console.file.getvalue())  # type: ignore[attr-defined]
    for line in (f"0| {long}", "1| other", "0| 100%|###", "1| no end"):
        assert line in re.split(r"[\r\n]+", text)
    assert "0|  30%|###" in text  # a long-lived partial line is shown too


@pytest.mark.parametrize("terminal", [False, True])
def test_task_output_is_shown_before_the_plan_exists(terminal: bool) -> None:
    console = Console(file=io.StringIO(), force_terminal=terminal, width=40)
    printout = Printout(console)
    for piece in ("\rreading  10%", "\rreading 100%", "\n", "half", " a line\n"):
        printout.on_output(-1, piece)
    written = console.file.getvalue()  # type: ignore[attr-defined]
    shown = [line.rpartition("\r\x1b[2K")[2] for line in written.split("\n")]  # drop erased text
    assert shown == ["reading 100%", "half a line", ""]
    assert ("reading  10%" in written) is terminal
