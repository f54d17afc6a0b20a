"""Federated algorithms match their papers, regardless of which worker simulates which client."""

from __future__ import annotations

import dataclasses
import json
import math
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tests.support.patterns.federated import BATCH, CLIENTS, ROUNDS, order_of, train_federated_reference
from tests.support.reference import Regression, cast, distance, seed, train_reference
from tests.support.tiers import rest_full
from tests.support.training import EQUAL, train
from torch import Tensor, nn
from torch.utils.data import Dataset

import weft
from weft import Combine, Devices, Federated, Personal, Server
from weft.codecs.spec import parse as parse_codec
from weft.config import Config
from weft.data.partition import parse
from weft.data.seeding import key_int
from weft.errors import ConfigError, Incompatible, MemberFailed, TaskError
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.federated.client_data import validation_indices
from weft.patterns.federated.compression import ClientCompression
from weft.patterns.federated.device_simulation import Fleet
from weft.patterns.federated.rounds import draw_clients, draw_round
from weft.storage.run_folder import RunFolder
from weft.tasks.digits import Digits, DigitsMLP
from weft.testing import raise_error


def federated(
    tmp_path: Path, pattern: Federated, workers: int = 1, task: weft.Task | None = None, **settings: Any
) -> dict[str, Tensor]:
    return train(
        tmp_path, task or Regression("plain"), workers, pattern=pattern, steps=None, **{"batch": BATCH} | settings
    )


def metrics_of(folder: Path) -> dict[str, float]:
    """Return the metrics of the run's last evaluation."""
    return [e.values for e in read_events(folder / "run" / "events.jsonl") if e.kind == "eval"][-1]


# -- limiting cases


class WithUnusedParameter(Regression):
    """Has an unused parameter. It gets no gradient, so weight decay must not change it."""

    def model(self) -> nn.Module:
        model = super().model()
        model.spare = nn.Parameter(torch.ones(3))
        return model

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.1, weight_decay=0.5)


@pytest.mark.full
def test_unused_parameter_is_not_updated(tmp_path: Path) -> None:
    expected = train_reference(WithUnusedParameter("plain"), steps=ROUNDS, batch=211, run_seed=3)
    assert expected["spare"].tolist() == [1.0] * 3
    got = federated(tmp_path, Federated(clients=CLIENTS, rounds=ROUNDS), task=WithUnusedParameter("plain"), batch=211)
    assert distance(got, expected) <= EQUAL


# -- the algorithms

ALGORITHMS: dict[str, tuple[Federated, dict[str, Any]]] = {
    "fedavg": (Federated(sample=3, local_epochs=2), {"sample": 3, "epochs": 2}),
    "steps": (Federated(local_steps=5, weights="uniform"), {"steps": 5, "uniform": True}),
    "fedprox": (Federated(prox=0.5, local_epochs=3), {"prox": 0.5, "epochs": 3}),
    "scaffold": (Federated(control=True, sample=4, local_epochs=2), {"scaffold": True, "sample": 4, "epochs": 2}),
    "scaffold and fedprox": (
        Federated(control=True, prox=0.5, local_epochs=2),
        {"scaffold": True, "prox": 0.5, "epochs": 2},
    ),
    "feddyn": (
        Federated(dynamic=0.3, sample=4, local_epochs=2),
        {"dyn": 0.3, "sample": 4, "epochs": 2, "uniform": True},
    ),
    "fednova": (Federated(normalise=True, local_epochs=2), {"nova": True, "epochs": 2}),
    **{
        rule: (Federated(sample=5, server=preset), {"sample": 5, "server": preset})
        for rule, preset in Server.presets.items()
    },
}


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("name", "workers", "stack"),
    [
        *((name, 2 if name in ("fedavg", "scaffold") else 1, "off") for name in ALGORITHMS),
        pytest.param("scaffold and fedprox", 2, "on", marks=pytest.mark.ci),
        *rest_full([(name, 2, "on") for name in ("fedavg", "feddyn", "fednova")], keep=0),
    ],
)
def test_equals_the_paper(tmp_path: Path, name: str, workers: int, stack: Any) -> None:
    pattern, same = ALGORITHMS[name]
    pattern = dataclasses.replace(pattern, clients=CLIENTS, rounds=ROUNDS, stack=stack)
    expected = train_federated_reference(Regression("plain"), partition="power-law", **same)
    assert distance(federated(tmp_path, pattern, workers, partition="power-law"), expected) <= EQUAL


