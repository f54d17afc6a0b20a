"""Fingerprints are equal exactly when the values are."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from weft.engine.inspection.fingerprints import LARGE, fingerprint

MATRIX = torch.arange(6.0).view(2, 3)


@pytest.mark.parametrize(
    ("first", "second", "is_equal"),
    [
        pytest.param(MATRIX, torch.nn.Parameter(MATRIX.clone()), True, id="parameter"),
        pytest.param(MATRIX.T, MATRIX.T.contiguous(), True, id="strides"),
        pytest.param(MATRIX, MATRIX.to_sparse(), True, id="sparse"),
        pytest.param([float("nan")], (float("nan"),), True, id="NaN in a list and a tuple"),
        pytest.param(np.array([[1], "a"], object), np.array([[1], "a"], object), True, id="object array"),
        pytest.param(MATRIX, MATRIX.view(3, 2), False, id="shape"),
        pytest.param(torch.zeros(2).half(), torch.zeros(2).bfloat16(), False, id="dtype"),
        pytest.param(MATRIX, MATRIX.flip(0), False, id="order"),
        pytest.param({"a": [MATRIX]}, {"a": [MATRIX + 1]}, False, id="nested value"),
        pytest.param({"a": 1}, {"b": 1}, False, id="key"),
        pytest.param(np.ones(1), np.ones(1) + 1e-12, False, id="last digits"),
        pytest.param(1, 1.0, False, id="type"),
    ],
)
@pytest.mark.parametrize("quick", [False, True])
def test_compares_values(first: Any, second: Any, is_equal: bool, quick: bool) -> None:
    assert (fingerprint(first, quick=quick) == fingerprint(second, quick=quick)) is is_equal


def test_only_a_quick_fingerprint_samples_a_large_tensor() -> None:
    tensor = torch.zeros(LARGE // 4 + 1)
    full = fingerprint(tensor)
    quick = fingerprint(tensor, quick=True)

    tensor.zero_()  # increments the version counter
    assert fingerprint(tensor) == full
    assert fingerprint(tensor, quick=True) != quick

    quick = fingerprint(tensor, quick=True)
    tensor.numpy()[1] = 1.0  # outside the sample, and unknown to the version counter
    assert fingerprint(tensor) != full
    assert fingerprint(tensor, quick=True) == quick


def test_a_custom_object_needs_a_default() -> None:
    batch = SimpleNamespace(x=MATRIX)
    with pytest.raises(TypeError, match="SimpleNamespace"):
        fingerprint([batch])
    assert fingerprint(batch, default=vars) == fingerprint({"x": MATRIX})
