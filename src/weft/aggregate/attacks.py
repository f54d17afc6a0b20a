"""Byzantine attacks for testing robust aggregation rules.

Each attack is a pure function. It takes the honest updates, one per row, and returns the update that every Byzantine
worker sends. The attackers see all honest updates and collude, so a rule that withstands them also withstands weaker
attackers.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from statistics import NormalDist

import torch
from torch import Tensor

INNER_PRODUCT = 0.5  # scale of the negated honest mean


def sign_flip_attack(honest: Tensor, attackers: int) -> Tensor:
    """Return an update that makes the overall mean equal to the negated honest mean."""
    return -(2 * len(honest) + attackers) / attackers * honest.mean(0)


def inner_product_attack(honest: Tensor, attackers: int) -> Tensor:
    """Return a scaled-down negation of the honest mean (inner product manipulation).

    With enough attackers, the aggregate is no longer a descent direction (Xie et al. 2020, arXiv 1903.03936).
    """
    return -INNER_PRODUCT * honest.mean(0)


def alie_attack(honest: Tensor, attackers: int) -> Tensor:
    """Return the honest mean with a shift that is too small to stand out among the honest updates.

    This is the attack from "A little is enough" (Baruch et al. 2019, arXiv 1902.06156). The paper's formula gives no
    shift when there are few attackers. This version instead uses the largest shift for which one honest update is still
    expected to be further from the mean.
    """
    total = len(honest) + attackers
    needed = min(total // 2 + 1 - attackers, 1)  # honest updates that must be further from the mean
    share = min(max((len(honest) - needed) / len(honest), 0.5), 0.999)
    spread = honest.std(0) if len(honest) > 1 else torch.zeros_like(honest[0])
    return honest.mean(0) - NormalDist().inv_cdf(share) * spread


def nan_attack(honest: Tensor, attackers: int) -> Tensor:
    return torch.full_like(honest[0], math.nan)


#: The attacks, keyed by their `--attack` name.
ATTACKS: dict[str, Callable[[Tensor, int], Tensor]] = {
    "sign_flip": sign_flip_attack,
    "ipm": inner_product_attack,
    "alie": alie_attack,
    "nan": nan_attack,
}
