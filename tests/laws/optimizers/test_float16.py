"""A mean of float16 values neither overflows nor underflows if the values and their mean are in range."""

import pytest
import torch
from tests.support.training import table_row
from torch import nn
from torch.utils.data import TensorDataset

import weft
from weft.finished_run.difference import final_parameters
from weft.patterns.registry import build

LARGE = 40_000.0
SMALLEST = 2.0**-24
STEPS = 2


class Block(nn.Module):
    """Each weight's gradient is the mean of the inputs."""

    def __init__(self, dtype, start):
        super().__init__()
        self.weight = nn.Parameter(torch.full((64, 64), start, dtype=dtype))

    def forward(self, x):
        mean = (self.weight.float() - self.weight.detach().float()).sum() * x[:, 0]
        return torch.stack([x[:, 0], x[:, 1] + mean], 1)


class Tokens(weft.Task):
    """Counts thousands of tokens per example, and has gradients near float16's limit."""

    dtype = torch.float16
    start = 0.0
    lr = 2.0**-8

    def model(self):
        return nn.Sequential(Block(self.dtype, self.start), Block(self.dtype, self.start))

    def blocks(self, model):
        return list(model)

    def data(self):
        gradients = torch.linspace(LARGE, 1.5 * LARGE, 12)
        examples = TensorDataset(gradients, torch.arange(1, 13) * 1000)
        return examples, examples

    def loss(self, model, batch):
        gradients, tokens = batch
        x = torch.stack([gradients, torch.zeros_like(gradients)], 1).float()
        return (model(x)[:, 1] * tokens).sum() / tokens.sum()

    def num_examples(self, batch):
        return int(batch[1].sum())

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=self.lr)

    def schedule(self, optimizer, total_steps):
        return None

    def expected(self):
        gradients, tokens = self.data()[0].tensors
        return self.start - STEPS * self.lr * float((gradients * tokens).sum() / tokens.sum())


class Float32Tokens(Tokens):
    dtype = torch.float32


class Examples(Tokens):
    """Weights all examples equally. The parameters are near float16's limit too."""

    start = 60_000.0
    lr = 2.0**-3

    def data(self):
        examples = TensorDataset(torch.full((12,), LARGE), torch.ones(12, dtype=torch.int64))
        return examples, examples


class Tiny(Tokens):
    """The gradient of each example's activation is the smallest float16 value, if the local batch has four."""

    lr = 2.0**10
    depends_on_batch_division = True  # the gradients of a whole batch underflow

    def loss(self, model, batch):
        total = sum(block.weight.float().sum() for block in model) * 1024
        activations = total.expand(len(batch[0]))
        activations = (activations - activations.detach()).half()
        return activations.float().mean() * (4 * SMALLEST)

    def num_examples(self, batch):
        return len(batch[0])

    def expected(self):
        return -STEPS * self.lr * 1024 * 4 * SMALLEST


class Statistics(Tokens):
    """Has a running buffer near float16's limit."""

    def model(self):
        model = super().model()
        model.register_buffer("level", torch.zeros(3, dtype=torch.float16))
        return model

    def loss(self, model, batch):
        model.level.fill_(LARGE)
        return super().loss(model, batch)


FEDERATED = {"clients": 3, "local_steps": 1}
ROWS = [
    ("allreduce", "ci", Statistics, "allreduce", {"accumulate": 2}),
    ("underflow", "full", Tiny, "allreduce", {}),
    ("overlap", "full", Tokens, "allreduce", {"overlap": "on", "accumulate": 2}),
    ("codec", "full", Float32Tokens, "allreduce", {"compress": "fp16"}),
    ("localsgd", "full", Statistics, "localsgd", {"every": 1}),
    ("gossip", "full", Examples, "gossip", {}),
    ("ps", "full", Statistics, "ps", {}),
    ("ps-codec", "full", Float32Tokens, "ps", {"compress": "fp16"}),
    ("federated", "full", Statistics, "federated", FEDERATED),
    ("scaffold", "full", Examples, "federated", FEDERATED | {"control": True}),
    ("sharded", "full", Tokens, "sharded", {}),
    ("pipeline", "full", Tokens, "pipeline", {}),
]
IN_PROCESSES = ("overlap", "sharded", "pipeline")


def row(name, tier, task, pattern, options):
    cluster = "local" if name in IN_PROCESSES else "inprocess"
    return table_row(name, tier, task, pattern, options, cluster, cluster=cluster)


@pytest.mark.parametrize(("task", "pattern", "options", "cluster"), [row(*each) for each in ROWS])
def test_a_float16_run_equals_the_mean_in_float32(tmp_path, task, pattern, options, cluster):
    result = weft.run(
        task(),
        pattern=build(pattern, options),
        workers=2 if pattern == "pipeline" else 3,
        cluster=cluster,
        batch=12,
        steps=STEPS,
        link="tcp" if "overlap" in options else "auto",
        run_dir=tmp_path / "run",
    )
    for name, found in final_parameters(result.run_dir).items():
        expected = LARGE if name == "level" else task().expected()
        torch.testing.assert_close(found.float(), torch.full(found.shape, expected), rtol=4e-3, atol=0)
