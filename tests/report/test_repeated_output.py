"""The terminal shows what several processes print only once, and the logs keep all of it."""

import io
from pathlib import Path

import pytest
from rich.console import Console
from tests.support.command_line import weft_command
from tests.support.reports.live_view import make_plan

from weft.events import Event
from weft.report.run_display import RunDisplay

REPORT = "BertForSequenceClassification LOAD REPORT from: encoder\nKey  | Status\n-----+-------\nhead | MISSING\n\nNotes:\n- MISSING: initialized\n"


def shown(before_plan=(), during=(), workers=2):
    """Return the printed lines of the processes. An entry is (member, text), or a member that starts again."""
    screen = io.StringIO()
    display = RunDisplay(Console(file=screen, width=200))
    for member, text in before_plan:
        display.on_output(member, text)
    early = screen.getvalue()
    display.on_plan(make_plan(workers))
    start = len(screen.getvalue())
    for entry in during:
        if isinstance(entry, int):
            display.on_event(Event(kind="started", role="worker", member=entry, values={"pid": 1}))
        else:
            display.on_output(*entry)
    display.leave(None)
    return [line.rstrip() for line in (early + screen.getvalue()[start:]).splitlines()]


@pytest.mark.parametrize("workers", [2, 32])
def test_a_report_of_the_preflight_and_of_all_workers_appears_once(workers):
    lines = shown([(0, REPORT), (0, REPORT)], [(member, REPORT) for member in range(workers)], workers)
    assert lines == [f"0| {line}".rstrip() for line in REPORT.splitlines()]


def test_a_line_that_each_step_prints_keeps_appearing():
    assert shown(during=[(0, "skipped\n"), (1, "skipped\n"), (1, "skipped\n"), (0, "skipped\n")]) == [
        "0| skipped",
        "1| skipped",
    ]


def test_lines_that_differ_all_appear():
    assert shown(during=[(0, "loss 1.5\n"), (1, "loss 1.6\n")]) == ["0| loss 1.5", "1| loss 1.6"]


def test_a_restarted_worker_repeats_nothing():
    assert shown(during=[(0, "loading\n"), 0, (0, "loading\n")]) == ["0| loading"]


def test_a_paragraph_that_differs_has_no_gaps():
    first, second = (f"Traceback:\n  in train\n  in {name}\n" for name in ("loss", "collate"))
    assert shown(during=[(0, first), (1, second)])[3:] == ["1| Traceback:", "1|   in train", "1|   in collate"]


def test_a_traceback_keeps_an_exception_that_another_one_had():
    first, second = (f"Traceback (most recent call last):\n  in {name}\nOSError: gone\n" for name in ("image", "label"))
    expected = [f"1| {line}" for line in (second + first).splitlines()]
    assert shown(during=[(0, first), (1, second), (1, first), (2, first)])[3:] == expected


def test_the_preflight_may_repeat_a_line_under_another_heading():
    text = "Split train\nclasses: 3\nmissing: 0\nSplit validation\nclasses: 3\nmissing: 0\n"
    assert shown([(0, text)], [(0, text), (1, text)]) == [f"0| {line}" for line in text.splitlines()]


def test_workers_that_overtake_each_other_repeat_nothing():
    lines = shown(during=[(0, "Config:\n"), (1, "Config:\n  a\n"), (0, "  a\n  b\n"), (1, "  b\n")])
    assert lines == ["0| Config:", "1|   a", "0|   b"]


def test_finished_bars_may_differ_in_their_speed():
    bars = [f"Loading: 100%|##| 76/76 [00:0{k}<00:00, {812 * (k + 1)}.5it/s]\n" for k in range(2)]
    assert len(shown(during=enumerate(bars))) == 1


TASK = """
import transformers
from tests.support.reference import Regression


class Loading(Regression):
    def model(self):
        transformers.AutoModelForSequenceClassification.from_pretrained("encoder")
        return super().model()
"""


@pytest.mark.multiprocess
@pytest.mark.warm("transformers.models.bert.modeling_bert")
def test_the_load_report_of_transformers(tmp_path, monkeypatch):
    import transformers

    config = transformers.BertConfig(vocab_size=8, hidden_size=8, num_hidden_layers=1, num_attention_heads=1)
    transformers.BertModel(config).save_pretrained(tmp_path / "encoder")
    (tmp_path / "loading.py").write_text(TASK)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    command = "run loading.py:Loading --workers 2 --steps 2 --run-dir run"
    done = weft_command(*command.split(), cwd=tmp_path, check=True)
    assert (done.stdout + done.stderr).count("classifier.weight") == 1
    logs = [path.read_text() for path in (tmp_path / "run" / "logs").iterdir()]
    assert [text.count("classifier.weight") for text in logs] == [1, 1]
