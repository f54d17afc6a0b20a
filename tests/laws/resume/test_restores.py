"""A restore gives back what was saved, or the run says that it did not."""

import copy
import glob
import json
import os
import random
import shutil
from dataclasses import dataclass

import pytest
import torch
from tests.support.patterns.restores import JOB, LAYOUTS, THREADS, Plain, warnings_of, weights_of
from tests.support.tiers import allow_warnings
from torch import nn

import weft
from weft.data.sampler import ResumableSampler
from weft.engine.state.model_state import ModelState
from weft.errors import CheckpointError, LostState, MemberFailed
from weft.events import read_events
from weft.storage.run_folder import RunFolder
from weft.testing import kill

pytestmark = [pytest.mark.usefixtures("strict_warnings"), allow_warnings("Splitting saves almost no memory")]

RESTORE_CHECKS = {"restored_weights", "restored_optimizer", "witness_loss", "next_examples"}
CALLS = 0


class HiddenInFile(Plain):
    """The loss depends on a file, which no checkpoint holds."""

    def __init__(self, path):
        self.path = path

    def loss(self, model, batch):
        with open(self.path) as file:
            return float(file.read()) * super().loss(model, batch)


@pytest.mark.multiprocess
@pytest.mark.parametrize(("pattern", "workers"), LAYOUTS)
@allow_warnings("The loss of a fixed batch")
def test_the_witness_sees_state_that_no_checkpoint_holds(pattern, workers, tmp_path):
    scale = tmp_path / "scale"
    scale.write_text("1")
    task = HiddenInFile(str(scale))
    longer = 18 if pattern.name == "federated" else 6  # a round is an epoch
    run = tmp_path / "run"
    with weft.warm():
        weft.run(task, pattern, workers=workers, steps=4, run_dir=run, **JOB)
        clean = weft.resume(run, task=task, steps=longer)
        scale.write_text("1.01")
        with pytest.raises(LostState, match="The loss of a fixed batch"):
            weft.resume(run, task=task, steps=2 * longer)
        changed = weft.resume(run, task=task, accept_lost_state=True)

    assert set(clean.verified["checked"]) >= RESTORE_CHECKS
    assert not clean.verified["differed"]
    assert list(changed.verified["differed"]) == ["witness_loss"]
    assert warnings_of(changed).count(changed.verified["differed"]["witness_loss"]) == 1


@pytest.mark.multiprocess
@pytest.mark.parametrize("dropout", [0.0, 0.5])
def test_a_change_of_layout_gives_no_false_alarm(dropout, tmp_path):
    task = Plain(dropout=dropout)
    with weft.warm():
        weft.run(task, workers=2, steps=2, run_dir=tmp_path, **JOB)
        for steps, pattern, workers in [(4, "allreduce", 3), (6, "pipeline", 2), (8, "sharded", 2), (10, "ps", 2)]:
            result = weft.resume(tmp_path, task=task, steps=steps, pattern=pattern, workers=workers)
    assert set(result.verified["checked"]) >= RESTORE_CHECKS
    assert not result.verified["differed"]


@pytest.mark.ci
@allow_warnings("The loss of a fixed batch")
def test_weights_that_were_not_loaded_stop_the_run(tmp_path, monkeypatch):
    weft.run(Plain(), steps=4, run_dir=tmp_path, **THREADS)
    with monkeypatch.context() as patch:
        patch.setattr(ModelState, "load", lambda self, state: None)
        with pytest.raises(weft.WeftError, match="does not have the saved values of 0.weight"):
            weft.resume(tmp_path, task=Plain(), steps=8)
    resumed = weft.resume(tmp_path, task=Plain(), steps=8)
    twin = weft.run(Plain(), steps=8, run_dir=tmp_path / "twin", **THREADS)
    assert weights_of(resumed).equal(weights_of(twin))
    assert not resumed.verified["differed"]


class SkipsBias(nn.Linear):
    def _load_from_state_dict(self, state, prefix, *args):
        self.weight.data.copy_(state[prefix + "weight"])


