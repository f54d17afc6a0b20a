"""A pipeline equals one process although its batches take paths through the model that the preflight has not seen."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from tests.support.preflight import facts_of
from tests.support.reference import Regression, distance, train_reference
from tests.support.tiers import allow_warnings
from torch import nn

import weft
from weft.config import PipelineChoice
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.layout import MeshLayout
from weft.patterns.model_parallel.planning.facts import PipelineFacts
from weft.patterns.model_parallel.planning.schedule_choice import PipelineOptions, PipelinePlanner
from weft.testing import kill

pytestmark = [
    pytest.mark.usefixtures("split_finely"),
    allow_warnings("Splitting saves almost no memory|.*changes model.tower.penalty"),
]

WIDTH, BATCH, STEPS = 6, 8, 6
#: The images of each example, in a group per step. The preflight traces the first two examples.
LATE = "00000000 00000000 00100000 00000000 11023001 00000000"
EARLY = "10101010 00101010 10000000 00201100 01000013 00000000"  # its probes see one image in each batch
EQUAL = 1e-9


def layers(count):
    return nn.ModuleList(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(count))


class Tower(nn.Module):
    """Returns an object, and leaves a penalty in an attribute."""

    def __init__(self):
        super().__init__()
        self.patches = nn.Linear(WIDTH, WIDTH)
        self.layers = layers(2)
        self.penalty = 0.0

    def forward(self, images):
        x = self.patches(images)
        for layer in self.layers:
            x = x + layer(x)
        self.penalty = x.square().sum()
        return SimpleNamespace(features=x)


class Net(nn.Module):
    def __init__(self, path):
        super().__init__()
        self.path = path
        self.tower = Tower()
        self.gain = nn.Parameter(torch.ones(WIDTH))
        self.embedding = nn.Linear(WIDTH, WIDTH)
        self.layers = layers(4)
        self.head = nn.Linear(WIDTH, 1)

    def forward(self, x, images, rows):
        self.tower.penalty = 0.0
        return self.path(self, x, images, rows), self.tower.penalty

    def body(self, x, start=0, stop=4):
        for layer in self.layers[start:stop]:
            x = x + layer(x)
        return x

    def see(self, x, images, rows):
        return x.index_add(0, rows, self.tower(images).features) if len(rows) else x


def first(net, x, images, rows):
    return net.head(net.body(net.see(net.embedding(x), images, rows)))


def before_embedding(net, x, images, rows):
    return net.head(net.body(net.embedding(net.see(x, images, rows))))


def middle(net, x, images, rows):
    return net.head(net.body(net.see(net.body(net.embedding(x), stop=2), images, rows), start=2))


def last(net, x, images, rows):
    x = net.body(net.embedding(x))
    y = net.head(x)
    return y.index_add(0, rows, net.tower(x[rows] * images).features[:, :1]) if len(rows) else y


def per_image(net, x, images, rows):
    x = net.body(net.embedding(x), stop=1)
    for image, row in zip(images, rows, strict=True):
        x = x.index_add(0, row[None], net.tower(image[None] + x[row]).features)
    net.tower.penalty = 0.0
    return net.head(net.body(x, start=1))


def every_layer(net, x, images, rows):
    """Sends the features past the blocks, in a tensor that began as a constant, and adds them in place."""
    x = net.embedding(x)
    features = torch.zeros_like(x)
    if len(rows):
        features.index_add_(0, rows, net.tower(images).features)
    for layer in net.layers:
        x = layer(x).clone() if layer is net.layers[0] else x + layer(x)
        if len(rows):
            x += features
    return net.head(x)


def tied(net, x, images, rows):
    """Uses a parameter on both sides of all blocks, but only for images."""
    scale = torch.zeros_like(x).index_fill(0, rows, 1.0)
    x = net.embedding(x)
    x = net.body(x + scale * net.gain if len(rows) else x)
    return net.head(x + scale * net.gain if len(rows) else x)


class Multimodal(weft.Task):
    def __init__(self, path=first, images=LATE, is_frozen=False):
        self.path = path
        self.images = images
        self.is_frozen = is_frozen

    def model(self):
        model = Net(self.path)
        model.tower.requires_grad_(not self.is_frozen)
        return model

    def data(self):
        generator = torch.Generator().manual_seed(0)
        counts = map(int, self.images.replace(" ", ""))
        examples = [torch.randn(1 + count, WIDTH, generator=generator, dtype=torch.float64) for count in counts]
        return examples, examples

    def collate(self, examples):
        rows = [row for row, each in enumerate(examples) for _ in each[1:]]
        images = torch.cat([each[1:] for each in examples])
        return torch.stack([each[0] for each in examples]), images, torch.tensor(rows, dtype=torch.long)

    def num_examples(self, batch):
        return len(batch[0])

    def train_sampler(self, dataset):
        return torch.utils.data.SequentialSampler(dataset)

    def loss(self, model, batch):
        x = batch[0]
        y, penalty = model(*batch)
        return ((y[:, 0] - x[:, 0] * x[:, 1]).square().sum() + 0.01 * penalty) / len(x)

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=0.01, eps=0.01, weight_decay=0.5)  # a gradient of zero moves a parameter


class HeadInLoss(Multimodal):
    """Calls its last blocks outside the model's forward pass, so an earlier stage may reach the end of the loss."""

    def loss(self, model, batch):
        x, images, rows = batch
        hidden = model.body(model.embedding(x))
        total = model.head(hidden).square().sum()
        if len(rows):
            total = total + (model.tower(hidden[rows]).features - images).square().sum()
        return total / len(x)

    def evaluate(self, model, batch):
        loss = self.loss(model, batch)
        return {"loss": (loss * len(batch[0]), len(batch[0])), "each": weft.PerExample(loss.expand(len(batch[0])))}

    def summarise(self, totals):
        return {"worst": totals["each"].max()}


