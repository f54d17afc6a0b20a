"""Each run compares the loss of its split or wrapped model with that of the unchanged model."""

import os
import random

import pytest
import torch
import torch.nn.functional as F
from tests.support.patterns.joining import events_of
from tests.support.reference import Regression
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.utils.data import IterableDataset

import weft
from weft.engine.checks import split_loss as split_check
from weft.engine.inspection.fingerprints import LARGE
from weft.engine.model.block_forward import BlockForward
from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("split_finely")]
WIDTH = 128  # large enough for deferred initialization


class Block(nn.Module):
    def __init__(self, quirk):
        super().__init__()
        self.quirk = quirk
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)
        self.generator = torch.Generator().manual_seed(0)

    def forward(self, x):
        y = self.down(F.dropout(self.up(x).tanh(), 0.3 * (self.quirk == "dropout"), self.training))
        if self.quirk == "dropout":
            y = y * (1 + random.random())
        if self.quirk == "entropy":
            y = y * (1 + os.urandom(1)[0] / 64)
        is_detected = {
            "FSDP": isinstance(self, FSDPModule),
            "DTensor": isinstance(self.up.weight, DTensor),
            "distributed": torch.distributed.is_initialized(),
            "wrapper": isinstance(self.forward, BlockForward),
            "compiler": torch.compiler.is_compiling(),
        }
        return x + y * (3 if is_detected.get(self.quirk) else 1)


class Quirky(Regression):
    def __init__(self, quirk=""):
        super().__init__()
        self.quirk = quirk

    def model(self):
        return nn.Sequential(nn.Linear(6, WIDTH), *(Block(self.quirk) for _ in range(3)), nn.Linear(WIDTH, 1))

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=1e-3)


def run(task, pattern, run_dir, workers=2, **settings):
    return weft.run(task, pattern, workers=workers, batch=8, run_dir=run_dir, **{"steps": 2} | settings)


ISLANDS = weft.LocalSGD(island=2, within=weft.Sharded())


@pytest.mark.parametrize(
    ("quirk", "pattern", "workers"),
    [
        pytest.param("FSDP", weft.Sharded(), 2, marks=pytest.mark.ci),
        ("FSDP", ISLANDS, 4),
        ("DTensor", weft.Tensor(), 2),
        ("distributed", weft.Pipeline(), 2),
        ("wrapper", weft.AllReduce(recompute=True), 2),
    ],
)
def test_a_model_that_changes_stops_the_run_before_training(tmp_path, quirk, pattern, workers):
    with pytest.raises(weft.WeftError, match="would train another function"):
        run(Quirky(quirk), pattern, tmp_path, workers)
    assert not events_of(tmp_path, "step")


@pytest.mark.parametrize(
    ("pattern", "workers"),
    [
        (weft.Sharded(autocast="bf16", recompute=True), 2),
        (weft.Pipeline(schedule="zbv"), 2),
        (weft.Mesh(tensor=2, pipeline=2), 4),
        (weft.LocalSGD(within=weft.AllReduce(recompute=True)), 2),
    ],
)
def test_random_numbers_are_aligned(tmp_path, pattern, workers):
    verified = run(Quirky("dropout"), pattern, tmp_path, workers).verified
    assert "split_loss" in verified["checked"]
    assert "split_loss" not in verified["not_checked"]