class Forgetful(Plain):
    def model(self):
        return nn.Sequential(SkipsBias(4, 1))


@pytest.mark.full
@allow_warnings("The loss of a fixed batch")
def test_a_module_that_does_not_load_its_state_stops_the_run(tmp_path):
    weft.run(Forgetful(), steps=4, run_dir=tmp_path, **THREADS)
    with pytest.raises((CheckpointError, weft.errors.MemberFailed), match="saved values of 0.bias"):
        weft.resume(tmp_path, task=Forgetful(), steps=8)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("check", "owner", "method"),
    [("restored_optimizer", ModelState, "load_optimizer"), ("next_examples", ResumableSampler, "load_state_dict")],
)
@allow_warnings("does not have the saved step", "not those that were next")
def test_a_broken_restore_is_recorded(check, owner, method, tmp_path, monkeypatch):
    weft.run(Plain(), steps=4, run_dir=tmp_path, **THREADS)
    with monkeypatch.context() as patch:
        patch.setattr(owner, method, lambda self, state: None)
        with pytest.raises(LostState):
            weft.resume(tmp_path, task=Plain(), steps=8)
        broken = weft.resume(tmp_path, task=Plain(), accept_lost_state=True)
    later = weft.resume(tmp_path, task=Plain(), steps=10)
    assert list(broken.verified["differed"]) == [check]
    assert later.verified["differed"] == broken.verified["differed"]


class Stateful(Plain):
    """Every call of the loss changes an attribute, a buffer, a list, a generator and a global."""

    def model(self):
        self.calls = []
        self.center = torch.zeros(1, dtype=torch.float64)
        self.generator = random.Random(0)
        return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1))

    def loss(self, model, batch):
        global CALLS
        output = model(batch[0])
        if model.training:
            CALLS += 1
            self.calls.append(random.random())
            self.center.lerp_(output.detach().mean(0), self.generator.random())
        return (output - self.center - batch[1]).square().mean() * (1 + sum(self.calls))


@pytest.mark.ci
def test_the_witness_leaves_no_trace(tmp_path, monkeypatch):
    start = CALLS
    with monkeypatch.context() as patch:
        patch.setattr("weft.engine.training.loop.computes_witness", lambda replica: False)
        twin = weft.run(Stateful(), steps=8, run_dir=tmp_path / "twin", **THREADS)
    without = CALLS - start
    witnessed = weft.run(Stateful(), steps=8, run_dir=tmp_path / "witnessed", **THREADS)
    assert (witnessed.loss, CALLS - start) == (twin.loss, 2 * without)

    weft.run(Stateful(), steps=4, run_dir=tmp_path / "run", **THREADS)
    resumed = weft.resume(tmp_path / "run", task=Stateful(), steps=8)
    assert set(resumed.verified["checked"]) >= RESTORE_CHECKS
    assert not resumed.verified["differed"]
    assert resumed.loss == twin.loss


class Live(torch.utils.data.Dataset):
    def __len__(self):
        return 48

    def __getitem__(self, index):
        x = torch.tensor(list(os.urandom(4))) / 256
        return x, x.sum(0, keepdim=True)


class LiveData(Plain):
    def data(self):
        return Live(), super().data()[1]


class RandomLoss(Plain):
    def loss(self, model, batch):
        return super().loss(model, batch) * (1 + random.SystemRandom().random())


@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "options", "unchecked"),
    [
        (LiveData(), {}, {"next_examples", "witness_loss"}),
        (RandomLoss(), {}, {"witness_loss"}),
        (Plain(), {"dropout": 0.5}, {"next_examples", "restored_attributes", "witness_loss"}),
    ],
    ids=["live data", "random loss", "changed option"],
)
def test_an_unfair_comparison_is_not_made(task, options, unchecked, tmp_path):
    weft.run(task, steps=4, run_dir=tmp_path, **THREADS)
    verified = weft.resume(tmp_path, task=type(task)(**options), steps=8).verified
    assert set(verified["not_checked"]) == unchecked
    assert not verified["differed"]


