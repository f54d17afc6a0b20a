"""Baselines for split.py: model parallelism in plain PyTorch over Gloo or NCCL, run under torchrun.

"fsdp" applies fully_shard to each block and to the model. "tensor" uses parallelize_module with paired column and row
sharding, split by head. The others use torch.distributed.pipelining with equal numbers of blocks per stage, and sum the
gradients of the tied embedding across stages. The model, weights, data, optimizer and schedule come from the task.

With --task digits, the blocks are the three layers with parameters. "fsdp-root" applies fully_shard only to the model.

Each rank prints its process ID. Rank 0 then prints JSON lines with the end time of each step and the first losses,
which the harness uses to check that all baselines train identically.
"""

from __future__ import annotations

import argparse
import json
import os
import time
import types
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed import pipelining
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch_loop import batches_of

from weft.data.seeding import key_int
from weft.task import Task
from weft.tasks.codelm import Block, ByteTransformer, CodeLM
from weft.tasks.digits import Digits

PIPELINES: dict[str, tuple[Any, tuple[int, ...]]] = {  # name -> (schedule, rank of each stage on two workers)
    "gpipe": (pipelining.ScheduleGPipe, (0, 1)),
    "1f1b": (pipelining.Schedule1F1B, (0, 1)),
    "looped-bfs": (pipelining.ScheduleLoopedBFS, (0, 1, 0, 1)),
    "interleaved-1f1b": (pipelining.ScheduleInterleaved1F1B, (0, 1, 0, 1)),
    "interleaved-zb": (pipelining.ScheduleInterleavedZeroBubble, (0, 1, 0, 1)),
    "zbv": (pipelining.ScheduleZBVZeroBubble, (0, 1, 1, 0)),
    "dualpipe-v": (pipelining.ScheduleDualPipeV, (0, 1, 1, 0)),
}
TOLD = 3  # number of initial losses to report

Step = Callable[[], float | None]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("way", choices=["fsdp", "fsdp-root", "tensor", *PIPELINES])
    parser.add_argument("--task", choices=["codelm", "digits"], default="codelm")
    parser.add_argument("--cut", type=int, default=4, help="number of layers in the first stage of digits")
    parser.add_argument("--options", type=json.loads, default={}, help="arguments of the task, as JSON")
    parser.add_argument("--batch", type=int, required=True, help="examples per step, of all workers")
    parser.add_argument("--microbatches", type=int, default=8)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    args = parser.parse_args()

    torch.set_num_threads(1)
    if args.device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    # The other programs take their turns while this one is frozen, and NCCL's watchdog counts that time.
    dist.init_process_group("nccl" if args.device == "cuda" else "gloo", timeout=timedelta(hours=1))
    task = {"codelm": CodeLM, "digits": Digits}[args.task](**args.options)
    torch.manual_seed(key_int(0, "init"))
    model = task.model().to(args.device)
    staged = pipeline if args.task == "codelm" else sequential_pipeline
    make = {"fsdp": sharded, "fsdp-root": partial(sharded, by_block=False), "tensor": tensor}.get(args.way)
    step = make(task, model, args.batch, args.steps) if make else staged(task, model, args, args.steps)
    losses: list[float] = []
    for number in range(1, args.steps + 1):
        loss = step()
        if loss is not None and len(losses) < TOLD:
            losses.append(loss)
        if number == TOLD:
            gathered: list[Any] = [None] * dist.get_world_size()
            dist.all_gather_object(gathered, losses)
            parts = [each for each in gathered if each]  # each rank reports its part of the loss, if it has one
            if dist.get_rank() == 0:
                log_json(losses=[sum(each) for each in zip(*parts, strict=True)])
        if dist.get_rank() == 0:
            log_json(at=time.time(), step=number)
    dist.barrier()
    os._exit(0)  # torch 2.13 sometimes aborts while shutting down Gloo's threads


def log_json(**values: Any) -> None:
    """Print a JSON line in a single write, because both ranks share standard output."""
    os.write(1, (json.dumps(values) + "\n").encode())


def device_of(model: nn.Module) -> torch.device:
    return next(model.parameters()).device


