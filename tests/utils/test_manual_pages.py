import ast
import re

import pytest
from tests.support.warning_rule import ROOT, checked_warning

from weft.utils.manual_pages import first_sentences, with_page


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", ""),
        ("It failed.", "It failed. (see docs/faults.md)"),
        ("It failed. See docs/data.md.", "It failed. (see docs/data.md)"),
        ("One. (see docs/data.md) Two. (see docs/resume.md)", "One. Two. (see docs/data.md)"),
    ],
)
def test_a_warning_names_one_page(text, expected):
    assert with_page(text, "faults") == expected


def test_a_period_inside_a_name_does_not_end_a_sentence():
    assert first_sentences("Task.loss is 0.5. Two.\nThree.", 2) == "Task.loss is 0.5. Two."


@pytest.mark.parametrize("text", ["No page.", "A. B. C. D. (see docs/data.md)", "A. (see docs/missing.md)"])
def test_the_rule_rejects(text):
    with pytest.raises(AssertionError):
        checked_warning(text)


def pages_in(source):
    yield from re.findall(r"(?<![\w/])docs/([a-z_]+)\.md", source)
    yield from re.findall(r'\bpage(?:: str)? ?= ?"([a-z_]+)"', source)
    if "with_page(" not in source:
        return
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Call(func=ast.Name("with_page"), args=[_, ast.Constant(page)]):
                yield page
            case ast.AnnAssign(target=ast.Name("by_page"), value=ast.Dict(keys)):
                yield from (key.value for key in keys)


@pytest.mark.full
def test_every_page_that_the_source_names_exists():
    named = {(page, path) for path in (ROOT / "src").rglob("*.py") for page in pages_in(path.read_text())}
    assert len(named) > 50
    assert [(page, path) for page, path in named if not (ROOT / "docs" / f"{page}.md").is_file()] == []