class ReadsLength(Plain):
    def loss(self, model, batch):
        return super().loss(model, batch) * self.progress.total_steps


class StoresLength(Plain):
    length = 1

    def schedule(self, optimizer, total_steps):
        self.length = total_steps
        return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total_steps)


class ReadsStoredLength(StoresLength):
    def loss(self, model, batch):
        return super().loss(model, batch) * self.length


class CollatesByLength(Plain):
    def collate(self, examples):
        x, y = torch.utils.data.default_collate(examples)
        return x / self.progress.total_steps, y


@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "unchecked"),
    [
        (StoresLength, []),
        (ReadsLength, ["witness_loss"]),
        (ReadsStoredLength, ["witness_loss"]),
        (CollatesByLength, ["next_examples", "witness_loss"]),
    ],
)
def test_an_extension_compares_whatever_its_length_leaves_unchanged(task, unchecked, tmp_path):
    weft.run(task(), steps=4, run_dir=tmp_path, **THREADS)
    verified = weft.resume(tmp_path, task=task(), steps=8).verified
    assert sorted(verified["not_checked"]) == unchecked
    assert set(verified["checked"]) >= RESTORE_CHECKS.difference(unchecked)
    assert not verified["differed"]
    assert all("length, which has changed" in verified["not_checked"][check] for check in unchecked[:1])


SCALE = [1.0]  # no checkpoint holds it


class StoresUnusedLength(StoresLength):
    def loss(self, model, batch):
        return super().loss(model, batch) * SCALE[0]


@pytest.mark.full
def test_a_stored_length_that_the_loss_does_not_read_excuses_no_difference(tmp_path, monkeypatch):
    weft.run(StoresUnusedLength(), steps=4, run_dir=tmp_path, **THREADS)
    monkeypatch.setitem(globals(), "SCALE", [2.0])
    with pytest.raises(LostState, match="The loss of a fixed batch was"):
        weft.resume(tmp_path, task=StoresUnusedLength(), steps=8)


class LiveScale(StoresUnusedLength):
    live_data = True


@pytest.mark.full
@pytest.mark.parametrize("cause", ["live source", "upgrade", "other attribute"])
def test_a_difference_that_may_be_intended_gives_a_warning(cause, tmp_path, monkeypatch):
    task = LiveScale() if cause == "live source" else StoresUnusedLength()
    weft.run(task, steps=4, run_dir=tmp_path, **THREADS)
    monkeypatch.setitem(globals(), "SCALE", [2.0])
    if cause == "upgrade":
        monkeypatch.setattr(pytest, "__version__", "99")
    if cause == "other attribute":
        task.note = "It is no argument of the constructor."
    with pytest.warns(UserWarning, match="The loss of a fixed batch was"):
        verified = weft.resume(tmp_path, task=task, steps=8).verified
    assert list(verified["differed"]) == ["witness_loss"]


@pytest.mark.multiprocess
def test_the_extension_of_a_crashed_run_says_that_its_repeated_steps_are_not_compared(tmp_path):
    with weft.warm():
        with pytest.raises(MemberFailed):
            weft.run(Plain(), steps=8, save_every=2, restarts=0, faults=[kill(rank=0, step=6)], run_dir=tmp_path, **JOB)
        verified = weft.resume(tmp_path, task=Plain(), steps=12).verified
    assert "length" in verified["not_checked"]["repeated_losses"]


class NeedsRealBatches(Plain):
    def loss(self, model, batch):
        output = model(batch[0])
        hardest = (output - batch[1]).square().flatten().topk(3 if model.training else 1).values
        return hardest.mean()


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    "pattern", [weft.AllReduce(), weft.Sharded(), weft.Pipeline(microbatches=1)], ids=lambda each: each.name
)
def test_a_loss_that_fails_on_the_witness_does_not_fail_the_run(pattern, tmp_path):
    with weft.warm():
        weft.run(NeedsRealBatches(), pattern, workers=2, steps=2, run_dir=tmp_path, restarts=0, **JOB)
        result = weft.resume(tmp_path, task=NeedsRealBatches(), steps=4)
    assert "witness_loss" in result.verified["not_checked"]


