from __future__ import annotations

from pathlib import Path

import pytest

import weft
from weft import Federated, Personal
from weft.errors import Incompatible, TaskError
from weft.finished_run.text_suggestions import suggester
from weft.tasks import keyboard
from weft.tasks.keyboard import START, SUGGESTED, UNKNOWN, Keyboard, numbered, read_people


def test_read_people_groups_docstrings_by_package(tmp_path: Path) -> None:
    (tmp_path / "pkg").mkdir()
    (tmp_path / "pkg" / "a.py").write_text(f'"""{"One word. " * 200}"""\nx = 1\n')
    (tmp_path / "pkg" / "b.py").write_text('def f():\n    """Don\'t stop"""\n')
    (tmp_path / "_short.py").write_text('"""Too little to tell."""')
    people = read_people(tmp_path)
    assert list(people) == ["pkg"]
    assert people["pkg"][0][:4] == ["one", "word", ".", "one"]
    assert people["pkg"][1] == ["don't", "stop"]


def test_targets_are_only_words_in_the_vocabulary() -> None:
    place_of = {"a": 2, "b": 3, ".": 4}
    texts = numbered([(7, ["a", "strange", "b", ".", "a"])], place_of)
    assert texts.following.tolist() == [2, 3, 2]
    assert texts.before.tolist() == [[START, START], [2, UNKNOWN], [3, 4]]
    assert texts.owner == [7] * 3


def test_without_a_standard_library(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyboard, "read_people", lambda root: {})
    keyboard.read_corpus.cache_clear()
    with pytest.raises(TaskError, match="found no docstrings"):
        Keyboard().data()


@pytest.mark.full
def test_suggester_predicts_next_words_from_a_run(tmp_path: Path) -> None:
    weft.run(Keyboard(vocabulary=50, dim=4), steps=5, cluster="inprocess", run_dir=tmp_path / "run")
    with pytest.raises(weft.WeftError):  # a task passed as an object cannot be rebuilt from the run
        suggester(tmp_path / "run")
    weft.run("keyboard", task_options={"vocabulary": 50}, steps=300, cluster="inprocess", run_dir=tmp_path / "other")
    suggestions = suggester(tmp_path / "other")("one of")
    assert "the" in suggestions
    assert len(set(suggestions)) == SUGGESTED


@pytest.mark.full
def test_suggester_rejects_a_task_without_suggest(tmp_path: Path) -> None:
    weft.run("diabetes", steps=1, cluster="inprocess", run_dir=tmp_path / "run")
    with pytest.raises(Incompatible, match="Diabetes has no method suggest"):
        suggester(tmp_path / "run")


@pytest.mark.soak
def test_personal_fine_tuning_improves_the_hit_rate(tmp_path: Path) -> None:
    pattern = Federated(sample=30, personal=Personal("tune"))
    result = weft.run(Keyboard(), pattern, cluster="inprocess", run_dir=tmp_path / "run")
    assert result.metrics["personal_hit_rate"] > result.metrics["hit_rate"] + 0.03
    assert result.metrics["hit_rate"] > 0.2
