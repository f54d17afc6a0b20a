"""A simplified traced graph computes the same results with fewer operations."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest
import torch
from tests.support.tiers import rest_full
from torch import Tensor, nn
from torch.func import grad_and_value, vmap
from torch.fx.experimental.proxy_tensor import make_fx

from weft.patterns.federated.client.traced_graph import compiled, simplified

X = torch.linspace(-1, 2, 2 * 5 * 4, dtype=torch.float64).view(2, 5, 4)
W = torch.linspace(-1, 1, 2 * 4 * 3, dtype=torch.float64).view(2, 4, 3)
B = torch.linspace(-0.5, 0.7, 2 * 3, dtype=torch.float64).view(2, 3)
GIVEN = (X, W, B, B.flip(1))


def classified(x: Tensor, w: Tensor, b: Tensor, c: Tensor) -> Tensor:
    labels = torch.zeros(len(x), dtype=torch.int64)
    return nn.functional.cross_entropy(torch.relu(x @ w + b + c), labels)


def in_place(x: Tensor, w: Tensor, b: Tensor, c: Tensor) -> Tensor:
    """Uses in-place operations: relu_ on a copy of the tanh output, and an addition into zeros."""
    y = torch.tanh(x @ w + b)
    z = torch.zeros_like(y)
    z += torch.relu_(y * 1) + c
    return (z * z).sum() + y.sum()


def linear(x: Tensor, w: Tensor, b: Tensor, c: Tensor) -> Tensor:
    """The last gradient is the same at every call."""
    return ((x @ w + b) * (x @ w + b) + torch.ones_like(c) * c * 1.0).sum()


def alike(x: Tensor, w: Tensor, b: Tensor, c: Tensor) -> Tensor:
    return (torch.tanh(x @ (w + w[:1] * b) + b + c) * x.sum()).sum() + (b + c + w).square().sum()


def gradients(loss: Callable[..., Tensor]) -> Callable[..., Sequence[Tensor]]:
    def flat(*given: Tensor) -> Sequence[Tensor]:
        found, value = vmap(grad_and_value(loss, argnums=(1, 2, 3)))(*given)
        return *found, value

    return flat


@pytest.mark.parametrize("loss", rest_full([classified, in_place, linear, alike], keep=2))
def test_compiled_graph_matches_eager_on_new_inputs(loss: Callable[..., Tensor]) -> None:
    with torch.no_grad():
        step = compiled(simplified(make_fx(gradients(loss))(*GIVEN), GIVEN), GIVEN)
        for factor in (1.0, -0.3):
            given = [factor * t for t in GIVEN]
            for found, expected in zip(step(*given), gradients(loss)(*given), strict=True):
                torch.testing.assert_close(found, expected, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("loss", rest_full([alike, linear, classified, in_place], keep=2))
def test_outputs_do_not_alias_inputs_or_each_other(loss: Callable[..., Tensor]) -> None:
    """Two summands have the same gradient, which is computed only once."""
    with torch.no_grad():
        step = compiled(simplified(make_fx(gradients(loss))(*GIVEN), GIVEN), GIVEN)
        given = [t.clone() for t in GIVEN]
        before, results = [t.clone() for t in step(*given)], step(*given)
        for k, result in enumerate(results):
            result.fill_(7)
            torch.testing.assert_close(list(results[k + 1 :]), before[k + 1 :], rtol=0, atol=0)
        torch.testing.assert_close(given, list(GIVEN), rtol=0, atol=0)
        torch.testing.assert_close(list(step(*given)), before, rtol=0, atol=0)


def test_simplification_removes_nodes() -> None:
    with torch.no_grad():
        traced = make_fx(gradients(classified))(*GIVEN)
        before = len(traced.graph.nodes)
        assert len(simplified(traced, GIVEN).graph.nodes) < 0.8 * before


def test_random_ops_are_resampled_on_each_call() -> None:
    def noisy(x: Tensor) -> tuple[Tensor, Tensor]:
        return x + torch.rand_like(torch.ones_like(x)), x + torch.rand_like(torch.ones_like(x))

    with torch.no_grad():
        step = simplified(make_fx(noisy)(X), (X,))
        one, other = step(X)
        assert not torch.equal(one, other)
        assert not torch.equal(one, step(X)[0])
