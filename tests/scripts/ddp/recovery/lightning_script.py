"""A script for Lightning, with independent features that a test switches on by name."""

import lightning
import torch
import torchmetrics
from lightning.pytorch import callbacks, loggers
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.utils.data import DataLoader, TensorDataset

OPTIONS = {
    "accumulate": {"accumulate_grad_batches": 2},
    "max_steps": {"max_steps": 13},
    "val_interval": {"val_check_interval": 2},
    "val_every_other": {"check_val_every_n_epoch": 2},
    "limit_batches": {"limit_train_batches": 4},
    "clip": {"gradient_clip_val": 0.1},
    "bf16": {"precision": "bf16-mixed"},
    "reload": {"reload_dataloaders_every_n_epochs": 2},
    "progress_bar": {"enable_progress_bar": True},
}
CALLBACKS = {
    "best": lambda: callbacks.ModelCheckpoint("saved", "best", monitor="val", save_last=True, save_top_k=1),
    "top_two": lambda: callbacks.ModelCheckpoint(filename="{step}-{train:.3f}", monitor="train", save_top_k=2),
    "every_3": lambda: callbacks.ModelCheckpoint("steps", every_n_train_steps=3, save_last="link"),
    "early_stopping": lambda: callbacks.EarlyStopping("train_epoch", min_delta=0.5, patience=2, strict=False),
    "swa": lambda: callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=2, annealing_epochs=2),
    "ema": lambda: callbacks.EMAWeightAveraging(decay=0.8),
    "finetuning": lambda: callbacks.BackboneFinetuning(unfreeze_backbone_at_epoch=1),
    "pruning": lambda: callbacks.ModelPruning("l1_unstructured", amount=0.1, use_lottery_ticket_hypothesis=False),
    "accumulation_schedule": lambda: callbacks.GradientAccumulationScheduler({1: 2}),
    "rate_monitor": lambda: callbacks.LearningRateMonitor(),
    "timer": lambda: callbacks.Timer("01:00:00:00"),
    "on_exception": lambda: callbacks.OnExceptionCheckpoint("crashes"),
}
SCHEDULERS = {
    "plateau": lambda optimizer: {
        "scheduler": torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.3),
        "monitor": "train_epoch",
    },
    "step_decay": lambda optimizer: {
        "scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
        "interval": "step",
    },
}
FEATURES = [*OPTIONS, *CALLBACKS, *SCHEDULERS, "tensorboard", "batch_norm", "noise", "loader_workers", "twice"]
#: Features that Lightning itself does not combine, or cannot resume.
CONFLICTS = [
    {"accumulate", "accumulation_schedule"},
    {"finetuning", "plateau"},
    {"finetuning", "step_decay"},
    {"finetuning", "swa"},
    {"finetuning", "pruning"},
    {"finetuning", "twice"},
    {"pruning", "swa"},
    {"pruning", "ema"},
    {"swa", "twice"},
    {"accumulation_schedule", "twice"},
]


def with_noise(rows):
    x, y = torch.utils.data.default_collate(rows)
    return x + 0.1 * torch.randn_like(x), y


class Net(lightning.LightningModule):
    def __init__(self, features=(), lr=0.02):
        super().__init__()
        self.features = features
        self.lr = lr
        self.backbone = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8) if "batch_norm" in features else nn.Tanh())
        self.head = nn.Sequential(nn.Dropout(0.1), nn.Linear(8, 1))
        if "spectral_norm" in features:
            nn.utils.spectral_norm(self.head[1])
        self.totals = {p: torch.zeros_like(p) for p in self.parameters() if "keyed" in features}
        self.error = torchmetrics.MeanAbsoluteError()
        self.losses = []
        self.means = []
        self.epochs = 0

    def on_train_epoch_start(self):
        self.epochs += 1

    def training_step(self, batch):
        predictions = self.head(self.backbone(batch[0]))
        loss = (predictions - batch[1]).square().mean()
        for p, total in self.totals.items():
            total += p.detach()
        self.losses.append(loss.detach())
        self.error(predictions.detach(), batch[1])
        self.log("train", loss, on_step=True, on_epoch=True, sync_dist=True)
        self.log("error", self.error, on_step=False, on_epoch=True)
        return loss

    def on_train_epoch_end(self):
        self.means.append(torch.stack(self.losses).mean().item())
        self.losses.clear()

    def validation_step(self, batch):
        self.log("val", (self.head(self.backbone(batch[0])) - batch[1]).square().mean(), sync_dist=True)

    def configure_optimizers(self):
        if "zero" in self.features:
            return ZeroRedundancyOptimizer(self.parameters(), torch.optim.Adam, lr=self.lr)
        optimizer = torch.optim.Adam([p for p in self.parameters() if p.requires_grad], lr=self.lr)
        schedulers = [build(optimizer) for name, build in SCHEDULERS.items() if name in self.features]
        return [optimizer], schedulers[:1]


def loaders(**options):
    x = torch.randn(56, 4)
    y = x.sum(1, keepdim=True)
    train = DataLoader(TensorDataset(x[:40], y[:40]), 4, shuffle=True, **options)
    return train, DataLoader(TensorDataset(x[40:], y[40:]), 4)


def new_trainer(**options):
    fixed = {"accelerator": "cpu", "devices": torch.distributed.get_world_size(), "strategy": "ddp", "max_epochs": 4}
    fixed |= {"enable_progress_bar": False, "enable_model_summary": False, "log_every_n_steps": 2}
    return lightning.Trainer(**fixed | options)


def train(features):
    lightning.seed_everything(0)
    options = {"logger": loggers.TensorBoardLogger("logs") if "tensorboard" in features else loggers.CSVLogger("logs")}
    for name in features:
        options |= OPTIONS.get(name, {})
    trainer = new_trainer(callbacks=[CALLBACKS[name]() for name in features if name in CALLBACKS], **options)
    model = Net(features)
    data = loaders(
        collate_fn=with_noise if "noise" in features else None, num_workers=int("loader_workers" in features)
    )
    trainer.fit(model, *data)
    if "twice" in features:
        trainer.fit_loop.max_epochs = 6
        trainer.fit(model, *data)
    return {
        "weights": model.state_dict(),
        "metrics": dict(trainer.callback_metrics),
        "attributes": [model.means, model.epochs, list(model.totals.values())],
        "progress": [trainer.global_step, trainer.current_epoch],
        "rates": [group["lr"] for group in trainer.optimizers[0].param_groups],
        "callbacks": {each.state_key: each.state_dict() for each in trainer.callbacks},
        "scores": trainer.validate(model, data[1], verbose=False),
        "random": torch.rand(()),
    }
