"""A run names the methods that it will not call."""

import pytest
from tests.support.preflight import facts_of
from tests.support.reference import Regression

import weft
from weft.engine.preflight.probes.unused_methods import near_miss_warnings


@pytest.mark.parametrize(
    ("name", "meant"), [("summarize", "summarise"), ("collate_fn", "collate"), ("after_updates", "after_update")]
)
def test_a_near_miss_is_named(name, meant):
    (warning,) = near_miss_warnings(type("Mine", (Regression,), {name: lambda self, _: None})())
    assert f"Mine.{name}" in warning
    assert f"define {meant}" in warning


def test_the_tasks_own_methods_are_no_near_misses():
    class Mine(Regression):
        scheduler = "cosine"

        def collate_fn(self, examples): ...

        collate = collate_fn

        def summarize(self, text): ...

        def notes(self):
            return self.summarize("")

    assert not list(near_miss_warnings(Mine()))


@pytest.mark.full
def test_the_preflight_reports_both_kinds():
    class Mine(Regression):
        def picture(self, model): ...

        def summarize(self, totals): ...

    facts = facts_of(Mine(), weft.Sharded())
    assert any("Mine.picture is not called" in note for note in facts.findings.about_data)
    assert any("Mine.summarize" in text for text in facts.findings.warnings)
