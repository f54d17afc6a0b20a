"""A mixture of experts that follows the convention of docs/experts.md."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

import weft

EXPERTS, WIDTH = 4, 8


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        self.num_experts = EXPERTS
        self.weight = nn.Parameter(torch.randn(EXPERTS, WIDTH, WIDTH) / WIDTH)

    def forward(self, tokens, indices, weights):
        outputs = torch.einsum("tw,tkvw->tkv", tokens, self.weight[indices]).tanh()
        return (outputs * weights[..., None]).sum(1)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.router = nn.Linear(WIDTH, EXPERTS)
        self.experts = Experts()

    def forward(self, x):
        weights, indices = self.router(x).softmax(-1).topk(2)
        return x + self.experts(x, indices, weights)


class Routed(weft.Task):
    defaults = weft.Defaults(batch=16)

    def model(self):
        return nn.Sequential(Block(), Block())

    def data(self):
        x = torch.arange(120 * WIDTH, dtype=torch.float64).square().sin().view(120, WIDTH)
        return TensorDataset(x[:96], x[:96].flip(1)), TensorDataset(x[96:], x[96:].flip(1))

    def loss(self, model, batch):
        x, y = batch
        return nn.functional.mse_loss(model(x), y)

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.05, momentum=0.9)