@pytest.mark.full
def test_a_private_run_stores_no_witness(tmp_path):
    pattern = weft.Federated(clients=4, privacy=weft.Privacy("client", 2.0))
    weft.run(Plain(), pattern, steps=2, run_dir=tmp_path, **THREADS)
    assert "witness" not in {event.kind for event in read_events(tmp_path / "events.jsonl")}
    assert not RunFolder.open(tmp_path).origin().initial_values


class MasterWeights(torch.optim.Optimizer):
    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            master = self.state[p].setdefault("master", p.float())
            master.sub_(p.grad, alpha=self.param_groups[0]["lr"])
            p.copy_(master)


class HalfPrecision(Plain):
    def model(self):
        return nn.Linear(4, 1).bfloat16()

    def loss(self, model, batch):
        return super().loss(model, [each.bfloat16() for each in batch])

    def optimizer(self, params):
        return MasterWeights(params, self.lr)


@pytest.mark.full
@allow_warnings("pure bfloat16")
def test_float32_state_of_half_precision_weights_is_not_rounded(tmp_path):
    job = {"cluster": "inprocess", "batch": 8}
    twin = weft.run(HalfPrecision(lr=1e-3), steps=30, run_dir=tmp_path / "twin", **job)
    weft.run(HalfPrecision(lr=1e-3), steps=10, run_dir=tmp_path / "run", **job)
    resumed = weft.resume(tmp_path / "run", task=HalfPrecision(lr=1e-3), steps=30)
    assert weights_of(resumed).equal(weights_of(twin))
    assert not resumed.verified["differed"]


# -- What a task derives from its options


class Noise:
    def __init__(self, strength):
        self.strength = strength

    def state_dict(self):
        return {"strength": self.strength}

    def load_state_dict(self, state):
        self.strength = state["strength"]


class Shifted(torch.utils.data.Dataset):
    def __init__(self, pairs, strength):
        self.pairs = pairs
        self.noise = Noise(strength)
        self.generator = random.Random(0)

    def __len__(self):
        return len(self.pairs)

    def __getitem__(self, index):
        x, y = self.pairs[index]
        return x, y + self.noise.strength * self.generator.random()


@dataclass
class Derived(Plain):
    weight: float = 1.0
    first_temperature: float = 1.0
    first_bias: float = 0.0
    noise: float = 0.0

    def model(self):
        model = super().model()
        model.register_buffer("loss_weight", torch.tensor(self.weight))
        nn.init.constant_(model[0].bias, self.first_bias)
        self.annealing = {"temperature": self.first_temperature, "lr": self.lr}
        return model

    def data(self):
        train, validation = super().data()
        return Shifted(train, self.noise), validation

    def loss(self, model, batch):
        self.annealing["temperature"] *= 0.9 if model.training else 1.0
        return model.loss_weight * super().loss(model, batch) / (1 + self.annealing["temperature"])


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "overridden"),
    [
        pytest.param({"weight": 2.0}, "loss_weight", marks=pytest.mark.ci),
        ({"first_temperature": 2.0}, "self.annealing.temperature"),
        ({"first_bias": 1.0}, "0.bias"),
        ({"lr": 0.02}, ""),
        ({"noise": 1.0}, ""),
    ],
    ids=str,
)
@allow_warnings("The changed task")
def test_a_changed_option_takes_effect_or_is_reported(options, overridden, tmp_path):
    twin = weft.run(Derived(), steps=8, run_dir=tmp_path / "twin", **THREADS)
    run = tmp_path / "run"
    weft.run(Derived(), steps=4, run_dir=run, **THREADS)
    resumed = weft.resume(run, task=Derived(**options), steps=8)
    notes = json.loads((run / "plan.json").read_text())["notes"]
    reports = [text for text in (*warnings_of(resumed), *notes) if "overrides" in text]
    assert weights_of(resumed).equal(weights_of(twin)) == bool(overridden)
    assert bool(reports) == bool(overridden)
    assert all(overridden in text for text in reports)


