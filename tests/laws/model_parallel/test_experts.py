"""Experts that stay in place, under ``sharded -o experts`` and under ``tensor``, train like one process."""

import json
from contextlib import nullcontext

import pytest
import torch
import torch.nn.functional as F
from tests.support.machines.between_hosts import as_between_hosts
from tests.support.patterns.experts import LENGTH, WIDTH, Experts, Mixture, planned_and_sent
from tests.support.patterns.gpu_runs import rewind
from tests.support.patterns.split import STEPS, Normed, train
from tests.support.reference import distance, train_reference
from tests.support.state_equality import assert_same
from tests.support.tiers import allow_warnings
from torch import nn
from torch.utils.checkpoint import checkpoint

import weft
from weft import Mesh, Sharded, Tensor
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.testing import kill

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm, pytest.mark.usefixtures("split_finely", "strict_warnings")]
EQUAL = 1e-9


def reference(task, batch=24, clip=None):
    return train_reference(task, steps=STEPS, batch=batch, run_seed=3, clip=clip)


def notes_of(run_dir):
    return " ".join(json.loads((run_dir / "plan.json").read_text())["notes"])


def verified_in(run_dir):
    return json.loads((run_dir / "result.json").read_text())["verified"]


class Generating(Mixture):
    """Refines each example without gradients, as often as it needs, and then scores it in another mode."""

    def loss(self, model, batch):
        x, y = batch
        with torch.no_grad():
            was_training = model.training
            for turn in range(1, 4):
                is_open = x[:, :1] > 0.6 * turn
                if is_open.any():
                    y = torch.where(is_open, y + 0.1 * model.eval()(turn * x), y)
            y = y + 0.1 * model.train(was_training)(-x)
        return F.mse_loss(model(x), y)


class ModeDependent(Experts):
    def forward(self, tokens, indices, weights):
        return super().forward(tokens, indices, weights) * (1.0 if self.training else 0.5)


class GeneratingInEvalMode(Generating):
    experts_class = ModeDependent


class WithTower(Mixture):
    """A dense block that only some local batches run, like the vision tower in front of a language model."""

    def model(self):
        model = super().model()
        model.towers = nn.ModuleList([nn.Linear(6, 6)])
        return model

    def loss(self, model, batch):
        x, y = batch
        if (has_image := x[:, :1] > 1.3).any():
            x = torch.where(has_image, model.towers[0](x), x)
        return super().loss(model, (x, y))


class Reentrant(Mixture):
    def loss(self, model, batch):
        x = model.first(batch[0]).view(-1, LENGTH, WIDTH)
        for block in model.blocks:
            x = checkpoint(block, x, use_reentrant=True) if x.requires_grad else block(x)
        return F.mse_loss(model.last(x.mean(1)), batch[1])


class Bottlenecked(Mixture):
    """Each block begins with a layer that is not split, like the latent attention of DeepSeek-V3."""

    def model(self):
        model = super().model()
        for block in model.blocks:
            block.up = nn.Sequential(nn.Linear(WIDTH, 2), nn.Linear(2, block.up.out_features))
        return model

    def tensor_plan(self, model):
        return {"*.experts": "experts"} | {f"blocks.{k}.down": "unpaired" for k in range(3)}


class ByNorm(Mixture):
    def optimizer(self, params):
        return Normed(params)


class Partly(Mixture):
    """A penalty needs all experts of the first layer, so only the others stay in place."""

    def loss(self, model, batch):
        return super().loss(model, batch) + 0.01 * model.blocks[0].sparse.experts.up.square().sum()


def case(name, task, pattern, workers, tier="full", **settings):
    return pytest.param(task, pattern, workers, settings, id=name, marks=getattr(pytest.mark, tier))


