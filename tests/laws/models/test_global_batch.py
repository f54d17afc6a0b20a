"""``weft.gather`` and ``SyncBatchNorm`` make a divided batch equal to that of a single process."""

import pytest
import torch
import torch.nn.functional as F
from tests.support.recipes import Recipe, assert_bit_equal, assert_equals_plain_loop, replace_task, resume, run
from tests.support.tiers import allow_warnings
from torch import nn

import weft
from weft.errors import Incompatible
from weft.testing import kill

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("split_finely", "strict_warnings")]


class GlobalMean(Recipe):
    def embed(self, model, batch):
        return model(torch.cat([batch["x"], batch["y"]])).chunk(2)

    def loss(self, model, batch):
        queries, keys = map(weft.gather, self.embed(model, batch))
        return F.cross_entropy(queries @ keys.T, torch.arange(len(keys), device=self.device))


class OwnRows(GlobalMean):
    def loss(self, model, batch):
        queries, keys = self.embed(model, batch)
        targets = (batch["id"][:, None] == weft.gather(batch["id"])).nonzero()[:, 1]
        return F.cross_entropy(queries @ weft.gather(keys).T, targets)


class Ordered(Recipe):
    def loss(self, model, batch):
        return weft.gather(model(batch["x"])).cumsum(0).tanh().square().mean()


class Queue(GlobalMean):
    """Keeps the keys of the previous step as further negatives."""

    def model(self):
        model = super().model()
        model.register_buffer("queue", torch.zeros(4, 6, dtype=torch.float64))
        return model

    def loss(self, model, batch):
        queries, keys = map(weft.gather, self.embed(model, batch))
        candidates = torch.cat([keys, model.queue])
        if model.training:
            model.queue.copy_(candidates[:4].detach())
        return F.cross_entropy(queries @ candidates.T, torch.arange(len(keys)))


class Normalized(Recipe):
    norm = nn.SyncBatchNorm


