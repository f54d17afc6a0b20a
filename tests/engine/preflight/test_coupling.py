"""No automatic choice divides the batch of a loss that couples examples, and the error names the right options."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from tests.support.preflight import facts_of, finding_about
from tests.support.reference import Regression, train_reference
from torch import nn
from torch.utils.data import Dataset

import weft
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.pipeline import stage_profiler
from weft.patterns.model_parallel.planning.facts import PipelineFacts


class Separable(Regression):
    def model(self):
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))


class Contrastive(Separable):
    def loss(self, model, batch):
        found = model(batch[0])
        return F.cross_entropy(-(found - batch[1].T).square(), torch.arange(len(found)))


class NoisyContrastive(Contrastive):
    def loss(self, model, batch):
        return super().loss(model, (batch[0] + torch.randn_like(batch[0]), batch[1]))


class Augmented(Dataset):
    def __init__(self, dataset):
        self.dataset = dataset

    def __len__(self):
        return len(self.dataset)

    def __getitem__(self, index):
        x, y = self.dataset[index]
        return x + torch.randn(6), y


class AugmentedWithPenalty(Contrastive):
    """Has a random dataset, and a loss that is not zero for a single example."""

    def data(self):
        train, test = super().data()
        return Augmented(train), test

    def loss(self, model, batch):
        return super().loss(model, batch) + 1


@pytest.fixture(autouse=True)
def few_passes(monkeypatch):
    monkeypatch.setattr(stage_profiler, "MAX_PASSES", 2)


@pytest.mark.full
@pytest.mark.parametrize("is_checked", [False, True])
@pytest.mark.parametrize(
    ("task", "microbatches"),
    [(Separable(), 8), (Contrastive(), 1), (NoisyContrastive(), 1), (AugmentedWithPenalty(), 1)],
)
@pytest.mark.usefixtures("split_finely")
def test_the_default_number_of_microbatches(task, microbatches, is_checked):
    assert PipelineFacts.of(facts_of(task, weft.Pipeline(), is_checked=is_checked)).microbatches == microbatches


@pytest.mark.full
@pytest.mark.parametrize(
    ("pattern", "workers", "remedy"),
    [
        (weft.Pipeline(microbatches=4), 2, "use -o microbatches=1."),
        (weft.Pipeline(microbatches=1), 2, None),
        (weft.Mesh(pipeline=2, data=2, microbatches=2), 4, "use --workers 1 and -o microbatches=1."),
        (weft.Tensor(accumulate=2), 2, "use -o accumulate=1."),
        (weft.AllReduce(), 2, "use --workers 1, or collect the examples of all workers with weft.gather."),
        (weft.AllReduce(accumulate=2), 2, "use --workers 1 and -o accumulate=1."),
        (weft.ParameterServer(num_shares=4), 2, "use --workers 1 and -o num_shares=1."),
    ],
)
def test_the_error_names_the_options_that_divide_the_batch(pattern, workers, remedy):
    finding = finding_about(Contrastive(), pattern, workers)
    assert remedy in finding if remedy else not finding


@pytest.mark.ci
@pytest.mark.multiprocess
def test_a_default_pipeline_equals_one_process(tmp_path):
    with pytest.warns(UserWarning, match="does not divide batches into micro-batches"):
        weft.run(Contrastive(), "pipeline", workers=2, steps=3, batch=24, dtype="float64", run_dir=tmp_path)
    torch.testing.assert_close(final_parameters(tmp_path), train_reference(Contrastive(), steps=3, batch=24))


@pytest.mark.full
def test_balancing_keeps_the_local_batches_equal(tmp_path, monkeypatch):
    monkeypatch.setattr("weft.engine.step.exchange.WorkerModel.seconds", property(lambda self: 1 + self.ctx.rank))
    settings = {"cluster": "inprocess", "workers": 2, "steps": 40, "batch": 24, "dtype": "float64"}
    monkeypatch.setattr(Contrastive, "depends_on_batch_division", True)
    weft.run(Contrastive(), run_dir=tmp_path / "even", **settings)
    with pytest.warns(UserWarning, match="--balance auto keeps the local batches equal"):
        weft.run(Contrastive(), run_dir=tmp_path / "auto", balance="auto", **settings)
    torch.testing.assert_close(final_parameters(tmp_path / "auto"), final_parameters(tmp_path / "even"))


class FlipsCoin(Separable):
    """Its generator exists only within a call, so nothing but a repetition shows that the loss is random."""

    def loss(self, model, batch):
        return super().loss(model, batch) + (np.random.default_rng().random() < 0.5)


@pytest.mark.full
def test_an_unseeded_coin_flip_is_no_coupling():
    assert [finding_about(FlipsCoin()) for _ in range(40)] == [""] * 40