class Supervised(nn.Linear):
    side_output = None

    def forward(self, x):
        y = super().forward(x).tanh()
        self.side_output = super().forward(y)
        return y


class DeepSupervision(Multimodal):
    """Its blocks always store a side output, but the loss reads those only for examples with an image."""

    def model(self):
        model = super().model()
        model.layers = nn.ModuleList(Supervised(WIDTH, WIDTH) for _ in model.layers)
        return model

    def loss(self, model, batch):
        x, _, rows = batch
        loss = super().loss(model, batch)
        for layer in model.layers if len(rows) else ():
            if layer.side_output is not None:
                loss = loss + layer.side_output[rows].square().sum() / len(x)
        return loss


def train(path, task, pattern, workers, **settings):
    settings = {"batch": BATCH, "steps": STEPS, "dtype": "float64", "restarts": 0} | settings
    return weft.run(task, pattern, workers=workers, run_dir=path, **settings)


def check_equals_one_process(result, task):
    order = np.arange(STEPS * BATCH).reshape(STEPS, BATCH)
    expected = train_reference(task, steps=STEPS, batch=BATCH, joined=lambda: order)
    assert distance(final_parameters(result.run_dir), expected) <= EQUAL
    model = task.model().double().eval()
    model.load_state_dict(expected)
    assert result.loss == pytest.approx(task.loss(model, task.collate(task.data()[1])).item(), rel=1e-6)


def stages(schedule, **options):
    return weft.Pipeline(**{"schedule": schedule, "microbatches": 4} | options)


CASES = {
    "first, late": (Multimodal(first, LATE), stages("1f1b"), 2),
    "first, early": (Multimodal(first, EARLY), stages("interleaved-1f1b", stages_per_worker=2), 3),
    "frozen, late": (Multimodal(first, LATE, is_frozen=True), stages("gpipe"), 3),
    "before the embedding, early": (Multimodal(before_embedding, EARLY), stages("zbv"), 3),
    "middle, late": (Multimodal(middle, LATE), stages("interleaved-zb", stages_per_worker=1), 4),
    "middle, late, frozen": (Multimodal(middle, LATE, is_frozen=True), stages("looped-bfs", stages_per_worker=2), 2),
    "middle, early": (Multimodal(middle, EARLY), stages("dualpipe-v", microbatches=8), 3),
    "last, late": (Multimodal(last, LATE), stages("zbv"), 2),
    "last, early": (Multimodal(last, EARLY), stages("interleaved-1f1b", stages_per_worker=2), 3),
    "in the loss, late": (HeadInLoss(images=LATE), stages("1f1b"), 2),
    "in the loss, early": (HeadInLoss(images=EARLY), stages("interleaved-zb", stages_per_worker=2), 3),
    "per image, late": (Multimodal(per_image, LATE), stages("interleaved-zb", stages_per_worker=1), 3),
    "per image, early": (Multimodal(per_image, EARLY), stages("zbv"), 3),
    "every layer, late": (Multimodal(every_layer, LATE), stages("zbv"), 2),
    "tied, late": (Multimodal(tied, LATE), stages("1f1b"), 2),
    "tied, early": (Multimodal(tied, EARLY), stages("1f1b"), 2),
    "stored outputs, late": (DeepSupervision(first, LATE), stages("1f1b"), 3),
    "stored outputs, late, two stages each": (DeepSupervision(first, LATE), stages("zbv"), 2),
    "replicas": (Multimodal(middle, LATE), weft.Mesh(data=2, pipeline=2, microbatches=2), 4),
    "tensor parallelism": (Multimodal(last, LATE), weft.Mesh(tensor=2, pipeline=2, microbatches=2), 4),
    "recompute": (Multimodal(last, LATE), stages("1f1b", recompute=True), 2),
}


