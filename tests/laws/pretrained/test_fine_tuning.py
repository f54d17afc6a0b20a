"""New heads, reference passes, prefix tuning and unusual initializations, compared with a plain PyTorch loop."""

import copy
import json
import shutil
import warnings
from contextlib import contextmanager
from dataclasses import dataclass

import pytest
import torch
from tests.support.reference import distance
from tests.support.training import EQUAL
from torch import nn

import weft
from weft.engine.preflight.parent_weights import check_parent
from weft.errors import CheckpointError, ConfigError
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.preflight import trial_model
from weft.testing import kill

pytestmark = pytest.mark.usefixtures("split_finely")

JOB = {"batch": 8, "dtype": "float64", "device": "cpu"}
WIDTH = 128  # large enough for deferred initialization


@pytest.fixture(scope="module")
def warm_peft(warm):
    pytest.importorskip("peft")
    with weft.warm(["peft", "transformers.models.gpt2.modeling_gpt2", "weft.patterns.model_parallel.preflight.learn"]):
        yield


class FullBatch(weft.Task):
    """Every batch is the whole training set, so the reference needs nothing from Weft."""

    def model(self):
        torch.manual_seed(0)
        return self.build().double().train()

    def data(self):
        rows = list(torch.randint(100, (11, 4), generator=torch.Generator().manual_seed(0)))
        return rows[:8], rows[8:]

    def loss(self, model, batch):
        return (model(batch) - 1).square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.05, weight_decay=0.01)


def train_plainly(task, steps, first_weights=None):
    model = task.model()
    model.load_state_dict(first_weights or {}, strict=False)
    optimizer = task.optimizer([p for p in model.parameters() if p.requires_grad])
    for _ in range(steps):
        optimizer.zero_grad()
        task.loss(model, torch.stack(FullBatch().data()[0])).backward()
        optimizer.step()
    return model.state_dict()


def notes_of(run):
    return " ".join(json.loads((run / "plan.json").read_text())["notes"])


class Net(nn.Module):
    def __init__(self, depth=2, classes=WIDTH, bias=True):
        super().__init__()
        self.embedding = nn.Embedding(WIDTH, WIDTH)
        self.layers = nn.ModuleList(
            nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH)) for _ in range(depth)
        )
        self.head = nn.Linear(WIDTH, classes, bias=bias)

    def forward(self, tokens):
        x = self.embedding(tokens)
        for layer in self.layers:
            x = x + layer(x)
        return self.head(x)


# -- --init-matching


class Parent(FullBatch):
    def build(self):
        return Net()


class NewHead(FullBatch):
    def build(self):
        net = Net(depth=3, classes=6, bias=False)
        net.layers[1:].requires_grad_(False)  # one of them is loaded, and one is new
        return net


class NewHeadWithCopy(NewHead):
    """Needs its first weights again after every restart."""

    def model(self):
        self.net = super().model()
        return self.net

    def optimizer(self, params):
        self.copies = {"reference": copy.deepcopy(self.net).requires_grad_(False)}
        return super().optimizer(params)

    def loss(self, model, batch):
        return (model(batch) + self.copies["reference"](batch)).square().mean()


MATCHING = {
    "allreduce": (NewHeadWithCopy(), weft.AllReduce(), 3),
    "localsgd": (NewHead(), weft.LocalSGD(every=1), 2),
    "gossip": (NewHead(), weft.Gossip(), 2),
    "federated": (NewHead(), weft.Federated(clients=2), 2),
    "ps": (NewHead(), weft.ParameterServer(servers=2), 2),
    "sharded": (NewHead(), weft.Sharded(), 3),
    "tensor": (NewHeadWithCopy(), weft.Tensor(), 2),
    "pipeline": (NewHead(), weft.Pipeline(), 2),
    "mesh": (NewHead(), weft.Mesh(sharded=2, tensor=2), 4),
}


