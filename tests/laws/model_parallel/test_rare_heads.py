"""A task trains although its first few examples, on which the probes save time, take another path through the model."""

from __future__ import annotations

import pytest
import torch
from tests.support.preflight import facts_of
from tests.support.reference import distance, train_reference
from torch import nn
from torch.utils.data import TensorDataset

import weft
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.planning.facts import PipelineFacts

STEPS, BATCH = 4, 64


class Net(nn.Module):
    def __init__(self, middle):
        super().__init__()
        self.layers = nn.ModuleList(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(4))
        self.rare = nn.Sequential(nn.Linear(8, 8), middle, nn.Linear(8, 1))

    def forward(self, x, has_label):
        for layer in self.layers:
            x = x + layer(x)
        return x, self.rare(x[has_label]) if has_label.any() else None


class RareHead(weft.Task):
    """Every micro-batch has examples with a second label, but the first five examples have none."""

    def model(self):
        return Net(nn.ReLU())

    def data(self):
        x = torch.randn(320, 8, generator=torch.Generator().manual_seed(0))
        has_label = torch.arange(320) % 64 >= 5
        return TensorDataset(x[64:], has_label[64:]), TensorDataset(x[:64], has_label[:64])

    def loss(self, model, batch):
        x, has_label = batch
        main, extra = model(x, has_label)
        total = (main[:, 0] - x[:, 1]).square().sum()
        if extra is not None:
            total = total + (extra[:, 0] - x[has_label, 2]).square().sum()
        return total / len(x)

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.02, momentum=0.9)


class WithBuffers(RareHead):
    def model(self):
        return Net(nn.BatchNorm1d(8))


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, examples):
        self.examples = examples

    def __iter__(self):
        return iter(self.examples)


class Streamed(RareHead):
    """The workers check the split on the validation set, and only its first examples skip the head."""

    def data(self):
        train, validation = super().data()
        return Stream([train[k] for k in reversed(range(len(train)))]), validation


@pytest.mark.multiprocess
@pytest.mark.usefixtures("split_finely")
@pytest.mark.parametrize(
    ("task", "pattern"),
    [
        pytest.param(RareHead, weft.Pipeline(microbatches=2), id="pipeline"),
        pytest.param(RareHead, weft.Pipeline(microbatches=2, schedule="zbv"), id="split backward"),
        pytest.param(WithBuffers, weft.Pipeline(microbatches=1), id="buffers"),
        pytest.param(Streamed, weft.Pipeline(microbatches=2), id="stream"),
    ],
)
def test_a_head_that_the_first_examples_skip_trains_as_in_a_plain_loop(tmp_path, task, pattern):
    result = weft.run(task(), pattern, workers=2, batch=BATCH, steps=STEPS, dtype="float64", run_dir=tmp_path)
    assert "split_loss" in result.verified["checked"]
    if task is Streamed:
        order = torch.arange(255, -1, -1).view(STEPS, BATCH).numpy()
        expected = train_reference(RareHead(), steps=STEPS, batch=BATCH, joined=lambda: order)
    else:
        expected = train_reference(task(), steps=STEPS, batch=BATCH)
    assert distance(final_parameters(tmp_path), expected) <= 1e-9


class DroppingNet(nn.Module):
    """Drops each block per example, and does not call it if no example is left."""

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(8, 8) for _ in range(4))

    def forward(self, x, has_label):
        for layer in self.layers:
            is_kept = torch.rand(len(x), 1) < 0.6
            if is_kept.any():
                x = x + is_kept * layer(x).tanh()
        return x, None


class Dropping(RareHead):
    def model(self):
        return DroppingNet()


def test_blocks_that_only_a_few_examples_skip_at_random_can_be_stages():
    facts = facts_of(Dropping(), weft.Pipeline(microbatches=2), batch=BATCH)
    assert not PipelineFacts.of(facts).invalid
    with pytest.raises(weft.ConfigError, match="skips blocks of 'layers' at random"):
        facts_of(Dropping(), weft.Pipeline(microbatches=1), batch=2)
