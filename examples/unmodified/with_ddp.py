"""A plain DistributedDataParallel script that classifies handwritten digits."""

import argparse
import contextlib
import os

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.05)
parser.add_argument("--epochs", type=int, default=5)
parser.add_argument("--width", type=int, default=256)
parser.add_argument("--accumulate", type=int, default=1)
parser.add_argument("--out", default="digits.pt")
args = parser.parse_args()

has_gpus = torch.cuda.is_available() and torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"])
device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if has_gpus else "cpu")
if has_gpus:
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if has_gpus else "gloo")
torch.manual_seed(0)
images, labels = (torch.tensor(each, device=device) for each in load_digits(return_X_y=True))
images = images.to(torch.get_default_dtype()) / 16
train = TensorDataset(images[300:], labels[300:])
sampler = DistributedSampler(train)
loader = DataLoader(train, batch_size=16, sampler=sampler)
net = nn.Sequential(nn.Linear(64, args.width), nn.BatchNorm1d(args.width), nn.ReLU(), nn.Linear(args.width, 10))
model = DistributedDataParallel(net.to(device))
optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)

for epoch in range(args.epochs):
    sampler.set_epoch(epoch)
    model.train()
    for number, (x, y) in enumerate(loader, 1):
        steps_now = number % args.accumulate == 0 or number == len(loader)
        with contextlib.nullcontext() if steps_now else model.no_sync():
            (nn.functional.cross_entropy(model(x), y) / args.accumulate).backward()
        if steps_now:
            optimizer.step()
            optimizer.zero_grad()
    if dist.get_rank() == 0:
        net.eval()
        with torch.no_grad():
            accuracy = (net(images[:300]).argmax(1) == labels[:300]).double().mean()
        print(f"epoch {epoch + 1}: accuracy {accuracy:.4f}")

if dist.get_rank() == 0:
    torch.save(net.state_dict(), args.out)
dist.destroy_process_group()