@pytest.mark.multiprocess
@pytest.mark.parametrize("name", MATCHING)
def test_init_matching_with_a_restart_and_a_resume(tmp_path, warm_peft, name):
    task, pattern, workers = MATCHING[name]
    run = tmp_path / "run"
    parent = weft.run(Parent(), cluster="inprocess", **JOB, steps=2, run_dir=tmp_path / "parent").run_dir
    faults = [] if name in ("gossip", "ps") else [kill(rank=1, step=2)]  # those two continue without a restart
    settings = {"workers": workers, "steps": 3, "save_every": 0, "faults": faults, "restarts": 1, "run_dir": run}
    weft.run(task, pattern, **JOB, **settings, init_from=parent, init_matching=True)
    for text in ("shapes differ: head.weight.", "checkpoint lacks: layers.2.*.", "model lacks: head.bias."):
        assert text in notes_of(run)
    shutil.rmtree(parent)
    weft.resume(run, task=task, steps=5)

    body = {key: value for key, value in train_plainly(Parent(), 2).items() if not key.startswith("head.")}
    assert distance(final_parameters(run), train_plainly(copy.copy(task), 5, body)) < EQUAL


class Renamed(FullBatch):
    def build(self):
        return nn.Sequential(Net())


@pytest.mark.ci
def test_init_matching_is_explicit_and_does_not_loosen_a_resume(tmp_path):
    job = JOB | {"cluster": "inprocess", "steps": 1}
    parent = weft.run(Parent(), **job, run_dir=tmp_path / "parent").run_dir
    with pytest.raises(CheckpointError, match=r"head\.bias .* add --init-matching"):
        weft.run(NewHead(), **job, init_from=parent, run_dir=tmp_path / "strict")
    with pytest.raises(CheckpointError, match="finds no parameter"):
        weft.run(Renamed(), **job, init_from=parent, init_matching=True, run_dir=tmp_path / "renamed")
    with pytest.raises(ConfigError, match="Add --init-from"):
        weft.run(NewHead(), **job, init_matching=True, run_dir=tmp_path / "alone")
    weft.run(NewHead(), **job, init_from=parent, init_matching=True, run_dir=tmp_path / "run")
    with pytest.raises(CheckpointError, match="The checkpoint is for a different model"):
        weft.resume(tmp_path / "run", task=Parent(), steps=2)


@pytest.mark.parametrize(
    ("dropped", "listed"),
    [
        ("head.", "head.bias"),  # the weight is loaded under its other name
        (".2.bias", "layers.0.2.bias, layers.1.2.bias"),
        ("bias", "layers.*.*.bias, head.bias"),
        ("layers.1.", "layers.1.*"),
        ("layers.", "layers.*"),
    ],
)
def test_the_plan_lists_exactly_the_tensors_that_are_not_loaded(dropped, listed):
    model = Net()
    model.head.weight = model.embedding.weight
    saved = {name: value for name, value in model.state_dict().items() if dropped not in name}
    *ties, note = check_parent(saved, model, only_matching=True)
    assert note.endswith(f"lacks: {listed}.")
    expected_ties = ["embedding.weight, head.weight."] if "head.weight" in saved else []
    assert [text.partition("ties: ")[2] for text in ties] == expected_ties


def test_a_matching_counter_is_not_enough():
    with pytest.raises(CheckpointError, match="finds no parameter"):
        check_parent(nn.BatchNorm1d(3).state_dict(), nn.BatchNorm1d(4), only_matching=True)


# -- Recipes on a split model


@contextmanager
def frozen_module(model):
    model.requires_grad_(False)
    yield
    model.requires_grad_(True)


@contextmanager
def frozen_list(model):
    params = list(model.parameters())
    for p in params:
        p.requires_grad = False
    yield
    for p in params:
        p.requires_grad = True


@dataclass
class FrozenPass(Parent):
    frozen: object
    is_first: bool = True

    def loss(self, model, batch):
        output = None if self.is_first else model(batch)
        with self.frozen(model):
            target = model(batch.flip(1))
        if self.is_first:
            output = model(batch)
        return (output - target).square().mean()


def gpt2(depth):
    import transformers

    no_dropout = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0)
    config = transformers.GPT2Config(vocab_size=300, n_positions=8, n_embd=WIDTH, n_layer=depth, n_head=2, **no_dropout)
    return transformers.GPT2LMHeadModel(config)


class Preference(FullBatch):
    def build(self):
        import peft

        config = peft.LoraConfig(fan_in_fan_out=True, init_lora_weights=False, modules_to_save=["lm_head"])
        with warnings.catch_warnings(action="ignore"):  # the head is no longer tied
            return peft.get_peft_model(gpt2(depth=2), config)

    def loss(self, model, batch):
        with torch.no_grad(), model.disable_adapter():
            reference = model(input_ids=batch).logits
        return -nn.functional.logsigmoid(model(input_ids=batch).logits - reference).mean()