CASES = [
    case("two copies", Mixture(), Sharded(experts=2, clip_norm=0.1, accumulate=2), 4),
    case("replicas", Mixture(), Sharded(experts=2, replicas=2, reshard=False, clip_norm=0.1), 4, link="gloo"),
    case("uneven experts and batches", Mixture(5, top_k=3), Sharded(experts=3), 3, batch=7, link="tcp"),
    case("workers without examples", Mixture(), Sharded(experts=2, accumulate=2), 2, batch=70),
    case("a worker without tokens", Mixture(unused=2), Sharded(experts=2, recompute=True), 2),
    case("frozen experts", Mixture(frozen="experts"), Sharded(experts=2), 2),
    case("frozen first block", Mixture(frozen="first blocks.0"), Sharded(experts=2, recompute=True), 2),
    case("only the experts", Mixture(frozen="first last norm router shared up. down."), Sharded(experts=2), 2),
    case("generation", GeneratingInEvalMode(6), Sharded(experts=3), 3, batch=6),
    case("optional tower", WithTower(), Sharded(experts=2, recompute=0.5), 2, batch=8, between_hosts=True),
    case("optimizer with norms", ByNorm(), Sharded(experts=2), 2),
    case("some layers", Partly(), Sharded(experts=2), 2),
    case("tensor", Mixture(5, unused=1), Tensor(clip_norm=0.1), 3),
    case("sequence", Mixture(unused=2), Tensor(sequence=True, recompute=True), 2),
    case("sequence with replicated layers", Bottlenecked(), Tensor(sequence=True), 2),
    case("tensor and sharded", Mixture(6), Mesh(tensor=2, sharded=2, sequence=True), 4),
]


@pytest.mark.parametrize(("task", "pattern", "workers", "settings"), CASES)
def test_equals_a_plain_loop(tmp_path, task, pattern, workers, settings):
    settings = dict(settings)
    with as_between_hosts() if settings.pop("between_hosts", False) else nullcontext():
        trained = train(tmp_path, task, pattern, workers, **settings)
    assert distance(trained, reference(task, settings.get("batch", 24), pattern.clip_norm)) <= EQUAL
    assert "split_blocks" in verified_in(tmp_path)["checked"]
    assert "split_blocks" not in verified_in(tmp_path)["not_checked"]
    assert "receives their tokens" in notes_of(tmp_path) or "Whole experts on each worker" in notes_of(tmp_path)


def test_reentrant_checkpoints_equal_a_plain_loop(tmp_path):
    assert distance(train(tmp_path, Reentrant(), Sharded(experts=2), 2), reference(Reentrant())) <= EQUAL


def test_stages_with_whole_experts_equal_a_plain_loop(tmp_path):
    trained = train(tmp_path, Mixture(), Mesh(tensor=2, pipeline=2, sequence=True), 4)
    assert distance(trained, reference(Mixture())) <= EQUAL
    assert "pipeline" in verified_in(tmp_path)["not_checked"]["split_blocks"]


@pytest.mark.ci
def test_a_killed_run_resumes_exactly_and_under_allreduce(tmp_path):
    task = Mixture()
    pattern = Sharded(experts=2)
    restarted = train(tmp_path, task, pattern, 2, save_every=2, faults=[kill(rank=1, step=4)], restarts=1)
    restarted = {name: tensor.clone() for name, tensor in restarted.items()}
    assert distance(restarted, reference(task)) <= EQUAL

    rewind(tmp_path)
    weft.resume(tmp_path, task=task)
    assert_same(final_parameters(tmp_path), restarted)

    rewind(tmp_path, checkpoints=2)
    weft.resume(tmp_path, task=task, pattern=weft.AllReduce())
    assert distance(final_parameters(tmp_path), reference(task)) <= EQUAL


def test_a_run_of_another_pattern_resumes_with_copies_of_the_experts(tmp_path):
    with pytest.raises(MemberFailed):
        train(tmp_path, Mixture(), Tensor(), 2, save_every=2, faults=[kill(rank=1, step=4)], restarts=0)
    weft.resume(tmp_path, task=Mixture(), pattern=Sharded(experts=2), workers=4)
    assert distance(final_parameters(tmp_path), reference(Mixture())) <= EQUAL


def test_replicas_compress_the_gradients_of_their_experts(tmp_path):
    task = Mixture(num_experts=128)  # large enough to be compressed
    trained = train(tmp_path, task, Sharded(experts=2, replicas=2, compress="bf16"), 4)
    assert EQUAL < distance(trained, reference(task)) < 1e-3


