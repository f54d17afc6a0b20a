"""The helpers that decide whether a test's result is right must themselves be able to fail."""

import math

import pytest
import torch
from tests.support.reference import distance, largest, max_abs_difference
from tests.support.state_equality import assert_same

NAMES = ("first", "middle", "last")


def state(**changed):
    return {name: torch.full((2, 2), 0.5) for name in NAMES} | changed


def with_element(value, index):
    tensor = torch.full((2, 2), 0.5)
    tensor.view(-1)[index] = value
    return tensor


NON_FINITE = {
    f"{value}-in-{name}-at-{index}": state(**{name: with_element(value, index)})
    for value in (math.nan, math.inf)
    for name in NAMES
    for index in (0, 3)
}
MISMATCHED = {
    "missing-tensor": {name: tensor for name, tensor in state().items() if name != "last"},
    "no-tensors": {},
    "shape-that-broadcasts": state(last=torch.full((2,), 0.5)),
    "same-size-other-shape": state(last=torch.full((4,), 0.5)),
    "empty-tensor": state(last=torch.empty(0, 2)),
    "dtype": state(last=torch.full((2, 2), 0.5, dtype=torch.float64)),
}


@pytest.mark.parametrize("compare", [distance, max_abs_difference, assert_same])
def test_non_finite_or_mismatched_state_fails_as_either_argument(compare):
    for broken in (NON_FINITE | MISMATCHED).values():
        with pytest.raises(AssertionError):
            compare(broken, state())
        with pytest.raises(AssertionError):
            compare(state(), broken)


@pytest.mark.parametrize(
    "same", [state(last=with_element(math.nan, 0)), {}, {"w": torch.empty(0)}, {"w": torch.zeros(2)}]
)
def test_distance_rejects_nan_empty_and_all_zero_states(same):
    with pytest.raises(AssertionError):
        distance(same, same)


@pytest.mark.parametrize("name", NAMES)
def test_distance_is_the_largest_error_over_the_global_norm(name):
    changed = state(**{name: with_element(-0.25, 3)})
    assert max_abs_difference(changed, state()) == 0.75
    assert distance(changed, state()) == pytest.approx(0.75 / math.sqrt(3))
    assert distance(state(), state()) == 0
    with pytest.raises(AssertionError):
        assert_same(changed, state())


def test_distance_includes_imaginary_parts():
    assert distance({"w": torch.tensor([3 + 5j])}, {"w": torch.tensor([3 + 4j])}) == pytest.approx(1 / 5)


def test_a_large_counter_does_not_hide_an_error():
    counter = {"steps": torch.tensor(10**12)}
    assert distance({"w": torch.tensor(3.0)} | counter, {"w": torch.tensor(2.0)} | counter) == 0.5


@pytest.mark.parametrize("values", [[], [math.nan, 1.0], [1.0, math.nan], [1.0, math.inf]])
def test_largest_rejects_empty_or_non_finite_input(values):
    with pytest.raises(AssertionError):
        largest(iter(values))
