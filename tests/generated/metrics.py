"""The list of what a task reports: logged values, validation sets and tokens. Each entry is a mixin of the task."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from tests.generated.entries import Setting
from tests.generated.models import Plain, length_of

import weft
from weft.data import Shards
from weft.events import read_events

BUILT_IN = ("train_loss", "train_loss_scale")


class Logging:
    def loss(self, model, batch):
        self.log("id", batch["id"].double().mean())
        if (batch["id"] % 16 == 0).any():  # only some steps and ranks have such an example
            self.log("rare", 7)
        loss = super().loss(model, batch)
        self.log("half", loss / 2)
        return loss


class WithoutValidation(Logging):
    def data(self):
        return super().data()[0], None

    def validation_ids(self) -> dict[str, list[int]]:
        return {}


class WithNamedSets(Logging):
    def data(self):
        files = Shards(f"{self.folder}/0.npy", transform=lambda record: {"id": int(record)})
        return super().data()[0], {"listed": [{"id": i} for i in range(20, 25)], "files": files}

    def validation_ids(self) -> dict[str, list[int]]:
        return {"listed": list(range(20, 25)), "files": np.load(Path(self.folder, "0.npy")).tolist()}


class WithPerExample(WithNamedSets):
    """Collects values that every model has. Each identifies its example."""

    def evaluate(self, model, batch):
        names = [str(each) for each in batch["id"].tolist()]
        return {"rows": weft.PerExample({"name": names, "id": batch["id"]})}

    def summarise(self, totals):
        rows = totals["rows"]
        return {"names": ordered_sum(map(int, rows["name"])), "ids": ordered_sum(rows["id"].tolist())}

    def compute_metrics(self, prediction):
        """Replace both methods above in a Hugging Face trainer."""
        return {"names": ordered_sum(prediction.predictions), "ids": ordered_sum(prediction.label_ids)}


class WithTokens(WithNamedSets):
    """Has batches with padded ``input_ids``, which no model reads."""

    def collate(self, examples):
        batch = torch.utils.data.default_collate(examples)
        lengths = length_of(batch["id"])
        mask = torch.arange(lengths.max()) < lengths[:, None]
        return batch | {"input_ids": mask.long(), "attention_mask": mask}


def ordered_sum(values) -> float:
    """Return a number that changes if a value is missing, repeated or out of place."""
    return sum(position * value for position, value in enumerate(values, 1))


class PlainMetrics:
    """An oracle that watches the ``tasks`` of a plain loop, which calls ``loss`` once per step."""

    def __init__(self, tasks: Sequence[Plain]) -> None:
        self.rows: list[dict[str, float]] = []
        self.lengths: list[torch.Tensor] = []  # of each step's examples
        for task in tasks:
            if isinstance(task, Logging):
                task.log = self._log
                task.loss = partial(self._loss, task, task.loss)

    def _loss(self, task, loss, model, batch):
        self.task = task
        self.model = model
        self.rows.append({})
        self.lengths.append(length_of(batch["id"]))
        return loss(model, batch)

    def _log(self, name, value) -> None:
        self.rows[-1][f"train_{name}"] = torch.as_tensor(value).item()

    def check(self, history: Sequence[dict[str, float]], batch_size: int) -> list[str]:
        """Fail unless a run's ``history`` has the loop's values. Return this oracle's name if it applies."""
        if not self.rows:
            return []
        for row, expected in zip(history, self.rows, strict=True):
            logged = {name: row[name] for name in row if name.startswith("train_") and name not in BUILT_IN}
            assert logged == pytest.approx(expected, rel=1e-9), f"Step {row['step']} logged {logged}, not {expected}."

        sets = self.task.validation_ids()
        assert ("loss" in history[-1]) == bool(sets), "Only a task with validation sets has a validation loss."
        for name, ids in sets.items():
            batches = torch.tensor(ids).split(batch_size)  # a loss that gathers depends on them
            loss = sum(len(each) * self.task.loss(self.model.eval(), {"id": each}).item() for each in batches) / len(
                ids
            )
            assert history[-1][f"{name}/loss"] == pytest.approx(loss, rel=1e-9), f"{name}/loss is not {loss}."
            if isinstance(self.task, WithPerExample):
                for metric in (f"{name}/names", f"{name}/ids"):
                    assert history[-1][metric] == ordered_sum(ids), f"{metric} shows other examples or another order."
        return ["metrics"]

    def check_tokens(self, result: weft.RunResult) -> list[str]:
        """Fail unless the throughput has the tokens of the steps since the workers last started, each counted once."""
        if not (self.rows and isinstance(self.task, WithTokens) and result.examples_per_s):
            return []
        first_steps = []
        tolerance = 1e-9
        for event in read_events(Path(result.run_dir, "events.jsonl")):
            if event.kind in ("plan", "restarted", "resized", "switched"):
                first_steps.clear()
            elif event.kind == "left":  # the others continue, and its last counts are lost
                tolerance = 0.2
            elif event.kind == "ticks":
                first_steps.append(event.values["first"])
        expected = torch.cat(self.lengths[min(first_steps) - 1 : result.steps]).double().mean().item()
        actual = result.throughput["tokens_per_s"] / result.examples_per_s
        assert actual == pytest.approx(expected, rel=tolerance), f"An example has {expected} tokens, not {actual}."
        return ["tokens"]


METRICS = [
    Setting("only_loss", ()),
    Setting("named_sets", (WithNamedSets,)),
    Setting("per_example", (WithPerExample,)),
    Setting("no_validation", (WithoutValidation,)),
    Setting("tokens", (WithTokens,)),
]
