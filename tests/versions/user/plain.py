"""A model, its data and a single-process training loop. This file shares no code with Weft."""

import torch
from torch import nn

EXAMPLES = 48  # every step uses all of them, so the result does not depend on the order of the data
STEPS = 6


def make_model():
    model = nn.Sequential(*(nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 8)) for _ in range(3))).double()
    generator = torch.Generator().manual_seed(0)
    for p in model.parameters():
        nn.init.normal_(p, std=0.3, generator=generator)
    return model


def make_data():
    x = torch.randn(EXAMPLES, 8, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    return x, x.roll(1, dims=1).sin()


def make_optimizer(params, rule):
    return torch.optim.AdamW(params, lr=0.01) if rule == "adamw" else torch.optim.SGD(params, lr=0.2)


def compute_loss(model, x, y):
    return (model(x) - y).square().mean()


def train(rule):
    """Return the state_dict after ``STEPS`` steps."""
    model = make_model()
    optimizer = make_optimizer(model.parameters(), rule)
    for _ in range(STEPS):
        optimizer.zero_grad()
        compute_loss(model, *make_data()).backward()
        optimizer.step()
    return model.state_dict()
