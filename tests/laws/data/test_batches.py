"""A run equals one process for any batch container and any mix of dtypes."""

from __future__ import annotations

from collections import UserDict, namedtuple
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from tests.support.reference import distance
from torch import Tensor, nn

import weft
from weft.engine.pattern import Pattern
from weft.finished_run.difference import final_parameters

STEPS = 3
TRAIN, TEST = 33, 17  # the sizes of local batches and micro-batches differ by one
BEGIN = 1_750_000_000.0  # float32 has a resolution of two minutes here, and a visit takes seconds
FIELDS = ("places", "visit", "begin", "end", "origin")


class Named(dict):
    """A dict with attribute access."""

    def __init__(self, *args: Any, **fields: Any) -> None:
        super().__init__(*args, **fields)
        self.__dict__ = self


@dataclass
class Record:
    places: Tensor
    visit: Tensor
    begin: Tensor
    end: Tensor
    origin: Tensor


@dataclass(frozen=True)
class Frozen:
    places: Tensor
    visit: Tensor
    begin: Tensor
    end: Tensor
    origin: Tensor


Tupled = namedtuple("Tupled", FIELDS)


class Plain:
    def __init__(self, **fields: Tensor) -> None:
        vars(self).update(fields)


def by_attribute(batch: Any) -> dict[str, Tensor]:
    return {name: getattr(batch, name) for name in FIELDS}


#: For each container, functions that pack and unpack the fields.
FORMS: dict[str, tuple[Callable[..., Any], Callable[[Any], Any]]] = {
    "dict": (dict, lambda batch: batch),
    "dict-like": (UserDict, lambda batch: batch),
    "attributes": (Named, by_attribute),
    "dataclass": (Record, vars),
    "frozen": (Frozen, by_attribute),
    "named tuple": (Tupled, lambda batch: batch._asdict()),
    "tuple": (lambda **fields: tuple(fields.values()), lambda batch: dict(zip(FIELDS, batch, strict=True))),
    "object": (Plain, vars),
    "namespace": (SimpleNamespace, vars),
}


class Visits(weft.Task):
    """Predicts a visit's duration from its places. A batch's first tensor has a row per place, not per example."""

    defaults = weft.Defaults(batch=TRAIN, steps=STEPS, epochs=None)

    def __init__(self, form: str) -> None:
        self.form = form

    def model(self) -> nn.Module:
        torch.manual_seed(1)
        model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))
        model.register_buffer("opened", torch.tensor(BEGIN + 1, dtype=torch.float64))
        return model

    def data(self) -> tuple[list[Any], list[Any]]:
        generator = torch.Generator().manual_seed(0)
        visits = []
        for k in range(TRAIN + TEST):
            begin = BEGIN + 1e5 * torch.rand((), generator=generator, dtype=torch.float64)
            length = 1 + 9 * torch.rand((), generator=generator, dtype=torch.float64)
            visits.append((torch.randn(1 + k % 7 * k % 11, 4, generator=generator), begin, begin + length))
        return visits[:TRAIN], visits[TRAIN:]

    def collate(self, visits: list[Any]) -> Any:
        make, _ = FORMS[self.form]
        return make(
            places=torch.cat([places for places, _, _ in visits]),
            visit=torch.cat([torch.full((len(places),), k) for k, (places, _, _) in enumerate(visits)]),
            begin=torch.stack([begin for _, begin, _ in visits]),
            end=torch.stack([end for _, _, end in visits]),
            origin=torch.tensor(BEGIN, dtype=torch.float64),
        )

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        assert type(batch) is type(FORMS[self.form][0](**dict.fromkeys(FIELDS, torch.zeros(1))))
        fields = FORMS[self.form][1](batch)
        seconds = (fields["end"] - fields["begin"]).float()
        since = (model.opened - fields["origin"]).float()  # 1 s
        found = torch.zeros(len(seconds)).index_add(0, fields["visit"], model(fields["places"])[:, 0])
        return (found - since * seconds).pow(2).mean()

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=1e-3)


def train_one_process(task: Visits) -> tuple[dict[str, Tensor], float]:
    """Train on the full batch in plain PyTorch, and return the parameters and the validation loss."""
    train, test = task.data()
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    for _ in range(STEPS):
        optimizer.zero_grad()
        task.loss(model, task.collate(train)).backward()
        optimizer.step()
    return dict(model.state_dict()), float(task.loss(model, task.collate(test)).detach())


PATTERNS: dict[str, tuple[Pattern, int, str]] = {
    "allreduce": (weft.AllReduce(accumulate=2), 2, "inprocess"),
    "localsgd": (weft.LocalSGD(every=1), 2, "inprocess"),
    "gossip": (weft.Gossip(graph="complete"), 2, "inprocess"),
    "ps": (weft.ParameterServer(), 2, "inprocess"),
    "federated": (weft.Federated(clients=5, local_steps=1), 2, "inprocess"),
    "pipeline": (weft.Pipeline(schedule="1f1b", microbatches=4), 2, "local"),
    "sharded": (weft.Sharded(), 2, "local"),
    "tensor": (weft.Tensor(), 2, "local"),
    "mesh": (weft.Mesh(data=2, pipeline=2), 4, "local"),
}


@pytest.mark.full
@pytest.mark.parametrize(
    ("pattern", "form"),
    [
        *(
            pytest.param("allreduce", form, marks=pytest.mark.unit if form in ("attributes", "frozen") else ())
            for form in FORMS
        ),
        ("localsgd", "dict-like"),
        ("gossip", "dataclass"),
        ("ps", "named tuple"),
        ("federated", "object"),
        pytest.param("pipeline", "attributes", marks=pytest.mark.multiprocess),
        pytest.param("sharded", "frozen", marks=pytest.mark.multiprocess),
        pytest.param("tensor", "namespace", marks=pytest.mark.multiprocess),
        pytest.param("mesh", "dict", marks=pytest.mark.multiprocess),
    ],
)
def test_any_batch_container_is_weighted_by_its_examples_and_keeps_its_dtypes(
    tmp_path: Path, pattern: str, form: str
) -> None:
    task, (how, workers, cluster) = Visits(form), PATTERNS[pattern]
    run = weft.run(task, how, cluster, workers=workers, run_dir=tmp_path / "run", partition="shuffle", steps=STEPS)
    parameters, loss = train_one_process(task)
    found = final_parameters(tmp_path / "run")
    opened = parameters.pop("opened")
    assert found.pop("opened", opened) == opened
    assert distance(found, parameters) <= 1e-5
    assert run.loss == pytest.approx(loss, rel=1e-5)
