"""`weft report A B ...`, and the record in the report of one run."""

import re

import pytest
from tests.support.command_line import weft_command
from tests.support.reports.recorded_runs import finished_run_events, make_folder

from weft.patterns.registry import PATTERNS
from weft.report.html import render
from weft.utils.run_origin import Origin
from weft.utils.run_record import CodeVersion, RunRecord

pytestmark = pytest.mark.full


def recorded(path, lr):
    folder = make_folder(path, finished_run_events(losses=[lr] * 40))
    options = {"lr": lr, "width": 64, "api_key": f"hunter-{lr}"}
    folder.write("origin.json", Origin(record=RunRecord(task_options=options, code=CodeVersion(git_commit=f"c{lr}"))))
    return folder


def report(place, *runs):
    assert weft_command("report", *runs, cwd=place, check=True).stdout == "runs.html\n"
    page = (place / "runs.html").read_text()
    section = page.partition('id="settings"')[2].partition("</section>")[0]
    return page, [re.findall(r">([^<]*)</t[dh]>", row) for row in section.split("<tr>")[1:]]


@pytest.mark.ci
def test_curves_are_overlaid_and_only_differences_are_listed(tmp_path):
    single = render(recorded(tmp_path / "x/a/run", 0.1))
    recorded(tmp_path / "x/<b>/run", 0.2)
    page, rows = report(tmp_path, "x/a/run", "x/<b>/run")
    assert rows == [
        ["setting", "a/run", "&lt;b&gt;/run"],
        ["task_options.lr", "0.1", "0.2"],
        ["code.git_commit", "c0.1", "c0.2"],
    ]
    assert re.search(r">a/run: 0.1000 at 1, [^<]*/run: 0.2000 at 1, 0.2000 at 40", page)
    assert "lr=0.1, width=64" in single
    assert ">c0.1<" in single
    assert not re.search("hunter|<script", page + single)


def test_default_options_of_other_patterns_are_left_out(tmp_path):
    for name in PATTERNS:
        make_folder(tmp_path / name, [], pattern=name, pattern_options={"every": 7} if name == "localsgd" else {})
    _, rows = report(tmp_path, *PATTERNS)
    assert [row[0] for row in rows] == ["setting", "pattern", "pattern_options.every"]


def test_a_run_without_steps_record_or_known_pattern(tmp_path):
    make_folder(tmp_path / "a", [], pattern="custom", pattern_options={"every": 3}).remove("plan.json", "events.jsonl")
    page, rows = report(tmp_path, "a", recorded(tmp_path / "b", 0.1).path.as_uri())
    assert ["pattern", "custom", "allreduce"] in rows
    assert ["pattern_options.every", "3", ""] in rows
    assert set(re.findall(r'class="dots (c\d)', page)) == {"c1"}
