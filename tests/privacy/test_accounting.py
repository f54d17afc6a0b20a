"""The accountant agrees with dp-accounting called directly, and the ledger survives what it should."""

from __future__ import annotations

import json

import dp_accounting
import numpy as np
import pytest
import torch
from scipy import stats

from weft.errors import RunFolderError
from weft.privacy.accounting import Budget, Mechanism
from weft.privacy.ledger import Ledger
from weft.privacy.noise import RandomStream


def test_epsilon_has_the_published_value():
    assert Budget(1.0, 1e-5).spent({Mechanism(0.004, 1.3): 3750}) == pytest.approx(0.834, abs=5e-4)


@pytest.mark.parametrize(
    ("epsilon", "rate", "steps"),
    [
        (2.0, 0.25, 80),
        pytest.param(8.0, 1.0, 20, marks=pytest.mark.full),
        pytest.param(0.2, 0.01, 2000, marks=pytest.mark.full),
    ],
)
def test_calibration_spends_nearly_all_of_the_budget_and_no_more(epsilon, rate, steps):
    budget = Budget(epsilon, 1e-5)
    mechanism = budget.calibrate(rate, steps)
    event = dp_accounting.PoissonSampledDpEvent(rate, dp_accounting.GaussianDpEvent(mechanism.noise_multiplier))
    direct = dp_accounting.pld.PLDAccountant().compose(event, steps).get_epsilon(1e-5)
    assert 0.98 * epsilon < direct <= epsilon
    assert budget.spent({mechanism: steps}) == pytest.approx(direct, rel=1e-5)
    assert budget.allows({mechanism: steps - 1}, mechanism, 1, steps)
    assert not budget.allows({mechanism: steps}, mechanism, steps // 20, steps)
    assert not budget.allows({Mechanism(1.0, 2.0): 1}, mechanism, steps, steps)  # earlier spending counts


def test_noise_is_gaussian_and_never_repeats():
    noise = RandomStream(bytes(32)).normal(200_000).numpy()
    assert stats.kstest(noise, "norm").pvalue > 0.001
    assert abs(np.corrcoef(noise[:-1], noise[1:])[0, 1]) < 0.01
    samples = []
    for _ in range(2):
        torch.manual_seed(0)
        samples.append(RandomStream().normal(8))
    assert not torch.isin(*samples).any()


def test_poisson_samples_have_a_binomial_size():
    stream = RandomStream(bytes(32))
    sizes = np.array([len(stream.poisson_sample(20, 0.1)) for _ in range(5000)])
    assert (sizes.mean(), sizes.var(), (sizes == 0).mean()) == pytest.approx((2.0, 1.8, 0.9**20), rel=0.1)


@pytest.fixture
def ledger(tmp_path):
    ledger = Ledger.create(tmp_path / "ledger.json", {"delta": 1e-5})
    for _ in range(3):
        ledger.charge({"a": (Mechanism(0.1, 1 / 3), 5), "b": (Mechanism(1.0, 2.0), 1)})
    return ledger


def test_a_ledger_is_on_disk_as_soon_as_it_is_charged(ledger):
    again = Ledger.open(ledger.path, least_releases=3)
    assert again.accounts == {"a": {(0.1, 1 / 3): 15}, "b": {(1.0, 2.0): 3}}
    assert again.terms == {"delta": 1e-5}


def test_a_missing_truncated_edited_or_outdated_ledger_is_an_error(ledger):
    text = ledger.path.read_text()
    with pytest.raises(RunFolderError, match="is outdated"):
        Ledger.open(ledger.path, least_releases=4)
    edited = json.loads(text) | {"accounts": {}}
    for damaged in [json.dumps(edited), *(text[:end] for end in range(len(text) - 1))]:
        ledger.path.write_text(damaged)
        with pytest.raises(RunFolderError, match="is damaged"):
            Ledger.open(ledger.path)
    ledger.path.unlink()
    with pytest.raises(RunFolderError, match="is missing"):
        Ledger.open(ledger.path)
