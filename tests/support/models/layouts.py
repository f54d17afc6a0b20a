"""A task whose parameters are not contiguous and whose optimizer is fused, which is wrong if any strides differ."""

import torch
from tests.support.reference import Regression, train_reference
from torch import nn

import weft
from weft.finished_run.difference import final_parameters


def transposed(layer):
    layer.weight = nn.Parameter(layer.weight.detach().t().contiguous().t())
    return layer


class Convolution(nn.Conv2d):
    """Fails unless its weight is ``channels_last``, as a ``view`` of its output would."""

    def forward(self, x):
        assert self.weight.stride()[1] == 1, f"The weight has strides {self.weight.stride()}."
        return super().forward(x)


class Projection(nn.Module):
    """Stores its weight transposed, and fails with any other layout."""

    def __init__(self, inputs, outputs):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(outputs, inputs).t() / inputs**0.5)

    def forward(self, x):
        return x @ self.weight.t().view(-1).view(self.weight.shape[::-1]).t()


class MLP(nn.Module):
    """A pair of transposed layers that tensor parallelism splits."""

    def __init__(self, width):
        super().__init__()
        self.up, self.down = transposed(nn.Linear(width, 2 * width)), transposed(nn.Linear(2 * width, width))

    def forward(self, x):
        return x + self.down(self.up(x).tanh())


def strided_model(width=8):
    convolutions = [Convolution(2, 3, 1), nn.Tanh(), Convolution(3, 4, (1, 2)), nn.Tanh()]
    head = [Projection(8, width), MLP(width), MLP(width), nn.Linear(width, 1)]
    model = nn.Sequential(nn.Unflatten(1, (2, 1, 3)), *convolutions, nn.Flatten(), *head)
    return model.to(memory_format=torch.channels_last)


class Strided(Regression):
    """With ``fused=False``, the optimizer ignores strides, so the task serves as its own reference."""

    def __init__(self, optimizer="adamw", fused=True, width=8):
        self.kind, self.fused, self.width = optimizer, fused, width

    def model(self):
        return strided_model(self.width)

    def optimizer(self, params):
        if self.kind == "adamw":
            return torch.optim.AdamW(params, lr=0.01, fused=self.fused)
        return torch.optim.SGD(params, lr=0.05, momentum=0.9 if self.kind == "sgd" else 0, fused=self.fused)


RUN = {"dtype": "float64", "steps": 5, "batch": 23, "seed": 3, "workers": 2}


def trained(folder, task, pattern, **settings):
    return final_parameters(weft.run(task, pattern, run_dir=folder, **settings).run_dir)


def reference(optimizer="adamw", settings=RUN):
    task = Strided(optimizer, fused=False)
    return train_reference(task, steps=settings["steps"], batch=settings["batch"], run_seed=settings["seed"])
