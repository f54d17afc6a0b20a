"""The four examples of docs/scripts.md under `weft launch` and under torchrun."""

import json

import pytest
import torch
from tests.support.reference import distance
from tests.support.scripts.frameworks import FRAMEWORKS, KINDS, LAUNCH, TORCHRUN, train

from weft.events import read_events

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm(*FRAMEWORKS)]


@pytest.fixture(params=KINDS)
def kind(request):
    pytest.importorskip({"trainer": "transformers", "ddp": "torch"}.get(request.param, request.param))
    return request.param


@pytest.mark.ci
def test_the_result_is_that_of_torchrun(tmp_path, kind):
    expected = train(tmp_path, kind, TORCHRUN, "expected")
    found = train(tmp_path, kind, [*LAUNCH, "--run-dir", "run"], "found")
    assert found["unused"].dtype == torch.float64
    assert distance(found, expected) < 1e-9
    assert json.loads((tmp_path / "run" / "plan.json").read_text())["choices"]["link"] in ("shm", "tcp")


# Rounds at the end of each epoch add to the scheduled ones. Top-k sends indices, and small tensors in full.
LOCAL_SGD = ("-p localsgd -o every=10", 0.09, 0.16)
TOP_K = ("--compress topk:0.01", 0.01, 0.25)


@pytest.mark.parametrize(
    ("kind", "options", "low", "high"),
    [("ddp", *TOP_K), ("accelerate", *LOCAL_SGD), ("trainer", *LOCAL_SGD), ("lightning", *TOP_K)],
    indirect=["kind"],
)
@pytest.mark.cold  # Weft patches each framework while the script imports it
def test_it_trains_with_fewer_bytes(tmp_path, kind, options, low, high):
    metric = ["--metric", "val_accuracy=accuracy (.*)"] * (kind == "ddp")
    train(tmp_path, kind, [*LAUNCH, *options.split(), *metric, "--run-dir", "run"], "found")
    result, plan = (json.loads((tmp_path / "run" / f"{name}.json").read_text()) for name in ("result", "plan"))
    assert result["eval_loss"] < 4.5 if kind == "trainer" else result["val_accuracy"] > 0.7
    ticks = [e for e in read_events(tmp_path / "run" / "events.jsonl") if e.kind == "ticks" and e.member == 0]
    assert low < sum(e.values["bytes_sent"] for e in ticks) / (result["steps"] * 8 * plan["num_trainable"]) < high


def test_patch_ddp_does_the_same_under_torchrun(tmp_path, monkeypatch):
    expected = train(tmp_path, "ddp", [*LAUNCH, "-p", "localsgd", "-o", "every=4"], "expected")
    call = "import weft\nweft.patch_ddp(weft.LocalSGD(every=4), run_dir='run')\ndist.init"
    monkeypatch.setitem(KINDS["ddp"][0], "dist.init", call)
    assert distance(train(tmp_path, "ddp", TORCHRUN, "found"), expected) == 0
    assert json.loads((tmp_path / "run" / "result.json").read_text())["steps"] == 48
