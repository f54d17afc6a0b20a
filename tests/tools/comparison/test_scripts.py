"""`weft compare` on scripts."""

import shlex
from pathlib import Path

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.scripts.toy_script import METRIC, write_script

import weft
from weft.errors import ConfigError
from weft.tools.comparison.folder import read

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    write_script(tmp_path)
    monkeypatch.chdir(tmp_path)


def test_the_last_line_is_a_command_that_repeats_the_recommended_run():
    options = ["-p", "localsgd:every=5", "--metric", METRIC, "--rounds", "1", "--run-dir", "all"]
    done = weft_command("compare", "train.py", *options, "--", "--lr", "0.05", "--hf-token", "abcdefgh")
    assert done.returncode == 0, done.stderr
    assert Path("model.pt").read_text() == "the user's model"
    found = read(Path("all"))
    assert [(row.entry, row.trials[0].steps) for row in found.all_rows] == [
        ("localsgd:every=5", 20),
        ("one process", 40),
    ]
    assert [row.trials[0].examples for row in found.all_rows] == [320, 320]
    assert "abcdefgh" not in Path("all", "comparison.html").read_text()
    assert weft_command(*shlex.split(done.stdout.splitlines()[-1])[1:]).returncode == 0
    trial = Path(found[found.advice.leaders[0]].trials[0].run_dir)
    torch.testing.assert_close(torch.load("model.pt"), torch.load(trial / "outputs" / "model.pt"), rtol=0, atol=0)


def test_without_a_metric_throughput_is_compared_within_the_budget():
    job = {"args": ["--steps", "{workers}0000000"], "steps": 12, "rounds": 1, "run_dir": "all"}
    found = weft.compare("train.py", "allreduce,ps", **job)
    assert "Model quality was not compared" in found.advice.text
    assert "Task." in found["ps"].failure
    assert [row.trials[0].steps for row in found.ranking] == [12, 12]
    assert weft.compare("train.py", "allreduce,ps", **job) == found, "a finished run was repeated"


@pytest.mark.hosts
@pytest.mark.soak
def test_a_slow_network_adds_a_compressed_variant():
    found = weft.compare("train.py", args=["--width", "200000", "--lr", "1e-7"], network="50mbit", rounds=1)
    sent = {row.entry: row.trials[0].bytes_per_worker for row in found}
    assert list(sent) == ["allreduce", "localsgd", "gossip", "allreduce:compress=topk:0.01"]
    assert sent["allreduce"] == pytest.approx(20 * 800_000, rel=0.01)
    assert sent["allreduce:compress=topk:0.01"] < 0.03 * sent["allreduce"]


def test_an_attached_script_is_ranked_by_what_it_logs():
    Path("train.py").write_text(
        "import torch, weft\nrun = weft.attach(run_dir='mine')\nmodel = torch.nn.Linear(4, 1)\n"
        "model, optimizer = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1))\nfor _ in range(9):\n"
        "    optimizer.zero_grad(); (loss := model(run.split(torch.randn(8, 4))).square().mean()).backward()\n"
        "    optimizer.step(); run.log(val_loss=run.mean(loss))\nrun.save()"
    )
    found = weft.compare("train.py", rounds=1, baseline=False)
    assert found.goal.metric == "val_loss"
    assert {row.entry: len(row.trials[0].evaluations) for row in found}["sharded"] == 9
    assert not Path("mine").exists()


@pytest.mark.parametrize(
    ("job", "said"),
    [
        ({"epochs": 2}, "--epochs applies only to tasks"),
        ({"task_options": {"lr": 1}}, "-t applies only to tasks"),
        ({"metric": "score=s (.)"}, "score:max or score:min"),
        ({"args": "--lr 1"}, "list of strings"),
        ({"metric": "loss=never (.)"}, "did not report 'loss'"),
    ],
)
def test_invalid_script_options_are_rejected(job, said):
    with pytest.raises(ConfigError, match=said):
        weft.compare("train.py", **job)


def test_a_script_that_fails_is_run_once():
    with pytest.raises(weft.MemberFailed, match="unrecognized arguments: --rate"):
        weft.compare("train.py", args=["--rate", "1"], run_dir="all")
    assert [path.name for path in Path("all").iterdir() if path.is_dir()] == ["allreduce-1"]
