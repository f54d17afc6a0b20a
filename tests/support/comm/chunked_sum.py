"""A plain implementation of the compressed all-reduce by chunks, and a task whose gradients are known in advance."""

import math

import torch
from torch import nn
from torch.utils.data import TensorDataset

import weft
from weft.data.sampler import Sampler
from weft.finished_run.difference import final_parameters


def rounded_to_int8(values):
    blocks = []
    for block in values.split(1024):
        scale = block.abs().max() / 127
        blocks.append((block / scale).round() * scale.float() if scale else block)
    return torch.cat(blocks)


def rounded_to_signs(tile):
    size = tile.abs()
    by_row = size.mean(1, keepdim=True)
    by_column = size.mean(0) / size.mean()
    estimate = by_row * by_column
    by_row = by_row * (estimate * size).sum() / estimate.square().sum()
    return tile.sign() * by_row.bfloat16() * by_column.bfloat16()


def pieces_of(codec, shapes, world):
    """Yield the server and the indices of each group of elements that is rounded together, for medium-sized matrices."""
    sizes = [rows * columns for rows, columns in shapes]
    indices = torch.arange(sum(sizes))
    if codec == "int8":
        yield from enumerate(indices.tensor_split([len(indices) * k // world for k in range(1, world)]))
        return
    share = math.ceil(len(indices) / world)
    before = 0
    for matrix, (rows, columns) in zip(indices.split(sizes), shapes):
        count = max(1, columns // max(32, int(share**0.5)))
        for strip in matrix.view(rows, -1).tensor_split([columns * k // count for k in range(1, count)], dim=1):
            servers = (before + strip.shape[1] * torch.arange(rows)) // share
            before += strip.numel()
            for server in servers.unique().tolist():
                yield server, strip[servers == server]


class PlainChunkedSum:
    """All ranks in one process, with separate worker and server errors as in 1-bit Adam."""

    def __init__(self, codec, shapes, world):
        self.codec = codec
        self.shapes = shapes
        self.server_error = torch.zeros(sum(map(math.prod, shapes)), dtype=torch.float64)
        self.worker_errors = []
        self.resize(world)

    def resize(self, world):
        self.pieces = list(pieces_of(self.codec, self.shapes, world))
        self.server_error = (sum(self.worker_errors) + self.server_error) / world
        self.worker_errors = self.server_error.repeat(world, 1)
        for server, piece in self.pieces:
            self.worker_errors[server, piece] = 0

    def __call__(self, terms):
        rounded = {"int8": rounded_to_int8, "sign": rounded_to_signs}[self.codec]
        result = torch.zeros_like(self.server_error)
        for server, piece in self.pieces:
            total = self.server_error[piece]
            for worker, term in enumerate(terms):
                corrected = term[piece] + self.worker_errors[worker, piece]
                sent = corrected if worker == server else rounded(corrected)
                self.worker_errors[worker, piece] = corrected - sent
                total += sent
            result[piece] = rounded(total)
            self.server_error[piece] = total - result[piece]
        return result


SHAPES = [(67, 151), (95, 71)]
SIZES = [rows * columns for rows, columns in SHAPES]


def noise(key):
    return torch.randn(sum(SIZES), dtype=torch.float64, generator=torch.Generator().manual_seed(key))


def flattened(tensors):
    return torch.cat([tensor.flatten() for tensor in tensors])


class DotProduct(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b = (nn.Parameter(torch.zeros(shape, dtype=torch.float64)) for shape in SHAPES)

    def forward(self, x):
        return x @ flattened([self.a, self.b])


class KnownGradients(weft.Task):
    """The gradient of example k is ``noise(k)``, and the learning rate is 1."""

    def data(self):
        x = torch.stack([noise(k) for k in range(70)])
        return TensorDataset(x), TensorDataset(-x[:4])

    def model(self):
        return DotProduct()

    def loss(self, model, batch):
        return model(batch[0]).mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=1.0)

    def schedule(self, optimizer, total_steps):
        return None


STEPS = 6
BATCH = 7  # the workers get different numbers of examples
RUN = {"steps": STEPS, "batch": BATCH, "dtype": "float64", "seed": 3, "cluster": "inprocess", "workers": 3}


def terms_of(world):
    """Return each rank's term of the mean gradient, for each step."""
    samplers = [Sampler(70, BATCH, rank, world, RUN["seed"]) for rank in range(world)]
    return [[sum(noise(int(k)) for k in each.next().indices) / BATCH for each in samplers] for _ in range(STEPS)]


def assert_applied(result, sums):
    found = final_parameters(result.run_dir)
    torch.testing.assert_close(flattened([found["a"], found["b"]]), -sum(sums), rtol=0, atol=1e-9)
