"""A run with ``Task.train_sampler`` trains on the same batches as a DataLoader in one process."""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest
import torch
from tests.support.data import samplers
from tests.support.data.samplers import BATCH, SIZE, STEPS, Sampled, train_plainly
from tests.support.reference import distance, max_abs_difference
from torch.utils.data import IterableDataset

import weft
from weft.data import Shards
from weft.engine.feed.loading import global_batches
from weft.testing import kill

pytestmark = pytest.mark.full
PROCESSES = pytest.mark.multiprocess
EQUAL = 1e-9
REPEATABLE = ["weighted", "sequential", *samplers.BATCH_SAMPLERS, "seeds_globals", "one_shot", "endless"]


class Runs(weft.Observer):
    """Starts runs, by default on three threads, and collects their warnings."""

    def __init__(self, folder):
        self.folder = folder
        self.count = 0
        self.warnings = []

    def on_event(self, event):
        if event.kind == "warning" and "Splitting saves" not in event.values["text"]:
            self.warnings.append(event.values["text"])

    def start(self, kind, task=Sampled, momentum=0.9, **settings):
        self.count += 1
        defaults = {"workers": 3, "steps": STEPS, "cluster": "inprocess", "device": "cpu"}
        return weft.run(
            f"{task.__module__}:{task.__name__}",
            task_options={"kind": kind, "momentum": momentum},
            run_dir=self.folder / str(self.count),
            observer=self,
            quiet=True,
            **defaults | settings,
        )

    def resume(self, result, steps=STEPS, **settings):
        return weft.resume(result.run_dir, steps=steps, observer=self, quiet=True, **settings)

    def check(self, result, expected, *checks):
        assert distance(weights(result), expected) < EQUAL
        assert not self.warnings
        assert not result.verified["differed"]
        assert not result.verified["repaired"]
        assert set(checks) <= set(result.verified["checked"])


@pytest.fixture
def runs(tmp_path):
    return Runs(tmp_path)


def weights(result):
    return result.model().state_dict()


@pytest.mark.ci
@pytest.mark.parametrize("kind", REPEATABLE)
def test_three_workers_equal_a_plain_loop(runs, kind):
    runs.check(runs.start(kind), train_plainly(Sampled(kind)), "distinct_batches")


@pytest.mark.parametrize(
    ("kind", "task"),
    [
        *((kind, Sampled) for kind in REPEATABLE if kind != "progress"),  # which depends on the run's length
        ("token_budget", samplers.KeepsSampler),
        ("weighted", samplers.DeclaredReweighting),
        ("level", samplers.LevelPerEpoch),
        ("level_list", samplers.LevelPerStep),
    ],
)
def test_resizing_within_and_between_epochs_is_exact(runs, kind, task):
    result = runs.start(kind, task, steps=7)
    result = runs.resume(result, steps=10, workers=2)
    result = runs.resume(result, workers=1)
    runs.check(result, train_plainly(task(kind)), "next_examples")


@pytest.mark.parametrize("kind", ["globals", "global_weighted"])
def test_global_generators_depend_only_on_the_seed(runs, kind):
    expected = weights(runs.start(kind, workers=1))
    runs.check(runs.resume(runs.start(kind, steps=7)), expected)
    assert distance(weights(runs.start(kind, workers=1, seed=1)), expected) > 1e-4


@PROCESSES
@pytest.mark.parametrize(
    ("kind", "task"),
    [
        ("token_budget", Sampled),
        ("globals", Sampled),
        ("progress", Sampled),
        ("weighted", samplers.DeclaredReweighting),
    ],
)
def test_a_kill_with_loaders_changes_no_bit(runs, kind, task):
    with weft.warm():
        expected = runs.start(kind, task, cluster="local", loaders=0)
        faults = [kill(rank=2, step=10)]
        result = runs.start(kind, task, cluster="local", loaders=1, faults=faults, restarts=1, save_every=8)
    assert max_abs_difference(weights(result), weights(expected)) == 0
    runs.check(result, weights(expected), "next_examples", "loader_batches")


