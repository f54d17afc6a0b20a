"""The result and the verbose summary show each phase of the start."""

import itertools
import json

import pytest
from tests.support.command_line import weft_command

import weft

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm]


def test_the_timeline_has_each_phase_and_check_in_order(tmp_path):
    options = ["--workers", "2", "--steps", "3", "--pattern", "sharded", "--run-dir", str(tmp_path)]
    printed = weft_command("run", "digits-mlp", *options, "--verbose", check=True).stdout
    timeline = json.loads((tmp_path / "result.json").read_text())["start_timeline"]
    names = [f"{each['process']}: {each['phase']}" for each in timeline]
    expected = [
        "preflight: loading the data",
        "preflight: checking divided_batch",
        "launcher: planning",
        "worker 0: building the model",
        "worker 0: checking split_loss",
        "worker 0: first step",
    ]
    assert [name for name in names if name in expected] == expected
    assert all(name in printed for name in names)
    for process in ("preflight", "worker 0"):  # their phases leave no gaps
        own = [each for each in timeline if each["process"] == process]
        assert all(one["begin_s"] <= one["end_s"] == other["begin_s"] for one, other in itertools.pairwise(own))

    resumed = weft.resume(tmp_path, steps=4, quiet=True)
    assert "restoring the state" in [each["phase"] for each in resumed.start_timeline]
    assert "start_timeline" not in resumed.metrics
