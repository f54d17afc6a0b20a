"""State that a restore loses is named, and state that it gives back is not."""

import copy
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import torch
from tests.support.patterns.restores import JOB, LAYOUTS, THREADS, Plain, warnings_of, weights_of
from tests.support.tiers import allow_warnings
from torch import nn
from torch.nn.utils import prune
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, SequentialLR
from torch.optim.swa_utils import AveragedModel

import weft
from weft.config import COMMON_PART
from weft.engine.attributes.lost_state import DIGESTS, LostStateCheck
from weft.report.terminal import _finding_rows
from weft.resilience import checkpoint
from weft.testing import kill

CHECK = "restored_attributes"

pytestmark = [
    pytest.mark.full,
    pytest.mark.usefixtures("strict_warnings"),
    allow_warnings("Splitting saves almost no memory"),
]


def resumed(task, folder, pattern="allreduce", job=THREADS):
    unit = "epochs" if isinstance(pattern, weft.Federated) else "steps"
    weft.run(task(), pattern, workers=2, run_dir=folder, **job, **{unit: 6})
    return weft.resume(folder, task=task(), accept_lost_state=True, **{unit: 8})


def outcomes_of(result):
    assert CHECK in result.verified["checked"] or CHECK in result.verified["not_checked"]
    return {key: texts[CHECK] for key, texts in result.verified.items() if key != "checked" and CHECK in texts}


def unsavable(value):
    """Return an object that a checkpoint cannot hold if training creates it."""
    return SimpleNamespace(text=str(value))


class Declared(Plain):
    def model(self):
        self.average = {}
        return super().model()

    def after_update(self, model):
        for name, p in model.named_parameters():
            self.average.setdefault(name, p.clone()).lerp_(p, 0.5)

    def state_dict(self):
        return self.average

    def load_state_dict(self, state):
        self.average = state


class PartlyDeclared(Declared):
    _count = 0
    calls = 0

    def loss(self, model, batch):
        self.calls += 1
        return super().loss(model, batch)

    def after_update(self, model):
        super().after_update(model)
        if self.progress.step == 3:
            self._count = unsavable(1)


class WithCosine(PartlyDeclared):
    def schedule(self, optimizer, total_steps):
        return CosineAnnealingLR(optimizer, total_steps)


@pytest.mark.multiprocess
@pytest.mark.parametrize("pattern", [pytest.param(each.values[0], id=each.id) for each in LAYOUTS])
@allow_warnings("A hook had changed")
def test_every_pattern_names_what_a_task_has_not_declared(pattern, tmp_path):
    with weft.warm():
        result = resumed(WithCosine, tmp_path, pattern, JOB)
    outcomes = outcomes_of(result)
    assert "changed self._count, which" in outcomes["differed"]
    assert warnings_of(result).count(outcomes["differed"]) == 1
    assert outcomes["not_restored"] == "self.calls"
    assert "self.calls" in dict(_finding_rows({"verified": result.verified}, brief=True))["not restored"]


@pytest.mark.multiprocess
@allow_warnings("A hook had changed")
def test_two_restarts_warn_once(tmp_path):
    faults = [kill(rank=1, step=6), kill(rank=0, step=7)]
    with weft.warm():
        result = weft.run(
            PartlyDeclared(), workers=2, steps=8, save_every=4, restarts=2, faults=faults, run_dir=tmp_path, **JOB
        )
    assert warnings_of(result).count(outcomes_of(result)["differed"]) == 1


