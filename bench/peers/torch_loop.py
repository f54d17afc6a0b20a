"""Baselines for step.py: a plain PyTorch loop on a Weft task, alone or with DDP, Accelerate, Fabric or weft.attach.

The model, data, loss, optimizer and schedule come from the task, so both sides do the same work. Batches are built by
direct indexing rather than by a DataLoader. Each setting is timed on a new model in the same process. The harness uses
DDP's fastest setting, and Accelerate and Fabric get the same bucket views.

Rank 0 prints a JSON object with the seconds per step of each setting and the time at which the first step ended.

With --marks, this is a typical user's script instead, for torchrun or `weft launch`. It reads a DataLoader, trains with
one setting until it is killed, and appends its progress to a file.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import statistics
import time
from collections.abc import Callable, Iterator
from itertools import count, pairwise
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
STRETCH_S = 0.2  # the interval at which Weft's workers report their steps
MARK_S = 0.05


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task", help="module:Class")
    parser.add_argument("--options", type=json.loads, default={}, help="arguments of the task, as JSON")
    parser.add_argument("--batch", type=int, required=True, help="examples per worker and step")
    parser.add_argument("--warmup", type=int, required=True, help="untimed warmup steps")
    parser.add_argument("--steps", type=int, required=True, help="timed steps")
    parser.add_argument(
        "--settings",
        nargs="+",
        choices=[*DDP, "accelerate", "fabric", "attached"],
        default=["view"],
        help="settings to time, one after another",
    )
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    parser.add_argument("--marks", help="train until killed, and append lines of [time, step] to this file")
    args = parser.parse_args()
    if "attached" in args.settings and not args.marks:
        parser.error("the setting 'attached' needs --marks")

    torch.set_num_threads(1)
    world, rank = int(os.environ.get("WORLD_SIZE", "1")), int(os.environ.get("RANK", "0"))
    device = torch.device("cpu")
    if args.device == "cuda":
        torch.cuda.set_device(device := torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0"))))
    if world > 1 and args.settings != ["attached"]:
        dist.init_process_group(BACKENDS[device.type])
    module, name = args.task.split(":")
    task = getattr(importlib.import_module(module), name)(**args.options)
    if args.marks:
        train_as_script(task, args, rank, device)
        return
    batches = batches_of(task, args.batch, rank, world, device)

    first_step_at: list[float] = []
    step_s = {}
    for setting in args.settings if world > 1 else ["plain"]:
        model, optimizer, schedule = build(task, args.warmup + args.steps, device)
        model, optimizer, backward = prepare(setting, model, optimizer, world, device)
        step_s[setting] = time_steps(
            task, model, optimizer, schedule, backward, batches, args.warmup, args.steps, first_step_at
        )
    if rank == 0:
        print(json.dumps({"step_s": step_s, "first_step_at": first_step_at[0]}), flush=True)
    if world > 1:
        dist.barrier()
        os._exit(0)  # torch 2.13 sometimes aborts while shutting down Gloo's threads


def build(task: Any, steps: int, device: torch.device) -> tuple[Model, Any, Any]:
    """Return a new model, its optimizer and its schedule."""
    torch.manual_seed(key_int(0, "init"))  # match Weft's weights, which affect the time of max pooling
    model = task.model().to(device)
    optimizer = task.optimizer([p for p in model.parameters() if p.requires_grad])
    return model, optimizer, task.schedule(optimizer, steps)


def train_as_script(task: Any, args: argparse.Namespace, rank: int, device: torch.device) -> None:
    (setting,) = args.settings
    run = weft.attach() if setting == "attached" else None
    model, optimizer, schedule = build(task, args.warmup + args.steps, device)
    dataset = task.data()[0]
    if run is None:
        model = DistributedDataParallel(model, **DDP[setting])
        loader = DataLoader(dataset, args.batch, sampler=DistributedSampler(dataset), collate_fn=task.collate)
    else:
        loader = DataLoader(dataset, args.batch * run.workers, shuffle=True, collate_fn=task.collate)
        model, optimizer, loader = run.prepare(model, optimizer, loader)
    steps, marked = 0, 0.0
    with open(args.marks, "a") as marks:
        for epoch in count():
            if run is None:
                loader.sampler.set_epoch(epoch)
            for batch in loader:
                optimizer.zero_grad()
                task.loss(model, moved(batch, device) if run is None else batch).backward()
                optimizer.step()
                if schedule is not None:
                    schedule.step()
                steps += 1
                if rank == 0 and time.perf_counter() - marked >= MARK_S:
                    marked = now()
                    print(json.dumps([time.time(), steps]), file=marks, flush=True)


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


def time_steps(
    task: Any,
    model: Model,
    optimizer: Any,
    schedule: Any,
    backward: Callable[[Any], None],
    batches: Iterator[Any],
    warmup: int,
    steps: int,
    first_step_at: list[float],
) -> float:
    def step() -> None:
        optimizer.zero_grad()
        backward(task.loss(model, next(batches)))
        optimizer.step()
        if schedule is not None:
            schedule.step()
        if not first_step_at:
            now()
            first_step_at.append(time.time())

    return seconds_per_step(step, warmup, steps)


def now() -> float:
    """Return the time at which the GPU, if one is in use, has finished all queued work."""
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
    return time.perf_counter()


def seconds_per_step(step: Callable[[], None], warmup: int, steps: int) -> float:
    """Time ``steps`` calls after ``warmup``, and return the median step time over intervals of about STRETCH_S."""
    marks: list[tuple[float, int]] = []
    for number in range(warmup + steps):
        if number >= warmup and (not marks or time.perf_counter() - marks[-1][0] >= STRETCH_S):
            marks.append((now(), number))
        step()
    marks.append((now(), warmup + steps))
    return statistics.median((b[0] - a[0]) / (b[1] - a[1]) for a, b in pairwise(marks))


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
