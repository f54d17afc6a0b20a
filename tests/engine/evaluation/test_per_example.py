"""Metrics of a whole validation set, tasks without a validation loss, and the trial of the validation."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from tests.support.patterns.sites import NAMES, Clinic, Consortium
from tests.support.preflight import facts_of
from torch import nn
from torch.utils.data import TensorDataset

import weft
from weft.engine.evaluation import per_example
from weft.engine.evaluation.metrics import MetricTotals
from weft.engine.metric_goals import PER_EXAMPLE
from weft.errors import Incompatible
from weft.patterns.model_parallel.planning.facts import PipelineFacts

pytestmark = pytest.mark.full


def examples(size):
    x = torch.randn(size, 8, dtype=torch.float64, generator=torch.Generator().manual_seed(size))
    return TensorDataset(x, x[:, :3].argmax(1), torch.arange(size))


class Base(weft.Task):
    def model(self):
        blocks = [nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, width)) for width in (8, 3)]
        return nn.Sequential(*blocks).double()

    def blocks(self, model):
        return list(model)

    def data(self):
        return examples(64), examples(53)

    def loss(self, model, batch):
        return F.cross_entropy(model(batch[0]), batch[1])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.3)


class TrainOnly(Base):
    def loss(self, model, batch):
        assert model.training
        return super().loss(model, batch)


def auc(scores, labels):
    from sklearn.metrics import roc_auc_score

    return roc_auc_score(labels, scores, multi_class="ovr")


def ordered_sum(values):
    return sum(position * float(value) for position, value in enumerate(values, 1))


class Ranked(TrainOnly):
    metric_goals = {"auc": "max"}

    def data(self):
        return examples(64), {"many": examples(53), "one": examples(1)}

    def evaluate(self, model, batch):
        x, y, ids = batch
        hidden = model[0](x)  # of a pipeline's first stage
        scores = model[1](hidden).softmax(1)
        return {
            "loss": None,
            "accuracy": ((scores.argmax(1) == y).sum(), len(y)),
            "rows": weft.PerExample({"scores": scores, "labels": y, "hidden": hidden}),
            "found": weft.PerExample([{"name": str(i), "boxes": torch.ones(i % 3, 4)} for i in ids.tolist()]),
        }

    def summarise(self, totals):
        rows = totals["rows"]
        return super().summarise(totals) | {
            "auc": auc(rows["scores"], rows["labels"]) if len(rows["labels"]) > 1 else 0,
            "hidden": ordered_sum(rows["hidden"][:, 0]),
            "found": ordered_sum(int(each["name"]) + each["boxes"].sum() for each in totals["found"]),
        }


@pytest.fixture(scope="module")
def warm():
    with weft.warm():
        yield


PATTERNS = {
    "allreduce": weft.AllReduce(),
    "localsgd": weft.LocalSGD(),
    "gossip": weft.Gossip(),
    "ps": weft.ParameterServer(),
    "federated": weft.Federated(clients=3, rounds=2, personal=weft.Personal("tune")),
    "sharded": weft.Sharded(),
    "tensor": weft.Tensor(),
    "pipeline": weft.Pipeline(),
}


@pytest.mark.parametrize("name", PATTERNS)
def test_metrics_equal_those_of_the_whole_set(name, warm, tmp_path):
    from torchmetrics.functional.classification import multiclass_auroc

    pattern = PATTERNS[name]
    settings = {"workers": 2} if pattern.capabilities.splits_model else {"workers": 3, "cluster": "inprocess"}
    if name != "federated":
        settings["steps"] = 3
    result = weft.run(
        Ranked(), pattern, batch=8, dtype="float64", keep_best="many/auc", run_dir=tmp_path, quiet=True, **settings
    )

    model = result.model().requires_grad_(False)
    metrics = result.metrics
    for key, dataset in Ranked().data()[1].items():
        x, y, ids = dataset.tensors
        assert metrics[f"{key}/found"] == ordered_sum(ids + 4 * (ids % 3))
        assert metrics[f"{key}/hidden"] == pytest.approx(ordered_sum(model[0](x)[:, 0]))
        assert metrics[f"{key}/accuracy"] == pytest.approx((model(x).argmax(1) == y).double().mean().item())
    x, y, _ = examples(53).tensors
    assert metrics["many/auc"] == pytest.approx(auc(model(x).softmax(1), y))
    assert metrics["many/auc"] == pytest.approx(multiclass_auroc(model(x), y, 3).item())
    assert result.best_metrics["many/auc"] == max(row.get("many/auc", 0) for row in result.history())
    assert math.isnan(result.loss)
    assert "many/loss" not in metrics
    if name == "federated":
        assert metrics["personal_many/found"] == metrics["many/found"]
        assert metrics["worst_many/auc"] < metrics["many/auc"]


def test_a_pipeline_evaluates_in_stages():
    assert not PipelineFacts.of(facts_of(Ranked(), weft.Pipeline())).why_not_staged


class Counting(Base):
    seen = 0

    def data(self):
        return examples(64), {"near": examples(9), "far": examples(5)}

    def evaluate(self, model, batch):
        self.seen += len(batch[0])
        return {}

    def summarise(self, totals):
        seen = self.seen
        self.seen = 0
        return {"seen": seen}


def test_each_set_is_summarized_before_the_next_is_evaluated(tmp_path):
    result = weft.run(Counting(), workers=1, steps=1, cluster="inprocess", run_dir=tmp_path, quiet=True)
    assert (result.metrics["near/seen"], result.metrics["far/seen"]) == (9, 5)


class Returning(Base):
    def __init__(self, entry):
        self.entry = entry

    def evaluate(self, model, batch):
        return {"scores": self.entry(model(batch[0]))}

    def summarise(self, totals):
        return {}


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        (lambda x: (x[:, 0], len(x)), r"sum of shape \(4,\).*weft.PerExample"),
        (lambda x: x[:, 0], "weft.PerExample"),
        (lambda x: weft.PerExample(x.flatten()), "length 6 for a batch of 2"),
        (lambda x: weft.PerExample({"mean": x.mean()}), "column 'mean', is a single value"),
        (lambda x: weft.PerExample([object()] * len(x)), "type object"),
        (lambda x: weft.PerExample(torch.zeros(len(x), 11 << 20, dtype=torch.uint8)), "583 MiB. The limit is 512"),
    ],
)
def test_a_wrong_entry_is_rejected_before_training(entry, message):
    with pytest.raises(weft.TaskError, match=message):
        facts_of(Returning(entry))


def test_values_must_come_with_every_batch_and_stay_below_the_limit(monkeypatch):
    totals = MetricTotals(Base(), {"loss": (), "text": PER_EXAMPLE})
    with pytest.raises(weft.TaskError, match="missing for some batches"):
        totals.add({"loss": (torch.ones(()), 1)})
    monkeypatch.setattr(per_example, "MAX_COLLECTED_BYTES", 100)
    with pytest.raises(weft.TaskError, match="The limit"):
        totals.add({"text": weft.PerExample(["a" * 101])}, indices=np.arange(1))


def test_values_arrive_in_types_that_numpy_can_read():
    columns = {
        "half": torch.tensor([1, 2]).bfloat16(),
        "text": np.array(["a", "b"]),
        "items": (np.float32(1), torch.tensor(True)),
    }
    packed = per_example.pack_batch(np.array([1, 0]), per_example.to_plain(columns, ""))
    values = per_example.in_dataset_order([packed], "")
    assert values.pop("half").numpy().tolist() == [2, 1]
    assert values == {"text": ["b", "a"], "items": [True, 1]}


class SortedByClass(Ranked):
    def data(self):
        return examples(64), sorted(examples(53), key=lambda example: example[1])


class SkipsTheTrial(Base):
    def summarise(self, totals):
        total, count = totals["loss"]
        assert count in (2, 53)
        return super().summarise({"mean": [total, count]})


@pytest.mark.parametrize(("task", "metric"), [(SortedByClass, "auc"), (SkipsTheTrial, "mean")])
def test_a_summary_that_fails_for_a_few_examples_is_accepted(task, metric):
    facts = facts_of(task())
    assert metric in facts.task.metric_goals
    assert not facts.findings.warnings


def test_an_error_of_the_loss_in_eval_mode_names_the_declaration(tmp_path):
    with pytest.raises(weft.TaskError, match=r'during validation.*loss in eval mode.*"loss": None'):
        weft.run(TrainOnly(), workers=1, cluster="inprocess", run_dir=tmp_path, quiet=True)


class Table(Base):
    def loss(self, model, batch):
        return torch.ones(self.progress.total_steps)[self.progress.step] * super().loss(model, batch)


class LateState(Base):
    def after_update(self, model):
        if self.progress.step == 5:
            self.threshold = 1.0

    def evaluate(self, model, batch):
        return {"threshold": (self.threshold if self.progress.step > 5 else 0, 1)}


def test_the_final_validation_is_tried_before_training():
    with pytest.raises(weft.TaskError, match=r"IndexError.*progress.step == progress.total_steps \(12\)"):
        facts_of(Table(), steps=12)
    assert any("final validation" in text for text in facts_of(LateState(), steps=12).findings.warnings)


def test_a_private_run_rejects_values_per_example():
    pattern = weft.Federated(clients=2, rounds=1, privacy=weft.Privacy("example", 2.0))
    with pytest.raises(Incompatible, match="not allowed in a private run"):
        facts_of(Returning(weft.PerExample), pattern)


class ScoringClinic(Clinic):
    def evaluate(self, model, batch):
        return {"scores": weft.PerExample(model(batch[0]))}

    def summarise(self, totals):
        return {"median": totals["scores"].median()}


class ClinicWithoutLoss(Clinic):
    def evaluate(self, model, batch):
        return {"loss": None, "target": (batch[1].sum(), len(batch[1]))}


def test_a_real_site_rejects_values_per_example(tmp_path):
    with Consortium(tmp_path) as consortium:
        for name in NAMES:
            consortium.start_site(name, task=ScoringClinic)
        consortium.serve(weft.Federated(rounds=1), ScoringClinic())
        assert not consortium.present
        assert "not allowed at a real site" in str(consortium.sites["east"].failure)


def test_a_real_site_needs_no_validation_loss(tmp_path):
    with Consortium(tmp_path) as consortium:
        for name in NAMES:
            consortium.start_site(name, task=ClinicWithoutLoss, share_metrics=["target"])
        server = consortium.serve(weft.Federated(rounds=1), ClinicWithoutLoss())
        consortium.train(1)
        metrics = server.evaluate(consortium.ask, consortium.present)
    assert metrics["target"] == pytest.approx(Clinic().data()[1].tensors[1].mean().item())


def test_rows_may_be_squeezed_or_differ_in_length():
    scalar = torch.tensor(3.0)
    per_example.check_length(scalar, 1, "")
    for first, expected in [(torch.ones(2), [1, 1, 3]), (torch.ones(2, 2), [[1, 1], [1, 1], [3]])]:
        last = scalar if first.dim() == 1 else scalar[None]
        batches = [per_example.pack_batch(np.array([2]), last), per_example.pack_batch(np.arange(2), first)]
        assert [row.tolist() for row in per_example.in_dataset_order(batches, "")] == expected


def test_trials_of_the_last_step_leave_its_files_alone(tmp_path):
    file = tmp_path / "final.pt"
    file.write_text("trained")

    class Saving(Base):
        def loss(self, model, batch):
            if self.progress.step >= self.progress.total_steps - 1:
                torch.save(model.state_dict(), file)
            return super().loss(model, batch)

    assert not facts_of(Saving(), steps=9).findings.warnings
    assert file.read_bytes() == b"trained"


def test_an_optimizer_whose_train_only_undoes_eval_is_accepted():
    class Swapping(torch.optim.SGD):
        def eval(self):
            self.backup = []

        def train(self):
            del self.backup

    class Averaged(Base):
        def optimizer(self, params):
            return Swapping(params, lr=0.1)

    assert facts_of(Averaged()).optimizer.name == "Swapping"
