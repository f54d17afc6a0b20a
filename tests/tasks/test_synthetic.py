from __future__ import annotations

import numpy as np
import pytest
import torch

from weft.errors import ConfigError
from weft.tasks.synthetic import LEAST, Synthetic


def sizes_of(task: Synthetic) -> np.ndarray:
    train, test = task.data()
    assert len(train) == len(task.owners)
    assert len(test) == len(task.held_out_owners)
    return np.bincount(task.owners) + np.bincount(task.held_out_owners)


@pytest.mark.full
def test_sizes() -> None:
    """Sizes follow a power law: the median is near 50 + e^4, and a few clients hold most examples.

    ``examples`` fixes the size instead. It can be as low as two, of which one is held out.
    """
    sizes = sizes_of(Synthetic(num_clients=500))
    assert sizes.min() >= LEAST
    assert 90 < np.median(sizes) < 120
    assert np.sort(sizes)[-50:].sum() > sizes.sum() / 2
    assert (sizes_of(Synthetic(num_clients=40, examples=2)) == 2).all()


@pytest.mark.full
def test_each_client_has_its_own_labeling_model_unless_iid() -> None:
    """A least-squares fit on one client predicts its own labels well, and other clients' labels only if ``iid``."""
    for iid in (False, True):
        task = Synthetic(num_clients=6, examples=3000, iid=iid)
        x, y = (t.double() for t in task.data()[0].tensors)
        wanted = torch.nn.functional.one_hot(y.long(), 10).double()
        with_one = torch.cat([x, torch.ones(len(x), 1, dtype=torch.float64)], 1)
        first, others = (torch.from_numpy(which) for which in (task.owners == 0, task.owners != 0))
        model = torch.linalg.lstsq(with_one[first], wanted[first]).solution
        right = (with_one @ model).argmax(1) == y
        assert right[first].double().mean() > 0.6
        assert (right[others].double().mean() > 0.6) == iid


@pytest.mark.full
def test_the_number_option_seeds_the_data() -> None:
    first, again, other = (Synthetic(number=n).data()[0].tensors[0] for n in (0, 0, 1))
    assert torch.equal(first, again)
    assert first.shape != other.shape or not torch.equal(first, other)


@pytest.mark.parametrize("options", [{"num_clients": 0}, {"examples": 1}, {"beta": -1.0}, {"iid": True, "beta": 0.5}])
def test_invalid_options_are_rejected(options: dict[str, float]) -> None:
    with pytest.raises(ConfigError):
        Synthetic(**options)
