"""``accumulate``, ``recompute`` and ``autocast`` lower a client's memory, in a simulation and at a real site."""

from __future__ import annotations

import copy
import gc

import pytest
import torch
from tests.support.new_process import in_new_process
from tests.support.patterns.sites import NAMES, Clinic, Consortium
from tests.support.reference import distance
from tests.support.training import EQUAL, final_parameters, train
from torch import nn
from torch.utils.data import TensorDataset

import weft
from weft import Federated, Privacy
from weft.errors import ConfigError, Incompatible
from weft.sites import messages
from weft.sites.site import TASK_FAILED
from weft.sites.site_file import SiteFile

pytestmark = pytest.mark.full

OWNERS = torch.arange(3).repeat_interleave(torch.tensor([16, 11, 13]))
LR = 0.1
SAVING = {"accumulate": 4, "recompute": True}


class Tokens(weft.Task):
    """A mean over tokens, of which many examples have none. Training on over ``limit`` examples exhausts the memory."""

    def __init__(self, site: int = -1, limit: int = 100, length: int = 5):
        self.site = site
        self.limit = limit
        self.length = length

    def model(self):
        torch.manual_seed(0)
        blocks = [nn.Sequential(nn.Linear(4, 32), nn.GELU(), nn.Linear(32, 4), nn.LayerNorm(4)) for _ in range(6)]
        return nn.Sequential(*blocks, nn.Linear(4, 1))

    def blocks(self, model):
        return list(model)[:-1]

    def data(self):
        generator = torch.Generator().manual_seed(0)
        x = torch.randn(len(OWNERS), self.length, 4, generator=generator)
        mask = torch.arange(self.length) < torch.randint(-2, 6, (len(OWNERS), 1), generator=generator)
        own = (self.site == OWNERS) | (self.site < 0)
        return TensorDataset(x[own], mask[own]), TensorDataset(x[:3], torch.ones_like(mask[:3]))

    def client_of(self, index):
        return int(OWNERS[index])

    def held_out_client_of(self, index):
        return index

    def num_examples(self, batch):
        return batch[1].sum()

    def loss(self, model, batch):
        x, mask = batch
        if len(x) > self.limit and torch.is_grad_enabled():
            torch.empty(1 << 60, dtype=torch.uint8)
        errors = model(x)[..., 0] - x[..., 0]
        return (errors.square() * mask).sum() / mask.sum()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=LR)


def plain_fedavg(rounds, steps, autocast=False):
    """Return the parameters after FedAvg, in which each step uses all examples of its client."""
    task = Tokens()
    dtype = torch.float32 if autocast else torch.float64
    model = task.model().to(dtype)
    x, mask = task.data()[0].tensors
    for _ in range(rounds):
        mean = dict.fromkeys(model.state_dict(), 0)
        for client in range(3):
            own = client == OWNERS
            local = copy.deepcopy(model)
            optimizer = torch.optim.SGD(local.parameters(), lr=LR)
            for _ in range(steps):
                optimizer.zero_grad()
                with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
                    loss = task.loss(local, (x[own].to(dtype), mask[own]))
                loss.backward()
                optimizer.step()
            for name, value in local.state_dict().items():
                mean[name] += value * mask[own].sum() / mask.sum()
        model.load_state_dict(mean)
    return model.state_dict()


def simulate(folder, task, options, batch=16, **settings):
    return train(folder, task, 1, pattern=Federated(**{"rounds": 2} | options), steps=None, batch=batch, **settings)


@pytest.fixture
def consortium(tmp_path):
    with Consortium(tmp_path) as consortium:
        yield consortium


@pytest.mark.parametrize(("options", "limit"), [(SAVING, 4), ({"accumulate": 9}, 2), ({"recompute": True}, 16)])
def test_a_simulation_equals_a_plain_loop(tmp_path, options, limit):
    trained = simulate(tmp_path, Tokens(limit=limit), {"local_steps": 2} | options)
    assert distance(trained, plain_fedavg(2, 2)) <= EQUAL


@pytest.mark.parametrize(
    "options",
    [{"prox": 0.1}, {"control": True}, {"dynamic": 0.1}, {"normalise": True}]
    + [{"personal": rule} for rule in ("tune", "ditto", "head", "norms")],
    ids=str,
)
def test_every_algorithm_equals_its_undivided_run(tmp_path, options):
    divided = simulate(tmp_path / "divided", Tokens(limit=3), options | SAVING, batch=10)
    assert distance(divided, simulate(tmp_path / "whole", Tokens(), options, batch=10)) <= EQUAL


def test_a_resume_may_divide_the_batches(tmp_path):
    simulate(tmp_path, Tokens(), {"local_steps": 2})
    weft.resume(tmp_path / "run", task=Tokens(limit=4), pattern=Federated(rounds=3, local_steps=2, **SAVING))
    assert distance(final_parameters(tmp_path / "run"), plain_fedavg(3, 2)) <= EQUAL


def test_autocast_rounds_as_in_a_plain_loop(tmp_path, consortium):
    options = {"rounds": 1, "autocast": "bf16"}
    server = consortium.make_server(Federated(**options), Tokens(), dtype="auto")
    for name in NAMES:
        consortium.start_site(name, task=Tokens)
        assert not server.admit(name, consortium.ask({name: server.offer})[name])
    consortium.present = NAMES

    expected = plain_fedavg(1, 1, autocast=True)
    rounding = distance(expected, {name: value.float() for name, value in plain_fedavg(1, 1).items()})
    assert distance(consortium.train(1), expected) < rounding / 4
    assert distance(simulate(tmp_path, Tokens(), options, dtype="auto"), expected) < rounding / 4


