"""The HTML page of a comparison: its text, its charts, and its behavior in a real browser."""

from __future__ import annotations

import math
import re
import shlex
from html.parser import HTMLParser
from itertools import permutations
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.command_line import weft_command
from tests.support.machines.disks import file_size_limit
from tests.support.reference import Regression
from tests.support.reports.comparisons import GOAL, comparison, evaluation, learning, printed, row, trial
from tests.support.services.browser import CHROMIUM, browser

import weft
from weft.errors import RunFolderError
from weft.report.charts import lay_out
from weft.tools.comparison.headline import labeled_advice
from weft.tools.comparison.page import render, reproduce_command, write_page
from weft.tools.comparison.pictures import MAX_TIME_RATIO, accuracy_note
from weft.tools.comparison.results import Comparison, Prediction, Row
from weft.utils.formatting import format_seconds

EVIL = '"><img src=x onerror=alert(1)></script><b>&'


def usual(**others: Any) -> Comparison:
    return comparison(
        row("allreduce", learning(1.0), learning(1.1)),
        row("localsgd", learning(2.0, sent=10_000), learning(2.2, sent=10_000)),
        row("ps", learning(3.0, end=0.5)),
        Row(entry="mesh", pattern="mesh", failure="it takes 4 workers"),
        **others,
    )


def predictions() -> list[Prediction]:
    def of(entry: str, mbit: float, seconds: float, measured: float | None = None) -> Prediction:
        return Prediction(entry=entry, workers=4, mbit=mbit, seconds=seconds, measured=measured)

    return [
        *(of("allreduce", 100, 9.0, 10.0), of("localsgd", 100, 2.0, 2.5)),
        *(of("allreduce", 10_000, 1.0), of("localsgd", 10_000, 1.5)),
    ]