@pytest.mark.multiprocess
@pytest.mark.parametrize("name", CASES)
def test_an_optional_part_trains_as_in_a_plain_loop(tmp_path, name):
    task, pattern, workers = CASES[name]
    check_equals_one_process(train(tmp_path, task, pattern, workers), task)


@pytest.mark.multiprocess
@pytest.mark.gpus(2)
def test_a_stage_borrows_a_tower_over_nccl(tmp_path):
    task = Multimodal(last, LATE)
    check_equals_one_process(train(tmp_path, task, stages("1f1b"), 2, device="cuda"), task)


class SupervisedAfterWarmUp(Regression):
    def model(self):
        return nn.Sequential(*(Supervised(WIDTH, WIDTH) for _ in range(4)), nn.Linear(WIDTH, 1))

    def loss(self, model, batch):
        loss = super().loss(model, batch)
        if self.progress.step >= STEPS - 2:
            loss = loss + sum(layer.side_output.square().mean() for layer in model[:4])
        return loss


@pytest.mark.multiprocess
def test_the_stages_keep_what_they_have_learned_in_a_check(tmp_path):
    """The check before the last step but one takes the new path first, and undoes its side effects on the model."""
    for pattern in ("pipeline", "allreduce"):  # it only checks the micro-batches that Weft has chosen
        train(tmp_path / pattern, SupervisedAfterWarmUp(), pattern, 2)
    assert distance(final_parameters(tmp_path / "pipeline"), final_parameters(tmp_path / "allreduce")) <= EQUAL


class OnlyTower(Multimodal):
    """Trains only the tower. Each step has an image, but some of its parts have none, and thus no gradient."""

    def __init__(self):
        super().__init__(first, "10101010" + " 00000010 01000000" * (STEPS // 2))

    def model(self):
        model = super().model().requires_grad_(False)
        model.tower.requires_grad_()
        return model


@pytest.mark.multiprocess
@pytest.mark.usefixtures("split_finely")
@pytest.mark.parametrize(
    "pattern",
    [weft.AllReduce(accumulate=2), weft.Sharded(accumulate=2), weft.Tensor(), stages("1f1b"), stages("zbv")],
    ids=["allreduce", "sharded", "tensor", "1f1b", "zbv"],
)
def test_a_micro_batch_may_reach_no_trainable_parameter(tmp_path, pattern):
    check_equals_one_process(train(tmp_path, OnlyTower(), pattern, 2, check_equivalence=3), OnlyTower())


class Masked(Multimodal):
    """Only the first step has an image. Step 3 ignores some examples, which a filler with that image replaces."""

    def __init__(self):
        super().__init__(first, "11000000" + " 00000000" * (STEPS - 1))

    def data(self):
        examples, _ = super().data()
        for each in examples[16:18]:
            each.zero_()
        return examples, examples

    def num_examples(self, batch):
        return int(batch[0].any(1).sum())

    def loss(self, model, batch):
        y, _ = model(*batch)
        return y[batch[0].any(1)].square().mean()


@pytest.mark.multiprocess
def test_a_filler_gives_the_tower_no_gradient(tmp_path):
    check_equals_one_process(train(tmp_path, Masked(), stages("1f1b"), 2), Masked())


class WithDropout(Multimodal):
    def model(self):
        model = super().model()
        for layer in (*model.layers, *model.tower.layers):
            layer.append(nn.Dropout(0.2))
        return model


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("path", "images", "items"), [(middle, LATE, [1, 1, 2, 1]), (per_image, EARLY, [2, 1, 2, 2])], ids=["late", "early"]
)
def test_a_restart_changes_no_bit_although_it_forgets_what_the_stages_have_needed(
    tmp_path, monkeypatch, path, images, items
):
    choice = PipelineChoice(schedule="zbv", stages_per_worker=2, items=items, why="the same in both runs")
    monkeypatch.setattr(PipelinePlanner, "best", lambda _: choice)
    task = WithDropout(path, images)
    pattern = stages("zbv")
    train(tmp_path / "twin", task, pattern, 2, check_equivalence=True)
    train(tmp_path / "killed", task, pattern, 2, faults=[kill(rank=1, step=4)], restarts=1, save_every=1)
    assert "restarted" in (tmp_path / "killed" / "events.jsonl").read_text()
    assert distance(final_parameters(tmp_path / "killed"), final_parameters(tmp_path / "twin")) == 0


class Normalized(Multimodal):
    def model(self):
        model = super().model()
        model.tower.layers[0].append(nn.BatchNorm1d(WIDTH))
        model.layers[0].append(nn.BatchNorm1d(WIDTH))
        return model


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    "pattern", [stages("1f1b", microbatches=1), stages("zbv", microbatches=1)], ids=["1f1b", "zbv"]
)
def test_batch_norm_statistics_are_updated_once(tmp_path, pattern):
    task = Normalized(last, LATE.replace("00100000", "00100100"))
    result = train(tmp_path, task, pattern, 2)
    order = np.arange(STEPS * BATCH).reshape(STEPS, BATCH)
    expected = train_reference(task, steps=STEPS, batch=BATCH, joined=lambda: order)
    model = torch.load(weft.export(result.run_dir, to="torch").path)
    assert distance({name: model[name] for name in expected}, expected) <= EQUAL


