"""One flag splits common architectures, and the result equals a plain PyTorch loop.

Four of them run only if timm and diffusers are installed.
"""

import json
import re

import pytest
import torch
from tests.support.models.architectures import ARCHS, Zoo
from tests.support.patterns.joining import events_of
from tests.support.reference import train_reference

import weft
from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("split_finely")]

PATTERNS = {"tensor": weft.Tensor(), "pipeline": weft.Pipeline(microbatches=2), "sharded": weft.Sharded()}
PACKAGES = {"resnet": "timm", "convnext": "timm", "swin": "timm", "unet": "diffusers"}
CI_CELLS = {
    ("t5", "pipeline"),
    ("dlrm", "pipeline"),
    ("gpt2", "tensor"),
    ("mixtral", "tensor"),
    ("nn_encoder", "tensor"),
}
#: The models whose result depends on which examples are computed together, with the message that the run must report.
BATCH_DEPENDENT = {"resnet": "BatchNorm", "mixtral": "auxiliary loss"}
NOT_TRANSFORMERS = {"resnet", "convnext", "unet", "lstm"}


@pytest.fixture(scope="module", autouse=True)
def preloaded():
    pytest.importorskip("peft")
    with weft.warm([Zoo.__module__, "peft", "transformers.models.llama.modeling_llama"]):
        yield


@pytest.mark.parametrize(
    ("arch", "pattern"),
    [
        pytest.param(arch, pattern, marks=pytest.mark.ci if (arch, pattern) in CI_CELLS else pytest.mark.soak)
        for pattern in PATTERNS
        for arch in ARCHS
    ],
)
def test_the_split_model_equals_plain_pytorch(tmp_path, arch, pattern):
    pytest.importorskip(PACKAGES.get(arch, "transformers"))
    task = Zoo(arch, generate=arch == "t5")
    result = weft.run(task, PATTERNS[pattern], "local", workers=2, run_dir=tmp_path)
    notes = json.loads((tmp_path / "plan.json").read_text())["notes"]
    said = " ".join([*notes, *(event.values["text"] for event in events_of(tmp_path, "warning"))])

    assert "split_loss" in result.verified["checked"], result.verified
    assert not result.verified["repaired"]

    held = int(re.search(r"holds (\d+)% of the parameters", said)[1])
    print(f"{arch} under {pattern}: {held}%")
    if pattern != "pipeline" and arch not in NOT_TRANSFORMERS:
        assert held <= 65
    if held > 85:
        assert "Use --pattern sharded" in said

    if pattern != "tensor" and arch in BATCH_DEPENDENT:
        assert BATCH_DEPENDENT[arch] in said
        return
    first, expected = (train_reference(task, steps=steps, batch=8, dtype=torch.float32) for steps in (0, 3))
    found = final_parameters(tmp_path)
    for name, value in expected.items():
        moved = (value - first[name]).abs().max().item()
        torch.testing.assert_close({name: found[name]}, {name: value}, atol=1e-3 * moved + 1e-7, rtol=1e-6)

    model = task.model().eval()
    model.load_state_dict(expected, strict=False)
    with torch.no_grad():
        sums = task.evaluate(model, task.collate(task.data()[1]))
    metrics = {name: total.item() / count for name, (total, count) in sums.items()}
    assert {"loss": result.loss, **result.metrics} == pytest.approx(metrics, rel=1e-4)


def test_the_fast_path_of_the_encoder_does_not_fail_under_autocast(tmp_path):
    plain, mixed = (
        weft.run(Zoo("nn_encoder"), weft.Sharded(autocast=autocast), workers=2, run_dir=tmp_path / autocast)
        for autocast in ("none", "bf16")
    )
    assert mixed.loss == pytest.approx(plain.loss, rel=0.05)