class Fused(Regression):
    """Uses fused optimizers, which assume that parameters and gradients have the same strides."""

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        if self.kind == "adamw":
            return torch.optim.AdamW(params, lr=0.01, fused=True)
        return torch.optim.SGD(params, lr=0.05, momentum=0.9, fused=True)


@pytest.mark.full
@pytest.mark.parametrize("task", [Fused("sgd"), Fused("adamw"), Digits()], ids=["sgd", "adamw", "digits"])
def test_stacked_clients_equal_sequential_ones_with_any_kernel(tmp_path: Path, task: weft.Task) -> None:
    """``digits`` covers convolutions."""
    found = [
        federated(tmp_path / stack, Federated(clients=CLIENTS, rounds=ROUNDS, sample=4, stack=stack), task=task)
        for stack in ("on", "off")
    ]
    assert distance(*found) <= EQUAL


class Offsets(Regression):
    """Three parameters have equal gradients, and each must be corrected separately."""

    def model(self) -> nn.Module:
        return Offset()


class Offset(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear, self.one, self.other = nn.Linear(6, 1), nn.Parameter(torch.ones(1)), nn.Parameter(torch.zeros(1))

    def forward(self, x: Tensor) -> Tensor:
        moved: Tensor = self.linear(x) + self.one + self.other
        return moved


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "same"), [({"prox": 0.5}, {"prox": 0.5}), ({"control": True}, {"scaffold": True})], ids=str
)
def test_parameters_with_equal_gradients_are_corrected_once_each(
    tmp_path: Path, options: dict[str, Any], same: dict[str, Any]
) -> None:
    pattern = Federated(clients=CLIENTS, rounds=ROUNDS, local_steps=4, stack="on", **options)
    expected = train_federated_reference(Offsets("plain"), steps=4, **same)
    assert distance(federated(tmp_path, pattern, task=Offsets("plain")), expected) <= EQUAL


@pytest.mark.full
def test_client_momentum_resets_each_round_and_enters_fednova_normalization(tmp_path: Path) -> None:
    """Normalization has no effect if all clients take the same number of steps."""
    plain, nova = (Federated(clients=CLIENTS, rounds=ROUNDS, local_steps=4, normalise=n) for n in (False, True))
    got = [federated(tmp_path / str(k), each, task=Regression()) for k, each in enumerate((plain, nova))]
    assert distance(*got) <= EQUAL
    assert distance(got[0], train_federated_reference(Regression(), steps=4)) <= EQUAL
    uneven = federated(
        tmp_path, Federated(clients=CLIENTS, rounds=ROUNDS, normalise=True), task=Regression(), partition="power-law"
    )
    assert distance(uneven, train_federated_reference(Regression(), nova=True, partition="power-law")) <= EQUAL


# -- devices


@pytest.mark.smoke
@pytest.mark.parametrize(("workers", "buffer", "stack"), rest_full([(2, 2, "off"), (1, 0, "off"), (1, 2, "on")]))
def test_rounds_aggregate_the_clients_that_report(tmp_path: Path, workers: int, buffer: int, stack: Any) -> None:
    """Buffered rounds include stale updates. A resumed run continues at the same simulated time."""
    devices = Devices("phones", example_s=0.1, mbit=1.0, spread=1.0, leaves=0.2, over=1.5)
    pattern = Federated(clients=CLIENTS, rounds=ROUNDS, sample=3, devices=devices, buffer=buffer, stack=stack)
    whole = federated(tmp_path / "whole", pattern)
    owned = parse("random").split(211, CLIENTS, 3)
    nbytes = sum(t.nbytes for t in whole.values())
    fleet = Fleet(devices, [len(own) for own in owned], 2 * nbytes, buffer or 3, 3, 3 * (buffer > 0))
    rounds = list(islice(fleet.rounds(), ROUNDS))
    assert any(k > begin for k, each in enumerate(rounds) for begin in each.begins) == (buffer > 0)
    expected = train_federated_reference(Regression("plain"), drawn=rounds)
    assert distance(whole, expected) <= EQUAL
    with pytest.raises(MemberFailed, match="Raised by the injected"):
        federated(tmp_path, pattern, workers, save_every=3, faults=[raise_error(r, step=5) for r in range(workers)])
    weft.resume(tmp_path / "run", task=Regression("plain"), workers=3 - workers)
    assert distance(final_parameters(tmp_path / "run"), whole) <= EQUAL
    hours = (rounds[-1].begun + rounds[-1].seconds) / 3600
    assert (
        metrics_of(tmp_path)["hours"] == pytest.approx(hours) == pytest.approx(metrics_of(tmp_path / "whole")["hours"])
    )


