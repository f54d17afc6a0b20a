"""Baselines for step.py: a plain PyTorch loop on a Weft task, alone or with DDP, Accelerate, Fabric or weft.attach.

The model, data, loss, optimizer and schedule come from the task, so both sides do the same work. Batches are built by
direct indexing, or with --loader by a DataLoader, as in a typical user's script.

The script trains until it is killed, and rank 0 appends its progress to a file.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import time
from collections.abc import Callable, Iterator
from itertools import chain, count, repeat
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset, default_collate

import weft
from weft.data.seeding import key_int

Model = torch.nn.Module

DDP: dict[str, dict[str, bool]] = {
    "copy": {"gradient_as_bucket_view": False},
    "view": {"gradient_as_bucket_view": True},
    "view+static": {"gradient_as_bucket_view": True, "static_graph": True},
}
VIEW = DDP["view+static"]
BACKENDS = {"cpu": "gloo", "cuda": "nccl"}
MARK_S = 0.05


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task", help="module:Class")
    parser.add_argument("--options", type=json.loads, default={}, help="arguments of the task, as JSON")
    parser.add_argument("--batch", type=int, required=True, help="examples per worker and step")
    parser.add_argument("--steps", type=int, required=True, help="length of the schedule")
    parser.add_argument("--setting", choices=[*DDP, "plain", "accelerate", "fabric", "attached"], default="view")
    parser.add_argument("--loader", action="store_true", help="read a DataLoader, as 'attached' always does")
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    parser.add_argument("--marks", required=True, help="append lines of [time, step] to this file")
    args = parser.parse_args()

    torch.set_num_threads(1)
    world, rank = int(os.environ.get("WORLD_SIZE", "1")), int(os.environ.get("RANK", "0"))
    device = torch.device("cpu")
    if args.device == "cuda":
        torch.cuda.set_device(device := torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0"))))
    run = weft.attach() if args.setting == "attached" else None
    if world > 1 and run is None:
        dist.init_process_group(BACKENDS[device.type])
    module, name = args.task.split(":")
    task = getattr(importlib.import_module(module), name)(**args.options)
    model, optimizer, schedule = build(task, args.steps, device)

    if run is not None:
        loader = DataLoader(task.data()[0], args.batch * run.workers, shuffle=True, collate_fn=task.collate)
        model, optimizer, loader = run.prepare(model, optimizer, loader)
        batches = chain.from_iterable(repeat(loader))
        backward = torch.Tensor.backward
    else:
        model, optimizer, backward = prepare(args.setting, model, optimizer, world, device)
        read = loader_batches if args.loader else batches_of
        batches = read(task, args.batch, rank, world, device)

    marked = 0.0
    with open(args.marks, "a") as marks:
        for step, batch in enumerate(batches, 1):
            optimizer.zero_grad()
            backward(task.loss(model, batch))
            optimizer.step()
            if schedule is not None:
                schedule.step()
            if rank == 0 and time.perf_counter() - marked >= MARK_S:
                marked = now()
                print(json.dumps([time.time(), step]), file=marks, flush=True)


def build(task: Any, steps: int, device: torch.device) -> tuple[Model, Any, Any]:
    """Return a new model, its optimizer and its schedule."""
    torch.manual_seed(key_int(0, "init"))  # match Weft's weights, which affect the time of max pooling
    model = task.model().to(device)
    optimizer = task.optimizer([p for p in model.parameters() if p.requires_grad])
    return model, optimizer, task.schedule(optimizer, steps)


def prepare(
    setting: str, model: Model, optimizer: Any, world: int, device: torch.device
) -> tuple[Model, Any, Callable[[Any], None]]:
    """Return the model, optimizer and backward function, set up as the framework's documentation recommends."""
    if setting == "accelerate":
        from accelerate import Accelerator, DistributedDataParallelKwargs

        accelerator = Accelerator(cpu=device.type == "cpu", kwargs_handlers=[DistributedDataParallelKwargs(**VIEW)])
        model, optimizer = accelerator.prepare(model, optimizer)
        return model, optimizer, accelerator.backward
    if setting == "fabric":
        from lightning_fabric import Fabric
        from lightning_fabric.strategies import DDPStrategy

        strategy = DDPStrategy(process_group_backend=BACKENDS[device.type], **VIEW)
        fabric = Fabric(accelerator=device.type, devices=world, strategy=strategy)
        fabric.launch()
        model, optimizer = fabric.setup(model, optimizer)
        return model, optimizer, fabric.backward
    wrapped = DistributedDataParallel(model, **DDP[setting]) if world > 1 else model
    return wrapped, optimizer, lambda loss: loss.backward()


def now() -> float:
    """Return the time at which the GPU, if one is in use, has finished all queued work."""
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
    return time.perf_counter()


def loader_batches(task: Any, size: int, rank: int, world: int, device: torch.device) -> Iterator[Any]:
    """Yield this rank's batches from a DataLoader indefinitely."""
    dataset, _ = task.data()
    sampler = DistributedSampler(dataset, world, rank)
    loader = DataLoader(dataset, size, sampler=sampler, collate_fn=task.collate)
    for epoch in count():
        sampler.set_epoch(epoch)
        for batch in loader:
            yield moved(batch, device)


def batches_of(task: Any, size: int, rank: int, world: int, device: torch.device) -> Iterator[Any]:
    """Yield this rank's batches on ``device`` indefinitely, using the same shuffle on all ranks."""
    dataset, _ = task.data()
    fetch = fetcher(task, dataset)
    generator = torch.Generator().manual_seed(0)
    while True:
        order = torch.randperm(len(dataset), generator=generator)[rank::world]
        for start in range(0, len(dataset) // world - size + 1, size):
            yield moved(fetch(order[start : start + size]), device)


def moved(batch: Any, device: torch.device) -> Any:
    if device.type == "cpu":
        return batch
    return tree_map_only(torch.Tensor, lambda t: t.pin_memory().to(device, non_blocking=True), batch)


def fetcher(task: Any, dataset: Any) -> Callable[[torch.Tensor], Any]:
    if isinstance(dataset, TensorDataset) and task.collate is None:
        tensors = dataset.tensors
        return lambda index: [t[index] for t in tensors]
    collate = task.collate or default_collate
    if hasattr(dataset, "__getitems__"):
        return lambda index: collate(dataset.__getitems__(index.tolist()))
    return lambda index: collate([dataset[i] for i in index.tolist()])


if __name__ == "__main__":
    main()
