"""An Accelerate script that classifies handwritten digits."""

import argparse

import torch
from accelerate import Accelerator
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.003)
parser.add_argument("--epochs", type=int, default=5)
parser.add_argument("--accumulate", type=int, default=1)
parser.add_argument("--out", default="digits.pt")
args = parser.parse_args()

accelerator = Accelerator(cpu=not torch.cuda.is_available(), gradient_accumulation_steps=args.accumulate)
torch.manual_seed(0)
images, labels = map(torch.tensor, load_digits(return_X_y=True))
images = images.to(torch.get_default_dtype()) / 16
loader = DataLoader(TensorDataset(images[300:], labels[300:]), batch_size=16, shuffle=True)
test_loader = DataLoader(TensorDataset(images[:300], labels[:300]), batch_size=64)
model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)
model, optimizer, loader, test_loader = accelerator.prepare(model, optimizer, loader, test_loader)

for epoch in range(args.epochs):
    model.train()
    for x, y in loader:
        with accelerator.accumulate(model):
            accelerator.backward(nn.functional.cross_entropy(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
    model.eval()
    with torch.no_grad():
        hits = torch.cat([accelerator.gather_for_metrics(model(x).argmax(1) == y) for x, y in test_loader])
    accelerator.log({"val_accuracy": hits.double().mean()})
    accelerator.print(f"epoch {epoch + 1}: accuracy {hits.double().mean():.4f}")

accelerator.save(accelerator.unwrap_model(model).state_dict(), args.out)
accelerator.end_training()
