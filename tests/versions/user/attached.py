"""The training of plain.py as an attached script. Its arguments are the optimizer and the number of steps."""

import sys

import plain
import torch
from torch.utils.data import DataLoader, TensorDataset

import weft

run = weft.attach()
model = plain.make_model()
optimizer = plain.make_optimizer(model.parameters(), sys.argv[1])
loader = DataLoader(TensorDataset(*plain.make_data()), batch_size=plain.EXAMPLES, generator=torch.Generator())
model, optimizer, loader = run.prepare(model, optimizer, loader)
for _ in range(run.load().get("steps", 0), int(sys.argv[2])):
    for x, y in loader:
        optimizer.zero_grad()
        plain.compute_loss(model, x, y).backward()
        optimizer.step()
run.save(steps=int(sys.argv[2]))
