"""A Lightning script that classifies handwritten digits."""

import argparse
import os

import lightning
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.003)
parser.add_argument("--epochs", type=int, default=5)
parser.add_argument("--accumulate", type=int, default=1)
parser.add_argument("--out", default="digits.ckpt")
args = parser.parse_args()


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))

    def training_step(self, batch):
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def validation_step(self, batch):
        self.log("val_accuracy", (self.net(batch[0]).argmax(1) == batch[1]).double().mean(), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=args.lr)


lightning.seed_everything(0)
images, labels = map(torch.tensor, load_digits(return_X_y=True))
images = images.to(torch.get_default_dtype()) / 16
trainer = lightning.Trainer(
    max_epochs=args.epochs,
    accumulate_grad_batches=args.accumulate,
    strategy="ddp",
    devices=int(os.environ.get("LOCAL_WORLD_SIZE", 1)),
    num_nodes=int(os.environ.get("GROUP_WORLD_SIZE", 1)),
    enable_checkpointing=False,
    logger=False,
)
trainer.fit(
    Classifier(),
    DataLoader(TensorDataset(images[300:], labels[300:]), batch_size=16, shuffle=True),
    DataLoader(TensorDataset(images[:300], labels[:300]), batch_size=64),
)
trainer.save_checkpoint(args.out)
