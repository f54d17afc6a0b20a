"""Sites agree on what their data means, and their metrics add up to those of the pooled data."""

import json
import math
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from tests.support.patterns.sepsis import HOSPITALS, Declared, Guessing, Sepsis, example_of, write_hospitals
from tests.support.patterns.sites import NAMES, Clinic
from tests.support.reference import distance

import weft
from weft.data.shards import Reader, Shards
from weft.engine.evaluation.metrics import MetricTotals
from weft.errors import ConfigError, DataError
from weft.finished_run.difference import final_parameters
from weft.privacy.secure_sum.messages import MaskedInput
from weft.sites import encodings, messages
from weft.sites.metrics import SharedMetrics

SHARED = ["loss", "sensitivity", "f1"]


def start(consortium, task, **rules):
    for name in NAMES:
        consortium.start_hospital(name, task, **rules)


@pytest.mark.parametrize(
    "secure", [pytest.param(False, marks=pytest.mark.ci), pytest.param(True, marks=pytest.mark.full)]
)
def test_different_hospitals_match_the_simulation_and_scikit_learn(tmp_path, consortium, secure):
    from sklearn.metrics import f1_score, log_loss, recall_score

    validation = write_hospitals(tmp_path)
    pattern = weft.Federated(rounds=3, secure=secure)
    start(consortium, Declared, share_metrics=SHARED)
    server = consortium.serve(pattern, Declared())
    parameters = consortium.train(3)
    metrics = server.evaluate(consortium.ask, NAMES)
    assert not consortium.warnings

    settings = {"batch": 16, "seed": 3, "dtype": "float64", "cluster": "inprocess", "workers": 1}
    simulated = weft.run(Declared(str(tmp_path / "*")), pattern, run_dir=tmp_path / "run", **settings)
    assert distance(parameters, final_parameters(simulated.run_dir)) < 1e-9
    assert metrics == pytest.approx({name: simulated.as_json()[name] for name in SHARED}, rel=1e-9)

    x, y = map(torch.stack, zip(*map(example_of, validation)))
    risk = server.model(x).detach().sigmoid()[:, 0]
    expected = {"loss": log_loss(y, risk), "sensitivity": recall_score(y, risk > 0.5), "f1": f1_score(y, risk > 0.5)}
    assert metrics == pytest.approx(expected, rel=1e-9)

    bodies = [messages.decode_answer(data).body for _, data in consortium.sent]
    sizes = [{k: len(v) for k, v in body.values.items()} for body in bodies if isinstance(body, messages.Metrics)]
    assert sizes == ([] if secure else [{"loss": 2, "sensitivity": 2, "f1": 5}] * 3)  # and never the age


@pytest.mark.full
def test_a_secure_evaluation_never_isolates_one_site(tmp_path, consortium):
    write_hospitals(tmp_path)
    start(consortium, Declared, share_metrics=["loss"])
    consortium.start_hospital("west", Declared, share_metrics=SHARED)
    server = consortium.serve(weft.Federated(rounds=1, secure=weft.Secure(True, 2)), Declared())
    assert list(server.evaluate(consortium.ask, NAMES)) == ["loss"]
    assert "f1, sensitivity cannot be masked" in consortium.warnings[-1]

    consortium.change = lambda name, answer: None if name == "west" and isinstance(answer.body, MaskedInput) else answer
    assert np.isnan(server.evaluate(consortium.ask, NAMES)["loss"])
    assert "already unmasked" in consortium.warnings[-2]
    assert isinstance(consortium.ask({"east": messages.Evaluate(b"")})["east"].body, messages.Declined)


def test_a_maximum_and_moments_are_computed_from_their_own_sums():
    groups = [f"group {k:02}" for k in range(20)]

    class Statistics(Clinic):
        def summarise(self, totals):
            means = super().summarise(totals)
            spread = math.sqrt(means["yy"] - means["y"] ** 2)
            return {"worst": max(means[name] for name in groups), "mean": means["y"], "spread": spread}

    sums = {"loss": 1, "y": 6, "yy": 50} | {name: k for k, name in enumerate(groups)}
    shared = SharedMetrics.probe(Statistics(), Statistics(), dict.fromkeys(sums, ()), ["worst", "mean", "spread"])
    totals = MetricTotals(Statistics(), shared.shapes)
    totals.add({name: (torch.tensor(value), 2) for name, value in sums.items()})
    assert shared.inputs == {"worst": groups, "mean": ["y"], "spread": ["y", "yy"]}
    assert [shared.compute(name, shared.pack(name, totals, 2)) for name in shared.inputs] == [9.5, 3, 4]


def test_a_metric_that_needs_a_sites_attribute_is_averaged():
    class Scaled(Clinic):
        def summarise(self, totals):
            return {"error": self.scale * totals["loss"][0] / totals["loss"][1]}

    at_site = Scaled()
    at_site.scale = 10
    shared = SharedMetrics.probe(Scaled(), at_site, {"loss": ()}, ["loss", "error"])
    totals = MetricTotals(at_site, {"loss": ()})
    totals.add({"loss": (torch.tensor(6.0), 3)})
    assert shared.inputs == {"loss": [], "error": []}
    assert [shared.pack(name, totals, 5) for name in shared.inputs] == [[6, 3], [100, 5]]


