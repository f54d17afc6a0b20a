"""When a run starts although hosts are missing."""

from types import SimpleNamespace

import pytest

import weft
from weft.clusters.agents import startup
from weft.config import Config, TaskRef
from weft.errors import ConfigError


@pytest.mark.parametrize(
    ("settings", "timeline"),
    [
        ({}, [(0, 1, "wait"), (1, 5, "wait"), (599, 5, "wait"), (600, 5, "start")]),
        ({}, [(600, 4, "fail")]),
        ({"deadline_s": 900}, [(899, 7, "wait"), (900, 7, "start")]),
        ({"min_workers": 4}, [(0, 2, "wait"), (100, 4, "wait"), (159, 6, "wait"), (218, 6, "wait"), (219, 6, "start")]),
        ({"min_workers": 4}, [(0, 2, "wait"), (599, 2, "wait"), (600, 2, "fail")]),
        ({"min_workers": 4, "start_timeout_s": 5}, [(4, 4, "wait"), (5, 4, "start")]),
    ],
)
def test_decisions(settings, timeline, monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(startup, "time", clock)
    config = Config(task=TaskRef("task"), pattern="allreduce", workers=8, **settings)
    wait = startup.Startup(config)
    for clock.now, present, expected in timeline:
        assert wait.decide(present, config.min_workers) == expected, clock.now


@pytest.mark.parametrize(("seconds", "message"), [(0, "positive"), (float("nan"), "positive"), (5, "other hosts")])
def test_a_start_timeout_without_effect_is_rejected(seconds, message):
    with pytest.raises(ConfigError, match=message):
        weft.run("digits", start_timeout_s=seconds)
