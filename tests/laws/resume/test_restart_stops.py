"""A restored run stops if it has lost state that matters, and only then."""

import json
import random
import time

import numpy as np
import pytest
import torch
from tests.support.patterns.restores import JOB, LAYOUTS, Plain, warnings_of, weights_of
from tests.support.tiers import allow_warnings

import weft
from weft.errors import LostState, MemberFailed
from weft.testing import kill, raise_error

pytestmark = [
    pytest.mark.full,
    pytest.mark.multiprocess,
    pytest.mark.usefixtures("strict_warnings"),
    allow_warnings("Splitting saves almost no memory", "The restart may change the result"),
]

KILLED = JOB | {"workers": 2, "steps": 12, "save_every": 4, "faults": [kill(rank=1, step=7)], "restarts": 1}
CALLS = 0
UNSEEDED = []
SEEDED = np.random.default_rng(0)


def saved_steps(folder):
    return sorted(int(path.name.split("-")[1]) for path in folder.glob("checkpoints/step-*"))


def notes_of(task, folder):
    weft.run(task, workers=2, steps=1, run_dir=folder, **JOB)
    return " ".join(json.loads((folder / "plan.json").read_text())["notes"])


class CountsInGlobal(Plain):
    def loss(self, model, batch):
        global CALLS
        CALLS += 1
        return super().loss(model, batch) * min(1.0, CALLS / 10)


@pytest.mark.parametrize("pattern", ["allreduce", "sharded", weft.LocalSGD(every=2)], ids=str)
@allow_warnings("was repeated with a loss of")
def test_a_restart_that_computes_other_losses_stops_until_the_user_accepts_that(pattern, tmp_path):
    task = f"{__name__}:CountsInGlobal"
    with weft.warm():
        with pytest.raises(LostState, match=r"(?s)Step 5 was repeated with a loss of.*--accept-lost-state"):
            weft.run(task, pattern, run_dir=tmp_path, **KILLED)
        with pytest.raises(LostState, match="Step 5 was repeated"):
            weft.resume(tmp_path)
        assert saved_steps(tmp_path) == [4]
        assert weft.resume(tmp_path, accept_lost_state=True).steps == 12


def test_a_difference_in_the_step_before_a_save_is_not_saved(tmp_path):
    job = KILLED | {"save_every": 2, "faults": [kill(rank=1, step=6)]}
    with weft.warm(), pytest.raises(LostState):
        weft.run(f"{__name__}:CountsInGlobal", run_dir=tmp_path, **job)
    assert saved_steps(tmp_path)[-1] == 4


class Prunes(Plain):
    at = 3

    def prune(self, model):
        mask = torch.tensor([0.0, 0.0, 1.0, 1.0])
        model[0].weight.data.mul_(mask)
        model[0].weight.register_hook(lambda gradient: gradient * mask)

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.05)

    def after_update(self, model):
        if self.progress.step == self.at:
            self.prune(model)


class PrunesAtOnce(Prunes):
    at = 1


class LogsInHook(Plain):
    """The witness loss cannot see this hook."""

    def after_update(self, model):
        if self.progress.step == 3:
            model[5].register_forward_hook(lambda *_: None)


@pytest.mark.parametrize(("pattern", "workers"), [pytest.param(*each.values, id=each.id) for each in LAYOUTS])
def test_every_pattern_notices_a_lost_hook(pattern, workers, tmp_path):
    unit = "epochs" if pattern.name == "federated" else "steps"
    job = JOB | {"workers": workers, unit: 400, "save_every": 4, "faults": [raise_error(rank=0, step=6)]}
    with weft.warm():
        with pytest.raises(MemberFailed):
            weft.run(LogsInHook(), pattern, run_dir=tmp_path, **job)
        before = saved_steps(tmp_path)  # under ps, the other worker trains on until the failure is reported
        with pytest.raises(LostState, match="hook <lambda> on model.5"):
            weft.resume(tmp_path, task=LogsInHook())
    assert saved_steps(tmp_path) == before


@allow_warnings("the hook <lambda> on model.0.weight")
def test_pruned_weights_do_not_grow_back_unless_the_user_accepts_that(tmp_path):
    with weft.warm():
        with pytest.raises(LostState, match="hook <lambda> on model.0.weight"):
            weft.run(Prunes(), run_dir=tmp_path, **KILLED)
        assert saved_steps(tmp_path) == [4]
        result = weft.resume(tmp_path, task=Prunes(), accept_lost_state=True)
    assert "restored_hooks" in result.verified["differed"]
    assert result.model()[0].weight[:, :2].any()


class RemovesHook(Plain):
    def model(self):
        model = super().model()
        self.handle = model[0].weight.register_hook(torch.zeros_like)
        return model

    def after_update(self, model):
        if self.progress.step == 3:
            self.handle.remove()


