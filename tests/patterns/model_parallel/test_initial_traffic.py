"""Hosts compute the initial weights of a split model themselves, and receive only those that differ from rank 0's."""

import os
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest
import safetensors.torch
import torch
from tests.support.reference import Regression, distance, train_reference
from torch import nn

import weft
from weft.finished_run.difference import final_parameters
from weft.testing.hosts import hosts, why_not

pytestmark = [pytest.mark.hosts, pytest.mark.multiprocess, pytest.mark.warm, pytest.mark.usefixtures("split_finely")]

HOSTS = 4
BLOCKS = 8
WIDTH = 250  # which four workers cannot divide, so that FSDP pads the shards
SETTINGS = {"cluster": "local", "link": "tcp", "steps": 1, "batch": 4, "dtype": "float64", "restarts": 0}
LAYOUTS = {
    "sharded": weft.Sharded(),
    "pipeline": weft.Pipeline(schedule="1f1b", microbatches=4),
    "sharded x tensor": weft.Mesh(sharded=2, tensor=2),
    "data x pipeline": weft.Mesh(data=2, pipeline=2, schedule="1f1b", microbatches=2),
    "islands": weft.LocalSGD(every=1, island=2, within=weft.Sharded()),
}


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up = nn.Linear(WIDTH, 256)
        self.down = nn.Linear(256, WIDTH)

    def forward(self, x):
        return x + 0.1 * self.down(nn.functional.gelu(self.up(x)))


def layers():
    return nn.Sequential(nn.Linear(6, WIDTH), *(Block() for _ in range(BLOCKS)), nn.Linear(WIDTH, 1))


def own_namespace():
    return os.readlink("/proc/self/ns/net")


@dataclass
class Counted(Regression):
    """Records the counter of its host's network interface when it builds the model, and when training begins."""

    folder: str
    source: str
    odd_hosts: tuple[int, ...]
    outside: str  # the test's network namespace

    def host(self):
        """Return the index of this worker's host. The test's own process counts as the first."""
        if own_namespace() == self.outside:
            return 0
        return int(psutil.net_if_addrs()["eth0"][0].address.rpartition(".")[2]) - 1

    def record(self, name):
        if own_namespace() != self.outside:
            path = Path(self.folder, f"{os.getpid()}.{name}")
            if not path.exists():
                path.write_text(str(psutil.net_io_counters(pernic=True)["eth0"].bytes_sent))

    def model(self):
        self.record("begun")
        model = layers()
        path = f"{self.folder}/{self.host()}"
        if self.source == "safetensors":
            model.load_state_dict(safetensors.torch.load_file(f"{path}.safetensors"))
        elif self.source == "torch.load":  # which is not deferred
            model.load_state_dict(torch.load(f"{path}.pt"))
        elif self.host() in self.odd_hosts:
            nn.init.normal_(model[5].up.weight)
        return model

    def optimizer(self, params):
        self.record("built")
        return torch.optim.SGD(params, lr=0.01)

    def loss(self, model, batch):
        if Path(self.folder, f"{os.getpid()}.built").exists():
            self.record("ready")
        return super().loss(model, batch)


def save_copies(folder, odd_hosts):
    state = layers().state_dict()
    for host in range(HOSTS):
        own = {name: tensor.clone() for name, tensor in state.items()}
        if host in odd_hosts:
            own["5.up.weight"][200, 7] += 1
            own["7.down.bias"][3] += 1
        safetensors.torch.save_file(own, folder / f"{host}.safetensors")
        torch.save(own, folder / f"{host}.pt")


def bytes_at_start(folder):
    """Return what all hosts together have sent between building the model and the first step."""
    ready = list(folder.glob("*.ready"))
    assert len(ready) >= HOSTS
    return sum(int(path.read_text()) - int(path.with_suffix(".begun").read_text()) for path in ready)


@pytest.fixture
def network(monkeypatch):
    """Put each local worker in its own network namespace."""
    if reason := why_not():
        pytest.skip(reason)
    open_session = weft.Local.open

    def open_on_hosts(cluster, preload):
        session = open_session(cluster, preload)
        session.use_namespaces([host.namespace for host in made])
        return session

    monkeypatch.setattr(weft.Local, "open", open_on_hosts)
    with hosts(HOSTS) as made:
        yield


@pytest.mark.parametrize(
    ("layout", "source", "odd_hosts"),
    [
        ("sharded", "torch.load", ()),
        ("sharded", "safetensors", (2,)),
        ("pipeline", "safetensors", ()),
        ("sharded x tensor", "safetensors", ()),
        ("data x pipeline", "random", (1, 2, 3)),
        ("islands", "random", ()),
    ],
)
def test_only_weights_that_differ_from_those_of_rank_0_are_sent(tmp_path, network, layout, source, odd_hosts):
    save_copies(tmp_path, odd_hosts)
    task = Counted(str(tmp_path), source, odd_hosts, own_namespace())
    result = weft.run(task, LAYOUTS[layout], workers=HOSTS, run_dir=tmp_path / "run", **SETTINGS)

    expected = train_reference(task, steps=1, batch=4)
    assert distance(final_parameters(result.run_dir), expected) < 1e-9
    assert "split_loss" in result.verified["checked"]

    # A tensor that differs goes to the three other hosts. Under `sharded`, the check also gathers its block.
    model_bytes = sum(tensor.nbytes for tensor in expected.values())
    odd_blocks = (0.5 + (layout == "sharded")) if odd_hosts else 0
    checked_blocks = "tensor" in layout  # split_blocks sums the gradients of one
    sent = bytes_at_start(tmp_path) / model_bytes
    assert sent < 0.1 + ((HOSTS - 1) * odd_blocks + checked_blocks) / BLOCKS
