"""Gradient compression between the data-parallel replicas of a model-parallel run."""

from __future__ import annotations

import dataclasses
import json
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from tests.support.facts import changed, facts_of
from tests.support.patterns.split import Compressible, CompressibleNet, train
from tests.support.reference import distance, train_reference
from torch import nn

import weft
from weft import AllReduce
from weft.engine.pattern import Pattern
from weft.errors import ConfigError, Incompatible, MemberFailed, WeftError
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.pattern import Mesh, Sharded
from weft.patterns.model_parallel.planning.facts import PipelineFacts, TensorFacts
from weft.storage.run_folder import RunFolder
from weft.testing import kill

pytestmark = pytest.mark.usefixtures("split_finely")

STEPS = 5
EQUAL = 1e-9

LAYOUTS: dict[str, SplitPattern] = {
    "data x tensor": Mesh(data=2, tensor=2),
    "data x pipeline": Mesh(data=2, pipeline=2, schedule="1f1b"),
}


def compressed(layout: str, compress: str, **options: Any) -> SplitPattern:
    return dataclasses.replace(LAYOUTS[layout], compress=compress, **options)


# -- equivalence and resume


@pytest.mark.multiprocess
@pytest.mark.parametrize(("compress", "clip_norm"), [("int8", 0.05)])
def test_compressed_pipeline_equals_allreduce_with_the_same_codec(
    tmp_path: Path, compress: str, clip_norm: float | None
) -> None:
    """Stages hold full parameters, and the codec treats each tensor, or block of 1024 elements, independently.

    Clipping applies to the decoded gradient. PowerSGD would differ, because it samples its initial columns for all of a
    worker's tensors together.
    """
    plain = train(tmp_path / "plain", Compressible("plain"), AllReduce(compress=compress, clip_norm=clip_norm), 2)
    got = train(
        tmp_path / "run", Compressible("plain"), compressed("data x pipeline", compress, clip_norm=clip_norm), 4
    )
    assert distance(got, plain) <= EQUAL
    whole = train_reference(Compressible("plain"), steps=STEPS, batch=24, run_seed=3, clip=clip_norm)
    assert distance(got, whole) > 10 * EQUAL


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    run_dir = tmp_path_factory.mktemp("killed") / "run"
    job: dict[str, Any] = {"save_every": 4, "steps": 10, "faults": [kill(rank=1, step=7)]}
    with pytest.raises(MemberFailed):
        train(run_dir, Compressible(), compressed("data x tensor", "topk:0.05"), 4, **job)
    return run_dir


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("pattern", "workers"),
    [(AllReduce(compress="topk:0.05"), 2), (Sharded(replicas=2, compress="topk:0.05"), 4)],
    ids=["allreduce", "sharded"],
)
def test_layout_change_drops_the_residual_and_notes_it(
    tmp_path: Path, killed: Path, pattern: Pattern, workers: int
) -> None:
    shutil.copytree(killed, tmp_path / "run")
    assert weft.resume(tmp_path / "run", task=Compressible(), pattern=pattern, workers=workers).steps == 10
    notes = json.loads((tmp_path / "run" / "plan.json").read_text())["notes"]
    assert any("the topk error-feedback residual of gradients is dropped" in note for note in notes)


@pytest.mark.full
@pytest.mark.multiprocess
def test_a_changed_tensor_plan_resets_the_residual_and_warns(tmp_path: Path, killed: Path) -> None:
    shutil.copytree(killed, tmp_path / "run")
    with pytest.warns(Warning, match="state of gradient compression is reset"):
        assert weft.resume(tmp_path / "run", task=Replanned()).steps == 10


class Replanned(Compressible):
    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"blocks.*.up": "unpaired"}