class PreferenceWithNewTokens(Preference):
    def build(self):
        import peft

        base = gpt2(depth=2)
        base.resize_token_embeddings(302)
        return peft.get_peft_model(base, peft.LoraConfig(fan_in_fan_out=True, trainable_token_indices=[300, 301]))


class Abridged(FullBatch):
    def data(self):
        trial_model.MAX_WHOLE_BYTES = 1  # in the preflight's process, which then skips blocks
        return super().data()


class Prefix(Abridged):
    def build(self):
        import peft

        return peft.get_peft_model(gpt2(depth=8), peft.PrefixTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2))

    def loss(self, model, batch):
        return model(input_ids=batch).logits.square().sum(-1).mean()


class Normalized(Abridged):
    def build(self):
        net = Net(depth=7)
        nn.init.trunc_normal_(net.embedding.weight)
        for layer in net.layers:
            nn.utils.parametrizations.weight_norm(layer[0])
            with warnings.catch_warnings(action="ignore", category=FutureWarning):
                nn.utils.weight_norm(layer[2])
        return net


RECIPES = {
    "frozen module": (FrozenPass(frozen_module), weft.Sharded(), 3),
    "frozen list": (FrozenPass(frozen_list), weft.Sharded(), 2),
    "frozen list, gathered": (FrozenPass(frozen_list), weft.Sharded(reshard=False, accumulate=2), 2),
    "frozen last": (FrozenPass(frozen_module, is_first=False), weft.Sharded(), 2),
    "frozen, tensor": (FrozenPass(frozen_module), weft.Tensor(), 2),
    "disable_adapter": (Preference(), weft.Sharded(), 3),
    "disable_adapter, recomputed": (Preference(), weft.Sharded(recompute=True, reshard=False), 2),
    "disable_adapter, mesh": (Preference(), weft.Mesh(sharded=2, tensor=2), 4),
    "disable_adapter, new tokens": (PreferenceWithNewTokens(), weft.Sharded(), 2),
    "prefix": (Prefix(), weft.Pipeline(), 3),
    "prefix, sharded": (Prefix(), weft.Sharded(), 2),
    "weight_norm, sharded": (Normalized(), weft.Sharded(), 2),
    "weight_norm, tensor": (Normalized(), weft.Tensor(), 2),
    "weight_norm, pipeline": (Normalized(), weft.Pipeline(), 2),
}


@pytest.mark.multiprocess
@pytest.mark.parametrize("name", RECIPES)
def test_recipe_equals_a_plain_loop(tmp_path, warm_peft, name):
    task, pattern, workers = RECIPES[name]
    result = weft.run(task, pattern, **JOB, workers=workers, steps=2, eval_every=1, run_dir=tmp_path)
    assert "split_loss" in result.verified["checked"], result.verified
    assert "initialized block by block" in notes_of(tmp_path)
    assert ("The preflight skipped" in notes_of(tmp_path)) == isinstance(task, Abridged)
    weft.resume(tmp_path, task=task, steps=4)
    assert distance(final_parameters(tmp_path), train_plainly(task, 4)) < EQUAL


@pytest.mark.multiprocess
def test_a_frozen_first_pass_with_bfloat16_gathers_resumes_exactly(tmp_path, warm_peft):
    task = FrozenPass(frozen_list)
    job = JOB | {"dtype": "float32", "workers": 2, "pattern": weft.Sharded(autocast="bf16")}
    weft.run(task, **job, steps=3, run_dir=tmp_path / "whole")
    weft.run(task, **job, steps=1, run_dir=tmp_path / "run")
    weft.resume(tmp_path / "run", task=task, steps=3)
    assert distance(final_parameters(tmp_path / "run"), final_parameters(tmp_path / "whole")) == 0
    expected = {name: value.float() for name, value in train_plainly(task, 3).items()}
    assert distance(final_parameters(tmp_path / "run"), expected) < 1e-6


class UsesHeadAfterward(Parent):
    def loss(self, model, batch):
        with frozen_list(model):
            features = model(batch)
        return model.head(features).square().mean()


@pytest.mark.multiprocess
def test_an_unfreezing_reaches_a_parameter_that_is_still_gathered(tmp_path, warm_peft):
    weft.run(UsesHeadAfterward(), "sharded", **JOB, workers=2, steps=2, run_dir=tmp_path)
    assert distance(final_parameters(tmp_path), train_plainly(UsesHeadAfterward(), 2)) < EQUAL
