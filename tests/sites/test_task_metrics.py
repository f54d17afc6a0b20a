"""Logged values and named validation sets between real sites."""

from __future__ import annotations

import math

import pytest
from tests.support.patterns.sites import NAMES, Clinic, Consortium
from torch.utils.data import Subset

import weft
from weft.config import Config, TaskRef
from weft.sites import messages
from weft.sites.server_model import expected_goals

pytestmark = pytest.mark.full

SHARED = ["train_double", "train_short", "train_infinite", "loss", "all/loss", "few/loss"]


class Logging(Clinic):
    def data(self):
        train, validation = super().data()
        return train, {"all": validation, "few": Subset(validation, range(12))}

    def loss(self, model, batch):
        loss = super().loss(model, batch)
        self.log("double", 2 * loss)
        self.log("secret", batch[0].mean())
        self.log("infinite", math.inf)
        if len(batch[0]) == 9:  # in the last batch of two sites
            self.log("short", loss)
        return loss


class Summarized(Logging):
    def summarise(self, totals):
        return {"loss": super().summarise(totals)["loss"] ** 0.5}


class Unvalidated(Logging):
    def data(self):
        return super().data()[0], None


def one_round(folder, task, pattern, shared=(SHARED,) * 3, **rules):
    """Return the server's logged values and metrics, and all that the sites have sent."""
    with Consortium(folder) as sites:
        for name, names in zip(NAMES, shared, strict=True):
            sites.start_site(name, task=task, share_metrics=names, **rules)
        server = sites.serve(pattern, task())
        assert sites.present == list(NAMES), [site.failure for site in sites.sites.values()]
        sites.train(1)
        return server.logged.means(), server.evaluate(sites.ask, NAMES), b"".join(data for _, data in sites.sent)


@pytest.mark.parametrize("task", [Logging, Summarized])
@pytest.mark.parametrize(("secure", "tolerance"), [(False, 1e-9), (True, 1e-5)])
def test_sites_equal_the_simulation(tmp_path, task, secure, tolerance):
    logged, metrics, sent = one_round(tmp_path, task, weft.Federated(rounds=1, secure=secure))
    settings = {"batch": 16, "seed": 3, "dtype": "float64", "cluster": "inprocess", "run_dir": tmp_path / "run"}
    (row,) = weft.run(task(), weft.Federated(rounds=1), **settings).history()
    assert not math.isfinite(logged.pop("infinite"))
    assert logged == pytest.approx({"double": 2 * row["train_loss"], "short": row["train_short"]}, rel=tolerance)
    assert metrics == pytest.approx({name: row[name] for name in SHARED[3:]}, rel=tolerance)
    assert b"secret" not in sent
    assert sent.count(b"double") == (3 if secure else 6)  # each site declares it, and sends it unless it is masked


@pytest.mark.parametrize("secure", [False, True])
def test_a_value_is_reported_only_if_all_sites_share_it(tmp_path, secure):
    shared = [SHARED[:2], SHARED[:2], SHARED[:1]]
    logged, _, _ = one_round(tmp_path, Unvalidated, weft.Federated(rounds=1, secure=secure), shared)
    assert logged.keys() == {"double"}


def test_privacy_withholds_the_values_and_min_examples_applies_to_each_set(tmp_path):
    pattern = weft.Federated(rounds=1, privacy=weft.Privacy("example", epsilon=2.0))
    logged, metrics, sent = one_round(tmp_path, Logging, pattern, min_examples=15)
    assert not logged
    assert b"double" not in sent
    assert metrics.keys() == {"loss", "all/loss"}


def test_messages_without_values_have_no_field_for_them():
    for message in (messages.Ready(1, 1.0, [], [], True), messages.Update(0), messages.Cohort([], 1, 1.0, [])):
        assert b"logged" not in messages.encode(message)


def test_the_server_can_monitor_a_set_that_it_has_not_seen():
    config = Config(task=TaskRef(name="task"), pattern="federated", keep_best="few/accuracy")
    assert expected_goals(Logging(), config)["few/accuracy"] == "max"
