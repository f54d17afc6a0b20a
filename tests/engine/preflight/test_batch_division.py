"""A resume reuses the preflight's probes only if nothing has changed, and small micro-batches hide no mistake."""

from contextlib import nullcontext

import pytest
import torch
from tests.support.models import losses
from tests.support.preflight import finding_about

import weft
from weft.engine.preflight.outcome import Failed
from weft.engine.preflight.phases import checks, training

SOURCE = """
import os
from tests.support.reference import Regression

class Summed(Regression):
    def __init__(self, unused: int = 0):
        super().__init__()

    def loss(self, model, batch):
        return super().loss(model, batch) * len(batch[0]) * float(os.environ.get("LOSS_SCALE", 1))
"""


@pytest.mark.ci
@pytest.mark.parametrize("change", ["nothing", "code", "option", "workers", "loss"])
def test_a_resume_probes_again_only_after_a_change(tmp_path, monkeypatch, change):
    file = tmp_path / "summed.py"
    file.write_text(SOURCE)
    weft.run(f"{file}:Summed", workers=2, steps=2, cluster="inprocess", run_dir=tmp_path / "run")

    monkeypatch.setattr(checks.DividedBatch, "run", lambda *_: Failed("Probed again."))
    if change == "code":
        file.write_text(SOURCE + "# edited\n")
    if change == "loss":
        monkeypatch.setenv("LOSS_SCALE", "0.5")
    settings = {"option": {"task_options": {"unused": 1}}, "workers": {"workers": 3}}.get(change, {})
    with nullcontext() if change == "nothing" else pytest.raises(weft.ConfigError, match="Probed again"):
        weft.resume(tmp_path / "run", steps=3, **settings)
    assert "adds up the gradients" in (tmp_path / "run" / "plan.json").read_text()


MISTAKEN = "Weighted RareClassByHand RareClassByHandInAList Boxes Contrastive Disturbed Balanced Centred"
CORRECT = "Summed RareClass RarelyIgnored WeightedAndTold RareClassTold DividedByExamples Augmented Noisy Dropping"


@pytest.mark.full
@pytest.mark.parametrize("name", [*MISTAKEN.split(), *CORRECT.split()])
@pytest.mark.parametrize("accumulate", [3, 6, 12])
def test_small_microbatches_of_a_slow_model_show_the_same_mistakes(monkeypatch, name, accumulate):
    monkeypatch.setattr(training, "LIGHT_BYTES", 0)
    monkeypatch.setattr(training, "reuse_memory_between_steps", lambda *_: None)
    threads = torch.get_num_threads()
    finding = finding_about(getattr(losses, name)(), weft.AllReduce(accumulate=accumulate))
    assert bool(finding) == (name in MISTAKEN.split())
    assert torch.get_num_threads() == threads