class KeepsItsSchedulers(Declared):
    def schedule(self, optimizer, total_steps):
        self.warmup = LinearLR(optimizer, total_iters=total_steps // 2)
        self.decay = CosineAnnealingLR(optimizer, total_steps // 2)
        self.scheduler = SequentialLR(optimizer, [self.warmup, self.decay], [total_steps // 2])
        return self.scheduler


class StoresLength(Declared):
    def schedule(self, optimizer, total_steps):
        self.length = total_steps
        return CosineAnnealingLR(optimizer, total_steps)


class Anneals(StoresLength):
    """Computes ``fraction`` again when it loads its state."""

    updates = 0
    fraction = 0.0

    def after_update(self, model):
        self.load_state_dict({"updates": self.updates + 1})

    def state_dict(self):
        return {"updates": self.updates}

    def load_state_dict(self, state):
        self.updates = state["updates"]
        self.fraction = self.updates / self.total()

    def total(self):
        return vars(self).get("length", 1)


class AnnealsByProgress(Anneals):
    schedule = weft.Task.schedule

    def total(self):
        return self.progress.total_steps


class AnnealsAndForgets(Anneals):
    def after_update(self, model):
        super().after_update(model)
        self._last = unsavable(self.updates)


class LoadsWrongly(Anneals):
    """Its scheduler follows the length, but none of its attributes can."""

    schedule = WithCosine.schedule

    def state_dict(self):
        return {"updates": self.updates - 1}


FOLLOWS = {"not_checked": "The value of self.fraction may follow the run's length."}


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        (KeepsItsSchedulers, {}),
        (StoresLength, {}),
        (Anneals, FOLLOWS),
        (AnnealsByProgress, FOLLOWS),
        (AnnealsAndForgets, FOLLOWS | {"differed": "changed self._last, which"}),
        (LoadsWrongly, {"differed": "changed self.fraction, self.updates, which"}),
    ],
)
@allow_warnings("A hook had changed")
def test_an_extension_excuses_only_what_may_follow_its_length(task, expected, tmp_path):
    outcomes = outcomes_of(resumed(task, tmp_path))
    assert outcomes.keys() == expected.keys()
    assert all(text in outcomes[key] for key, text in expected.items())


class DecaysPerEpoch(PartlyDeclared):
    def schedule(self, optimizer, total_steps):
        return weft.PerEpoch(CosineAnnealingLR(optimizer, self.progress.total_epochs))


@allow_warnings("A hook had changed")
def test_more_epochs_keep_the_check(tmp_path):
    weft.run(DecaysPerEpoch(), epochs=1, run_dir=tmp_path, **THREADS)
    outcomes = outcomes_of(weft.resume(tmp_path, task=DecaysPerEpoch(), epochs=2))
    assert "changed self._count, which" in outcomes["differed"]
    assert "not_checked" not in outcomes


class InPlace(Declared):
    """The hook replaces no attribute of the task, and most writes happen in a single step."""

    def optimizer(self, params):
        optimizer = super().optimizer(params)
        self.scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
        self.nested = {"totals": [torch.zeros(3)]}
        self.unversioned = torch.zeros(3)
        return optimizer

    def after_update(self, model):
        self.unversioned.data.add_(1)
        if self.progress.step == 5:
            self.scheduler.step()
            model[1] = nn.ReLU()
            self.nested["totals"][0].add_(1)


@allow_warnings("A hook had changed", "The loss of a fixed batch")
def test_writes_in_place_count_as_those_of_the_hook(tmp_path):
    outcomes = outcomes_of(resumed(InPlace, tmp_path))
    assert list(outcomes) == ["differed"]
    assert "changed model.1, which" in outcomes["differed"]  # the others are saved, although state_dict omits them


class Averaged(Plain):
    def model(self):
        model = super().model().double()
        self.average = AveragedModel(model)
        return model

    def after_update(self, model):
        self.average.eval().update_parameters(model)

    def state_dict(self):
        return self.average.state_dict()

    def load_state_dict(self, state):
        self.average.load_state_dict(state)


class Pruned(Plain):
    def after_update(self, model):
        if self.progress.step % 3 == 0:
            prune.l1_unstructured(model[3], "weight", 0.2)


class PreparedForPruning(Pruned):
    def model(self):
        model = super().model()
        prune.identity(model[3], "weight")
        return model


@pytest.mark.parametrize("task", [Plain, Averaged, PreparedForPruning])
def test_a_complete_restore_passes(task, tmp_path):
    result = resumed(task, tmp_path / "run")
    twin = weft.run(task(), workers=2, steps=8, run_dir=tmp_path / "twin", **THREADS)
    assert weights_of(result).equal(weights_of(twin))
    assert not outcomes_of(result)
    assert not warnings_of(result)


class Decay:
    """Its ``state_dict`` omits ``value``, which follows from ``count``, and ``total``, which does not."""

    def __init__(self):
        self.count = 0
        self.value = 1.0
        self.total = 0

    def step(self):
        self.count += 1
        self.value = 0.5**self.count

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


class Derives(Plain):
    every = 1

    def model(self):
        self.decay = Decay()
        return super().model()

    def after_update(self, model):
        if self.progress.step % self.every == 0:
            self.decay.step()

    def state_dict(self):
        return self.decay.state_dict()

    def load_state_dict(self, state):
        self.decay.load_state_dict(state)


class DerivesLater(Derives):
    every = 2


class DerivesRarely(Derives):
    every = 5


class OmitsTotal(Derives):
    def after_update(self, model):
        super().after_update(model)
        self.decay.total += 1


class ReadsBeforeDeriving(Derives):
    def loss(self, model, batch):
        return super().loss(model, batch) * self.decay.value


class ReadsACopy(Derives):
    def after_update(self, model):
        earlier = copy.copy(self.decay)
        super().after_update(model)
        self.decay.total = earlier.total + 1


class ReadsVars(Derives):
    def after_update(self, model):
        total = vars(self.decay)["total"]
        super().after_update(model)
        self.decay.total = total + 1


class NeverLoads(Derives):
    def load_state_dict(self, state):
        pass


@pytest.mark.parametrize(
    ("task", "outcome"),
    [
        (Derives, []),
        (DerivesLater, []),
        (DerivesRarely, ["not_restored"]),
        (OmitsTotal, ["differed"]),
        (ReadsBeforeDeriving, ["differed"]),
        (ReadsACopy, ["differed"]),
        (ReadsVars, ["differed"]),
        (NeverLoads, ["differed"]),
    ],
)
@allow_warnings("A hook had changed", "The loss of a fixed batch")
def test_an_omitted_value_is_lost_only_if_it_is_read(task, outcome, tmp_path):
    result = resumed(task, tmp_path)
    assert list(outcomes_of(result)) == outcome
    assert sum("self.decay" in text for text in warnings_of(result)) == outcome.count("differed")
    assert not {"__getattribute__", "__setattr__"} & vars(Decay).keys()


@pytest.mark.multiprocess
@pytest.mark.parametrize("pattern", ["sharded", "ps"])
def test_a_derived_value_is_no_loss_under_other_patterns(pattern, tmp_path):
    with weft.warm():
        assert not outcomes_of(resumed(Derives, tmp_path, pattern, JOB))


@allow_warnings("added, removed or reshaped")
def test_new_keys_of_the_model_warn_when_they_are_saved(tmp_path):
    result = weft.run(Pruned(), workers=2, steps=6, save_every=2, run_dir=tmp_path, **THREADS)
    (text,) = warnings_of(result)
    assert "model.3.weight_mask" in text


class ChangesSetting(Declared):
    def after_update(self, model):
        super().after_update(model)
        if self.progress.step == 3:
            model[2].p = 0.1


@pytest.mark.multiprocess
@pytest.mark.parametrize("changes", [{}, {"task_options": {"lr": 0.02}}], ids=["same task", "changed task"])
def test_another_pattern_does_not_call_restored_state_lost(changes, tmp_path):
    with weft.warm():
        weft.run(f"{__name__}:ChangesSetting", "sharded", workers=2, steps=6, run_dir=tmp_path, **JOB)
        result = weft.resume(tmp_path, steps=8, pattern="allreduce", **changes)
    assert list(outcomes_of(result)) == ["not_checked"]
    assert not [text for text in warnings_of(result) if "model.2.p" in text]


class CountingLinear(nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls = unsavable("some")
        return super().forward(x)


class CountsInLastStage(Plain):
    def model(self):
        model = super().model()
        model[5] = CountingLinear(8, 1)
        return model


@pytest.mark.multiprocess
def test_each_pipeline_stage_is_compared(tmp_path):
    with weft.warm():
        result = resumed(CountsInLastStage, tmp_path, "pipeline", JOB)
    assert outcomes_of(result) == {"not_restored": "model.5.calls"}


class FreezesInLoss(Plain):
    def loss(self, model, batch):
        if self.progress.step == 3:
            model[0].bias.requires_grad_(False)
        return super().loss(model, batch)


def test_requires_grad_is_compared(tmp_path, monkeypatch):
    monkeypatch.setattr("weft.engine.attributes.attribute_state.AttributeState.load", lambda self, saved: None)
    assert outcomes_of(resumed(FreezesInLoss, tmp_path)) == {"not_restored": "model.0.bias.requires_grad"}


@dataclass(frozen=True)
class Forgetful(weft.CustomPattern):
    def __post_init__(self):
        vars(self)["steps"] = []

    def setup(self, worker):
        worker.constant = torch.rand(1)
        worker.total = 0
        worker.state["total"] = 0

    def after_optimizer_step(self, worker):
        self.steps.append(worker.step)
        worker.total += 1
        worker.state["total"] += 1


@pytest.mark.multiprocess
@allow_warnings("A hook had changed")
def test_state_of_a_custom_pattern_is_named(tmp_path):
    with weft.warm():
        text = outcomes_of(resumed(Plain, tmp_path, Forgetful(), JOB))["differed"]
    assert "changed pattern.steps, worker.total, which" in text
    assert "worker.state" in text


class WithMemory(weft.CustomPattern):
    memory = {}
    constants = [1, 2]


@dataclass(frozen=True)
class RemembersInClass(WithMemory):
    def before_optimizer_step(self, worker):
        self.memory["total"] = self.memory.get("total", 0) + self.constants[0]


class AppendsInClass(Declared):
    history = []

    def after_update(self, model):
        super().after_update(model)
        if self.progress.step == 3:
            self.history.append(3)


@pytest.mark.multiprocess
@allow_warnings("A hook had changed")
def test_state_in_class_attributes_is_named(tmp_path):
    with weft.warm():
        weft.run(f"{__name__}:AppendsInClass", RemembersInClass(), workers=2, steps=6, run_dir=tmp_path, **JOB)
        result = weft.resume(tmp_path, steps=8)
    assert "changed pattern.memory, self.history, which" in outcomes_of(result)["differed"]


def test_a_checkpoint_without_digests_is_not_checked(tmp_path, monkeypatch):
    monkeypatch.setattr(LostStateCheck, "record", lambda self: [])
    assert list(outcomes_of(resumed(PartlyDeclared, tmp_path))) == ["not_checked"]


def test_a_private_run_stores_no_digests(tmp_path):
    pattern = weft.Federated(clients=4, privacy=weft.Privacy("client", 2.0))
    weft.run(Plain(), pattern, steps=2, run_dir=tmp_path, **THREADS)
    (saved,) = tmp_path.glob("checkpoints/step*")
    assert not checkpoint.load(saved).parts[COMMON_PART].get(DIGESTS)
