"""Scripts resume from the checkpoints that a release saved for them."""

import json

import pytest
from tests.compatibility import cases
from tests.compatibility.stored import TOLERANCE, expected_json, releases_with, restore
from tests.support.command_line import weft_command

pytestmark = pytest.mark.multiprocess


@pytest.mark.parametrize("release", releases_with("script", {"0.1.0-2c62a82": "ci"}))
def test_an_attached_script_resumes(tmp_path, capfd, release):
    restore(release, "script", tmp_path)
    launch = weft_command(*cases.script_command(epochs=4), cwd=tmp_path, check=True)
    output = launch.stdout + capfd.readouterr().out
    assert [line for line in output.splitlines() if line.startswith("EPOCH")] == ["EPOCH 2", "EPOCH 3"]
    assert cases.printed_weights(output) == pytest.approx(expected_json(release, "script")["weights"], abs=TOLERANCE)


def check_recovery(project, release, framework):
    case = f"recover-{framework}"
    restore(release, case, project)
    weft_command(*cases.recover_command(framework), cwd=project, check=True)
    result = json.loads((project / "weights.json").read_text())
    expected = expected_json(release, case)
    assert result["steps"] == expected["steps"] == 6  # of 12, so the script did not start over
    assert result["weights"] == pytest.approx(expected["weights"], abs=TOLERANCE)


@pytest.mark.parametrize(
    "release", releases_with("recover-lightning", {"0.1.0-24115124": "ci", "0.5.0-672ec2a1": "ci"})
)
def test_a_lightning_script_recovers(tmp_path, release):
    check_recovery(tmp_path, release, "lightning")


@pytest.mark.parametrize("release", releases_with("recover-trainer"))
def test_a_trainer_script_recovers(tmp_path, monkeypatch, release):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    check_recovery(tmp_path, release, "trainer")
