"""The training of plain.py as an unmodified DDP script. Its arguments are the optimizer and the output file."""

import sys

import plain
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(plain.make_model())
optimizer = plain.make_optimizer(model.parameters(), sys.argv[1])
x, y = (each.chunk(dist.get_world_size())[dist.get_rank()] for each in plain.make_data())
for _ in range(plain.STEPS):
    optimizer.zero_grad()
    plain.compute_loss(model, x, y).backward()
    optimizer.step()
state = model.module.state_dict()
if dist.get_rank() == 0:
    torch.save(state, sys.argv[2])
dist.destroy_process_group()
