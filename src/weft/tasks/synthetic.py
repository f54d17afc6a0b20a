"""Synthetic(alpha, beta) of the FedProx paper (Li et al. 2020, arXiv 1812.06127, section 5.1): clients of which each labels examples by a model of its own.

Client k has W_k and b_k around u_k ~ N(0, alpha), and examples x ~ N(v_k, diag(j^-1.2)) with v_k around B_k ~ N(0, beta); a label is the largest of
W_k x + b_k. So ``beta`` is how much clients' examples differ in level; ``alpha`` moves all scores of an example alike, and changes no label. At 0 and 0 the models still differ.
Sizes follow a power law.
A tenth of each client's examples is held out. Logistic regression, as there.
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
LEAST = 50  # examples of a client, by the power law
HELD_OUT = 10  # every so many


@dataclass
class Synthetic(Task):
    defaults: ClassVar[Defaults] = Defaults(batch=10, epochs=20)

    alpha: float = field(
        default=1.0,
        metadata={"doc": "how much the clients' models differ in level, as in the paper: it changes no label"},
    )
    beta: float = field(default=1.0, metadata={"doc": "how much their examples differ in level"})
    iid: bool = field(default=False, metadata={"doc": "one model, and examples alike, for all clients"})
    num_clients: int = field(default=30, metadata={"doc": "who label examples"})
    examples: int = field(default=0, metadata={"doc": "of each client; 0: by a power law, 50 and more"})
    number: int = field(default=0, metadata={"doc": "another one draws other clients"})
    lr: float = field(default=0.01, metadata={"doc": "learning rate of SGD"})

    def __post_init__(self) -> None:
        check_positive("lr", self.lr)
        if self.num_clients < 1 or self.examples < 0 or self.examples == 1:
            raise ConfigError(
                f"num_clients={self.num_clients}, examples={self.examples}: give 1 client or more, and each 2 examples or more (0: a power law)."
            )
        if min(self.alpha, self.beta) < 0 or (self.iid and (self.alpha, self.beta) != (1.0, 1.0)):
            raise ConfigError(
                f"alpha={self.alpha}, beta={self.beta}, iid={self.iid}: 0 or more, and with iid neither, as all clients are alike."
            )

    def model(self) -> nn.Module:
        return nn.Linear(FEATURES, LABELS)

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        """Examples: figures (60,), a label from 0 to 9."""
        rng = keyed(self.number, "synthetic")
        sizes = np.full(self.num_clients, self.examples)
        if not self.examples:
            sizes = rng.lognormal(4, 2, self.num_clients).astype(np.int64) + LEAST
        owner = np.repeat(np.arange(self.num_clients), sizes)
        deviation = np.arange(1, FEATURES + 1) ** -0.6  # of variances j^-1.2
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
        held_out = place % HELD_OUT == 1  # of who has few, too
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
