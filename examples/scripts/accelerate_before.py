"""Tumor classification with a small network on scikit-learn's Wisconsin breast cancer data."""

import argparse

import torch
from accelerate import Accelerator
from sklearn.datasets import load_breast_cancer
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=10)
args = parser.parse_args()

accelerator = Accelerator()
torch.manual_seed(0)
table, labels = (torch.tensor(each.tolist()) for each in load_breast_cancer(return_X_y=True))
table = (table - table[:440].mean(0)) / table[:440].std(0)
shuffling = torch.Generator().manual_seed(0)
loader = DataLoader(TensorDataset(table[:440], labels[:440]), batch_size=32, shuffle=True, generator=shuffling)
test_loader = DataLoader(TensorDataset(table[440:], labels[440:]), batch_size=64)

model = nn.Sequential(nn.Linear(30, 32), nn.GELU(), nn.Linear(32, 2)).to(accelerator.device)
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=args.epochs * len(loader))
model, optimizer, loader, test_loader, scheduler = accelerator.prepare(model, optimizer, loader, test_loader, scheduler)

for epoch in range(args.epochs):
    model.train()
    for x, y in loader:
        loss = nn.functional.cross_entropy(model(x), y)
        accelerator.backward(loss)
        accelerator.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()

    model.eval()
    with torch.no_grad():
        hits = torch.cat([accelerator.gather_for_metrics(model(x).argmax(1) == y) for x, y in test_loader])
    accelerator.print(f"epoch {epoch + 1}: {hits.sum()} of {len(hits)} right")

accelerator.save_state("state")