class Squashed(nn.Module):
    """Keeps the order of its inputs, which is all that BatchNorm keeps of two examples."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(6, 8)
        self.norm = nn.BatchNorm1d(8, eps=1e-30)

    def forward(self, x):
        x = self.linear(x)
        return self.norm(x if isinstance(self, FSDPModule) else x.tanh())[:, :1]


class Normalized(Quirky):
    def model(self):
        return Squashed()


def test_batch_norm_does_not_hide_a_change(tmp_path):
    with pytest.raises(weft.WeftError, match="would train another function"):
        run(Normalized(), weft.Sharded(), tmp_path)


class Clamped(Quirky):
    def loss(self, model, batch):
        model[0].bias.data.clamp_(-0.1, 0.1)
        return super().loss(model, batch)


@pytest.mark.parametrize(
    ("task", "pattern", "reason"),
    [
        (Quirky("entropy"), weft.Sharded(), "rounding or random numbers"),
        (Clamped(), weft.AllReduce(recompute=True), "writes to parameter 0.bias"),
    ],
)
def test_an_unfair_comparison_is_not_an_alarm(tmp_path, task, pattern, reason):
    assert reason in run(task, pattern, tmp_path).verified["not_checked"]["split_loss"]


def test_a_new_layout_is_checked_again(tmp_path):
    task = Quirky("DTensor")
    run(task, weft.Sharded(), tmp_path)
    weft.resume(tmp_path, task=task, steps=3, workers=3)
    with pytest.raises(weft.WeftError, match="would train another function"):
        weft.resume(tmp_path, task=task, steps=4, workers=2, pattern=weft.Tensor())
    assert weft.resume(tmp_path, task=task, steps=4, workers=3, pattern=weft.Sharded()).steps == 4


class Stream(IterableDataset):
    def __init__(self, dataset):
        self.dataset = dataset

    def __iter__(self):
        return iter(self.dataset)


class Stateful(Quirky):
    """Has a counter, a generator and running statistics, which all affect the result."""

    calls = 0

    def data(self):
        train, test = super().data()
        return Stream(train) if self.quirk == "stream" else train, test

    def model(self):
        return nn.Sequential(nn.BatchNorm1d(6), *super().model())

    def loss(self, model, batch):
        self.calls += 1
        noise = torch.randn(6, generator=model[2].generator)
        return self.calls * super().loss(model, (batch[0] + noise, batch[1]))


@pytest.mark.parametrize("quirk", ["dropout", "stream"])
def test_the_check_leaves_no_trace(tmp_path, monkeypatch, quirk):
    pattern = weft.AllReduce(recompute=True)
    checked = run(Stateful(quirk), pattern, tmp_path / "checked", cluster="inprocess")
    monkeypatch.setattr(split_check, "is_new_layout", lambda ctx: False)
    unchecked = run(Stateful(quirk), pattern, tmp_path / "unchecked", cluster="inprocess")
    assert "split_loss" in checked.verified["checked"]
    assert "split_loss" not in unchecked.verified["checked"]
    torch.testing.assert_close(final_parameters(checked.run_dir), final_parameters(unchecked.run_dir), rtol=0, atol=0)


class Compiled(Quirky):
    """Logs each graph that is compiled."""

    def __init__(self, quirk, log):
        super().__init__(quirk)
        self.log = log

    def model(self):
        def backend(graph, inputs):
            with self.log.open("a") as file:
                print(os.getpid(), file=file)
            return graph

        torch.compiler.set_default_backend(backend)
        return super().model()


def test_compiled_blocks_are_checked_with_the_graphs_that_training_uses(tmp_path):
    pattern = weft.Sharded(compile=True)
    with pytest.raises(weft.WeftError, match="compile=true, .* would train another function"):
        run(Compiled("compiler", tmp_path / "of the check"), pattern, tmp_path / "wrong")
    result = run(Compiled("", tmp_path / "of the run"), pattern, tmp_path / "right")
    assert "split_loss" in result.verified["checked"]
    graphs = [len((tmp_path / name).read_text().split()) for name in ("of the check", "of the run")]
    assert graphs[0] == graphs[1] <= 2 * 4  # on each worker, the three blocks share theirs


class WithBank(Quirky):
    """Each step overwrites a memory bank that is too large to copy for a check."""

    def model(self):
        model = super().model()
        self.bank = torch.ones(LARGE // 4 + 1)
        if self.quirk == "buffer":
            model.register_buffer("bank", vars(self).pop("bank"))
        return model

    def loss(self, model, batch):
        bank = model.bank if self.quirk == "buffer" else self.bank
        scale = float(bank[0])
        if model.training:
            bank.mul_(0.5)
        return scale * super().loss(model, batch)

    def evaluate(self, model, batch):
        return {"scale": ((model.bank if self.quirk == "buffer" else self.bank)[0], 1)}


@pytest.mark.parametrize(("place", "outcome"), [("buffer", "checked"), ("attribute", "not_checked")])
def test_large_state_is_left_as_it_was(tmp_path, place, outcome):
    wrapped = run(WithBank(place), weft.AllReduce(recompute=True), tmp_path / "wrapped", workers=1)
    plain = run(WithBank(place), weft.AllReduce(), tmp_path / "plain", workers=1)
    assert "split_loss" in wrapped.verified[outcome]
    assert wrapped.loss == plain.loss
    assert plain.metrics["scale"] == 0.5**2


class OneOpenFile(torch.utils.data.Dataset):
    """Closes one file when it opens another."""

    def __init__(self, folder):
        self.folder = folder
        self.files = {1: open(f"{folder}/1")}  # noqa: SIM115

    def __len__(self):
        return 32

    def __getitem__(self, index):
        number = index // 16
        if number not in self.files:
            self.files.popitem()[1].close()
            self.files[number] = open(f"{self.folder}/{number}")  # noqa: SIM115
        self.files[number].seek(0)
        return torch.full((6,), float(self.files[number].read())), torch.zeros(1)


class FromFiles(Quirky):
    def data(self):
        return OneOpenFile(self.quirk), super().data()[1]


def test_a_check_does_not_bring_back_closed_files(tmp_path):
    for number in range(2):
        (tmp_path / str(number)).write_text(str(number))
    assert run(FromFiles(str(tmp_path)), weft.Sharded(), tmp_path / "run", steps=4).steps == 4


class Insensitive(Quirky):
    def loss(self, model, batch):
        return 7 + 0.02 * super().loss(model, batch).float().tanh() + 0.05 * isinstance(model, FSDPModule)


def test_half_precision_does_not_excuse_a_difference_that_rounding_cannot_cause(tmp_path):
    with pytest.warns(UserWarning, match="another function"):
        verified = run(Insensitive(), weft.Sharded(autocast="bf16"), tmp_path).verified
    assert list(verified["differed"]) == ["split_loss"]