@pytest.mark.smoke
@pytest.mark.parametrize(("partial", "stack"), rest_full([(True, "off"), (False, "off"), (True, "on")]))
def test_stragglers_are_dropped_or_contribute_partial_updates(tmp_path: Path, partial: bool, stack: Any) -> None:
    pattern = Federated(
        clients=CLIENTS, rounds=ROUNDS, local_epochs=3, sample=4, stragglers=0.5, partial=partial, stack=stack
    )
    rounds = [draw_round(pattern, 3, number, CLIENTS) for number in range(ROUNDS)]
    assert {len(each.clients) for each in rounds} == {4 if partial else 2}
    assert {len(each.parts) for each in rounds} == {2 if partial else 0}
    expected = train_federated_reference(Regression("plain"), epochs=3, drawn=rounds)
    assert distance(federated(tmp_path, pattern), expected) <= EQUAL


# -- compression


class Wide(Regression):
    """Has a layer that is large enough to compress."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 256), nn.Tanh(), nn.Linear(256, 1))


@pytest.mark.full
@pytest.mark.parametrize("stack", rest_full(["off", "on"]))
def test_full_rate_compression_equals_no_compression(tmp_path: Path, stack: Any) -> None:
    pattern = Federated(clients=CLIENTS, rounds=ROUNDS, sample=4, stack=stack)
    whole = federated(tmp_path / "whole", pattern, task=Wide("plain"))
    all_sent = federated(tmp_path, dataclasses.replace(pattern, compress="topk:1:full"), task=Wide("plain"))
    assert distance(all_sent, whole) <= EQUAL


@pytest.mark.full
@pytest.mark.parametrize("how", [{"compress": "topk:0.05"}, {"compress_values": "int8"}])
def test_compressed_run_converges_and_resumes_with_another_world_size(tmp_path: Path, how: dict[str, Any]) -> None:
    """After many rounds, the loss is close to that of an uncompressed run."""
    pattern = Federated(clients=CLIENTS, rounds=60, sample=4, **how)
    whole = federated(tmp_path / "whole", Federated(clients=CLIENTS, rounds=60, sample=4), task=Wide("plain"))
    found = federated(tmp_path / "one", pattern, task=Wide("plain"))
    assert distance(found, whole) > 10 * EQUAL
    loss, other = (metrics_of(tmp_path / name)["loss"] for name in ("one", "whole"))
    assert loss < 1.2 * other + 0.01
    faults = [raise_error(rank, step=35) for rank in range(3)]
    with pytest.raises(MemberFailed, match="Raised by the injected"):
        federated(tmp_path, pattern, 3, task=Wide("plain"), save_every=30, faults=faults)
    weft.resume(tmp_path / "run", task=Wide("plain"), workers=2)
    assert distance(final_parameters(tmp_path / "run"), found) <= EQUAL


def test_each_client_keeps_its_own_residual() -> None:
    """Two rounds at half rate deliver all of the first round's update, if the second adds nothing."""
    params = {"weight": nn.Parameter(torch.zeros(100, 100))}
    compression = ClientCompression(params, parse_codec("topk:0.5:full"), seed=0, feedback=True)
    update = torch.randn(100, 100)
    first, other, second = update.clone(), torch.zeros(100, 100), torch.zeros(100, 100)
    compression.transmit([first], 0, client=3)
    compression.transmit([other], 0, client=4)
    compression.transmit([second], 1, client=3)
    assert second.any()
    assert not other.any()
    assert torch.equal(first + second, update)


def test_compression_ratio_excludes_personal_parameters(tmp_path: Path) -> None:
    """With a personal head, a client sends a tenth of the shared parameters, not of all parameters."""
    params = {n: nn.Parameter(torch.randn(100, k)) for n, k in {"trunk": 100, "head": 900}.items()}
    updates = [torch.randn(100, 100), torch.zeros(100, 900)]
    ClientCompression(params, parse_codec("topk:0.1"), ["head"], seed=0, feedback=True).transmit(updates, 0, client=3)
    assert int((updates[0] != 0).sum()) == 1000


# -- Byzantine clients


class Poisoned(Regression):
    """Client 2 has wrong targets, and client 5 has a NaN example."""

    def data(self) -> tuple[Any, Any]:
        train, test = super().data()
        train.tensors[1][61:90] = -1e3
        train.tensors[0][151] = np.nan
        return train, test