class Balancing(Mixture):
    """Reads and writes the experts, and runs the model, between the steps."""

    def after_update(self, model):
        with torch.no_grad():
            output = model(torch.ones(2, 6, dtype=torch.float64)).mean()
            experts = model.blocks[1].sparse.experts
            experts.gain.div_(experts.gain.mean() + 0.01 * output)


def test_after_update_sees_all_experts(tmp_path):
    expected = train(tmp_path / "one", Balancing(), weft.AllReduce(), 1)
    assert distance(train(tmp_path / "two", Balancing(), Sharded(experts=2), 2), expected) <= EQUAL


def test_dropout_in_the_experts_keeps_the_generators_of_tensor_parallelism_in_step(tmp_path):
    expected = train(tmp_path / "one", Mixture(dropout=0.3), weft.AllReduce(), 1)
    assert distance(train(tmp_path / "two", Mixture(dropout=0.3), Tensor(), 2), expected) <= EQUAL


def test_dropout_in_the_experts_is_no_alarm(tmp_path):
    train(tmp_path, Mixture(dropout=0.3), Sharded(experts=2), 2)
    assert "random numbers" in verified_in(tmp_path)["not_checked"]["split_blocks"]


@pytest.mark.parametrize(
    ("pattern", "workers"), [(Sharded(experts=2, recompute=True), 4), (Sharded(experts=4, accumulate=2), 4)]
)
def test_the_plan_predicts_the_traffic(tmp_path, pattern, workers):
    for group, (planned, sent) in planned_and_sent(tmp_path, Mixture(16, top_k=4), pattern, workers).items():
        assert sent == pytest.approx(planned, rel=0.1), group


@pytest.mark.parametrize(("num_experts", "sends_more"), [(2, True), (128, False)])
def test_the_plan_says_if_gathering_would_send_less(tmp_path, num_experts, sends_more):
    sent = [
        planned_and_sent(tmp_path / str(n), Mixture(num_experts), Sharded(experts=n), 2)["world"][1] for n in (1, 2)
    ]
    assert (sent[1] > sent[0]) == sends_more
    assert ("Without the option experts" in notes_of(tmp_path / "2" / "3")) == sends_more


@pytest.mark.parametrize("sequence", [False, True])
def test_the_traffic_of_tensor_parallelism_does_not_grow_with_the_experts_per_token(tmp_path, sequence):
    pattern = Tensor(sequence=sequence)
    few, many = (planned_and_sent(tmp_path / str(k), Mixture(8, top_k=k), pattern, 2)["world"][1] for k in (1, 4))
    assert many < 1.1 * few


class Penalized(Mixture):
    """Begins to use the experts' parameters in a step that the preflight does not try."""

    def loss(self, model, batch):
        loss = super().loss(model, batch)
        if self.progress.step != 3:
            return loss
        return loss + sum(p.square().sum() for p in model.parameters())


class SkipsLayers(Mixture):
    """Each local batch leaves out one layer, or only its result."""

    depends_on_batch_division = True

    def __init__(self, runs_all):
        super().__init__()
        self.runs_all = runs_all

    def loss(self, model, batch):
        x = model.first(batch[0]).view(-1, LENGTH, WIDTH)
        chosen = int(batch[0].sum() > 0) if self.progress.step in (1, 2, 3) else 0
        if self.runs_all:
            x = [block(x) for block in model.blocks[:2]][chosen]
        else:
            x = model.blocks[chosen](x if self.progress.step in (1, 2, 3) else model.blocks[1](x))
        return F.mse_loss(model.last(model.blocks[2](x).mean(1)), batch[1])


@allow_warnings("reported the error first")
@pytest.mark.parametrize(
    ("task", "message"),
    [
        (Penalized(), "uses parameter 'blocks.0.sparse.experts.up' outside the forward pass"),
        (SkipsLayers(runs_all=False), "must run the same layers of experts"),
        (SkipsLayers(runs_all=True), "their losses must depend on the same ones"),
    ],
)
def test_what_the_preflight_cannot_see_stops_the_run(tmp_path, task, message):
    with pytest.raises(weft.WeftError, match=message):
        train(tmp_path, task, Sharded(experts=2), 2, restarts=0)