def sharded(task: Task, model: nn.Module, batch: int, total: int, by_block: bool = True) -> Step:
    world, rank = dist.get_world_size(), dist.get_rank()
    mesh = init_device_mesh(device_of(model).type, (world,))
    for block in getattr(model, "blocks", model).children():
        if by_block and list(block.parameters()):
            fully_shard(block, mesh=mesh)
    fully_shard(model, mesh=mesh)
    batches = batches_of(task, batch // world, rank, world, device_of(model))
    return training(task, model, [list(model.parameters())], lambda: next(batches), total, 1 / world)


def split_codelm(model: ByteTransformer, mesh: DeviceMesh) -> None:
    plan: dict[str, Any] = {
        "qkv": ColwiseParallel(),
        "out": RowwiseParallel(),
        "up": ColwiseParallel(),
        "down": RowwiseParallel(),
    }
    for block in model.blocks:
        assert isinstance(block, Block)
        parallelize_module(block, mesh, plan, src_data_rank=None)
        block.heads //= mesh.size()
        block.forward = types.MethodType(with_own_heads, block)  # type: ignore[method-assign]


def tensor(task: Task, model: Any, batch: int, total: int) -> Step:
    rank = dist.get_rank()
    split_codelm(model, init_device_mesh(device_of(model).type, (dist.get_world_size(),)))
    batches = batches_of(task, batch, 0, 1, device_of(model))
    cut = [p for p in model.parameters() if isinstance(p, DTensor)]
    rest = [p for p in model.parameters() if not isinstance(p, DTensor)]  # AdamW cannot mix DTensors and tensors
    return training(task, model, [cut, rest], lambda: next(batches), total, 1.0 if rank == 0 else 0.0)


def with_own_heads(self: Block, x: Tensor) -> Tensor:
    """Run ``Block.forward`` with ``qkv`` and ``up`` producing only this rank's shard."""
    b, t, _ = x.shape
    made = self.qkv(self.norm1(x))
    width = made.shape[-1] // 3
    q, k, v = made.view(b, t, self.heads, 3, width // self.heads).permute(3, 0, 2, 1, 4)
    y = F.scaled_dot_product_attention(q, k, v, is_causal=True)
    x = x + self.out(y.transpose(1, 2).reshape(b, t, width))
    x = x + self.down(F.gelu(self.up(self.norm2(x))))
    return x


def training(
    task: Task,
    model: nn.Module,
    groups: list[list[nn.Parameter]],
    batch: Callable[[], Any],
    total: int,
    counts: float,
) -> Step:
    optimizer, schedule = optimizing(task, groups, total)
    if isinstance(optimizer, torch.optim.SGD):  # DTensor does not support its fused kernel
        for group in optimizer.param_groups:
            group.update(fused=False, foreach=True)

    def step() -> float:
        optimizer.zero_grad()
        loss = task.loss(model, batch())
        loss.backward()
        optimizer.step()
        if schedule is not None:
            schedule.step()
        return counts * loss.item()

    return step


def optimizing(task: Task, groups: list[list[nn.Parameter]], total: int) -> tuple[Any, Any]:
    optimizer = task.optimizer([{"params": params} for params in groups if params])  # type: ignore[arg-type]
    return optimizer, task.schedule(optimizer, total)


class Stage(nn.Module):
    """A pipeline stage. The first stage also holds the embedding, and the last holds the head."""

    def __init__(self, model: ByteTransformer, blocks: range) -> None:
        super().__init__()
        self.blocks = nn.ModuleList(model.blocks[k] for k in blocks)
        first, last = blocks.start == 0, blocks.stop == len(model.blocks)
        self.embed = model.embed if first else None
        self.position = model.position if first else None
        self.norm = model.norm if last else None
        self.head = model.head if last else None

    def forward(self, x: Tensor) -> Tensor:
        if self.embed is not None:
            assert self.position is not None
            x = self.embed(x) + self.position.weight[: x.shape[1]]
        for block in self.blocks:
            x = block(x)
        if self.norm is not None:
            assert self.head is not None
            x = self.head(self.norm(x))
        return x


def pipeline(task: CodeLM, model: ByteTransformer, args: argparse.Namespace, total: int) -> Step:
    rank = dist.get_rank()
    make, placement = PIPELINES[args.way]
    num, last = len(placement), placement[-1]
    cuts = [len(model.blocks) * k // num for k in range(num + 1)]
    modules = {k: Stage(model, range(cuts[k], cuts[k + 1])) for k in range(num) if placement[k] == rank}
    stages = [pipelining.PipelineStage(module, k, num, device_of(model)) for k, module in modules.items()]

    def loss_of(logits: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(logits.flatten(0, 1), targets.flatten())

    single = issubclass(make, pipelining.schedules.PipelineScheduleSingle)
    schedule: Any = make(stages[0] if single else stages, args.microbatches, loss_fn=loss_of)
    embed = model.embed.weight
    if (
        rank == placement[0] == last
    ):  # torch's split backward loses part of the gradient of a weight that two stages share
        model.head.weight = nn.Parameter(embed.detach().clone())
    params = list(dict.fromkeys(p for module in modules.values() for p in module.parameters()))
    optimizer, rates = optimizing(task, [params], total)
    batches = batches_of(task, args.batch, 0, 1, device_of(model))

    def step() -> float | None:
        windows = next(batches)[0].long()
        losses: list[Tensor] = []
        optimizer.zero_grad()
        inputs = (windows[:, :-1],) if rank == placement[0] else ()
        targets = {"target": windows[:, 1:], "losses": losses} if rank == last else {}
        schedule.step(*inputs, **targets)
        if placement[0] != last:
            dist.all_reduce(embed.grad)
        elif rank == last:
            embed.grad += model.head.weight.grad
            model.head.weight.grad = embed.grad
        optimizer.step()
        rates.step()
        return torch.stack(losses).mean().item() if rank == last else None

    return step


def sequential_pipeline(task: Digits, model: nn.Sequential, args: argparse.Namespace, total: int) -> Step:
    rank, device = dist.get_rank(), device_of(model)
    module = model[args.cut :] if rank else model[: args.cut]
    stage = pipelining.PipelineStage(module, rank, 2, device)
    schedule = PIPELINES[args.way][0](stage, args.microbatches, loss_fn=F.cross_entropy)
    optimizer, _ = optimizing(task, [list(module.parameters())], total)
    batches = batches_of(task, args.batch, 0, 1, device)

    def step() -> float | None:
        images, labels = next(batches)
        losses: list[Tensor] = []
        optimizer.zero_grad()
        schedule.step(target=labels, losses=losses) if rank else schedule.step(images)
        optimizer.step()
        return torch.stack(losses).mean().item() if rank else None

    return step


if __name__ == "__main__":
    main()
