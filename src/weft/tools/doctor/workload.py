"""The workload that `weft doctor` measures under Weft, and under plain DDP and FSDP2.

The task measures itself and prints the result, so that all loops are measured in the same way.
"""

# ruff: noqa: TID251  (the baselines are plain PyTorch)

from __future__ import annotations

import itertools
import statistics
import time
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

from weft.clusters.base import ProcessHandle
from weft.data.sampler import Sampler
from weft.task import Parameters, Task
from weft.task_support.progress import set_progress
from weft.tools.doctor.checks import EXAMPLES_PER_WORKER, MEASURED, TIMED_STEPS
from weft.tools.doctor.task import Block

VOCABULARY = 256
WARM_UP_STEPS = 4

_STEP_STARTS: dict[int, float] = {}
_EARLIER_PEAKS: list[int] = []


@dataclass
class Workload(Task):
    """A residual MLP on sequences of tokens, which prints its median step time in seconds.

    If ``is_frozen``, only the embedding is trained, so that no gradients hide a copy of the weights. The task then
    prints the peak bytes on its GPU before the first step.
    """

    workers: int = 2
    width: int = 1024
    depth: int = 8
    is_frozen: bool = False

    def model(self) -> nn.Module:
        if self.is_frozen:
            remember_peaks()
        torch.manual_seed(0)
        blocks = [Block(4 * self.width, self.width).requires_grad_(not self.is_frozen) for _ in range(self.depth)]
        return nn.Sequential(nn.Embedding(VOCABULARY, self.width), *blocks)

    def blocks(self, model: nn.Module) -> list[nn.Module]:
        return [module for module in model.modules() if isinstance(module, Block)]

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        batch = EXAMPLES_PER_WORKER * self.workers
        length = 4 if self.is_frozen else self.width // 4
        tokens = torch.randint(VOCABULARY, (TIMED_STEPS * batch, length), generator=torch.Generator().manual_seed(0))
        return TensorDataset(tokens), TensorDataset(tokens[:batch])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if torch.is_grad_enabled() and self.progress.step not in _STEP_STARTS:
            self._measure(self.progress.step)
        output: Tensor = model(batch[0])
        return output.square().mean()

    def optimizer(self, params: Parameters) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.01)

    def _measure(self, step: int) -> None:
        # Every loop reads each step's loss, so the host cannot run ahead of the GPU by more than a step.
        _STEP_STARTS[step] = time.perf_counter()
        if self.is_frozen and step == 0:
            print(f"{MEASURED}{max([*_EARLIER_PEAKS, torch.cuda.max_memory_allocated()])}", flush=True)
        elif len(_STEP_STARTS) == TIMED_STEPS:
            starts = list(_STEP_STARTS.values())[WARM_UP_STEPS:]
            step_s = statistics.median(end - begin for begin, end in itertools.pairwise(starts))
            print(f"{MEASURED}{step_s}", flush=True)


def remember_peaks() -> None:
    """Keep the peak of GPU memory whenever it is reset, which Weft does to measure a step."""
    reset = torch.cuda.reset_peak_memory_stats

    def remember_and_reset(device: Any = None) -> None:
        _EARLIER_PEAKS.append(torch.cuda.max_memory_allocated(device))
        reset(device)

    torch.cuda.reset_peak_memory_stats = remember_and_reset


def baseline(handle: ProcessHandle) -> None:
    """Train the workload with DDP or FSDP2 and their default settings, on the batches of Weft's run."""
    payload = handle.spec.payload
    rank = handle.spec.member
    task = Workload(**payload["options"])
    device = torch.device(payload["devices"][rank])
    torch.set_num_threads(payload["config"]["threads"])
    torch.cuda.set_device(device)
    link = handle.link()
    dist.init_process_group("nccl", store=link.new_store(), rank=rank, world_size=link.world, timeout=link.nccl_timeout)

    # Wrap the model.
    model = task.model().to(device)
    if payload["baseline"] == "DDP":
        model = DistributedDataParallel(model, device_ids=[device])
    else:
        from torch.distributed.fsdp import fully_shard

        for module in (*task.blocks(model), model):
            fully_shard(module)
    optimizer = task.optimizer(Parameters({name: p for name, p in model.named_parameters() if p.requires_grad}))

    # Train.
    examples, _ = task.data()
    sampler = Sampler(len(examples), EXAMPLES_PER_WORKER * link.world, rank, link.world, payload["config"]["seed"])
    batches = [sampler.next().indices.tolist() for _ in range(payload["steps"])]
    for step, (tokens,) in enumerate(DataLoader(examples, batch_sampler=batches, pin_memory=True)):
        set_progress(task, step=step)
        loss = task.loss(model, [tokens.to(device, non_blocking=True)])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()
    dist.destroy_process_group()
    link.close()