POISONED_SETTINGS: dict[str, Any] = {"partition": "contiguous", "batch": 8}


@pytest.fixture(scope="module")
def honest_loss(tmp_path_factory: pytest.TempPathFactory) -> float:
    """Return the loss after 30 rounds of FedAvg on clean data, and check that poisoned data raises it."""
    folder, pattern = tmp_path_factory.mktemp("honest"), Federated(clients=CLIENTS, rounds=30)
    federated(folder, pattern, **POISONED_SETTINGS)
    federated(folder / "lying", pattern, task=Poisoned("plain"), **POISONED_SETTINGS)
    honest, moved = (metrics_of(place)["loss"] for place in (folder, folder / "lying"))
    assert moved > 10 * honest
    return honest


@pytest.mark.full
@pytest.mark.parametrize(
    ("rule", "workers", "stack"),
    [*((rule, 2, "off") for rule in Combine.presets if rule != "mean"), ("median", 1, "on")],
)
def test_robust_aggregation_tolerates_byzantine_clients(
    tmp_path: Path, honest_loss: float, rule: str, workers: int, stack: Any
) -> None:
    """After 30 rounds, the loss is close to that of a run with only honest clients."""
    pattern = Federated(clients=CLIENTS, rounds=30, combine=Combine.presets[rule], stack=stack)
    federated(tmp_path, pattern, workers, Poisoned("plain"), **POISONED_SETTINGS)
    assert metrics_of(tmp_path)["loss"] < 1.5 * honest_loss + 0.05


@pytest.mark.smoke
@pytest.mark.parametrize("workers", [3])
def test_maximally_trimmed_mean_equals_the_median(tmp_path: Path, workers: int) -> None:
    updates = (Combine("trimmed", f=3), Combine("median"))
    one, other = (
        federated(tmp_path / way.rule, Federated(clients=CLIENTS, rounds=ROUNDS, combine=way), workers)
        for way in updates
    )
    assert distance(one, other) <= EQUAL


# -- personalization


def personal_loss(task: weft.Task, personal: Personal, sample: int = CLIENTS) -> float:
    """Return the validation loss of the clients' personal models, trained in plain loops with seed 3."""
    seed(key_int(3, "data"))
    train, test = task.data()
    seed(key_int(3, "init"))
    model = task.model().double()
    params = list(model.parameters())
    optimizer = task.optimizer(params)
    schedule = task.schedule(optimizer, ROUNDS)
    owned = parse("random").split(len(train), CLIENTS, 3)
    tests = validation_indices(
        train, test, task, Config(task="", pattern="federated", seed=3, partition="random"), CLIENTS, owned
    )
    parts = [len(params) - 2, len(params) - 1] if personal.rule == "head" else []
    own: dict[int, list[Tensor]] = {}

    def train_client(
        begin: list[Tensor], i: int, number: int, epochs: int = 1, pull: float = 0.0, to: Any = None
    ) -> list[Tensor]:
        rate = optimizer.param_groups[0]["lr"]
        y = [t.clone().requires_grad_() for t in begin]
        for turn in range(epochs):
            order = order_of(owned[i], i, number, turn)
            for k in range(0, len(order), BATCH):
                for p, value in zip(params, y, strict=True):
                    p.data, p.grad = value.data, None
                task.loss(model, cast(list(train[order[k : k + BATCH]]), torch.float64)).backward()
                for k, p in enumerate(params):
                    y[k] = y[k].detach() - rate * (p.grad + (pull * (y[k].detach() - to[k]) if pull else 0))
        return y

    x = [p.detach().clone() for p in params]
    optimizer.step()  # a no-op, because there are no gradients yet
    for number in range(ROUNDS):
        drawn = draw_clients(Federated(sample=sample), 3, number, CLIENTS)
        trained = {}
        for i in sorted(int(i) for i in drawn):
            begin = [own[i][k] if k in parts and i in own else x[k] for k in range(len(x))]
            trained[i] = train_client(begin, i, number)
            if parts:
                own[i] = trained[i]
            if personal.rule == "ditto":
                own[i] = train_client(own.get(i, x), i, number, pull=personal.pull, to=x)
        examples = sum(len(owned[i]) for i in trained)
        mean = [sum(y[k] * (len(owned[i]) / examples) for i, y in trained.items()) for k in range(len(x))]
        x = [x[k] if k in parts else mean[k] for k in range(len(x))]
        if schedule is not None:
            schedule.step()
    total = count = 0.0
    optimizer = task.optimizer(params)  # fine-tuning uses the initial learning rate, not the schedule's final 0
    for i in range(CLIENTS):
        if personal.rule == "tune":
            own[i] = train_client(x, i, ROUNDS, epochs=personal.epochs)
        if i in own:
            for k, p in enumerate(params):
                p.data = x[k] if personal.rule == "head" and k not in parts else own[i][k].detach()
            loss = task.loss(model, cast(list(test[tests[i]]), torch.float64)).item()
            total += loss * len(tests[i])
            count += len(tests[i])
    return total / count


