"""Scripts with non-contiguous parameters and a fused optimizer train as they do without Weft."""

import itertools
import warnings
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from tests.support.models.layouts import strided_model
from tests.support.reference import distance
from tests.support.scripts.attached_scripts import Plain
from tests.support.scripts.ddp_scripts import both
from tests.support.scripts.script_workers import on_workers
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import weft

pytestmark = pytest.mark.multiprocess


def build(fused):
    torch.manual_seed(0)
    model = strided_model()
    examples = TensorDataset(torch.randn(30, 6), torch.randn(30, 1))
    return model, torch.optim.AdamW(model.parameters(), 0.01, fused=fused), DataLoader(examples, batch_size=10)


def train(model, optimizer, batches):
    for x, y in batches:
        optimizer.zero_grad()
        F.mse_loss(model(x), y).backward()
        optimizer.step()


def attached(attach, fused):
    """Train for two epochs, and then continue from the state dicts with a model that Weft has never seen."""
    run = attach()
    model, optimizer, loader = run.prepare(*build(fused))
    train(model, optimizer, itertools.chain(loader, loader))
    plain_model, plain_optimizer, plain_loader = build(fused)
    plain_model.load_state_dict(model.state_dict())
    plain_optimizer.load_state_dict(optimizer.state_dict())
    train(plain_model, plain_optimizer, plain_loader)
    return plain_model.state_dict()


@pytest.mark.parametrize(
    "pattern",
    [
        pytest.param("allreduce", marks=pytest.mark.ci),
        pytest.param("sharded", marks=pytest.mark.ci),
        "allreduce overlap=on",
    ],
)
def test_an_attached_script_equals_plain_pytorch(tmp_path, pattern):
    (expected,) = on_workers(partial(attached, Plain, fused=False), tmp_path / "plain", 1)
    for found in on_workers(partial(attached, weft.attach, fused=True), tmp_path, 2, pattern):
        assert distance(found, expected) < 1e-9


def changes_a_view(attach):
    """The block and the model each return a view, which the script then changes in place."""
    warnings.filterwarnings("error", "FSDP2-wrapped module")
    run = attach()
    _, _, loader = build(fused=False)
    block = nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 8), nn.Unflatten(1, (1, 8)))
    model = nn.Sequential(block, nn.ReLU(inplace=True), nn.Linear(8, 1), nn.Flatten()).double()
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    for x, y in loader:
        optimizer.zero_grad()
        F.mse_loss(model(x.double()).mul_(2), y.double()).backward()
        optimizer.step()
    return model.state_dict()


def test_a_sharded_script_may_change_a_view_in_place(tmp_path):
    (expected,) = on_workers(partial(changes_a_view, Plain), tmp_path / "plain", 1)
    for found in on_workers(partial(changes_a_view, weft.attach), tmp_path, 2, "sharded"):
        assert distance(found, expected) < 1e-9


@pytest.mark.parametrize("pattern", ["localsgd every=2", "gossip rule=tracking", "allreduce compress=int8"])
def test_fusing_the_optimizer_changes_nothing(tmp_path, pattern):
    fused, unfused = (
        on_workers(partial(attached, weft.attach, fused), tmp_path / str(fused), 2, pattern)[0]
        for fused in (True, False)
    )
    assert distance(fused, unfused) < 1e-9


def resumed(epochs):
    run = weft.attach()
    model, optimizer, loader = run.prepare(*build(fused=True))
    for epoch in range(run.load().get("epoch", 0), epochs):
        train(model, optimizer, loader)
        run.save(epoch=epoch + 1)
    return model.state_dict()


@pytest.mark.parametrize(("first", "second"), [("allreduce", "sharded"), ("sharded", "allreduce")])
def test_a_checkpoint_resumes_under_another_pattern(tmp_path, first, second):
    (expected,) = on_workers(partial(attached, Plain, fused=False), tmp_path / "plain", 1)
    on_workers(partial(resumed, epochs=1), tmp_path, 2, first)
    assert distance(on_workers(partial(resumed, epochs=3), tmp_path, 2, second)[0], expected) < 1e-9


@pytest.mark.parametrize("bucket_views", [pytest.param(True, marks=pytest.mark.ci), False])
def test_an_unmodified_script_equals_ddp(tmp_path, bucket_views):
    found, expected = both(
        tmp_path,
        workers=2,
        build="net.a.weight = nn.Parameter(torch.randn(3, 40).t())",
        wrap=f"DDP(net, gradient_as_bucket_view={bucket_views})",
        optimizer="torch.optim.AdamW(net.parameters(), 0.05, fused=True)",
    )
    assert distance(found[0], expected[0]) < 1e-12
