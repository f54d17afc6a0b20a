"""Every pattern restores the plain attributes that training changes, each worker its own."""

import numpy as np
import pytest
import torch
from tests.support.patterns.restores import JOB, LAYOUTS, Plain, weights_of
from tests.support.tiers import allow_warnings
from torch import nn

import weft
from weft.errors import LostState, MemberFailed
from weft.testing import kill, raise_error

pytestmark = [
    pytest.mark.full,
    pytest.mark.multiprocess,
    pytest.mark.usefixtures("strict_warnings"),
    allow_warnings("Splitting saves almost no memory"),
]

STEPS = 12
WHOLE_SET = JOB | {"batch": 48}
ONE_PASS = weft.Pipeline(microbatches=1)


class Warmup(nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls += self.training
        return super().forward(x) * min(1.0, self.calls / 3)


class Counts(Plain):
    """Counts in its first and its last layer, keeps an average of the weights, and logs its own losses."""

    def model(self):
        torch.manual_seed(0)
        self.average = {}
        self.losses = []
        self.net = nn.Sequential(Warmup(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), Warmup(8, 1))
        return self.net

    def data(self):
        torch.manual_seed(1)
        return super().data()

    def loss(self, model, batch):
        loss = super().loss(model, batch)
        self.losses.append(loss.item())
        return loss

    def summarise(self, totals):
        return {"calls": self.net[0].calls + self.net[4].calls}


class PullsToAverage(Counts):
    def after_update(self, model):
        for name, p in model.named_parameters():
            p.lerp_(self.average.setdefault(name, p.clone()).lerp_(p, 0.5), 0.3)


class WarmsUpSlowly(Plain):
    calls = 0

    def loss(self, model, batch):
        self.calls += model.training
        return super().loss(model, batch) * min(1.0, self.calls / 30)


class OwnNoise(Plain):
    """Each worker draws another number of values from its generator."""

    def model(self):
        self.generator = np.random.default_rng(0)
        return super().model()

    def loss(self, model, batch):
        self.generator.random(int(batch[0].abs().sum()))
        return super().loss(model, batch) * (1 + self.generator.random())


def length(pattern):
    return {"epochs" if isinstance(pattern, weft.Federated) else "steps": STEPS}


def crashed_and_resumed(task, pattern, folder, /, job=JOB, workers=2, **changes):
    faults = [raise_error(rank=rank, step=6) for rank in range(workers)]
    with pytest.raises(MemberFailed):
        weft.run(task, pattern, workers=workers, save_every=4, faults=faults, run_dir=folder, **length(pattern), **job)
    return weft.resume(folder, task=task, **changes)


def plain_loop(task, steps):
    model = task.model().double()
    optimizer = task.optimizer(list(model.parameters()))
    batch = torch.utils.data.default_collate(task.data()[0])
    for _ in range(steps):
        optimizer.zero_grad()
        task.loss(model, batch).backward()
        optimizer.step()
        with torch.no_grad():
            task.after_update(model)
    return torch.cat([p.flatten() for p in model.parameters()])


@pytest.mark.parametrize(
    ("task", "pattern", "workers"),
    [
        *(
            pytest.param(PullsToAverage, *each.values, id=each.id)
            for each in LAYOUTS
            if each.id in ("allreduce", "sharded", "tensor")
        ),
        pytest.param(PullsToAverage, ONE_PASS, 2, id="pipeline"),
        pytest.param(PullsToAverage, weft.Mesh(pipeline=2, tensor=2, microbatches=1), 4, id="mesh"),
        pytest.param(WarmsUpSlowly, weft.ParameterServer(), 2, id="ps"),
        pytest.param(Counts, weft.Federated(clients=4), 2, id="federated"),
        pytest.param(OwnNoise, weft.AllReduce(), 2, id="own_generator"),
    ],
)
def test_a_resume_equals_the_undisturbed_run(task, pattern, workers, tmp_path):
    with weft.warm():
        twin = weft.run(task(), pattern, workers=workers, run_dir=tmp_path / "twin", **length(pattern), **JOB)
        result = crashed_and_resumed(task(), pattern, tmp_path / "run", workers=workers)
    assert result.resumed_at == 4
    torch.testing.assert_close(weights_of(result), weights_of(twin), rtol=0, atol=1e-12)
    assert not result.verified["differed"]
    assert "not_restored" not in result.verified


def test_attributes_follow_a_run_through_patterns(tmp_path):
    """The second leg of the pipeline leaves each stage with an outdated copy of the other's counter."""
    legs = [ONE_PASS, ONE_PASS, weft.Sharded(), weft.Tensor(), weft.AllReduce(), ONE_PASS, weft.AllReduce()]
    with weft.warm():
        weft.run(PullsToAverage(), "sharded", workers=2, steps=2, run_dir=tmp_path, **WHOLE_SET)
        for number, pattern in enumerate(legs, start=2):
            result = weft.resume(tmp_path, task=PullsToAverage(), pattern=pattern, steps=2 * number)
    torch.testing.assert_close(weights_of(result), plain_loop(PullsToAverage(), result.steps), rtol=0, atol=1e-9)
    assert result.metrics["calls"] == 2 * result.steps
    assert not result.verified["differed"]


@allow_warnings("Worker 1 is gone")
def test_no_worker_of_ps_takes_over_the_calls_of_a_killed_one(tmp_path):
    job = JOB | {"workers": 2, "steps": STEPS}
    with weft.warm():
        twin = weft.run(WarmsUpSlowly(), run_dir=tmp_path / "twin", **job)
        faults = {"faults": [kill(rank=1, step=6)], "restarts": 1, "save_every": 4}
        result = weft.run(WarmsUpSlowly(), "ps", run_dir=tmp_path / "run", **faults, **job)
    torch.testing.assert_close(weights_of(result), weights_of(twin), rtol=0, atol=1e-9)


class DeclaresLittle(PullsToAverage):
    def state_dict(self):
        return {"losses": self.losses}

    def load_state_dict(self, state):
        self.losses = state["losses"]


@pytest.mark.parametrize("pattern", ["allreduce", "sharded"])
def test_what_after_update_changes_is_saved_although_state_dict_omits_it(pattern, tmp_path):
    with weft.warm():
        result = crashed_and_resumed(DeclaresLittle(), pattern, tmp_path, WHOLE_SET)
    torch.testing.assert_close(weights_of(result), plain_loop(DeclaresLittle(), STEPS), rtol=0, atol=1e-9)


class Lookahead(torch.optim.SGD):
    def __init__(self, params, keeps_weights):
        super().__init__(params, lr=0.05)
        self.count = 0
        self.slow = {p: p.detach().clone() for p in self.param_groups[0]["params"] if keeps_weights}

    @torch.no_grad()
    def step(self):
        self.count += 1
        for p in self.param_groups[0]["params"]:
            p.sub_(p.grad, alpha=0.05 * min(1.0, self.count / 10))
            if self.slow and self.count % 3 == 0:
                p.copy_(self.slow[p].lerp_(p, 0.5))


class InOptimizer(Plain):
    def __init__(self, keeps_weights):
        self.keeps_weights = keeps_weights

    def optimizer(self, params):
        return Lookahead(params, self.keeps_weights)


@pytest.mark.parametrize("pattern", [weft.Sharded(), ONE_PASS, weft.ParameterServer()], ids=lambda each: each.name)
def test_attributes_of_the_optimizer_are_restored(pattern, tmp_path):
    with weft.warm():
        twin = weft.run(InOptimizer(True), steps=STEPS, run_dir=tmp_path / "twin", **JOB)
        result = crashed_and_resumed(InOptimizer(True), pattern, tmp_path / "run")
    torch.testing.assert_close(weights_of(result), weights_of(twin), rtol=0, atol=1e-9)


def test_tensors_of_an_optimizer_cannot_move_to_other_stages(tmp_path):
    with weft.warm(), pytest.raises(LostState, match=r"Lookahead\.slow"):
        crashed_and_resumed(InOptimizer(True), "allreduce", tmp_path, pattern=ONE_PASS)
