"""Robust means against their definitions, written out."""

from __future__ import annotations

import itertools

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.optimize import minimize
from tests.support.tiers import rest_full

from weft.aggregate.attacks import ATTACKS
from weft.aggregate.combine import Combine
from weft.aggregate.robust import centered_clip, geometric_median, krum, median, trimmed_mean

RULES = {
    "median": Combine("median"),
    "trimmed": Combine("trimmed", f=2),
    "krum": Combine("krum", f=2, chosen=3),
    "geometric": Combine("geometric"),
    "clip": Combine("clip"),
}


def drawn(seed: int, rows: int = 9, numbers: int = 4) -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng(seed).normal(size=(rows, numbers)))


@pytest.mark.parametrize("rows", [1, 2, 5, 8])
def test_median_and_trimmed_mean(rows: int) -> None:
    x = drawn(0, rows)
    assert torch.allclose(median(x), torch.from_numpy(np.median(x.numpy(), 0)))
    assert torch.allclose(trimmed_mean(x, 0), x.mean(0))
    if rows > 4:
        assert torch.allclose(trimmed_mean(x, 2)[1], x[:, 1].sort().values[2:-2].mean())


@settings(max_examples=30)
@given(st.integers(0, 1000), st.integers(0, 2), st.integers(1, 3))
def test_krum(seed: int, liars: int, chosen: int) -> None:
    x = drawn(seed).numpy()
    scores = [
        sum(sorted(((a - b) ** 2).sum() for k, b in enumerate(x) if k != own)[: len(x) - liars - 2])
        for own, a in enumerate(x)
    ]
    expected = x[np.argsort(scores)[:chosen]].mean(0)
    assert np.allclose(krum(torch.from_numpy(x), liars, chosen).numpy(), expected)


@settings(max_examples=15)
@given(st.integers(0, 1000), st.integers(1, 9))
def test_geometric_median_has_the_least_sum_of_distances(seed: int, rows: int) -> None:
    x = drawn(seed, rows).numpy()

    def total(point: np.ndarray) -> float:
        return float(np.linalg.norm(x - point, axis=1).sum())

    best = min(
        minimize(total, start, method="Nelder-Mead", options={"maxiter": 4000}).fun for start in (x.mean(0), x[0])
    )
    assert total(geometric_median(torch.from_numpy(x)).numpy()) <= best * (1 + 1e-4) + 1e-9


def test_centered_clip_limits_distances_to_the_median_distance() -> None:
    x = torch.tensor([[0.0], [0.0], [0.0], [1.0], [100.0]], dtype=torch.float64)
    assert centered_clip(x) == 0  # the median distance is 0
    x = torch.tensor([[1.0], [1.5], [2.0], [4.0], [100.0]], dtype=torch.float64)
    assert centered_clip(x).item() == pytest.approx(2 + 0.1 + 0.08 + 0.064)  # by hand


@settings(max_examples=15)
@pytest.mark.parametrize("rule", RULES)
@given(st.integers(0, 1000), st.floats(1e-6, 1e6))
def test_rules_commute_with_permutation_shift_and_scale(rule: str, seed: int, scale: float) -> None:
    x, combine = drawn(seed), RULES[rule]
    order = torch.from_numpy(np.random.default_rng(seed).permutation(len(x)))
    once = combine(x)
    assert torch.allclose(combine(x[order]), once, atol=1e-6)
    assert torch.allclose(combine(scale * (x + 3)) / scale - 3, once, atol=1e-6)


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("far", rest_full([1e30, 1e3]))
def test_two_outliers_among_nine_have_bounded_influence(rule: str, far: float) -> None:
    """The bound holds however distant the outliers are, whereas the mean would follow them."""
    for seed, sign in itertools.product(range(20), (1.0, -1.0)):
        x = drawn(seed)
        honest = x[2:]
        x[:2] = sign * far
        furthest = (honest - honest.mean(0)).norm(dim=1).max()
        assert (RULES[rule](x) - honest.mean(0)).norm() < 2 * furthest


def test_too_few_updates_for_f_are_rejected() -> None:
    with pytest.raises(ValueError, match="needs at least 5 updates, but got 4"):
        trimmed_mean(drawn(0, 4), 2)
    with pytest.raises(ValueError, match="Krum with f=2 needs at least 7 updates"):
        krum(drawn(0, 6), 2)


@pytest.mark.parametrize("name", sorted(ATTACKS))
@pytest.mark.parametrize("rule", ["median", "trimmed", "geometric", "clip"])
def test_omniscient_attacks_barely_move_the_result(rule: str, name: str) -> None:
    """The result stays within the small spread of the honest updates, and NaN never gets through."""
    honest = 1 + 0.1 * torch.randn(8, 50, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    lie = ATTACKS[name](honest, 2)
    if name == "nan":
        assert bool(lie.isnan().all())
        assert torch.equal(RULES[rule](honest, known=2).isfinite(), torch.ones(50, dtype=torch.bool))
        return
    moved = RULES[rule](torch.cat([honest, lie.expand(2, -1)])) - honest.mean(0)
    plainly = torch.cat([honest, lie.expand(2, -1)]).mean(0) - honest.mean(0)
    assert moved.norm() <= 0.1 * 50**0.5
    assert name == "alie" or moved.norm() < 0.6 * plainly.norm()
