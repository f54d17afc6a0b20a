"""The Synthetic(alpha, beta) benchmark of the FedProx paper (Li et al. 2020, arXiv 1812.06127, section 5.1).

Client k has its own W_k and b_k, with entries centered on u_k ~ N(0, alpha). Its examples are x ~ N(v_k, diag(j^-1.2)),
with v_k centered on B_k ~ N(0, beta), and their labels are argmax(W_k x + b_k). ``beta`` therefore controls the feature
shift between clients. ``alpha`` shifts all scores of an example equally, so it changes no label. The clients' models
differ even when both are 0.

Client sizes follow a power law, and a tenth of each client's examples is used for validation. As in the paper, the
model is logistic regression.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from weft.data.seeding import keyed
from weft.errors import ConfigError
from weft.settings.options import check_positive
from weft.task import Defaults, Task

FEATURES, LABELS = 60, 10
LEAST = 50  # minimum examples per client under the power law
HELD_OUT = 10  # every tenth example is used for validation


@dataclass
class Synthetic(Task):
    defaults: ClassVar[Defaults] = Defaults(batch=10, epochs=20)

    alpha: float = field(
        default=1.0,
        metadata={
            "doc": "Variance of the mean of each client's weights, as in the paper. It does not change the labels."
        },
    )
    beta: float = field(default=1.0, metadata={"doc": "Variance of the mean of each client's features."})
    iid: bool = field(
        default=False, metadata={"doc": "Use the same labeling model and feature distribution for all clients."}
    )
    num_clients: int = field(default=30, metadata={"doc": "Number of clients."})
    examples: int = field(
        default=0, metadata={"doc": "Number of examples per client. 0 samples it from a power law, with at least 50."}
    )
    number: int = field(default=0, metadata={"doc": "Seed for generating the clients."})
    lr: float = field(default=0.01, metadata={"doc": "Learning rate of SGD."})

    def __post_init__(self) -> None:
        check_positive("lr", self.lr)
        if self.num_clients < 1:
            raise ConfigError(f"num_clients={self.num_clients} is invalid. Use an integer of 1 or more.")
        if self.examples < 0 or self.examples == 1:
            raise ConfigError(
                f"examples={self.examples} is invalid. Use at least 2 examples per client, or 0 to sample each "
                "client's number of examples from a power law."
            )
        for name, value in (("alpha", self.alpha), ("beta", self.beta)):
            if value < 0:
                raise ConfigError(f"{name}={value} is invalid. Use a number of 0 or more.")
            if self.iid and value != 1.0:
                raise ConfigError(
                    f"{name}={value} cannot be combined with iid=True, which gives all clients the same data "
                    "distribution. Remove one of the two options."
                )

    def model(self) -> nn.Module:
        return nn.Linear(FEATURES, LABELS)

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        """Return the training and validation datasets. An example has 60 features and a label from 0 to 9."""
        rng = keyed(self.number, "synthetic")
        sizes = np.full(self.num_clients, self.examples)
        if not self.examples:
            sizes = rng.lognormal(4, 2, self.num_clients).astype(np.int64) + LEAST
        owner = np.repeat(np.arange(self.num_clients), sizes)
        deviation = np.arange(1, FEATURES + 1) ** -0.6  # the variances are j^-1.2
        x = (rng.standard_normal((len(owner), FEATURES)) * deviation).astype(np.float32)
        y = np.empty(len(owner), np.int64)
        common = rng.standard_normal((LABELS, FEATURES + 1))
        ends = np.cumsum(sizes)
        for begin, end in zip(ends - sizes, ends, strict=True):
            weights = common
            if not self.iid:
                level, centre = rng.standard_normal(2) * np.sqrt([self.alpha, self.beta])
                weights = level + rng.standard_normal((LABELS, FEATURES + 1))
                x[begin:end] += centre + rng.standard_normal(FEATURES)
            y[begin:end] = (x[begin:end] @ weights[:, 1:].T + weights[:, 0]).argmax(1)
        place = np.arange(len(owner)) - np.repeat(ends - sizes, sizes)
        held_out = place % HELD_OUT == 1  # start at the second example, so that small clients have one too
        self.owners, self.held_out_owners = owner[~held_out], owner[held_out]
        first, second = (TensorDataset(torch.from_numpy(x[w]), torch.from_numpy(y[w])) for w in (~held_out, held_out))
        return first, second

    def client_of(self, index: int) -> int:
        return int(self.owners[index])

    def held_out_client_of(self, index: int) -> int:
        return int(self.held_out_owners[index])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return F.cross_entropy(model(batch[0]), batch[1])

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=self.lr)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, tuple[float | Tensor, float]]:
        scores = model(batch[0])
        loss = F.cross_entropy(scores, batch[1], reduction="sum")
        return {"loss": (loss, len(scores)), "accuracy": ((scores.argmax(1) == batch[1]).sum(), len(scores))}
