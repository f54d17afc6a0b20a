"""A small DistributedDataParallel script whose lines can be replaced, for ``script_workers.on_workers``."""

import textwrap

from tests.support.scripts.script_workers import from_source, on_workers

SCRIPT = """
import contextlib, copy, torch, torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim import SGD
from torch.utils.checkpoint import checkpoint
from tests.support.scripts.ddp_scripts import batch_of
from tests.support.scripts.script_workers import init_process_group, this_process

init_process_group()
rank, step = dist.get_rank(), 0
batch = lambda step: batch_of(step, rank)

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b, self.c = nn.Linear(3, 40), nn.Linear(40, 2), nn.Linear(3, 2)

    def forward(self, x):
        return {forward}

torch.manual_seed(0)
net = Net()
{build}
model = {wrap}
optimizer = {optimizer}
for step in range(1, 8):
    model.train()
{zero}
{backward}
{step}
{after}
result = {result}
"""
DEFAULTS = {
    "forward": "self.b(self.a(x).tanh()) + self.c(x)",
    "build": "",
    "wrap": "DDP(net)",
    "optimizer": "SGD(net.parameters(), 0.05, momentum=0.5)",
    "zero": "optimizer.zero_grad()",
    "backward": "(loss := model(batch(step)).square().mean()).backward()",
    "step": "optimizer.step()",
    "after": "",
    "result": "net.state_dict()",
}


def batch_of(step, rank):
    import torch

    return torch.rand(5, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(1000 + 10 * step + rank))


def source(**lines):
    lines = DEFAULTS | lines
    looped = {
        name: textwrap.indent(textwrap.dedent(lines[name]), "    ") for name in ("zero", "backward", "step", "after")
    }
    return SCRIPT.format(**lines | looped)


def both(tmp_path, pattern="allreduce", workers=3, **lines):
    """Return each rank's state under Weft and under torch alone."""
    alone = source(**lines).replace("init_process_group()", "this_process().patches.undo(); init_process_group()")
    expected = on_workers(from_source(alone.replace(".__wrapped__", "")), tmp_path / "torch", workers)
    return on_workers(from_source(source(**lines)), tmp_path, workers, pattern), expected