@PROCESSES
@pytest.mark.parametrize(
    ("pattern", "options", "settings"),
    [
        ("allreduce", {"accumulate": 2}, {"check_equivalence": 8}),
        ("allreduce", {}, {"balance": "auto"}),
        ("sharded", {}, {}),
        ("tensor", {}, {}),
        ("pipeline", {}, {}),
        ("ps", {}, {"loaders": 1}),
        ("localsgd", {"every": 1}, {}),
        ("gossip", {"graph": "complete"}, {}),
        ("tests.generated.layouts:GradientMean", {}, {}),
    ],
)
def test_each_pattern_resumes_and_hands_over(runs, pattern, options, settings):
    layout = {"pattern": pattern, "pattern_options": options, "cluster": "local"}
    with weft.warm():
        result = runs.start("token_budget", momentum=0.0, steps=9, **layout, **settings)
        result = runs.resume(result, steps=14)
        result = runs.resume(result, pattern="allreduce", workers=2)
    runs.check(result, train_plainly(Sampled("token_budget", momentum=0.0)), "distinct_batches", "next_examples")


@PROCESSES
def test_ps_workers_take_over_the_local_batches_of_a_killed_one(runs):
    result = runs.start("one_shot", pattern="ps", cluster="local", faults=[kill(rank=2, step=8)], loaders=1)
    assert distance(weights(result), train_plainly(Sampled("one_shot"))) < EQUAL
    assert not result.verified["differed"]


@PROCESSES
@pytest.mark.parametrize("kind", ["drop_last", "token_budget"])
def test_gossip_peers_sample_alike_after_losing_one(runs, kind):
    result = runs.start(kind, pattern="gossip", cluster="local", faults=[kill(rank=2, step=8)])
    assert "distinct_batches" in result.verified["checked"]
    assert not result.verified["differed"]


@pytest.mark.parametrize("kind", ["weighted", "drop_last", "token_budget", "estimated_length"])
def test_epochs_follow_the_sampler(runs, kind):
    runs.check(runs.start(kind, steps=None, epochs=5), train_plainly(Sampled(kind), steps=None, epochs=5))


def test_localsgd_averages_after_each_epoch_of_the_sampler(runs):
    expected = runs.start("drop_last", pattern="localsgd", pattern_options={"every": 5})
    runs.check(runs.start("drop_last", pattern="localsgd", pattern_options={"every": "epoch"}), weights(expected))


class Growing(samplers.KeepsSampler):
    def after_update(self, model):
        self.sampler.num_samples = 80


def test_epochs_that_training_lengthens_are_reported(runs):
    runs.start("weighted", Growing, steps=None, epochs=2)
    assert "ends after batch 5 of epoch 2" in runs.warnings[0]


class Noise:
    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        return torch.randint(1 << 16, ())


class CountsNoise(Sampled):
    def model(self):
        return torch.nn.Embedding.from_pretrained(torch.zeros(1 << 16, 1, dtype=torch.float64), freeze=False)

    def data(self):
        return Noise(), [0, 1]

    def loss(self, model, batch):
        return model(batch).mean()


def test_each_copy_of_an_example_has_its_own_augmentation(runs):
    expected = weights(runs.start("one_example", CountsNoise, steps=4, workers=1))
    assert expected["weight"].count_nonzero() == 4 * BATCH
    runs.check(runs.start("one_example", CountsNoise, steps=4, pattern_options={"accumulate": 2}), expected)


class BadExample(Sampled):
    def data(self):
        train, validation = super().data()
        train[33] = (train[33][0], train[33][1] * torch.inf)
        return train, validation


@PROCESSES
def test_a_bad_step_is_skipped(runs, monkeypatch):
    result = runs.start("sequential", BadExample, steps=6, cluster="local", skip_bad_steps=1)
    monkeypatch.setitem(samplers.SAMPLERS, "rest", lambda task, dataset: [*range(30), *range(40, SIZE)])
    assert distance(weights(result), train_plainly(Sampled("rest"), steps=5)) < EQUAL


def test_workers_that_sample_differently_stop_the_run(runs, monkeypatch):
    with pytest.raises(weft.TaskError, match=r"chose different batches by step 1\..*live_data = True"):
        runs.start("unseeded")
    monkeypatch.setattr(Sampled, "live_data", True)
    assert "live_data" in runs.start("unseeded").verified["not_checked"]["distinct_batches"]


