"""Scripts that run both attached and in plain PyTorch, and their comparison."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from tests.support.reference import distance
from tests.support.scripts.script_workers import on_workers
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, TensorDataset, WeightedRandomSampler

import weft


class Plain:
    """A stand-in for the run object, to execute the same script without Weft."""

    is_main, rank, device = True, 0, torch.device("cpu")
    any = bool
    no_sync = contextlib.nullcontext

    def prepare(self, *objects: Any, reduction: str | None = None) -> Any:
        return objects

    def mean(self, value: Any) -> Any:
        return value

    def split(self, batch: Any, dim: int) -> Any:
        return batch

    sum = gather = weigh = mean


class Net(nn.Module):
    def __init__(self, kind: str = "") -> None:
        super().__init__()
        self.kind = kind
        self.table = nn.Embedding(3, 4, sparse=kind == "sparse")
        self.layers = nn.Sequential(nn.Linear(4, 70), nn.Tanh(), nn.Linear(70, 70), nn.Tanh(), nn.Linear(70, 3))
        self.unused = nn.Linear(2, 2)
        self.noise = nn.Sequential(nn.BatchNorm1d(4), nn.Dropout(0.3)) if kind == "noisy" else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        x = self.noise(x + self.table((x[:, 0] > 0).long()))
        return checkpoint(self.layers, x, use_reentrant=True) if self.kind == "reentrant" else self.layers(x)


def examples(number: int = 31) -> TensorDataset:
    return TensorDataset(torch.randn(number, 4), torch.randint(3, (number,)))


class Stream(IterableDataset):
    def __init__(self, dataset: TensorDataset) -> None:
        self.dataset = dataset

    def __iter__(self) -> Any:
        return (self.dataset[k] for k in torch.randperm(len(self.dataset)))


def make_loader(kind: str, dataset: Any) -> DataLoader[Any]:
    """Yield batches of 10, 10, 10 and 1. Three workers get unequal parts, and some get nothing of the last batch."""
    options: dict[str, Any] = {
        "weighted": {"sampler": WeightedRandomSampler(range(1, 32), 31)},
        "endless": {"sampler": RandomSampler(dataset, replacement=True, num_samples=10**10)},
        "generator": {"shuffle": True, "generator": torch.Generator().manual_seed(5)},
        "processes": {"shuffle": True, "num_workers": 1},
        "persistent": {"shuffle": True, "num_workers": 1, "persistent_workers": True},
        "stream": {},
    }.get(kind, {"shuffle": True})
    return DataLoader(Stream(dataset) if kind == "stream" else dataset, batch_size=10, **options)


def train(attach: Any, kind: str) -> dict[str, Tensor]:
    run = attach()
    model, dataset = Net(kind).to(run.device), examples()
    model.layers[0].requires_grad_(kind != "thawed")
    make = partial(torch.optim.SGD, momentum=0.5) if kind in ("sparse", "sum", "sgd") else torch.optim.AdamW
    optimizer = make(model.parameters(), lr=0.02)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    scaler = torch.amp.GradScaler(run.device.type, enabled=kind == "overflow")
    reduction = "sum" if kind == "sum" else "mean"
    model, optimizer, loader = run.prepare(model, optimizer, make_loader(kind, dataset), reduction=reduction)
    told = []
    for _ in range(1 if kind == "endless" else 2):
        for number, (x, y) in enumerate(list(loader) if kind == "fetched ahead" else loader):
            if number == 5:
                break
            is_odd = bool((x.cpu() == dataset[7][0]).all(1).any())  # on one worker
            if kind == "tokens":
                y = y.where((y == 0) | (len(y) == 1), -100)
                run.weigh((y != -100).sum())
            loss = F.cross_entropy(model(x), y, reduction=reduction)
            if (kind == "skips" and is_odd) or (kind == "skips together" and run.any(is_odd)):
                continue
            if kind == "fails in backward" and is_odd:
                with model.table.weight.register_hook(lambda grad: 1 / 0), pytest.raises(ZeroDivisionError):
                    loss.backward()
                optimizer.zero_grad()
                continue
            waits = kind in ("accumulates", "no_sync") and number % 2 == 0
            with run.no_sync(waits and kind == "no_sync"):
                scaler.scale(loss * (math.inf if is_odd and kind in ("overflow", "skips late") else 1)).backward()
            if kind == "skips late" and is_odd:
                optimizer.zero_grad()
                continue
            if waits:
                continue
            scaler.unscale_(optimizer)
            if kind not in ("sparse", "sum", "sgd"):
                norm = nn.utils.clip_grad_norm_(model.parameters(), 0.5).item()
                by_hand = model.layers[2].weight.grad.norm().item()
                told += [norm, by_hand, run.mean(loss.item())] if kind in ("plain", "tokens") else []
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            optimizer.zero_grad(set_to_none=kind != "zeros")
        model.requires_grad_(True)
    return model.state_dict() | {"told": torch.tensor([*told, scaler.get_scale() / 65536]).nan_to_num()}


def check_equal(scripts: Mapping[str, Callable[[Any], Any]], folder: Path, workers: int, pattern: str) -> None:
    """Compare each script with itself without Weft. The scripts run in turn, so that the workers start only once."""

    def run_all(attach: Any) -> dict[str, Any]:
        results = {}
        for name, script in scripts.items():
            results[name] = script(attach)
            torch.manual_seed(len(results))  # a script may end while each rank has its own random state
        return results

    (expected,) = on_workers(partial(run_all, Plain), folder / "plain", 1)
    for found in on_workers(partial(run_all, weft.attach), folder, workers, pattern):
        for name in scripts:
            assert distance(found[name], expected[name]) < 1e-9, name


SKIPS = ("skips", "skips late", "skips together")


def step(model: nn.Module, optimizer: torch.optim.Optimizer, x: Tensor, y: Tensor) -> None:
    optimizer.zero_grad()
    F.cross_entropy(model(x), y).backward()
    optimizer.step()


def own_checkpoints(attach: Any) -> Any:
    """Goes back to the state after its first epoch."""
    run = attach()
    model = Net().to(run.device)
    model, optimizer, loader = run.prepare(model, torch.optim.Adagrad(model.parameters()), make_loader("", examples()))
    for epoch in range(3):
        for x, y in loader:
            step(model, optimizer, x, y)
        if epoch == 0 and run.is_main:
            torch.save([model.state_dict(), optimizer.state_dict()], "own.pt")
        if epoch == 1:
            for each, state in zip((model, optimizer), torch.load("own.pt")):
                each.load_state_dict(state)
    return model.state_dict()


def skips_with_only_blocks(attach: Any) -> Any:
    """On GPUs, the forward pass of a skipped step must not change what FSDP prefetches in the next one."""
    run, dataset = attach(), examples()
    model = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 3)).to(run.device)
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(dataset, 10))
    for x, y in loader:
        loss = F.cross_entropy(model(x), y)
        if not (x.cpu() == dataset[7][0]).all(1).any():
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    return model.state_dict()