PERSONAL = {"tune": Personal("tune", epochs=2), "head": Personal("head"), "ditto": Personal("ditto", pull=0.5)}


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("rule", "workers", "stack"),
    rest_full([*((rule, 1, "off") for rule in PERSONAL), *((rule, 2, "on") for rule in PERSONAL)], keep=3),
)
def test_personal_models_equal_the_papers(tmp_path: Path, rule: str, workers: int, stack: Any) -> None:
    pattern = Federated(clients=CLIENTS, rounds=ROUNDS, sample=4, personal=PERSONAL[rule], stack=stack)
    federated(tmp_path, pattern, workers)
    metrics = metrics_of(tmp_path)
    name = "loss" if rule == "head" else "personal_loss"
    assert metrics[name] == pytest.approx(personal_loss(Regression("plain"), PERSONAL[rule], sample=4), rel=1e-9)


@pytest.mark.full
@pytest.mark.parametrize("rule", ["tune", "norms", "head", "ditto"])
def test_personal_models_are_unaffected_by_evaluation_and_resume(tmp_path: Path, rule: str) -> None:
    pattern = Federated(clients=CLIENTS, rounds=ROUNDS, sample=4, personal=Personal.presets[rule])
    whole = federated(tmp_path / "whole", pattern, task=Normed("plain"))
    faults = [raise_error(rank, step=5) for rank in range(2)]
    with pytest.raises(MemberFailed, match="Raised by the injected"):
        federated(tmp_path, pattern, 2, Normed("plain"), save_every=3, eval_every=1, faults=faults)
    weft.resume(tmp_path / "run", task=Normed("plain"), workers=3)
    assert distance(final_parameters(tmp_path / "run"), whole) <= EQUAL
    assert metrics_of(tmp_path) == pytest.approx(metrics_of(tmp_path / "whole"), rel=1e-9)


# -- assignment of clients to workers


