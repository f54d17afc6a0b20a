"""Comparisons and studies neither start nor recommend a run without the requested privacy."""

from __future__ import annotations

import pytest

import weft
from weft.errors import ConfigError
from weft.storage.run_folder import LEDGER
from weft.tools.comparison.entries import parse_entries
from weft.tools.comparison.local import ThisMachine


@pytest.mark.parametrize(
    ("patterns", "allowed"),
    [
        ("allreduce,federated:privacy=none", [True, True]),
        ("allreduce,federated,federated:privacy=client", [False, False, True]),
        ("federated:privacy.level=example,federated:secure=true,federated:privacy=client", [True, False, True]),
        ("localsgd:every=5,federated:secure=true", [False, True]),
    ],
)
def test_entries_with_less_protection_are_rejected(patterns, allowed):
    assert [not entry.refusal for entry in parse_entries(patterns, 2)] == allowed


@pytest.mark.multiprocess
def test_every_run_of_a_private_comparison_is_private(tmp_path, monkeypatch):
    levels = set()
    run = ThisMachine.run

    def record(self, pattern, options, *args):
        levels.add(options.get("privacy"))
        return run(self, pattern, options, *args)

    monkeypatch.setattr(ThisMachine, "run", record)
    patterns = "federated:privacy=example,allreduce"
    found = weft.compare("hospitals", patterns, epochs=2, rounds=1, workers=2, target="auc=0.01", run_dir=tmp_path)
    assert levels == {"example"}
    assert found.baseline is None
    assert "--pattern federated -o privacy=example" in found.advice.command
    assert {each.entry for each in found.predictions} == {"federated:privacy=example"}


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("space", "arguments"),
    [
        ({"privacy": "none,example"}, {"pattern": "federated"}),
        ({"pattern": "allreduce,federated"}, {"pattern_options": {"privacy": "example"}}),
    ],
)
def test_a_partly_private_study_is_rejected(tmp_path, space, arguments):
    with pytest.raises(ConfigError, match="Only some trials would have the option privacy"):
        weft.tune("hospitals", space, study=tmp_path, epochs=1, **arguments)
    assert not list(tmp_path.rglob("events.jsonl"))


@pytest.mark.multiprocess
@pytest.mark.soak
def test_a_private_study_recommends_a_private_command(tmp_path):
    pattern = weft.Federated(privacy="example", rounds=1)
    study = weft.tune("hospitals", {"privacy.clip": [0.5, 2]}, pattern=pattern, workers=1, study=tmp_path)
    assert "-o privacy.level=example" in study.command(study.best)
    assert len(list(tmp_path.rglob(LEDGER))) == 2
