"""Studies and comparisons of a release keep their results, and can be continued."""

import pytest
from tests.compatibility import cases
from tests.compatibility.stored import expected_json, releases_with, restore
from tests.support.command_line import weft_command

import weft
from weft.tasks.digits import DigitsMLP

pytestmark = pytest.mark.multiprocess


@pytest.mark.parametrize("release", releases_with("study", {"0.1.0-2c62a82": "ci"}))
def test_a_study_keeps_its_best_trial_and_continues(tmp_path, monkeypatch, release):
    monkeypatch.setenv("COLUMNS", "200")
    study = restore(release, "study", tmp_path)
    shown = weft_command("tune", "--study", str(study), "--show", check=True)
    assert expected_json(release, "study")["best"] in shown.stdout

    weft_command("tune", "--study", str(study), "--seeds", "2", check=True)
    assert len(list(study.glob("trial-*/result.json"))) > 3


@pytest.mark.parametrize("release", releases_with("comparison", {"0.1.0-2c62a82": "ci"}))
def test_a_comparison_keeps_its_trials_and_continues(tmp_path, monkeypatch, release):
    monkeypatch.chdir(tmp_path)
    restore(release, "comparison", tmp_path)
    comparison = weft.compare(DigitsMLP(hidden=8), run_dir="comparison", rounds=2, **cases.COMPARISON)
    assert [len(row.trials) for row in comparison] == [2]
    assert {row.entry: row.trials[0].seconds for row in comparison} == expected_json(release, "comparison")["seconds"]
