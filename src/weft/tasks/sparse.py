"""Optimizers for embeddings with sparse gradients, which update only the rows that a batch uses.

They use neither SGD momentum nor weight decay, because those would update every row.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, get_args

import torch
from torch import nn

from weft.errors import UnknownName

#: Adagrad (Duchi et al. 2011) keeps one state value per parameter, Adam (torch's SparseAdam) two, and SGD none.
Rule = Literal["adagrad", "adam", "sgd"]


def check_rule(rule: str) -> None:
    if rule not in get_args(Rule):
        raise UnknownName.of("sparse optimizer", rule, get_args(Rule))


def make_optimizer(rule: Rule, params: Iterable[nn.Parameter], lr: float) -> torch.optim.Optimizer:
    if rule == "sgd":
        return torch.optim.SGD(params, lr=lr)
    if rule == "adam":
        return torch.optim.SparseAdam(params, lr=lr)
    disable_sparse_checks()
    return torch.optim.Adagrad(params, lr=lr)


def disable_sparse_checks() -> None:
    """Silence torch's warning that sparse invariant checks are implicitly disabled.

    Adagrad's sparse step triggers the warning unless the setting is explicit. Checks that the user enabled stay on.
    """
    checks = torch.sparse.check_sparse_tensor_invariants
    if not checks.is_enabled():
        checks.disable()