def test_a_resume_that_may_be_inexact_is_reported(runs):
    result = runs.resume(runs.start("level", samplers.LevelPerStep, steps=7))
    assert "other batches when it is replayed up to step 7" in result.verified["differed"]["next_examples"]


def test_a_resume_stops_if_it_has_lost_the_weights_of_its_sampler(runs):
    with pytest.raises(weft.errors.LostState, match=r"other values in sampler\.weights"):
        runs.resume(runs.start("weighted", samplers.Reweighting, steps=7))


@pytest.mark.parametrize(("before", "after"), [("none", "weighted"), ("weighted", "none")])
def test_a_resume_cannot_add_or_remove_the_sampler(runs, before, after):
    with pytest.raises(weft.ConfigError, match=r"was saved with(out)? a train_sampler"):
        runs.resume(runs.start(before, steps=2), task_options={"kind": after})


def test_a_changed_sampler_says_what_does_not_apply_yet(runs):
    runs.resume(runs.start("weighted", steps=2), task_options={"kind": "reseeded"})
    assert "the checkpoint overrides it" in runs.warnings[0]
    assert "apply from the next one" in runs.warnings[1]


@pytest.mark.parametrize("kind", ["token_budget", "drop_last"])
def test_any_step_can_be_drawn_again(kind, monkeypatch):
    """A parameter server's worker needs this. A joiner has only the position, and a peer may be behind it."""
    monkeypatch.setattr(global_batches, "KEPT_BATCHES", 2)

    def create():
        task = Sampled(kind)
        ctx = mock.Mock(task=task, config=mock.Mock(seed=0, batch=BATCH), resume=None)
        return global_batches.GlobalBatches(ctx, task.data()[0], mock.Mock(), rank=0, world=1, reporter=None)

    first = create()
    expected = [(first.state_dict(), first.sampler_state(), first.next().indices.tolist()) for _ in range(STEPS)]
    for start in range(12):
        joiner = create()
        joiner.load_state_dict(expected[start][0])
        joiner.restore(expected[start // 2][1] if start % 2 else None)
        for step in (15, 14, start, 16):
            joiner.step = step
            assert joiner.next().indices.tolist() == expected[step][2]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(Sampled().data()[0])


class Streamed(Sampled):
    def data(self):
        return Stream(), super().data()[1]


class FromShards(Sampled):
    def data(self):
        return Shards("examples.npy", split=3), super().data()[1]


PRIVATE = {"clients": 3, "rounds": 2, "privacy": "example"}


@pytest.mark.parametrize(
    ("kind", "settings", "message"),
    [
        ("distributed", {}, "needs a process group"),
        ("replicas", {}, "DistributedSampler for one of 2 replicas"),
        ("loader", {}, "type DataLoader"),
        ("empty", {}, "no batch in epoch 1"),
        ("empty_batch", {}, "an empty batch"),
        ("out_of_range", {}, f"the index {SIZE}"),
        ("floats", {}, "integer index"),
        ("pairs", {}, "divided into 3 local batches"),
        ("endless", {"steps": None, "epochs": 1}, "Use --steps"),
        ("endless", {"pattern": "localsgd", "pattern_options": {"every": "epoch"}}, "one known length"),
        ("drop_last", {"batch": 12}, "--batch 12 cannot be applied"),
        ("none", {"batch": SIZE + 1}, "larger than the training set"),
        ("weighted", {"partition": "random"}, "Remove --partition"),
        ("weighted", {"task": Streamed}, "is a stream"),
        ("weighted", {"task": FromShards}, "is a Shards dataset"),
        ("weighted", {"pattern": "federated", "pattern_options": {"clients": 3}}, "each client samples"),
        (
            "weighted",
            {"pattern": "federated", "pattern_options": PRIVATE, "steps": None},
            "differential privacy, whose",
        ),
    ],
)
def test_rejections(runs, kind, settings, message, monkeypatch):
    monkeypatch.chdir(runs.folder)
    np.save("examples.npy", np.ones((SIZE, 4)))
    with pytest.raises(weft.WeftError, match=message):
        runs.start(kind, **settings)
