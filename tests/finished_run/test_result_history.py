"""``RunResult.history`` and ``RunResult.report``, and the final training loss."""

import pytest
import torch
from tests.support.command_line import weft_command

import weft
from weft.testing import raise_error

pytestmark = pytest.mark.full


class Decay(weft.Task):
    """Each step multiplies the only weight by 0.98, so the loss after n steps is 0.98 ** (2 * n)."""

    def model(self):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.ones_(model.weight)
        return model

    def data(self):
        return [torch.ones(1)] * 64, [torch.ones(1)] * 8

    def loss(self, model, batch):
        return model(batch).square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.01)


def test_history_and_report_span_a_failure_and_an_extension(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = {"workers": 2, "steps": 12, "save_every": 5, "eval_every": 4, "restarts": 0, "run_dir": "run"}
    with pytest.raises(weft.MemberFailed):
        weft.run(f"{__file__}:Decay", cluster="inprocess", faults=[raise_error(rank=1, step=10)], **settings)
    weft.resume("run", cluster="inprocess")
    result = weft.resume("run", cluster="inprocess", steps=20)
    monkeypatch.chdir("run")

    expected = [{"step": n + 1, "train_loss": 0.98 ** (2 * n)} for n in range(20)]
    for row in expected[3::4]:
        row["loss"] = 0.98 ** (2 * row["step"])
    assert result.history() == [pytest.approx(row, rel=1e-4) for row in expected]
    assert result.train_loss == pytest.approx(sum(row["train_loss"] for row in expected) / 20, rel=1e-4)
    assert result.report() == tmp_path / "run/report.html"
    assert "Completed all 20 steps" in result.report("page.html").read_text()
    with pytest.raises(weft.ConfigError, match="is a URL"):
        result.report("memory://page.html")


@pytest.mark.parametrize(("steps", "averaged"), [(60, 50), (7, 7)])
def test_the_final_training_loss_says_what_it_averages(tmp_path, steps, averaged):
    options = f"--steps {steps} --workers 2 --cluster inprocess --run-dir run".split()
    done = weft_command("run", f"{__file__}:Decay", *options, cwd=tmp_path, check=True)
    weft_command("report", "run", cwd=tmp_path, check=True)
    mean = sum(0.98 ** (2 * n) for n in range(steps - averaged, steps)) / averaged
    for text in (done.stdout, (tmp_path / "run/report.html").read_text()):
        assert f"{mean:.4f} (mean of the last {averaged} steps)" in text