class Text(HTMLParser):
    """The text of a page, without styles and scripts. ``tags`` lists every start tag."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.parts, self.tags, self.inside = list[str](), list[str](), ""
        self.feed(page)
        self.text = " ".join(" ".join(self.parts).split())

    def handle_starttag(self, tag: str, attrs: object) -> None:
        self.tags.append(tag)
        self.inside = tag

    def handle_data(self, data: str) -> None:
        if self.inside not in ("style", "script"):
            self.parts.append(data)


# -- what it says


def test_the_page_shows_the_recommendation_and_its_evidence() -> None:
    found = usual(warnings=["2 workers share 1 core"], predictions=predictions())
    text = Text(render(found)).text
    for words in (
        *("Use All-reduce: it", "Plain all-reduce is the fastest", "digits · 2 workers · 3 epochs", "this machine"),
        *("2 workers share 1 core", "it takes 4 workers", "not reached", "Results", "total bytes sent"),
        *(
            "Time breakdown",
            "If a process fails",
            "Failed or skipped",
            "Predictions for other networks",
            "median of 2 runs",
        ),
        "weft compare digits --patterns allreduce,localsgd,ps,mesh --workers 2 --epochs 3 --target accuracy:max=0.9 --rounds 2",
    ):
        assert words in text


def test_the_output_ends_with_the_table_the_recommendation_and_its_command():
    found = usual(warnings=["ps: careful"], predictions=predictions())
    found = msgspec.structs.replace(found, advice=msgspec.structs.replace(found.advice, command="weft run digits"))
    text = printed(found)
    *_, last_row, _, headline, advice, _, command = text.splitlines()
    assert last_row.startswith("Parameter server ")
    assert headline == "Plain all-reduce is the fastest pattern."
    assert (advice, command) == (labeled_advice(found), "weft run digits")
    assert text.startswith("warning: ps: careful")
    assert "Predicted" not in text
    assert "Predicted fastest at 100 Mbit/s: Local SGD" in printed(found, verbose=True)
    assert printed(found, verbose=True).endswith(text)


@pytest.mark.parametrize("patterns", [2, 8, 11])
def test_the_baseline_has_its_own_color(patterns):
    rows = [row(f"pattern {number}", learning(1.0 + number / 10)) for number in range(patterns)]
    page = render(comparison(*rows, baseline=row("one process", learning(2.0))))
    colors = {label: color for color, label in re.findall(r"--own:var\(--(\w+)\);--lane.*?<b>(.*?)</b>", page)}
    own = colors.pop("One process")
    assert len(colors) == patterns
    assert own not in colors.values()
    assert f"--{own}:" in page


def test_a_tie_has_no_winner() -> None:
    found = comparison(row("a", learning(1.0)), row("b", learning(1.01)))
    assert "Too close to call" in printed(found)
    assert "Use a:" not in printed(found)
    assert render(found).count('<tr class="first">') == 2


@pytest.mark.parametrize("predicted", [[], predictions()])
def test_a_pattern_without_a_prediction_is_named(predicted: list[Prediction]) -> None:
    found = usual(predictions=predicted)
    assert "No prediction for Parameter server," in printed(found, verbose=True)
    assert "No prediction for Parameter server," in render(found)


def test_rows_are_sorted_by_time_to_goal_without_javascript() -> None:
    found = comparison(row("slow", learning(5.0)), row("never", learning(1.0, end=0.2)), row("quick", learning(1.0)))
    page = render(found)
    assert re.findall(r'<th scope="row" data-value="(\w+)"', page) == ["quick", "slow", "never"]
    assert page.count('aria-sort="ascending"') == 1


def test_user_text_is_escaped_everywhere() -> None:
    goal = msgspec.structs.replace(GOAL, metric=EVIL)
    renamed = [
        msgspec.structs.replace(
            learning(s),
            run_dir=EVIL,
            evaluations=[
                msgspec.structs.replace(each, metrics={EVIL: each.metrics["accuracy"]})
                for each in learning(s).evaluations
            ],
        )
        for s in (1.0, 2.0)
    ]
    rows = [
        Row(entry=f"a{EVIL}", pattern=EVIL, options={EVIL: EVIL}, if_one_dies=EVIL, trials=renamed[:1]),
        Row(entry=f"b{EVIL}", pattern=EVIL, trials=renamed[1:], failure=EVIL),
    ]
    told = [Prediction(entry=r.entry, workers=2, mbit=10, seconds=1, measured=2) for r in rows]
    given = {"task": EVIL, "task_options": {EVIL: EVIL}, "settings": {EVIL: EVIL}, "budget": EVIL, "network": EVIL}
    plain = Text(
        render(
            comparison(*[row("allreduce", learning(1.0)), row("localsgd", learning(2.0))], predictions=predictions())
        )
    )
    page = render(comparison(*rows, goal=goal, predictions=told, warnings=[EVIL], folder=EVIL, **given))
    parsed = Text(page)
    assert "img" not in parsed.tags
    assert parsed.tags.count("script") == plain.tags.count("script") == 1
    assert parsed.text.count("<img src=x onerror=alert(1)>") > 20


def test_a_comparison_without_a_result_has_a_page_too() -> None:
    failed = Row(entry="ps", pattern="ps", failure="the data are gone")
    text = Text(render(comparison(failed, goal=None))).text
    assert "the data are gone" in text
    assert "No run finished" in text
    assert (
        "Communication No data was sent."
        in Text(render(comparison(row("allreduce", learning(1.0, sent=0)), workers=1))).text
    )
    diverged = trial(evaluation(1.0), evaluation(2.0))
    assert "all of them diverged" in Text(render(comparison(row("ps", diverged)))).text
    assert "No pattern reaches accuracy 0.9" in Text(render(comparison(row("ps", learning(1.0, end=0.5))))).text


def test_the_page_is_written_atomically(tmp_path: Path) -> None:
    page = tmp_path / "comparison.html"
    assert write_page(usual(), tmp_path) == page
    old = page.read_bytes()
    with pytest.raises(RunFolderError, match="File too large"), file_size_limit(len(old) // 2):
        write_page(usual(), tmp_path)
    assert page.read_bytes() == old
    assert list(tmp_path.iterdir()) == [page]
    with pytest.raises(RunFolderError, match="Cannot write the page"):
        write_page(usual(), tmp_path / "nowhere")


# -- what it draws


def test_a_much_slower_curve_is_clipped_and_labeled_with_its_time() -> None:
    found = comparison(row("quick", learning(1.0)), row("slow", learning(100.0)))
    page = render(found)
    late = found["slow"].seconds_to(GOAL).middle
    assert late > MAX_TIME_RATIO * found["quick"].seconds_to(GOAL).middle
    assert f"{format_seconds(late)} →" in page
    xs = [
        float(x)
        for path in re.findall(r'<path class="line [^"]*" d="([^"]*)"', page)
        for x in re.findall(r"[ML]([\d.]+)", path)
    ]
    assert max(xs) == 1000


def test_curves_are_medians_of_all_runs() -> None:
    page = render(comparison(row("ps", learning(1.0), learning(2.0), learning(3.0))))
    flag = re.search(r'class="flag strong" style="left:([\d.]+)%', page)
    assert flag
    assert float(flag[1]) == pytest.approx(100 * 2 * 0.9 / 0.95 / 3, abs=0.1)
    assert page.count('class="line c0 raw"') == 6, "each run, in both pictures"


@pytest.mark.parametrize("widths", [[0.1] * 6, [0.3, 0.1, 0.4, 0.2, 0.3, 0.25]])
@pytest.mark.parametrize("places", [[0.1, 0.12, 0.14, 0.5, 0.55, 0.9], [0.95, 0.9, 0.1, 0.7, 0.71, 1.0], [0.3] * 6])
def test_flag_labels_do_not_overlap(places: list[float], widths: list[float]) -> None:
    laid = lay_out(places, widths)
    spans = [(at - w, at) if flip else (at, at + w) for at, w, (_, flip) in zip(places, widths, laid)]
    for i, j in permutations(range(6), 2):
        if laid[i][0] == laid[j][0]:
            assert spans[i][1] <= spans[j][0] or spans[j][1] <= spans[i][0]
        assert spans[i][0] >= -1e-9
        assert spans[i][1] <= 1 + 1e-9


@given(st.lists(st.tuples(st.floats(0, 1), st.floats(0.05, 0.5)), min_size=1, max_size=9))
def test_flags_leave_no_lane_empty(flags: list[tuple[float, float]]) -> None:
    lanes = {lane for lane, _ in lay_out(*zip(*flags))}
    assert lanes == set(range(len(lanes)))


def test_prediction_table_shows_the_fastest_and_the_prediction_error() -> None:
    """Measured times take precedence over predicted ones."""
    page = render(usual(predictions=predictions()))
    first = re.findall(r'<td style="--own:var\(--c\d\)"><b>(.+?)</b>', page)
    assert first == ["Local SGD", "All-reduce"]
    assert "All-reduce 10 s" in page, "the others are read aloud"
    assert "off by 15 % (median)" in accuracy_note(predictions())
    assert "No run" in accuracy_note(predictions()[2:])
    wrong = [msgspec.structs.replace(predictions()[1], measured=30.0), predictions()[0]]
    assert re.findall(r'<td style="--own:var\(--c\d\)"><b>(.+?)</b>', render(usual(predictions=wrong))) == [
        "All-reduce"
    ]
    never = Prediction(entry="ps", workers=2, mbit=10, seconds=math.inf)
    assert "never" in render(usual(predictions=[never]))


def test_the_command_of_the_page_names_the_network() -> None:
    assert "--network 100mbit" in reproduce_command(usual(asked_network="100mbit"), {})
    assert "--network" not in reproduce_command(usual(), {})


# -- in a browser


@pytest.mark.multiprocess
@pytest.mark.skipif(CHROMIUM is None, reason="no Chromium here (Debian: apt-get install chromium)")
def test_the_page_in_chromium(tmp_path: Path) -> None:
    long = row("allreduce:compress=topk:0.01", learning(1.5))
    found = usual(predictions=predictions(), warnings=["a_long_word_that_does_not_break_" * 9])
    page = write_page(msgspec.structs.replace(found, rows=[*found.rows, long]), tmp_path)
    with browser(tmp_path / "profile") as chromium:
        for width, dark in ((1400, False), (800, True), (375, False)):
            chromium.open(page, width, dark=dark)
            assert chromium.value("document.documentElement.scrollWidth") <= width, "it must not scroll sideways"
            background = chromium.value("getComputedStyle(document.body).backgroundColor")
            assert background == ("rgb(21, 24, 28)" if dark else "rgb(255, 255, 255)")
            names = "[...document.querySelectorAll('.race .flag > span, .race .legend li')].filter(e => e.checkVisibility()).length"
            assert chromium.value(names) == (4 if width > 640 else 5), (
                "flags where there is room, else a legend with the goal"
            )
        assert sorted_names(chromium) == ["All-reduce", "All-reduce, top-k 0.01", "Local SGD", "Parameter server"]
        chromium.value("document.querySelectorAll('.sortable button')[4].focus()")
        press_enter(chromium)
        assert sorted_names(chromium)[0] == "All-reduce"
        assert chromium.value("document.querySelectorAll('.sortable th')[4].ariaSort") == "ascending"
        chromium.value("document.querySelectorAll('.sortable button')[0].click()")
        chromium.value("document.querySelectorAll('.sortable button')[0].click()")
        assert sorted_names(chromium) == ["Parameter server", "Local SGD", "All-reduce, top-k 0.01", "All-reduce"]
        assert chromium.value("document.querySelectorAll('[aria-sort]').length") == 1
        assert set(chromium.requests) == {page.as_uri()}
        assert chromium.complaints == []


def sorted_names(chromium: Any) -> list[str]:
    names: list[str] = chromium.value("[...document.querySelectorAll('.sortable tbody th')].map(e => e.textContent)")
    return names


def press_enter(chromium: Any) -> None:
    for kind in ("keyDown", "keyUp"):
        chromium.ask(
            "Input.dispatchKeyEvent", type=kind, key="Enter", code="Enter", windowsVirtualKeyCode=13, text="\r"
        )


@pytest.mark.multiprocess
def test_the_command_of_the_page_resumes_the_same_comparison(tmp_path: Path) -> None:
    """A command with different settings would be rejected, because the folder holds this comparison."""
    folder = tmp_path / "race"
    settings = ["--steps", "6", "--batch", "40", "--deadline", "70", "--target", "loss=0.01", "--rounds", "1"]
    words = ["compare", "digits-mlp", "-t", "hidden=16", "-p", "allreduce,localsgd:every=2", *settings]
    said = weft_says(*words, "--run-dir", str(folder))
    page = folder / "comparison.html"
    assert f"page  {page}" in said.splitlines()
    assert "If a process fails" not in said
    assert "If a process fails" in weft_says(*words, "--run-dir", str(folder), "--verbose")
    text = Text(page.read_text()).text
    assert "All run settings" in text
    command = re.search(r"To reproduce this comparison: weft (compare .* --rounds 1) ", text)
    assert command
    before = sorted(folder.glob("*/events.jsonl"))
    written = [path.stat().st_mtime_ns for path in before]
    assert "page" in weft_says(*shlex.split(command[1]), "--run-dir", str(folder))
    assert [path.stat().st_mtime_ns for path in before] == written
    assert sorted(folder.glob("*/events.jsonl")) == before


@pytest.mark.multiprocess
def test_a_task_that_was_given_as_an_object_has_no_command(tmp_path: Path) -> None:
    found = weft.compare(Regression(), "allreduce", workers=1, steps=3, batch=4, rounds=1, run_dir=tmp_path / "race")
    page = (tmp_path / "race" / "comparison.html").read_text()
    assert "To reproduce this comparison" not in page
    assert labeled_advice(found) in Text(page).text


def weft_says(*words: str) -> str:
    return weft_command(*words, check=True).stdout


@pytest.mark.parametrize(
    ("command", "is_alone"), [("weft run digits --workers 12", False), ("weft run digits", True)], ids=["12", "1"]
)
def test_hosts_are_suggested_only_for_a_command_with_several_workers(command, is_alone, monkeypatch):
    found = comparison(row("allreduce", learning(2)), baseline=row("one process", learning(1)))
    advice = msgspec.structs.replace(found.advice, command=command, use_one_process=is_alone)
    found = msgspec.structs.replace(found, advice=advice, asked_network="1gbit")
    monkeypatch.setattr("weft.tools.comparison.api.compare", lambda *_, **__: found)
    said = weft_command("compare", "digits", "--network", "1gbit", check=True).stdout
    assert ("replace --workers with --hosts" in said) != is_alone