# -- What a task derives from the weights of --init-from


class Anchored(torch.optim.SGD):
    """Pulls the parameters toward their first values."""

    def __init__(self, params, lr):
        super().__init__(params, lr=lr)
        self.anchors = [(p, p.detach().clone()) for p in self.param_groups[0]["params"]]

    @torch.no_grad()
    def step(self):
        super().step()
        for p, anchor in self.anchors:
            p.lerp_(anchor, 0.2)


class WithAnchors(Plain):
    def optimizer(self, params):
        return Anchored(params, 0.1)


class WithReference(Plain):
    def optimizer(self, params):
        self.reference = copy.deepcopy(self.net).requires_grad_(False)
        return torch.optim.SGD(params, lr=0.1)

    def loss(self, model, batch):
        return super().loss(model, batch) + (model(batch[0]) - self.reference(batch[0])).square().mean()


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("task", "pattern"),
    [
        pytest.param(WithReference(), "allreduce", marks=pytest.mark.ci),
        (WithReference(), "gossip"),
        (WithAnchors(), "ps"),
    ],
    ids=["allreduce", "gossip", "ps"],
)
def test_a_copy_of_the_initial_weights_survives_a_resume_and_a_restart(task, pattern, tmp_path):
    with weft.warm():
        parent = weft.run(Plain(lr=0.1), steps=10, run_dir=tmp_path / "parent", **JOB)
        job = JOB | {"workers": 2, "init_from": parent.run_dir, "save_every": 2}
        twin = weft.run(task, pattern, steps=8, run_dir=tmp_path / "twin", **job)
        weft.run(task, pattern, steps=4, run_dir=tmp_path / "run", **job)
        results = []
        if pattern == "allreduce":
            faults = [kill(rank=1, step=6)]
            results.append(weft.run(task, steps=8, run_dir=tmp_path / "killed", faults=faults, restarts=1, **job))
        shutil.rmtree(parent.run_dir)
        results.append(weft.resume(tmp_path / "run", task=task, steps=8))
    for result in results:
        assert weights_of(result).equal(weights_of(twin))
        assert not result.verified["differed"]


@pytest.mark.full
def test_lost_initial_weights_are_noticed(tmp_path):
    parent = weft.run(Plain(lr=0.1), steps=10, run_dir=tmp_path / "parent", **THREADS)
    weft.run(WithReference(), steps=4, init_from=parent.run_dir, run_dir=tmp_path / "run", **THREADS)
    shutil.rmtree(tmp_path / "run" / ".initial")
    from_parent = weft.resume(tmp_path / "run", task=WithReference(), steps=6)
    shutil.rmtree(parent.run_dir)
    with pytest.raises(LostState, match="The loss of a fixed batch"):
        weft.resume(tmp_path / "run", task=WithReference(), steps=8)
    assert not from_parent.verified["differed"]


class OutlivesItsParent(Plain):
    def __init__(self, parent, run):
        self.parent = parent
        self.run = run

    def loss(self, model, batch):
        if glob.glob(f"{self.run}/checkpoints/step-*"):
            shutil.rmtree(self.parent, ignore_errors=True)
        return super().loss(model, batch)


@pytest.mark.multiprocess
@allow_warnings("--init-from are not available")
def test_a_restart_does_not_need_the_other_run(tmp_path):
    parent = weft.run(Plain(), steps=2, run_dir=tmp_path / "parent", **THREADS).run_dir
    task = OutlivesItsParent(parent, str(tmp_path / "run"))
    job = JOB | {"workers": 2, "save_every": 2, "faults": [kill(rank=1, step=6)], "restarts": 1}
    result = weft.run(task, steps=8, init_from=f"file://{parent}", run_dir=task.run, **job)
    assert result.steps == 8
    assert any("--init-from are not available" in text for text in warnings_of(result))