def test_a_hook_that_training_has_removed_must_not_return(tmp_path):
    with weft.warm(), pytest.raises(LostState, match="hook zeros_like on model.0.weight"):
        weft.run(RemovesHook(), run_dir=tmp_path, **KILLED)


class RegistersAgain(Plain):
    """Its ``state_dict`` leaves out the flag. A second copy of the hook would change the gradient again."""

    is_registered = False

    def loss(self, model, batch):
        if not self.is_registered:
            model[0].weight.register_hook(lambda gradient: gradient / 2)
            self.is_registered = True
        return super().loss(model, batch)

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.05)

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


def test_a_check_leaves_no_hook_behind(tmp_path):
    with weft.warm():
        twin = weft.run(RegistersAgain(), workers=2, steps=8, run_dir=tmp_path / "twin", **JOB)
        weft.run(RegistersAgain(), workers=2, steps=4, run_dir=tmp_path / "run", **JOB)
        result = weft.resume(tmp_path / "run", task=RegistersAgain(), steps=8)
    assert "witness_loss" in result.verified["checked"]
    assert weights_of(result).equal(weights_of(twin))


class RegistersIfMissing(Plain):
    def loss(self, model, batch):
        if not model[0]._forward_hooks:
            model[0].register_forward_hook(lambda module, inputs, output: output / 2)
        return super().loss(model, batch)


class RegistersInEvaluation(Plain):
    def evaluate(self, model, batch):
        if not model[0]._forward_hooks:
            model[0].register_forward_hook(lambda *_: None)
        return super().evaluate(model, batch)


class ReadsHiddenStatesOnce(Plain):
    def model(self):
        import transformers

        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
        return transformers.BertModel(transformers.BertConfig(vocab_size=8, **sizes), add_pooling_layer=False)

    def loss(self, model, batch):
        output = model((batch[0] > 0).long(), output_hidden_states=self.progress.step == 1)
        return (output.last_hidden_state[:, 0, :1] - batch[1]).square().mean()


class KeepsLogsAndTimers(Plain):
    def model(self):
        self.losses = []
        self.norms = []
        self.cache = {}
        self.began = time.time()
        return super().model()

    def loss(self, model, batch):
        loss = super().loss(model, batch)
        self.losses.append(loss.item())
        self.cache.setdefault(len(batch[0]), torch.ones(len(batch[0])))
        return loss

    def after_update(self, model):
        self.norms.append(model[0].weight.norm())
        self.seconds = time.time() - self.began


class LogsUndeclared(KeepsLogsAndTimers):
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


@pytest.mark.parametrize(
    "task", [RegistersIfMissing, RegistersInEvaluation, ReadsHiddenStatesOnce, KeepsLogsAndTimers, LogsUndeclared]
)
def test_harmless_state_survives_a_kill(task, tmp_path):
    with weft.warm():
        twin = weft.run(task(), workers=2, steps=12, run_dir=tmp_path / "twin", **JOB)
        result = weft.run(task(), eval_every=2, run_dir=tmp_path / "run", **KILLED)
    assert weights_of(result).equal(weights_of(twin))
    assert not result.verified["differed"]
    assert not warnings_of(result)


class Noisy(Plain):
    def __init__(self, source):
        self.source = source
        self.depends_on_batch_division = source == "coin"  # the preflight may draw the same side several times

    def loss(self, model, batch):
        if self.source == "unseeded" and not UNSEEDED:
            UNSEEDED.append(np.random.default_rng())
        generator = {"seeded": [SEEDED], "unseeded": UNSEEDED}.get(self.source, [random.SystemRandom()])[0]
        noise = generator.random()
        return super().loss(model, batch) * (1 + (noise > 0.5 if self.source == "coin" else noise))


@pytest.mark.parametrize("source", ["system", "coin", "seeded", "unseeded"])
@allow_warnings("was repeated with a loss of", "The loss of a fixed batch")
def test_a_random_loss_survives_a_kill_and_a_resume(source, tmp_path):
    task = f"{__name__}:Noisy"
    job = KILLED | {"steps": 32, "save_every": 16, "faults": [kill(rank=1, step=30)]}
    with weft.warm():
        weft.run(task, task_options={"source": source}, run_dir=tmp_path, **job)
        assert weft.resume(tmp_path, steps=34).steps == 34


def test_the_plan_says_that_a_restart_would_stop(tmp_path):
    with weft.warm():
        assert "The loss depends on CALLS" in notes_of(f"{__name__}:CountsInGlobal", tmp_path / "global")
        assert "hook <lambda> on model.0.weight, so a restart" in notes_of(PrunesAtOnce(), tmp_path / "once")
        assert "restart" not in notes_of(RegistersIfMissing(), tmp_path / "again")