class NormalizedTower(Multimodal):
    def model(self):
        model = super().model()
        model.tower.layers[0].append(nn.BatchNorm1d(WIDTH))
        return model


@pytest.mark.multiprocess
@pytest.mark.parametrize("pattern", ["allreduce", "sharded"])
def test_the_statistics_of_a_late_tower_are_averaged(tmp_path, pattern):
    task = NormalizedTower(first, "00000000 " * 3 + "00000110 " + "00000000 " * 2)  # only worker 1 gets images
    model = torch.load(weft.export(train(tmp_path, task, pattern, 2).run_dir, to="torch").path)
    expected = train_reference(
        task, steps=STEPS, batch=BATCH, joined=lambda: np.arange(STEPS * BATCH).reshape(STEPS, -1)
    )
    name = "tower.layers.0.2.running_mean"
    assert expected[name].any()
    torch.testing.assert_close(model[name], expected[name] / 2)


class Opaque(nn.Linear):
    def forward(self, x):
        y = super().forward(x)
        return y * float(np.abs(y.detach().numpy()).max() > 0)


class WithNumpy(Multimodal):
    def model(self):
        model = super().model()
        model.tower.patches = Opaque(WIDTH, WIDTH)
        return model


@pytest.mark.multiprocess
def test_a_module_whose_code_cannot_be_replayed_becomes_one_call(tmp_path):
    check_equals_one_process(train(tmp_path, WithNumpy(), stages("1f1b"), 2), WithNumpy())


class Reverse(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        return -grad


def through_function(net, x, images, rows):
    features = Reverse.apply(net.tower(images).features) if len(rows) else None
    x = net.body(net.embedding(x))
    return net.head(x if features is None else x.index_add(0, rows, features))


def through_numpy(net, x, images, rows):
    if len(rows):
        x = x + net.tower(images).features.detach().numpy().sum()
    return net.head(net.body(net.embedding(x)))


@pytest.mark.multiprocess
@pytest.mark.parametrize("path", [through_function, through_numpy])
def test_a_path_that_no_stage_can_follow_names_the_module_and_the_remedy(tmp_path, path):
    with pytest.raises(MemberFailed, match=r"unexpected path.* module '\w+.*blocks\(model\)") as caught:
        train(tmp_path, Multimodal(path), stages("1f1b"), 2)
    assert not caught.value.traceback


@pytest.mark.full
def test_no_stage_ends_in_a_tower_that_some_batches_skip():
    facts = facts_of(Multimodal(first, "11111111 00000000"), stages("1f1b"), batch=BATCH)
    pipeline = PipelineFacts.of(facts)
    assert [pipeline.items[k].name for k in pipeline.optional] == ["tower.layers.0.0", "tower.layers.1.0"]

    def first_stage(optional):
        items = [replace(item, forward_s=100.0 if k < 2 else 1.0) for k, item in enumerate(pipeline.items)]
        slow_tower = facts.with_family(replace(pipeline, items=items, optional=optional))
        return PipelinePlanner(slow_tower, PipelineOptions("1f1b"), MeshLayout(pipeline=2)).best().items[0]

    assert first_stage([]) == 1
    assert first_stage(pipeline.optional) == 3
