"""A task that reads its host's network counter. It imports nothing from the tests, so a command can name its file."""

from pathlib import Path

import psutil
import torch
from torch import nn
from torch.utils.data import TensorDataset

import weft

WIDTH = 256


class Counted(weft.Task):
    """Writes the bytes that its host has sent before each step to the file ``ADDRESS.STEP`` in ``folder``."""

    def __init__(self, folder: str = ""):
        self.folder = folder

    def model(self):
        blocks = (nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(4))
        return nn.Sequential(*blocks)

    def data(self):
        x = torch.randn(160, WIDTH, generator=torch.Generator().manual_seed(1))
        return TensorDataset(x[:152]), TensorDataset(x[152:])

    def loss(self, model, batch):
        if self.folder:
            address = psutil.net_if_addrs()["eth0"][0].address
            path = Path(self.folder, f"{address}.{self.progress.step}")
            if not path.exists():
                path.write_text(str(psutil.net_io_counters(pernic=True)["eth0"].bytes_sent))
        return nn.functional.mse_loss(model(batch[0]), batch[0])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.5, momentum=0.9)
