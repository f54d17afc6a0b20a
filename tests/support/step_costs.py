"""Counts what a training step costs on simulated GPUs, under Weft and under plain DDP or FSDP2.

``python -m tests.support.step_costs FILE PEER WORKERS ACCUMULATE WIDTH DEPTH`` runs the plain loop.
"""

import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import TensorDataset

import weft

BATCH = 16
STEPS = 7  # the last one has no periodic check
COUNTED_STEP = 11  # a run this long also counts its operations. That changes which kernels torch chooses.


class Operations(TorchDispatchMode):
    """Counts the operations on GPU tensors, other than views."""

    count = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        tensors = args[0] if args and isinstance(args[0], list | tuple) else args
        self.count += not func.is_view and any(getattr(each, "is_cuda", False) for each in tensors)
        return func(*args, **(kwargs or {}))


class Counters:
    """Measures from the end of one optimizer step to the end of the next, on the second GPU."""

    def __init__(self):
        self.host_collectives = 0
        self.backward_end = 0
        self.peak_bytes = 0
        self.marks = []
        self.operations = Operations()
        # A task is measured below Weft's own code, at torch's entry points.
        for name in ("allreduce", "_allgather_base", "alltoall_base", "broadcast", "barrier"):
            self.wrap(dist.ProcessGroupGloo, name, after=self.count_host_collective)
        for module in (torch.cuda, torch.accelerator):
            self.wrap(module, "reset_peak_memory_stats", before=self.read_peak)

    def wrap(self, owner, name, before=lambda: None, after=lambda: None):
        original = getattr(owner, name)

        def wrapper(*args, **kwargs):
            before()
            result = original(*args, **kwargs)
            after()
            return result

        setattr(owner, name, wrapper)

    def count_host_collective(self):
        self.host_collectives += 1

    def end_backward(self, gradient):
        """Mark the start of the last backward kernel, after which no computation can hide a collective."""
        self.backward_end = len(torch.cuda.simulated_collectives())

    def read_peak(self):
        self.peak_bytes = max(self.peak_bytes, torch.cuda.max_memory_allocated())

    def end_step(self, path):
        sizes = [nbytes for _, _, nbytes in torch.cuda.simulated_collectives()]
        self.marks.append((torch.cuda.simulated_syncs(), self.host_collectives, len(sizes), sum(sizes)))
        if len(self.marks) == STEPS:
            self.write_costs(path, sizes)
        if len(self.marks) == COUNTED_STEP - 1:
            self.operations.__enter__()
        if len(self.marks) == COUNTED_STEP:
            self.operations.__exit__(None, None, None)
            Path(path).write_text(
                json.dumps(json.loads(Path(path).read_text()) | {"operations": self.operations.count})
            )

    def write_costs(self, path, sizes):
        self.read_peak()
        names = ("syncs", "host_collectives", "collectives", "bytes")
        costs = {name: after - before for name, before, after in zip(names, *self.marks[-2:])}
        costs["bytes_after_backward"] = sum(sizes[self.backward_end :])
        costs["checked_syncs"] = self.marks[4][0] - self.marks[3][0]  # includes the checks after step 4
        costs["peak_bytes"] = self.peak_bytes
        Path(path).write_text(json.dumps(costs))


COUNTERS = []  # not an attribute of the task, which Weft would save


class Embedding(nn.Embedding):
    def forward(self, tokens):
        x = super().forward(tokens)
        if COUNTERS and x.requires_grad:
            x.register_hook(COUNTERS[0].end_backward)
        return x


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.up = nn.Linear(width, 2 * width)
        self.down = nn.Linear(2 * width, width)

    def forward(self, x):
        return x + self.down(self.up(self.norm(x)).relu())


class Counted(weft.Task):
    """Writes the costs of step ``STEPS`` to ``path``."""

    def __init__(self, path, width, depth, frozen=0):
        self.path = str(path)
        self.width = width
        self.depth = depth
        self.frozen = frozen  # blocks

    def data(self):
        if torch.cuda.current_device() == 1 and not COUNTERS:
            COUNTERS.append(Counters())
        tokens = torch.randint(50, (258, 2))
        return TensorDataset(tokens[:256]), TensorDataset(tokens[256:])

    def model(self):
        blocks = [Block(self.width) for _ in range(self.depth)]
        nn.ModuleList(blocks[: self.frozen]).requires_grad_(False)
        return nn.Sequential(Embedding(50, self.width), *blocks, nn.Linear(self.width, 50))

    def blocks(self, model):
        return list(model)[1:-1]

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0]).flatten(0, 1), batch[0].flatten())

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.01)  # optimizer state would hide a second copy of the gradients

    def schedule(self, optimizer, total_steps):
        def factor(step):
            if step and COUNTERS:
                COUNTERS[0].end_step(self.path)
            return 1.0

        return torch.optim.lr_scheduler.LambdaLR(optimizer, factor)


def plain_loop(rank, path, peer, workers, accumulate, width, depth):
    torch.set_num_threads(1)
    torch.cuda.set_device(rank)
    dist.init_process_group("nccl", init_method=f"file://{path}.store", rank=rank, world_size=workers)
    task = Counted(path, width, depth)
    train, _ = task.data()
    model = task.model()
    if peer == "ddp":
        model = nn.parallel.DistributedDataParallel(model.cuda(), gradient_as_bucket_view=True)
    else:
        sizes = {"replicate": 2, "shard": workers // 2} if peer == "hsdp" else {"shard": workers}
        mesh = init_device_mesh("cuda", tuple(sizes.values()), mesh_dim_names=tuple(sizes))
        for module in [*task.blocks(model), model]:
            fully_shard(module, mesh=mesh)
    optimizer = task.optimizer(model.parameters())
    schedule = task.schedule(optimizer, STEPS)

    for batch in train.tensors[0].split(BATCH)[:STEPS]:
        optimizer.zero_grad()
        for number, tokens in enumerate(batch.chunk(workers)[rank].chunk(accumulate), 1):
            if peer == "ddp":
                model.require_backward_grad_sync = number == accumulate
            else:
                model.set_requires_all_reduce(number == accumulate)
            loss = task.loss(model, [tokens.pin_memory().cuda(non_blocking=True)])
            loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        loss.item()
        optimizer.step()
        schedule.step()
    dist.destroy_process_group()


if __name__ == "__main__":
    import torch._dynamo  # once, instead of in each worker

    path, peer, *numbers = sys.argv[1:]
    arguments = (path, peer, *map(int, numbers))
    torch.multiprocessing.start_processes(plain_loop, arguments, nprocs=int(numbers[0]), start_method="fork")
