"""Baselines for slow networks: DDP with torch's hooks, or FSDP2, on a Weft task.

The model, initial weights, loss, optimizer, schedule, evaluation and data order match a Weft run with the same seed.
Rank 0 prints one JSON object per line: {"step", "time"} after each step, and the same with the task's metrics
after each evaluation.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import time
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

from weft.data.sampler import Sampler
from weft.data.seeding import key_int

VIEW = {"gradient_as_bucket_view": True, "static_graph": True}  # the fastest of step.py's settings
ONE_BUCKET_MB = 1024
EVAL_BATCH = 32


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task", help="module:Class")
    parser.add_argument("--options", type=json.loads, default={}, help="arguments of the task, as JSON")
    parser.add_argument("--hook", default="none", help="none, fp16, powersgd:RANK, powersgd or fsdp2")
    parser.add_argument("--settings", type=json.loads, default={}, help="JSON for DDP, wrap_powersgd or shard")
    parser.add_argument("--batch", type=int, required=True, help="global batch of all workers")
    parser.add_argument("--steps", type=int, required=True, help="length of the learning-rate schedule")
    parser.add_argument("--until-step", type=int, required=True, help="stop at this step")
    parser.add_argument("--until-loss", type=float, default=float("-inf"), help="stop at this validation loss")
    parser.add_argument("--eval-every", type=int, required=True)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()

    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank, world = dist.get_rank(), dist.get_world_size()
    module, name = args.task.split(":")
    task = getattr(importlib.import_module(module), name)(**args.options)
    train, test = task.data()
    assert isinstance(train, TensorDataset)
    torch.manual_seed(key_int(args.seed, "init"))
    model = task.model()
    if args.hook == "fsdp2":
        shard(model, **args.settings)
    optimizer = task.optimizer([p for p in model.parameters() if p.requires_grad])
    schedule = task.schedule(optimizer, args.steps)
    wrapped = wrap(model, args.hook, args.settings) if world > 1 and args.hook != "fsdp2" else model
    sampler = Sampler(len(train), args.batch, rank, world, args.seed)
    held_out = [t[rank::world] for t in test.tensors]
    for step in range(1, args.until_step + 1):
        indices = torch.from_numpy(sampler.next().indices)
        optimizer.zero_grad()
        task.loss(wrapped, [t[indices] for t in train.tensors]).backward()
        optimizer.step()
        if schedule is not None:
            schedule.step()
        log_json(rank, step=step)
        if step % args.eval_every == 0 or step == args.until_step:
            metrics = evaluate(task, model, held_out)
            log_json(rank, step=step, **metrics)
            if metrics["loss"] <= args.until_loss:
                break
    dist.barrier()
    os._exit(0)  # torch 2.13 sometimes aborts while shutting down Gloo's threads


def shard(model: torch.nn.Module, blocks: str = "", reshard_after_forward: bool | None = True) -> None:
    """Apply FSDP2 to each child of the submodule named ``blocks``, and then to the model."""
    for module in (*model.get_submodule(blocks).children(), model):
        fully_shard(module, reshard_after_forward=reshard_after_forward)


def wrap(model: torch.nn.Module, hook: str, settings: dict[str, Any]) -> DistributedDataParallel:
    kind, _, rank = hook.partition(":")
    if rank:
        settings = settings | {"rank": int(rank)}
    if kind == "powersgd":
        return wrap_powersgd(model, **settings)
    ddp = DistributedDataParallel(model, **VIEW, **settings)
    if kind == "fp16":
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
    return ddp


def wrap_powersgd(
    model: torch.nn.Module, rank: int, fp16: bool = False, start: int = 2, init_sync: bool = True, **options: Any
) -> DistributedDataParallel:
    """Return DDP with the PowerSGD hook. ``options`` are further arguments of ``PowerSGDState``.

    Compression begins after ``start`` steps. The default is the least that the hook allows with error feedback.
    """
    hook = powerSGD_hook.powerSGD_hook
    if fp16:
        hook = default_hooks.fp16_compress_wrapper(hook)
    # With several buckets, the hook starts all-reduces in a different order on each rank, and crashes or hangs.
    ddp = DistributedDataParallel(model, bucket_cap_mb=ONE_BUCKET_MB, init_sync=init_sync, **VIEW)
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=rank, start_powerSGD_iter=start, **options)
    ddp.register_comm_hook(state, hook)
    return ddp


@torch.no_grad()
def evaluate(task: Any, model: torch.nn.Module, held_out: list[torch.Tensor]) -> dict[str, float]:
    """Evaluate this rank's validation data, and return each metric's mean over all ranks."""
    model.eval()
    batches = zip(*(tensor.split(EVAL_BATCH) for tensor in held_out), strict=True)
    results = [task.evaluate(model, batch) for batch in batches]
    model.train()
    sums = torch.tensor([list(result.values()) for result in results], dtype=torch.float64).sum(0)  # (metric, 2)
    dist.all_reduce(sums)
    return {name: total / count for name, (total, count) in zip(results[0], sums.tolist(), strict=True)}


def log_json(rank: int, **what: float) -> None:
    if rank == 0:
        print(json.dumps(what | {"time": time.time()}), flush=True)


if __name__ == "__main__":
    main()
