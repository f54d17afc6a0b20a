from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from sklearn.datasets import load_breast_cancer
from sklearn.metrics import roc_auc_score

import weft
from weft import Federated, Personal
from weft.errors import ConfigError
from weft.tasks.hospitals import NUM_SITES, Hospitals, deal, read_records, roc_auc


def test_reads_what_scikit_learn_reads() -> None:
    figures, malignant = read_records()
    truth = load_breast_cancer()
    assert np.array_equal(figures, truth.data)
    assert [truth.target_names[1 - m] for m in malignant] == [truth.target_names[t] for t in truth.target]


def test_every_hospital_has_both_classes_in_both_splits() -> None:
    _, malignant = read_records()
    for number in range(10):
        site, held_out = deal(malignant, number)
        found = {(int(s), bool(h), int(m)) for s, h, m in zip(site, held_out, malignant, strict=True)}
        assert len(found) == NUM_SITES * 4
        assert 0.18 <= held_out.mean() <= 0.22


def test_site_option_selects_the_training_records_of_one_hospital() -> None:
    whole, held_out = Hospitals().data()
    parts = [Hospitals(site=site).data() for site in range(NUM_SITES)]
    assert sum(len(train) for train, _ in parts) == len(whole)
    assert all(torch.equal(test.tensors[1], held_out.tensors[1]) for _, test in parts)
    with pytest.raises(ConfigError, match="site=5"):
        Hospitals(site=5)


def test_roc_auc_matches_scikit_learn() -> None:
    ill = torch.arange(400) % 3 == 0
    places = (torch.rand(400) * 50 + 5 * ill).long()  # many ties
    scores = torch.stack([torch.bincount(places[ill == which], minlength=60) for which in (False, True)])
    assert roc_auc(scores) == pytest.approx(roc_auc_score(ill, places))


@pytest.mark.soak
def test_federated_loss_is_close_to_centralized_training(tmp_path: Path) -> None:
    """Mean log loss over five splits is within 5% of centralized training, and under half that of a single hospital."""
    alone, federated, pooled = [], [], []
    for number in range(5):
        runs = [*((Hospitals(site=s, deal=number), "allreduce") for s in range(NUM_SITES))]
        runs += [(Hospitals(deal=number), Federated()), (Hospitals(deal=number), "allreduce")]
        losses = [
            weft.run(task, pattern, cluster="inprocess", run_dir=tmp_path / f"{number}-{k}").loss
            for k, (task, pattern) in enumerate(runs)
        ]
        alone += losses[:NUM_SITES]
        federated.append(losses[-2])
        pooled.append(losses[-1])
    assert np.mean(federated) < 1.05 * np.mean(pooled)
    assert np.mean(federated) < np.mean(alone) / 2


@pytest.mark.full
def test_ditto_reaches_high_global_and_personal_auc(tmp_path: Path) -> None:
    result = weft.run(
        Hospitals(), Federated(rounds=20, personal=Personal("ditto")), cluster="inprocess", run_dir=tmp_path / "run"
    )
    assert result.metrics["auc"] > 0.98
    assert result.metrics["personal_auc"] > 0.95
