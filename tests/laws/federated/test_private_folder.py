"""The folders of private runs on neighboring datasets differ only in what docs/privacy.md lists."""

from __future__ import annotations

import json
import re
import shutil

import pytest
import torch
import torch.nn.functional as F
from tests.support.tiers import allow_warnings
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import TensorDataset

import weft
from weft.data import Shards
from weft.errors import MemberFailed
from weft.resilience import checkpoint
from weft.testing import raise_error

pytestmark = [
    pytest.mark.full,
    pytest.mark.usefixtures("strict_warnings"),
    allow_warnings("types are inferred", "every example counts equally"),
]

#: The fields that may differ. The report and the trackers are rendered from the same files.
ALLOWED = [
    r"checkpoints/[^/]+/parts/worker-0/model/.*",  # covered by epsilon
    r"checkpoints/[^/]+/manifest.json/(crc32|parts/0/header_crc32)",
    r"result.json/loss|events.jsonl/eval/values/loss",  # validation metrics
    r"result.json/(seconds|whole_seconds|examples_per_s|bottleneck|start_timeline/\d+/(begin|end)_s)",  # timing and memory
    r"events.jsonl/(\w+/(time|values/(seconds|\w+_s))|usage/.*|saved/values/bytes)",
    r"events.jsonl/privacy/(step|values/(round|epsilon))",  # timing decides which rounds report it
    r"origin.json/(id|begun_by/number)",
]
#: In a partition by label, the clients' numbers of examples depend on the labels.
CLIENT_SIZES = [
    r"privacy-ledger.json/(sha256|terms/clients/.*)",
    r"plan.json/choices/clients",
    r"events.jsonl/(rounds|ticks)/values/examples.*",
]


class Records(weft.Task):
    """It has class weights, notes, and copies of training examples in its validation set."""

    def __init__(self, is_neighbor, path):
        self.is_neighbor = is_neighbor
        self.path = path

    def model(self):
        return nn.Linear(3, 2, bias=False)

    def data(self):
        x = torch.randn(96, 5, 3)
        y = torch.arange(96) % 2
        validation = TensorDataset(x[:24].clone(), y[:24].clone())
        if self.is_neighbor:
            x[0] = 7.0
            y[0] = 1
        self.positives = float(y.sum())
        return TensorDataset(x, y), validation

    def loss(self, model, batch):
        return F.cross_entropy(model(batch[0]).sum(1), batch[1], weight=torch.tensor([1.0, 3.0]))

    def num_examples(self, batch):
        return float((1 + 2 * batch[1]).sum())

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)

    def notes(self):
        return {"positives": self.positives}


class Sequences(Records):
    """It pads and augments its batches, validates on Shards, and remembers what it has evaluated."""

    def data(self):
        self.generator = torch.Generator().manual_seed(0)
        train = list(super().data()[0])
        if self.is_neighbor:
            train[0] = (torch.ones(6, 3), train[0][1])
        return train, Shards(self.path, transform=lambda row: (torch.full((5, 3), float(row["x"])), 0))

    def collate(self, examples):
        x = pad_sequence([x for x, _ in examples], batch_first=True)
        return x * torch.rand(x.shape, generator=self.generator), torch.tensor([int(y) for _, y in examples])

    def evaluate(self, model, batch):
        self.latest = batch[0]
        return super().evaluate(model, batch)


def flatten(value, path):
    if isinstance(value, list | tuple):
        value = dict(enumerate(value))
    if isinstance(value, dict):
        return {name: leaf for key, item in value.items() for name, leaf in flatten(item, f"{path}/{key}").items()}
    return {path: repr(value.tolist() if torch.is_tensor(value) else value)}


def stored_fields(folder):
    fields = {}
    for path in filter(lambda path: path.is_file(), folder.rglob("*")):
        name = str(path.relative_to(folder))
        if path.suffix == ".json":
            fields |= flatten(json.loads(path.read_text()), name)
        elif path.suffix == ".jsonl":
            for event in map(json.loads, path.read_text().splitlines()):
                for key, value in flatten(event, f"{name}/{event['kind']}").items():
                    fields.setdefault(key, set()).add(value)
        elif path.suffix == ".safetensors" and "checkpoints" in path.parts:
            fields |= flatten(dict(checkpoint.load(path.parent).parts), f"checkpoints/{path.parent.name}/parts")
        else:
            fields[name] = path.read_bytes()
    return fields


def make_task(kind, is_neighbor, folder):
    path = folder / "validation.csv"
    path.write_text("x,diagnosis\n" + "0.5,flu\n" * 7 + ("2.25,measles\n" if is_neighbor else "1.5,flu\n"))
    return kind(is_neighbor, str(path))


def run(task, folder, level, **settings):
    pattern = weft.Federated(clients=6, sample=2, rounds=4, privacy=level)
    return weft.run(task, pattern, workers=1, batch=8, keep=4, cluster="inprocess", run_dir=folder, **settings)


@pytest.mark.parametrize("level", ["example", "client"])
@pytest.mark.parametrize(
    ("kind", "partition"), [(Records, "shuffle"), (Records, "dirichlet:5"), (Sequences, "shuffle")]
)
def test_only_the_listed_fields_depend_on_the_data(tmp_path, level, kind, partition):
    found = []
    for is_neighbor in (False, True):
        run(make_task(kind, is_neighbor, tmp_path), tmp_path / "run", level, partition=partition)
        found.append(stored_fields(tmp_path / "run"))
        shutil.rmtree(tmp_path / "run")
    one, other = found
    differing = {name for name in one | other if one.get(name) != other.get(name)}
    assert any("/model/" in name for name in differing)
    allowed = ALLOWED if partition == "shuffle" else ALLOWED + CLIENT_SIZES
    assert not {name for name in differing if not re.fullmatch("|".join(allowed), name)}


def test_a_private_run_resumes_without_a_saved_index(tmp_path):
    with pytest.raises(MemberFailed):
        run(make_task(Sequences, False, tmp_path), tmp_path / "run", "example", faults=[raise_error(0, 3)])
    assert weft.resume(tmp_path / "run", task=make_task(Sequences, False, tmp_path)).resumed_at >= 1
