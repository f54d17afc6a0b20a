"""An unmodified script for `weft launch --recover`. Argument: lightning or trainer.

It fails after the number of steps in the variable FAIL_AFTER, and otherwise writes its weights to weights.json.
"""

import itertools
import json
import os
import sys
from pathlib import Path

import torch
from torch import nn


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Dropout(0.2), nn.Linear(4, 1))
        self.steps = itertools.count()  # a resume does not restore it
        self.target = 1.0  # no checkpoint of a framework holds it

    def forward(self, x):
        if str(next(self.steps)) == os.environ.get("FAIL_AFTER"):
            raise RuntimeError("The script was asked to fail.")
        self.target += 0.1
        return {"loss": (self.layers(x) - self.target).square().mean()}


def train_with_lightning(model, examples):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.05)

    trainer = lightning.Trainer(
        max_epochs=3, accelerator="cpu", strategy="ddp", devices=2, enable_checkpointing=False, logger=False
    )
    trainer.fit(Module(), torch.utils.data.DataLoader(examples, batch_size=8, shuffle=True))


def train_with_trainer(model, examples):
    import transformers

    args = transformers.TrainingArguments(
        "output",
        num_train_epochs=3,
        per_device_train_batch_size=8,
        learning_rate=0.05,
        optim="adamw_torch",
        save_strategy="no",
        report_to=[],
        use_cpu=True,
    )
    transformers.Trainer(model, args, train_dataset=examples).train()


torch.manual_seed(0)
torch.set_default_dtype(torch.float64)
model = Model()
train = {"lightning": train_with_lightning, "trainer": train_with_trainer}[sys.argv[1]]
train(model, [{"x": x} for x in torch.randn(64, 4)])
if os.environ["RANK"] == "0":
    result = {"steps": next(model.steps), "weights": model.layers[1].weight[0].tolist()}
    Path("weights.json").write_text(json.dumps(result))