def test_each_site_may_replace_the_options_of_the_server(consortium):
    consortium.start_site("east", {"limit": 8}, Tokens)
    consortium.start_site("north", {"limit": 4}, Tokens, **SAVING)
    consortium.start_site("west", {"limit": 2}, Tokens, accumulate=100)
    consortium.serve(Federated(rounds=2, local_steps=2, accumulate=2), Tokens())
    assert distance(consortium.train(2), plain_fedavg(2, 2)) <= EQUAL
    assert not consortium.warnings


def test_a_site_keeps_its_residuals_if_the_server_changes_the_options(tmp_path, consortium):
    options = {"rounds": 2, "compress": "topk:0.1"}
    for name in NAMES:
        consortium.start_site(name, {"dropout": 0.0})
    server = consortium.serve(Federated(**options), Clinic(dropout=0.0))
    assert not {*SAVING, "autocast"} & server.offer.options.keys()  # earlier releases would decline them
    consortium.train(1)
    server.offer.options["accumulate"] = 2
    consortium.ask(dict.fromkeys(NAMES, server.offer))
    assert distance(consortium.train(1), simulate(tmp_path, Clinic(dropout=0.0), options)) <= EQUAL


@pytest.mark.parametrize(
    ("privacy", "advice"),
    [(Privacy(), "accumulate = 2 or more, or recompute = true"), (Privacy("example", 1.0), "a smaller --batch")],
)
def test_only_its_operator_learns_that_a_site_is_out_of_memory(consortium, privacy, advice):
    consortium.start_site("east", {"limit": 8}, Tokens)
    server = consortium.make_server(Federated(rounds=1, privacy=privacy), Tokens())
    assert consortium.ask({"east": server.offer})["east"].body == messages.Declined(TASK_FAILED)
    assert advice in str(consortium.sites["east"].failure)


class OwnBackward(Tokens):
    def loss(self, model, batch):
        super().loss(model, batch).backward()
        return super().loss(model, batch)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"autocast": "fp16"}, "Use autocast=bf16"),
        ({"autocast": "bf16"}, "would override --dtype float64"),
        ({"accumulate": 0}, "accumulate=0 is invalid"),
        ({"accumulate": 17}, "at most 16"),
        ({"recompute": True, "stack": "on"}, "one client at a time"),
        ({"accumulate": 2, "privacy": "example"}, "not supported with privacy=example"),
    ],
)
def test_an_option_that_cannot_apply_is_rejected(tmp_path, options, message):
    with pytest.raises(ConfigError, match=message):
        simulate(tmp_path, Tokens(), options)


def test_a_loss_that_calls_backward_is_not_divided(tmp_path):
    with pytest.raises(Incompatible, match="calls backward"):
        simulate(tmp_path, OwnBackward(), {"accumulate": 2})


def test_a_site_file_sets_the_options_except_for_private_runs(tmp_path):
    path = tmp_path / "site.toml"
    path.write_text('task = "digits"\naccumulate = 4\nrecompute = true\n')
    file = SiteFile.read(path)
    assert file.own_options == SAVING
    assert "does not support" in file.why_refused(Federated(privacy="client"), 3)
    with pytest.raises(ConfigError, match="neither accumulate nor recompute"):
        SiteFile("digits", privacy_epsilon=1.0, recompute=True)


def peak_bytes(function, *args, **kwargs):
    gc.collect()
    torch.cuda.init()
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    function(*args, **kwargs)
    return torch.cuda.max_memory_allocated() - before


def join_and_train(folder, task, task_options, pattern, **rules):
    folder.mkdir()
    with Consortium(folder) as consortium:
        consortium.start_site("east", task_options, task, **rules)
        site = consortium.sites["east"]
        site.accept(consortium.make_server(pattern, task(**task_options), dtype="auto").offer)
        site.trainer.train(messages.Train(0, [{}], b"", 0, 0), b"")


def peaks_of_sites(folder):
    rules = {"plain": {}, "accumulate": {"accumulate": 4}, "recompute": {"recompute": True}}
    return {
        name: peak_bytes(join_and_train, folder / name, Tokens, {"length": 500}, Federated(rounds=1), **each)
        for name, each in rules.items()
    }


@pytest.mark.multiprocess
@pytest.mark.gpus(1)
def test_the_options_lower_the_peak_of_a_site(tmp_path):
    peaks = in_new_process(peaks_of_sites, tmp_path)
    assert peaks["accumulate"] < 0.5 * peaks["plain"]
    assert peaks["recompute"] < 0.6 * peaks["plain"]


class FrozenBase(Clinic):
    def model(self):
        base = nn.Sequential(nn.Linear(6, 256), *(nn.Linear(256, 256) for _ in range(30)))
        self.network = nn.Sequential(base.requires_grad_(False), nn.Linear(256, 1))
        self.network.cycle = [self.network]
        return self.network


@pytest.mark.multiprocess
@pytest.mark.gpus(1)
def test_a_private_site_holds_one_model_at_a_time(tmp_path):
    pattern = Federated(rounds=1, privacy=Privacy("example", 1.0))
    peak = in_new_process(peak_bytes, join_and_train, tmp_path / "site", FrozenBase, {}, pattern)
    assert 1 < peak / sum(p.nbytes for p in FrozenBase().model().parameters()) < 1.5
