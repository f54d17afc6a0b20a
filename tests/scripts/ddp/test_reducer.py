"""A script that retries failed backward passes gets the result of one process without errors."""

import contextlib
import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from tests.support.scripts.ddp_scripts import batch_of
from tests.support.scripts.script_workers import init_process_group, on_workers, warnings_in
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.checkpoint import checkpoint

pytestmark = pytest.mark.multiprocess

STEPS = 6
FAILING_STEPS = (0, 1, 3)  # before, during and after the step in which DDP rebuilds its buckets


class Head(nn.Module):
    def __init__(self, sparse, unused):
        super().__init__()
        self.linear = nn.Linear(8, 2)
        self.table = nn.Embedding(3, 2, sparse=sparse)
        self.unused = nn.Linear(2, 2) if unused else None

    def forward(self, x):
        return self.linear(x.tanh()) + self.table(x[:, :3].argmax(1))  # both terms receive the same gradient tensor


class ShuffledLayers(nn.ModuleList):
    """Layers whose order, and so the order of their gradients, depends on the batch."""

    def forward(self, x):
        for index in (1000 * x[0, : len(self)]).frac().argsort():
            x = self[index](x)
        return x


class CheckpointedLinear(nn.Linear):
    def forward(self, x):
        return checkpoint(super().forward, x, use_reentrant=True)


def make_model(sparse=False, unused=False, shuffled=False, checkpointed=False):
    torch.manual_seed(0)
    body = [ShuffledLayers(nn.Linear(8, 8) for _ in range(4))] if shuffled else []
    if checkpointed:
        body.append(CheckpointedLinear(8, 8))
    return nn.Sequential(nn.Linear(3, 8), *body, Head(sparse, unused)).double()


def loss_of(model, x):
    return model(x).square().sum()


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.01)


def assert_matches_one_process(results, model):
    optimizer = make_optimizer(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        for rank in range(2):
            (loss_of(model, batch_of(step, rank)) / 2).backward()
        optimizer.step()
    torch.testing.assert_close(results, [model.state_dict()] * 2, rtol=0, atol=1e-12)


@contextlib.contextmanager
def fails_at(tensor, error=MemoryError):
    with tensor.register_hook(mock.Mock(side_effect=error)), pytest.raises(error):
        yield


def without_errors(model, ddp, x):
    loss_of(ddp, x).backward()


def repeat_both_passes(model, ddp, x):
    with fails_at(model[0].weight):
        loss_of(ddp, x).backward()
    model.zero_grad()
    loss_of(ddp, x).backward()


def repeat_interrupted_backward(model, ddp, x):
    loss = loss_of(ddp, x)
    with fails_at(model[0].weight, KeyboardInterrupt):
        loss.backward(retain_graph=True)
    model.zero_grad()
    loss.backward()


def fail_with_a_frozen_head(model, ddp, x):
    model[1].requires_grad_(False)
    with fails_at(model[0].weight):
        loss_of(ddp, x).backward()
    assert not model[1].linear.weight.requires_grad
    model[1].requires_grad_(True)
    model.zero_grad()
    loss_of(ddp, x).backward()


def split_after_an_early_error(model, ddp, x):
    loss = loss_of(ddp, x)
    with fails_at(loss):
        loss.backward()
    with ddp.no_sync():
        loss_of(ddp, x[:2]).backward()
    loss_of(ddp, x[2:]).backward()


def wrap_static(model):
    return DDP(model, static_graph=True)


def wrap_each_layer(model):
    return nn.Sequential(*(DDP(layer, find_unused_parameters=True) for layer in model))


def wrap_each_layer_without_search(model):
    return nn.Sequential(*map(DDP, model))


ALLREDUCE = "allreduce overlap=off"
CASES = {
    "sparse without errors": (ALLREDUCE, {"sparse": True}, DDP, without_errors),
    "sparse": (ALLREDUCE, {"sparse": True}, DDP, repeat_both_passes),
    "static graph": (ALLREDUCE, {"unused": True}, wrap_static, repeat_both_passes),
    "static graph under localsgd": (
        "localsgd every=1 outer=average",
        {"unused": True},
        wrap_static,
        repeat_both_passes,
    ),
    "static graph, sparse": (ALLREDUCE, {"sparse": True}, wrap_static, repeat_both_passes),
    "static graph, frozen": (ALLREDUCE, {}, wrap_static, fail_with_a_frozen_head),
    "changing order": (ALLREDUCE, {"shuffled": True}, DDP, repeat_both_passes),
    "two wrappers": (ALLREDUCE, {"unused": True}, wrap_each_layer, repeat_both_passes),
    "three wrappers, reentrant": (
        ALLREDUCE,
        {"checkpointed": True},
        wrap_each_layer_without_search,
        repeat_both_passes,
    ),
    "retained graph": (ALLREDUCE, {}, DDP, repeat_interrupted_backward),
    "microbatches": (ALLREDUCE, {}, DDP, split_after_an_early_error),
}


@pytest.mark.parametrize(("pattern", "options", "wrap", "retry"), CASES.values(), ids=CASES)
def test_one_worker_retries(tmp_path, pattern, options, wrap, retry):
    model = make_model(**options)

    def script():
        init_process_group()
        rank = dist.get_rank()
        ddp = wrap(model)
        optimizer = make_optimizer(model)
        for step in range(STEPS):
            optimizer.zero_grad()
            backward = retry if rank == 1 and step in FAILING_STEPS else without_errors
            backward(model, ddp, batch_of(step, rank))
            optimizer.step()
        return model.state_dict()

    assert_matches_one_process(on_workers(script, tmp_path, 2, pattern), model)
    assert warnings_in(tmp_path) == []


@pytest.mark.parametrize("static_graph", [False, True])
def test_lightning_retries_in_manual_optimization(tmp_path, static_graph):
    lightning = pytest.importorskip("lightning.pytorch")
    model = make_model()

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model
            self.automatic_optimization = False

        def configure_optimizers(self):
            return make_optimizer(model)

        def training_step(self, x, step):
            if self.global_rank == 1 and step in FAILING_STEPS:
                with fails_at(model[0].weight):
                    self.manual_backward(loss_of(model, x))
            model.zero_grad()
            self.manual_backward(loss_of(model, x))
            self.optimizers().step()

    def script():
        init_process_group()
        rank = dist.get_rank()
        os.environ["LOCAL_RANK"] = str(rank)  # keeps Lightning from starting its own processes
        strategy = lightning.strategies.DDPStrategy(static_graph=static_graph)
        trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_epochs=1, barebones=True)
        trainer.fit(Module(), (batch_of(step, rank) for step in range(STEPS)))
        return model.state_dict()

    assert_matches_one_process(on_workers(script, tmp_path, 2, ALLREDUCE), model)