class Normed(Regression):
    """BatchNorm and dropout."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Dropout(0.2), nn.Linear(16, 1))


class NoisyDataset(Dataset):
    """Adds fresh noise on every access."""

    def __init__(self, plain: Any) -> None:
        self.plain = plain

    def __len__(self) -> int:
        return len(self.plain)

    def __getitem__(self, k: int) -> Any:
        x, y = self.plain[k]
        return x + 0.1 * torch.randn_like(x), y


class Augmented(Regression):
    def data(self) -> tuple[Any, Any]:
        train, test = super().data()
        return NoisyDataset(train), test


class Counting(torch.optim.SGD):
    """Keeps a step counter in its parameter groups."""

    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            group["made"] = group.get("made", 0) + 1
            group["lr"] = 0.1 / group["made"]
        return super().step(closure)


class Counted(Regression):
    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return Counting(params, lr=0.1)

    def schedule(self, optimizer: Any, total_steps: int) -> None:
        return None


@pytest.mark.full
@pytest.mark.parametrize("task", [Augmented("plain"), Counted()], ids=["augmented", "counted"])
def test_no_state_leaks_between_clients(tmp_path: Path, task: weft.Task) -> None:
    pattern = Federated(clients=CLIENTS, rounds=ROUNDS, local_steps=3)
    alone, two = (federated(tmp_path / str(n), pattern, n, task) for n in (1, 2))
    assert distance(two, alone) <= EQUAL
    if isinstance(task, Counted):
        assert distance(alone, train_federated_reference(task, steps=3)) <= EQUAL


@pytest.mark.full
@pytest.mark.parametrize("control", [False, True])
def test_result_does_not_depend_on_the_world_size(tmp_path: Path, control: bool) -> None:
    pattern = Federated(clients=CLIENTS, rounds=ROUNDS, sample=4, control=control, server=Server.presets["momentum"])
    alone, *others = (federated(tmp_path / str(n), pattern, n, Normed("plain")) for n in (1, 2, 4))
    assert all(distance(other, alone) <= EQUAL for other in others)


# -- resume


@pytest.mark.full
def test_resume_with_fewer_workers_equals_the_uninterrupted_run(tmp_path: Path) -> None:
    """The checkpoint includes each client's control variate and the server's momentum."""
    pattern = Federated(clients=CLIENTS, rounds=ROUNDS, sample=4, control=True, server=Server.presets["adam"])
    whole = federated(tmp_path / "whole", pattern)
    faults = [raise_error(rank, step=5) for rank in range(3)]
    with pytest.raises(MemberFailed, match="Raised by the injected"):
        federated(tmp_path, pattern, 3, save_every=3, faults=faults)
    weft.resume(tmp_path / "run", task=Regression("plain"), workers=2)
    assert distance(final_parameters(tmp_path / "run"), whole) <= EQUAL


@pytest.mark.full
def test_resume_applies_a_new_server_learning_rate(tmp_path: Path) -> None:
    pattern = Federated(clients=CLIENTS, rounds=ROUNDS, server=Server.presets["adam"])
    with pytest.raises(MemberFailed, match="Raised by the injected"):
        federated(tmp_path, pattern, save_every=3, faults=[raise_error(0, step=5)])
    saved = final_parameters(tmp_path / "run")
    weft.resume(tmp_path / "run", task=Regression("plain"), pattern_options={"server": {"lr": "1e-12"}})
    assert distance(final_parameters(tmp_path / "run"), saved) <= EQUAL


@pytest.mark.full
def test_changing_the_clients_drops_control_variates(tmp_path: Path) -> None:
    pattern = Federated(clients=CLIENTS, rounds=ROUNDS, control=True)
    with pytest.raises(MemberFailed, match="Raised by the injected"):
        federated(tmp_path, pattern, save_every=3, faults=[raise_error(0, step=5)])
    weft.resume(tmp_path / "run", task=Regression("plain"), pattern_options={"clients": 5})
    plan = json.loads((tmp_path / "run" / "plan.json").read_text())
    assert any("the per-client state of SCAFFOLD is dropped" in note for note in plan["notes"])


@pytest.mark.full
def test_changing_the_personalization_rule_drops_personal_parameters(tmp_path: Path) -> None:
    """Ditto keeps a full model per client, and FedPer only a head."""
    pattern = Federated(clients=CLIENTS, rounds=ROUNDS, personal=Personal("ditto"))
    with pytest.raises(MemberFailed, match="Raised by the injected"):
        federated(tmp_path, pattern, save_every=3, faults=[raise_error(0, step=5)])
    weft.resume(tmp_path / "run", task=Regression("plain"), pattern_options={"personal": "head"})
    plan = json.loads((tmp_path / "run" / "plan.json").read_text())
    assert any("the personalized parameters of Ditto (0.1) are dropped" in note for note in plan["notes"])


@pytest.mark.full
def test_resume_rejects_fewer_rounds_than_completed(tmp_path: Path) -> None:
    faults = [raise_error(0, step=5)]
    with pytest.raises(MemberFailed, match="Raised by the injected"):
        federated(tmp_path, Federated(clients=CLIENTS, rounds=ROUNDS), save_every=3, faults=faults)
    with pytest.raises(ConfigError, match="completed 3 steps, but these settings end it after 2"):
        weft.resume(tmp_path / "run", task=Regression("plain"), pattern_options={"rounds": 2})
    weft.resume(tmp_path / "run", task=Regression("plain"), pattern_options={"rounds": 4, "sample": 2})


@pytest.mark.full
def test_round_statistics_include_rounds_before_a_resume(tmp_path: Path) -> None:
    """The resumed run samples a different number of clients."""
    with pytest.raises(MemberFailed, match="Raised by the injected"):
        federated(tmp_path, Federated(clients=CLIENTS, rounds=ROUNDS), save_every=3, faults=[raise_error(0, step=5)])
    weft.resume(tmp_path / "run", task=Regression("plain"), pattern_options={"sample": 2})
    told = [e.values for e in read_events(tmp_path / "run" / "events.jsonl") if e.kind == "rounds"][-1]
    assert (told["rounds"], told["reported"]) == (6, 3 * CLIENTS + 3 * 2)


@pytest.mark.full
def test_pathological_partition_trains(tmp_path: Path) -> None:
    federated(tmp_path, Federated(clients=20, rounds=2), task=DigitsMLP(), partition="pathological:2")


@pytest.mark.full
def test_batchnorm_never_gets_a_single_example(tmp_path: Path) -> None:
    """Five clients have 42 or 43 examples each, so batches of 14 and of 21 can leave one over."""
    for batch in (14, 21):
        federated(tmp_path / str(batch), Federated(clients=5, rounds=2), task=Normed("plain"), batch=batch)


@pytest.mark.full
def test_export_rejects_a_model_with_personal_heads(tmp_path: Path) -> None:
    federated(tmp_path, Federated(clients=CLIENTS, rounds=1, personal=Personal("head")))
    with pytest.raises(
        Incompatible, match="does not produce a complete model: personal=head keeps some layers on each client"
    ):
        weft.export(tmp_path / "run")


def test_federated_checkpoint_cannot_resume_under_allreduce(tmp_path: Path) -> None:
    federated(tmp_path, Federated(clients=CLIENTS, rounds=2), save_every=1)
    (tmp_path / "run" / "result.json").unlink()
    with pytest.raises(
        Incompatible, match="cannot be resumed with 'allreduce'.* checkpoint counts rounds. Resume it with 'federated'"
    ):
        weft.resume(tmp_path / "run", task=Regression("plain"), pattern="allreduce")


# -- bad input


class Grouped(Regression):
    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        first, *rest = params
        return torch.optim.SGD([{"params": [first]}, {"params": rest, "momentum": 0.9}], lr=0.05)


class WithClients(Regression):
    def client_of(self, index: int) -> str:
        return f"site {index % 5}"


class MissingValidationClient(WithClients):
    def held_out_client_of(self, index: int) -> str:
        return f"site {index % 4}"


@pytest.mark.full
def test_task_can_assign_examples_to_clients(tmp_path: Path) -> None:
    got = federated(tmp_path / "own", Federated(rounds=2), task=WithClients("plain"), batch=211)
    assert distance(got, train_reference(Regression("plain"), steps=2, batch=211, run_seed=3)) <= EQUAL
    with pytest.raises(ConfigError, match="sample=6 exceeds the task's 5 clients"):
        federated(tmp_path / "many", Federated(sample=6, rounds=2), task=WithClients("plain"))


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "settings", "clients", "how"),
    [
        ({}, {}, 10, "at random"),
        ({"sample": 12}, {}, 12, "at random"),
        ({}, {"partition": "power-law"}, 10, "by --partition power-law"),
    ],
)
def test_default_number_of_clients(
    tmp_path: Path, options: dict[str, Any], settings: dict[str, Any], clients: int, how: str
) -> None:
    folder = RunFolder(tmp_path / "run")
    given = {"pattern": "federated", "cluster": "inprocess", "run_dir": folder.path, "seed": 3} | settings
    open_ = weft.run(Regression("plain"), pattern_options={"rounds": 2, **options}, **given)
    assert folder.config().pattern_options["clients"] == clients  # so that a resume uses the same partition
    plan = json.loads((folder.path / "plan.json").read_text())
    assert any(f"split among {clients} clients {how}. Use -o clients=N" in note for note in plan["notes"])
    assert plan["epochs"] == pytest.approx(2), "in each round every client goes through its examples once"
    told = weft.run(
        Regression("plain"),
        pattern_options={"rounds": 2, "clients": clients, **options},
        **given | {"run_dir": tmp_path / "told"},
    )
    assert open_.loss == told.loss


@pytest.mark.parametrize(
    ("options", "settings", "error", "message"),
    [
        ({"clients": 500, "rounds": 2}, {}, weft.WeftError, "too small for 500 clients.*Use -o clients=211"),
        ({"clients": 5, "rounds": 2}, {"steps": 4}, ConfigError, "both set the training length"),
        ({"clients": 5, "rounds": 2}, {"epochs": 1.0}, ConfigError, "both set the training length"),
        ({"clients": 5, "rounds": 2, "normalise": True}, {"task": Regression("adamw")}, Incompatible, "requires SGD"),
        (
            {"clients": 5, "rounds": 2, "normalise": True},
            {"task": Grouped()},
            Incompatible,
            "same momentum in all parameter groups",
        ),
        ({"clients": 5, "rounds": 2, "stack": "on"}, {"task": Augmented("plain")}, Incompatible, "not a TensorDataset"),
        ({"clients": 2, "rounds": 2}, {"workers": 3}, ConfigError, "Lower --workers to 2 or fewer"),
        (
            {"rounds": 2, "personal": Personal("tune")},
            {"task": WithClients("plain")},
            TaskError,
            "def held_out_client_of",
        ),
        (
            {"rounds": 2},
            {"task": MissingValidationClient("plain")},
            TaskError,
            "assigns no validation example to client 'site 4'",
        ),
        (
            {"clients": 9, "sample": 4, "rounds": 2, "combine": Combine("krum", f=1)},
            {},
            ConfigError,
            "needs at least 5 clients",
        ),
        ({"clients": 2, "rounds": 2, "personal": Personal("norms")}, {}, Incompatible, "the model has none"),
        ({"clients": 9, "rounds": 2, "combine": "krum", "stragglers": 0.6}, {}, ConfigError, "will have only 3"),
        ({"clients": 4, "rounds": 2, "stragglers": 0.8}, {}, ConfigError, "could drop all"),
        (
            {"rounds": 2, "buffer": 9, "devices": "silos"},
            {"task": WithClients("plain")},
            ConfigError,
            "exceeds the task's 5",
        ),
    ],
)
def test_incompatible_settings_are_rejected(
    tmp_path: Path, options: dict[str, Any], settings: dict[str, Any], error: type, message: str
) -> None:
    task, workers = settings.pop("task", Regression("plain")), settings.pop("workers", 1)
    with pytest.raises(error, match=message):
        train(tmp_path, task, workers, pattern=Federated(**options), batch=BATCH, **{"steps": None} | settings)
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"clients": 5, "sample": 6}, "sample=6 exceeds clients=5"),
        ({"clients": -1}, "clients=-1"),
        ({"local_epochs": 2, "local_steps": 2}, "both set the length of local training"),
        ({"prox": math.nan}, "prox=nan"),
        ({"prox": 0.1, "normalise": True}, "Use only one of them"),
        ({"combine": Combine("median"), "weights": "examples"}, "weights all clients equally"),
        ({"dynamic": 0.1, "prox": 0.1}, "Remove the prox option"),
        ({"dynamic": -1.0}, "dynamic=-1.0"),
        ({"combine": Combine("median"), "control": True}, "trusts every client"),
        ({"control": True, "personal": "head"}, "keeps some parameters private to each client"),
        ({"combine": "krumm"}, "Did you mean 'krum'"),
        ({"compress": "auto"}, "compress=auto is not supported in federated training"),
        ({"compress": "powersgd:2"}, "must compress its update independently"),
        ({"compress": "int8", "control": True}, "needs the exact client updates"),
        ({"buffer": 3}, "needs simulated devices"),
        ({"buffer": 3, "devices": "phones", "combine": "median"}, "allows stale updates"),
        ({"clients": 5, "buffer": 6, "devices": "phones"}, "buffer=6 exceeds clients=5"),
        ({"stragglers": 1.5}, "stragglers=1.5"),
        ({"partial": True}, "no effect without stragglers"),
        ({"stragglers": 0.5, "devices": "phones"}, "determine which clients are slow"),
    ],
)
def test_invalid_options_are_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Federated(**options)


class WeightedOutlier(Regression):
    """One example has a larger weight, so its batch's loss is not the mean of the per-example losses."""

    def data(self) -> Any:
        train, test = super().data()
        train.tensors[0][100, 0] = 60.0
        return train, test

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        weight = 1 + 9.0 * (x[:, :1] > 50)
        return (weight * (model(x) - y).pow(2)).sum() / weight.sum()


@pytest.mark.full
def test_stacking_detects_a_loss_that_is_not_a_per_example_mean(tmp_path: Path) -> None:
    with pytest.raises(MemberFailed, match="Use -o stack=off"):
        federated(tmp_path, Federated(clients=CLIENTS, rounds=2, stack="on"), task=WeightedOutlier("plain"))


class NonFiniteClient(Regression):
    """Client 2 has two non-finite examples."""

    def data(self) -> Any:
        train, test = super().data()
        train.tensors[0][62:64] = np.inf
        return train, test


@pytest.mark.smoke
@pytest.mark.warns("dropped the non-finite update of client 2")
def test_non_finite_client_update_is_dropped(tmp_path: Path) -> None:
    pattern = Federated(clients=CLIENTS, rounds=2, sample=CLIENTS)
    got = federated(tmp_path, pattern, task=NonFiniteClient("plain"), partition="contiguous")
    assert all(t.isfinite().all() for t in got.values())
    warned = [e.values["text"] for e in read_events(tmp_path / "run" / "events.jsonl") if e.kind == "warning"]
    assert len(warned) == 2
    assert "dropped the non-finite update of client 2" in warned[0]