@pytest.mark.multiprocess
def test_transport_change_on_resume_keeps_the_pipeline_layout(tmp_path: Path) -> None:
    pattern = dataclasses.replace(compressed("data x pipeline", "topk:0.05"), schedule="auto")
    with pytest.raises(MemberFailed):
        train(tmp_path / "run", Compressible(), pattern, 4, save_every=4, steps=10, faults=[kill(rank=1, step=7)])
    before = RunFolder(tmp_path / "run").config().measured
    assert weft.resume(tmp_path / "run", task=Compressible(), link="tcp").steps == 10
    after = RunFolder(tmp_path / "run").config().measured
    assert before is not None
    assert after is not None
    assert (before.transport, after.transport) == ("shm", "tcp")
    assert before.pipeline == after.pipeline


# -- replicated parameters


class LogsReplicatedWeight(Compressible):
    """Prints the sum of a replicated weight that is large enough to compress."""

    def model(self) -> nn.Module:
        model = CompressibleNet()
        model.start = nn.Sequential(nn.Linear(6, 32), nn.Linear(32, 32))
        return model

    def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
        print("whole:", float(model.start[1].weight.detach().sum()))
        return super().loss(model, batch)


@pytest.mark.multiprocess
def test_replicated_parameters_stay_equal_on_all_workers(tmp_path: Path) -> None:
    train(tmp_path / "run", LogsReplicatedWeight(), compressed("data x tensor", "topk:0.05"), 4, steps=12)
    logs = [(tmp_path / "run" / "logs" / f"worker-{k}.log").read_text().splitlines() for k in range(4)]
    logged = [[line for line in log if line.startswith("whole:")] for log in logs]
    assert len(set(logged[0])) >= 12
    assert all(lines[-12:] == logged[0][-12:] for lines in logged)


def test_duplicated_parameters_are_sent_uncompressed() -> None:
    """Each worker would select different elements, depending on its other tensors, and the copies would diverge."""
    facts = facts_of(tensor=2, microbatches=8)
    assert TensorFacts.of(facts) is not None
    assert PipelineFacts.of(facts) is not None
    tensor = msgspec.structs.replace(TensorFacts.of(facts), parameters=[p.name for p in facts.model.params[1:]])
    pipeline = msgspec.structs.replace(
        PipelineFacts.of(facts), uses=PipelineFacts.of(facts).uses | {"blocks.7.weight": [0, 7]}
    )
    facts = changed(facts, tensor=tensor, pipeline=pipeline)
    for pattern, several in (
        (Mesh(data=2, tensor=2), {"blocks.0.weight"}),
        (Mesh(data=2, pipeline=2), {"blocks.7.weight"}),
        (Mesh(data=2, pipeline=2, tensor=2), {"blocks.0.weight", "blocks.7.weight"}),
        (Sharded(replicas=2), set()),
    ):
        assert pattern.split(facts, 8 if len(several) == 2 else 4).duplicated_params == several


# -- invalid options


@pytest.mark.parametrize(
    ("pattern", "options", "kind", "message"),
    [
        (
            "mesh",
            {"data": 2, "compress": "auto"},
            Incompatible,
            "compress=auto is not supported when the model is split",
        ),
        ("mesh", {"data": 2, "compress": "dgc:0.1"}, Incompatible, "Use topk:RATIO, which leaves the momentum"),
        (
            "mesh",
            {"tensor": 2, "compress": "int8"},
            Incompatible,
            "there is only one. Use data=2 or more, or compress=none",
        ),
        ("sharded", {"compress": "int8"}, Incompatible, "there is only one. Use replicas=2 or more"),
        ("sharded", {"replicas": 2, "compress": "topk"}, ConfigError, "Use topk:RATIO"),
        ("tensor", {"compress": "int8"}, ConfigError, "compress"),
        ("pipeline", {"compress": "int8"}, ConfigError, "compress"),
    ],
)
def test_unsupported_or_ineffective_compression_is_rejected(
    tmp_path: Path, pattern: str, options: dict[str, Any], kind: type[WeftError], message: str
) -> None:
    with pytest.raises(kind, match=message):
        weft.run(Compressible(), pattern, "local", pattern_options=options, workers=2, run_dir=tmp_path / "run")
    assert not (tmp_path / "run").exists()
