"""Code that the preflight would reject, but that begins after a warm-up, works or stops a sharded run clearly."""

import pytest
import torch
from tests.laws.model_parallel.test_sharded_recipes import JOB, Recipe
from tests.support.reference import distance, key_int, seed, train_reference

import weft
from weft import Mesh, Sharded
from weft.errors import WeftError
from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("split_finely")]

WARM_UP = 4  # steps


def prune(weight):
    with torch.no_grad():
        weight.mul_(weight.abs() > 0.1)


def prune_weights(model):
    prune(model.layers[1].up.weight)
    prune(model.layers[2].down.weight.data)
    prune(model.first.weight)
    prune(model.head.weight.data)  # it has fewer rows than there are workers


class PrunesInLoss(Recipe):
    def loss(self, model, batch):
        if self.progress.step == WARM_UP:
            prune_weights(model)
        return super().loss(model, batch)


class PrunesInPlainLoop(Recipe):
    num_calls = 0

    def loss(self, model, batch):
        if self.num_calls == WARM_UP:
            prune_weights(model)
        self.num_calls += 1
        return super().loss(model, batch)


class RescalesInEvaluate(Recipe):
    """Like RWKV, it halves some weights for validation, and doubles them in the next training pass."""

    is_halved = False

    def rescale(self, model, is_halved):
        if is_halved != self.is_halved and self.progress.step > 0:
            self.is_halved = is_halved
            with torch.no_grad():
                model.layers[0].down.weight.mul_(0.5 if is_halved else 2)
                model.layers[2].down.weight.data = model.layers[2].down.weight * (0.5 if is_halved else 2)
                model.layers[1].down.weight.data.mul_(0.5 if is_halved else 2)

    def model(self):
        model = super().model()
        for layer in model.layers:
            layer.down.requires_grad_(False)
        return model

    def loss(self, model, batch):
        self.rescale(model, is_halved=not model.training)
        return super().loss(model, batch)


class PrunesInEvaluate(Recipe):
    def evaluate(self, model, batch):
        weights = [layer.up.weight.data for layer in model.layers[1:]] if self.progress.step > WARM_UP else []
        for weight in weights:
            prune(weight)
        return {"loss": (self.loss(model, batch), 1)}


class PenalizesGradients(Recipe):
    def loss(self, model, batch):
        x, y = batch
        loss = super().loss(model, (x.requires_grad_(), y))
        if self.progress.step >= WARM_UP:
            loss = loss + len(x) * torch.autograd.grad(loss, x, create_graph=True)[0].square().sum()
        return loss


@pytest.mark.parametrize(
    ("pattern", "workers"),
    [(Sharded(), 2), (Sharded(accumulate=2, reshard=False), 3), (Mesh(sharded=2, tensor=2), 4)],
    ids=["sharded", "uneven", "tensor"],
)
def test_a_write_at_the_top_of_the_loss_reaches_the_shards(tmp_path, pattern, workers):
    weft.run(PrunesInLoss(), pattern, workers=workers, **JOB, dtype="float64", restarts=0, run_dir=tmp_path)
    assert distance(final_parameters(tmp_path), train_reference(PrunesInPlainLoop(), **JOB)) <= 1e-9


def test_a_write_in_evaluate_reaches_the_shards(tmp_path):
    task = RescalesInEvaluate()
    result = weft.run(task, "sharded", workers=2, **JOB, dtype="float64", eval_every=5, restarts=0, run_dir=tmp_path)
    plain = Recipe()
    plain.model = task.model
    expected = train_reference(plain, **JOB)
    for k in range(3):
        expected[f"layers.{k}.down.weight"] /= 2
    model = task.model().double()
    model.load_state_dict(expected)
    seed(key_int(0, "data"))
    x, y = torch.utils.data.default_collate(list(plain.data()[1]))
    assert result.loss == pytest.approx(plain.loss(model, (x.double(), y.double())).item(), rel=1e-6)


@pytest.mark.parametrize(
    ("task", "pattern", "message"),
    [
        (PrunesInEvaluate, Sharded(), r"writes to parameter 'layers\.1\.up\.weight'.*after_update"),
        (PrunesInLoss, Sharded(autocast="bf16"), "writes to parameter .*after_update"),
        (PenalizesGradients, Sharded(), "computes gradients itself.*allreduce"),
    ],
    ids=["evaluate", "autocast", "gradients"],
)
def test_what_would_give_a_wrong_result_stops_the_run(tmp_path, task, pattern, message):
    with pytest.raises(WeftError, match=message):
        weft.run(task(), pattern, workers=2, **JOB, restarts=0, run_dir=tmp_path)
