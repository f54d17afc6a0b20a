"""``channels_last`` and transposed parameters keep their strides, and train correctly with a fused optimizer."""

import pytest
import torch
from tests.support.models.layouts import MLP, RUN, Strided, reference, trained
from tests.support.reference import distance
from tests.support.training import EQUAL, table_row
from torch import nn

import weft
from weft import AllReduce, Federated, Gossip, LocalSGD, Mesh, ParameterServer, Pipeline, Sharded, Tensor
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.registry import PATTERNS
from weft.testing import kill, raise_error

FULL_BATCH = {"batch": 211, "partition": "power-law"}


def cluster_of(*patterns):
    return "local" if any(pattern.capabilities.splits_model for pattern in patterns) else "inprocess"


def row(name, tier, pattern, optimizer="adamw", **settings):
    settings = RUN | {"cluster": cluster_of(pattern)} | settings
    return table_row(f"{pattern.name}-{name}", tier, pattern, optimizer, settings, cluster=settings["cluster"])


EXACT = [
    row("default", "smoke", AllReduce()),
    row("shared-memory", "ci", AllReduce(), cluster="local", check_equivalence=2),
    row("overlap", "full", AllReduce(overlap="on", accumulate=2), cluster="local", link="tcp"),
    row("full-rate-topk", "ci", AllReduce(compress="topk:1:full"), "sgd"),
    row("every-step", "ci", LocalSGD(every=1), "plain"),
    row("one-island", "ci", LocalSGD(every=5, island=2)),
    row("complete", "ci", Gossip(graph="complete"), "plain"),
    row("tracking", "ci", Gossip(graph="complete", rule="tracking"), "plain"),
    row("sequential", "ci", Federated(clients=3, stack="off"), "plain", **FULL_BATCH),
    row("whole-parameters", "ci", ParameterServer()),
    row("shared-memory", "full", ParameterServer(), cluster="local"),
    row("pieces", "ci", ParameterServer(servers=3)),
    row("default", "ci", Sharded(), check_equivalence=2),
    row("replicas", "full", Sharded(replicas=2, reshard=False, accumulate=2), workers=4),
    row("default", "ci", Tensor(), check_equivalence=2),
    row("1f1b", "ci", Pipeline(schedule="1f1b"), check_equivalence=2),
    row("split-backward", "full", Pipeline(schedule="zbv")),
    row("sharded-tensor", "ci", Mesh(sharded=2, tensor=2), workers=4),
    row("data-pipeline", "full", Mesh(data=2, pipeline=2), workers=4),
    row("data-tensor", "full", Mesh(data=2, tensor=2), workers=4),
]


@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize(("pattern", "optimizer", "settings"), EXACT)
def test_equals_plain_pytorch(tmp_path, pattern, optimizer, settings):
    found = trained(tmp_path, Strided(optimizer), pattern, **settings)
    assert distance(found, reference(optimizer, settings)) <= EQUAL


def test_every_pattern_has_a_test_case():
    assert {case.values[0].name for case in EXACT} == set(PATTERNS)


CODECS = ("bf16", "int8", "sign", "topk:0.3", "dgc:0.3", "randomk:0.3", "powersgd:2")
INEXACT = [
    *(row(codec, "full", AllReduce(compress=codec), "sgd") for codec in CODECS),
    row("median", "full", AllReduce(combine=weft.Combine("median")), workers=3),
    row("diloco", "full", LocalSGD(every=2, start=1, outer=weft.Outer(0.7, 0.9, True), compress="int8")),
    row("compressed", "full", Gossip(compress="topk:0.3"), workers=3),
    row("compressed", "full", ParameterServer(servers=2, compress="int8")),
    row("scaffold", "full", Federated(clients=3, stack="off", control=True), "plain"),
]


@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize(("pattern", "optimizer", "settings"), INEXACT)
def test_fusing_the_optimizer_changes_nothing(tmp_path, pattern, optimizer, settings):
    fused = trained(tmp_path / "fused", Strided(optimizer), pattern, **settings)
    unfused = trained(tmp_path / "unfused", Strided(optimizer, fused=False), pattern, **settings)
    assert distance(fused, unfused) <= EQUAL


class Einsum(nn.Linear):
    """Under vmap, the gradient of its weight is transposed."""

    def forward(self, x):
        return torch.einsum("bi,oi->bo", x, self.weight) + self.bias


class Vectorizable(Strided):
    """Leaves out the layers that check their strides, which would rule out stacked clients."""

    def model(self):
        model = nn.Sequential(
            nn.Unflatten(1, (2, 1, 3)), nn.Conv2d(2, 4, (1, 2)), nn.Flatten(), MLP(8), Einsum(8, 3), nn.Linear(3, 1)
        )
        return model.to(memory_format=torch.channels_last)


@pytest.mark.ci
def test_vectorized_clients_equal_sequential_ones(tmp_path):
    settings = RUN | {"cluster": "inprocess", "steps": 2}
    stacked = trained(tmp_path / "on", Vectorizable(), Federated(clients=3, stack="on"), **settings)
    sequential = trained(tmp_path / "off", Vectorizable(fused=False), Federated(clients=3, stack="off"), **settings)
    assert distance(stacked, sequential) <= EQUAL


def resume_row(tier, first, second):
    cluster = cluster_of(first, second)
    return table_row(f"{first.name}-to-{second.name}", tier, first, second, cluster=cluster)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        resume_row("ci", AllReduce(), ParameterServer(servers=2)),
        resume_row("ci", Sharded(), AllReduce()),
        resume_row("full", AllReduce(), Sharded()),
        resume_row("full", ParameterServer(), Pipeline()),
        resume_row("full", Pipeline(), Tensor()),
    ],
)
def test_optimizer_state_follows_the_layout_of_the_resuming_pattern(tmp_path, first, second):
    cluster = cluster_of(first, second)
    with pytest.raises(weft.MemberFailed):
        weft.run(Strided(), first, cluster, run_dir=tmp_path, save_every=2, faults=[raise_error(0, 5)], **RUN)
    weft.resume(tmp_path, task=Strided(), pattern=second)
    (resumed,) = [event for event in read_events(tmp_path / "events.jsonl") if event.kind == "resumed"]
    assert resumed.values["step"] > 0
    assert distance(final_parameters(tmp_path), reference()) <= EQUAL


@pytest.mark.multiprocess
@pytest.mark.parametrize("pattern", [AllReduce(), Sharded(), Pipeline()], ids=lambda pattern: pattern.name)
def test_a_restart_is_exact(tmp_path, pattern):
    weft.run(Strided(), pattern, run_dir=tmp_path, save_every=2, faults=[kill(1, 5)], restarts=1, **RUN)
    (restart,) = [event for event in read_events(tmp_path / "events.jsonl") if event.kind == "restarted"]
    assert restart.values["from_step"] > 0
    assert distance(final_parameters(tmp_path), reference()) <= EQUAL