class ActivatedNorm(nn.SyncBatchNorm):
    def __init__(self, width):
        super().__init__(width // 2, momentum=None, affine=False)

    def forward(self, x):
        return super().forward(x.unflatten(1, (-1, 2))).flatten(1).sin()


class Subclassed(Recipe):
    norm = ActivatedNorm


class PartlyLabeled(Normalized):
    """The loss of a local batch without labels is 0 / 0, but its examples still count toward the statistics."""

    def is_labeled(self, batch):
        return batch["id"] % 2 == 1

    def num_examples(self, batch):
        return int(self.is_labeled(batch).sum())

    def loss(self, model, batch):
        errors = (model(batch["x"]) - batch["y"]).square().mean(1)
        return (errors * self.is_labeled(batch)).sum() / self.is_labeled(batch).sum()


class Both(OwnRows, Normalized):
    pass


@pytest.mark.parametrize(
    ("task", "layout"),
    [
        pytest.param(Both, "allreduce", marks=pytest.mark.ci),
        pytest.param(Both, "sharded", marks=pytest.mark.ci),
        *((Both, name) for name in ("tensor", "recompute", "data_sharded", "data_tensor", "sharded_tensor")),
        *((GlobalMean, name) for name in ("allreduce", "sharded", "pipeline")),
        (Ordered, "data_sharded"),
        (Queue, "allreduce"),
        (Normalized, "allreduce"),
        (Subclassed, "sharded"),
        (PartlyLabeled, "allreduce"),
        (PartlyLabeled, "sharded"),
    ],
)
def test_training_and_validation_equal_a_plain_loop(tmp_path, task, layout):
    result, messages = run(task, layout, tmp_path)
    assert_equals_plain_loop(result, task())
    assert not messages.warnings


@pytest.mark.parametrize(
    "settings",
    [
        {"link": "tcp", "pattern_options": {"overlap": "on"}},
        {"link": "gloo"},
        {"cluster": "inprocess"},
        {"check_equivalence": 3},
        {"loaders": 1},
        pytest.param({"pattern_options": {"compile": True}, "workers": 2}, marks=pytest.mark.soak),
    ],
    ids=lambda settings: "-".join(settings),
)
@allow_warnings("overlap=on has no effect")
def test_other_settings_give_the_same_result(tmp_path, settings):
    result, _ = run(Both, "allreduce", tmp_path, **settings)
    assert_equals_plain_loop(result, Both())


@pytest.mark.gpus(3)
@pytest.mark.parametrize("layout", ["recompute", "sharded"])
def test_gpus_give_the_same_result(tmp_path, layout):
    result, _ = run(Both, layout, tmp_path, device="cuda")
    assert_equals_plain_loop(result, Both())


@pytest.mark.parametrize("layout", ["allreduce", "sharded"])
def test_kill_changes_no_bit(tmp_path, layout):
    expected, _ = run(Both, layout, tmp_path / "twin")
    result, messages = run(Both, layout, tmp_path / "run", faults=[kill(rank=1, step=6)], restarts=1, save_every=4)
    assert "failed" in messages.kinds
    assert_bit_equal(result, expected)


def test_resume_under_another_layout(tmp_path):
    run(Both, "allreduce", tmp_path, steps=4)
    result, messages = resume(tmp_path, pattern="sharded", workers=2)
    assert_equals_plain_loop(result, Both())
    assert not messages.warnings


@pytest.mark.parametrize(
    ("layout", "reason"),
    [
        ("accumulate", "-o accumulate=1"),
        ("localsgd", "compute independently"),
        ("gossip", "compute independently"),
        ("ps", "compute independently"),
        ("data_pipeline", "replicas of a pipeline"),
        ("robust", "robust aggregation"),
        ("federated", "each client"),
    ],
)
@allow_warnings("SyncBatchNorm layers")
def test_unsupported_layout_rejects_gather_and_warns_about_batch_norm(tmp_path, layout, reason):
    with pytest.raises(Incompatible, match=f"calls weft.gather.*{reason}"):
        run(GlobalMean, layout, tmp_path / "gather")
    _, messages = run(Normalized, layout, tmp_path / "norm")
    assert any("SyncBatchNorm" in text and reason in text for text in messages.warnings)


class WrongTargets(GlobalMean):
    def loss(self, model, batch):
        queries, keys = self.embed(model, batch)
        return F.cross_entropy(queries @ weft.gather(keys).T, torch.arange(len(queries)))


class ViewsGatheredTogether(GlobalMean):
    def loss(self, model, batch):
        queries, keys = weft.gather(torch.cat(self.embed(model, batch))).chunk(2)
        return F.cross_entropy(queries @ keys.T, torch.arange(len(queries)))


class NotGathered(GlobalMean):
    def loss(self, model, batch):
        queries, keys = self.embed(model, batch)
        return F.cross_entropy(queries @ keys.T, torch.arange(len(queries)))


@pytest.mark.parametrize("task", [WrongTargets, ViewsGatheredTogether, NotGathered])
def test_loss_that_depends_on_the_workers_is_rejected(tmp_path, task):
    with pytest.raises(weft.ConfigError, match=r"weft\.gather"):
        run(task, "allreduce", tmp_path, cluster="inprocess")


class Late(GlobalMean):
    def loss(self, model, batch):
        return (GlobalMean if self.progress.step == 4 else Recipe).loss(self, model, batch)


class GathersUntilTheEnd(GlobalMean):
    def loss(self, model, batch):
        return (GlobalMean if self.progress.step > 3 else Recipe).loss(self, model, batch)


def test_the_trial_of_the_final_validation_finds_a_late_gather(tmp_path):
    result, messages = run(GathersUntilTheEnd, "allreduce", tmp_path)
    assert_equals_plain_loop(result, GathersUntilTheEnd())
    assert not messages.warnings


class Unpadded(Recipe):
    def loss(self, model, batch):
        return weft.gather(model(batch["x"])[:, : len(batch["x"])]).square().mean()


@pytest.mark.parametrize(("task", "message"), [(Late, "did not call it in its first step"), (Unpadded, "pad all")])
def test_misuse_during_the_run_is_an_error(tmp_path, task, message):
    with pytest.raises(weft.WeftError, match=message):
        run(task, "allreduce", tmp_path)


class Local(Recipe):
    norm = nn.BatchNorm1d


def test_a_resume_may_start_to_synchronize(tmp_path):
    run(Local, "allreduce", tmp_path, steps=2)
    replace_task(tmp_path, Local, Normalized)
    result, messages = resume(tmp_path)
    assert messages.plan.choices["hooks"] == "SyncBatchNorm across workers"
    assert not result.verified["differed"]