@pytest.mark.full
def test_a_violation_is_reported_only_at_the_site(tmp_path, consortium):
    write_hospitals(tmp_path)
    start(consortium, Declared)
    with (tmp_path / "north.csv").open("a") as file:
        file.write("1,1,psychiatry,no\n")
    consortium.serve(weft.Federated(rounds=1), Declared())
    assert consortium.present == ["east", "west"]
    assert not any(b"psychiatry" in data for _, data in consortium.sent)
    with pytest.raises(DataError, match=r"line 62.*ward"):
        raise consortium.sites["north"].failure


class Undeclared(Sepsis):
    def data(self):
        return [Shards(f"{self.files}.csv", transform=example_of)] * 2


@pytest.mark.full
def test_a_private_run_accepts_shards_without_a_schema_and_warns(tmp_path, consortium):
    write_hospitals(tmp_path)
    pattern = weft.Federated(rounds=1, privacy="example")
    start(consortium, Undeclared)
    consortium.serve(pattern, Undeclared())
    assert distance(consortium.train(0), consortium.train(1)) > 0
    assert "types are inferred" in consortium.log("north")
    with pytest.warns(UserWarning, match="types are inferred"):
        weft.run(Undeclared(str(tmp_path / "east")), pattern, cluster="inprocess", workers=1, run_dir=tmp_path / "run")


def test_shards_for_clients_must_fit_their_buffer(tmp_path):
    write_hospitals(tmp_path)
    shards = Shards(tmp_path / "east.csv", buffer_mb=0.004)
    with pytest.raises(ConfigError, match="buffer_mb"):
        Reader(shards, shards.scan()).for_random_access()


@pytest.mark.full
def test_a_site_with_other_categories_or_columns_is_refused(tmp_path, consortium):
    write_hospitals(tmp_path, HOSPITALS | {"west": HOSPITALS["east"]})
    start(consortium, Guessing)
    server = consortium.serve(weft.Federated(rounds=1), Guessing())
    assert consortium.present == ["east", "west"]
    answer = consortium.ask({"north": server.offer})["north"]
    assert "differs from site east in self.numeric, self.wards." in server.admit("north", answer)

    guessable = consortium.sites["north"].trainer.agreement.private["self.wards"]
    assert not any(guessable in data or b"icu" in data for _, data in consortium.sent)
    assert consortium.notices == [encodings.UNVERIFIED]
    assert sum(encodings.UNVERIFIED in line for line in consortium.logs["north"]) == 1


def label_encoder(labels):
    from sklearn.preprocessing import LabelEncoder

    return LabelEncoder().fit(labels)


def tokenizer(words):
    import tokenizers

    return tokenizers.Tokenizer(tokenizers.models.WordLevel({word: k for k, word in enumerate(words)}))


def difference(tasks, models):
    digests = [encodings.Search(task, model, (range(3), range(1))).digests for task, model in zip(tasks, models)]
    return encodings.differing(*digests)


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (lambda names: {name: k for k, name in enumerate(names)}, "self.value"),
        (lambda names: dict(enumerate(names)), "self.value"),
        (lambda names: {"ward": names, "sex": ["f", "m"]}, "self.value"),
        (lambda names: SimpleNamespace(classes=np.array(names)), "self.value.classes"),
        (lambda names: weft.data.Schema(dict.fromkeys(names, float)), "self.value"),
        pytest.param(label_encoder, "self.value.classes_", marks=pytest.mark.full),
        pytest.param(tokenizer, "self.value", marks=pytest.mark.full),
        (lambda names: [f"{name}.png" for name in names], ""),
        (lambda names: dict(zip(names, (70, 30))), ""),
        (lambda names: [*names, "one per record"], ""),
        (lambda names: names * 5, ""),
        (json.dumps, ""),
        (lambda names: [f"{name}.JPG" for name in names], ""),
        (lambda names: {k: 10 * len(name) for k, name in enumerate(names)}, ""),
        (lambda names: [f"{name}.max" for name in names], "self.value"),
    ],
)
def test_encodings_are_told_apart_from_data(make, expected):
    tasks = [Clinic(site=0), Clinic(site=1)]
    tasks[0].value = make(["flu", "gout"])
    tasks[1].value = make(["flu", "mumps"])
    models = [torch.nn.Identity()] * 2
    assert difference(tasks, models) == expected
    tasks[0].local_attributes = ["value"]
    assert difference(tasks, models) == ""


@pytest.mark.full
def test_a_transformers_configuration_is_compared_without_its_path():
    from transformers import BertConfig, BertForSequenceClassification

    def bert(**changes):
        config = BertConfig(vocab_size=9, hidden_size=12, num_hidden_layers=1, intermediate_size=4, **changes)
        return BertForSequenceClassification(config)

    assert difference([Clinic()] * 2, [bert(), bert(name_or_path="elsewhere")]) == ""
    assert "model.config.id2label" in difference([Clinic()] * 2, [bert(), bert(id2label={0: "yes", 1: "no"})])
