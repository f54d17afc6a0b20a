"""``ps`` and ``gossip`` on GPUs, with asynchronous updates and with processes that fail or join."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from tests.support.patterns.joining import Joiners, Watcher, events_of
from tests.support.patterns.parameter_server import Constant
from tests.support.patterns.split import Compressible
from tests.support.reference import Odd, distance, train_reference
from tests.support.training import EQUAL, STEPS, train

from weft import Gossip, ParameterServer
from weft.errors import WeftError
from weft.testing import kill

pytestmark = [pytest.mark.multiprocess, pytest.mark.gpus(2)]

ON_GPUS = {"cluster": "local", "batch": 24}


class Placed(Odd):
    """Checks where each process computes, and records the devices of the workers in ``folder``."""

    def __init__(self, folder):
        self.folder = folder

    def loss(self, model, batch):
        (self.folder / f"{batch['x'].device} {os.getpid()}").touch()
        return super().loss(model, batch)

    def summarise(self, totals):
        """Runs on the coordinating server, after its optimizer steps."""
        return super().summarise(totals) | {"has_cuda": float(torch.cuda.is_initialized() or torch.cuda.is_available())}

    def devices(self):
        return {path.name.split()[0] for path in self.folder.glob("c* *")}


def one_process(task, steps=STEPS):
    return train_reference(task, steps=steps, batch=24, run_seed=3)


@pytest.mark.parametrize(
    ("pattern", "settings"),
    [
        (ParameterServer(servers=3, replicas=2), {"link": "tcp", "device": "cuda", "faults": [kill(rank=2, step=3)]}),
        pytest.param(ParameterServer(), {"faults": [kill(rank=0, step=3)]}, marks=pytest.mark.soak),
    ],
)
def test_only_workers_use_gpus_even_after_a_failure(tmp_path, pattern, settings):
    task = Placed(tmp_path)
    assert distance(train(tmp_path, task, 2, pattern=pattern, **ON_GPUS, **settings), one_process(Odd())) <= EQUAL
    assert task.devices() == {"cuda:0", "cuda:1"}
    assert [event.values["has_cuda"] for event in events_of(tmp_path / "run", "eval")][-1] == 0


@pytest.mark.soak
@pytest.mark.parametrize("options", [{"staleness": 2, "correction": "none"}, {"staleness": "none", "ahead": 0.75}])
def test_asynchronous_workers_apply_every_gradient_once(tmp_path, options):
    """The gradients do not depend on the parameters, and plain SGD does not depend on their order."""
    got = train(tmp_path, Unordered(), 2, pattern=ParameterServer(**options), device="cuda", **ON_GPUS)
    assert distance(got, one_process(Unordered())) <= EQUAL


class HardCoded(Odd):
    def model(self):
        return super().model().cuda()


@pytest.mark.soak
@pytest.mark.parametrize(
    ("task", "settings", "message"),
    [
        (HardCoded(), {"pattern": "ps"}, "HardCoded uses a GPU on a parameter server.*Use self.device"),
        (Odd(), {"pattern": "ps", "link": "nccl"}, "--link tcp"),
        (Odd(), {"pattern": "gossip", "link": "nccl"}, "--link nccl needs a fixed group.*--link tcp"),
    ],
)
def test_unsupported_use_of_gpus_or_nccl_raises_with_a_remedy(tmp_path, task, settings, message):
    with pytest.raises(WeftError, match=message):
        train(tmp_path, task, 2, **ON_GPUS, **settings)


class Unordered(Constant):
    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.05)


@pytest.mark.soak
@pytest.mark.parametrize("codec", ["topk:0.1", "int8", "sign"])
def test_compressed_pushes_equal_those_from_cpus(tmp_path, codec):
    pattern = ParameterServer(servers=2, compress=codec)
    got = train(tmp_path / "gpu", Compressible(), 1, pattern=pattern, device="cuda", **ON_GPUS)
    assert distance(got, train(tmp_path / "cpu", Compressible(), 1, pattern=pattern, device="cpu", batch=24)) <= EQUAL


@pytest.mark.soak
def test_asynchronous_gossip_preserves_the_mean(tmp_path):
    got = train(tmp_path, Unordered(), 2, pattern=Gossip(rule="adpsgd"), device="cuda", steps=8, **ON_GPUS)
    if not events_of(tmp_path / "run", "eval")[-1].values["skipped"]:  # a slow peer may skip batches
        assert distance(got, one_process(Unordered(), 8)) <= EQUAL
    assert len({event.values["digest"] for event in events_of(tmp_path / "run", "mixed")}) == 1


@pytest.mark.soak
@pytest.mark.gpus(3)
@pytest.mark.parametrize("has_gpu", [True, False])
@pytest.mark.parametrize("name", ["ps", "gossip"])
def test_a_worker_joins_with_or_without_a_gpu(tmp_path, monkeypatch, name, has_gpu):
    task, workers = Placed(tmp_path), 1 + (name == "gossip")

    def join(opened):
        if not has_gpu:
            monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
        joiners(opened)

    pattern = ParameterServer(servers=2) if name == "ps" else Gossip(graph="complete")
    size = {"min_workers": workers + 1, "max_workers": workers + 1}
    with ThreadPoolExecutor(1) as pool:
        joiners = Joiners(pool, lambda: task)
        got = train(tmp_path, task, workers, pattern=pattern, observer=Watcher(open=join), steps=40, **size, **ON_GPUS)
    assert all(stay.ended for stay in joiners.results())
    assert task.devices() == {f"cuda:{k}" for k in range(workers)} | {f"cuda:{workers}" if has_gpu else "cpu"}
    if name == "ps":
        assert distance(got, one_process(Odd(), 40)) <= EQUAL
    else:
        assert len({e.values["digest"] for e in events_of(tmp_path / "run", "mixed") if e.values["at"] == 40}) == 1
