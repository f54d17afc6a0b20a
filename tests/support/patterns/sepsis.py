"""Tasks that predict sepsis from the CSV files of three hospitals, which differ in every way that they can."""

import csv
import glob
from dataclasses import dataclass

import numpy as np
import torch
import torch.nn.functional as F
from torch.utils.data import random_split

import weft
from weft.data import Column, Schema, Shards

RISK = {"cardio": -2.0, "icu": 2.5, "maternity": -3.0, "oncology": 1.5}
HOSPITALS = {
    "east": (400, ["cardio", "maternity"], ["age", "lactate", "ward", "sepsis"]),
    "north": (60, ["icu"], ["lactate", "age", "ward", "sepsis"]),
    "west": (90, ["icu", "oncology"], ["sepsis", "ward", "age", "lactate"]),
}


def write_hospitals(folder, hospitals=HOSPITALS):
    """Write NAME.csv and NAME.test.tsv for each hospital, and return the validation rows."""
    rng = np.random.default_rng(0)
    validation = []
    for name, (count, wards, order) in hospitals.items():
        for suffix, delimiter in (("csv", ","), ("test.tsv", "\t")):
            rows = []
            for age, lactate in rng.normal(size=(count, 2)).round(2):
                ward = str(rng.choice(wards))
                is_ill = rng.logistic() < 0.3 * age + 2 * lactate + RISK[ward]
                rows.append({"age": age, "lactate": lactate, "ward": ward, "sepsis": "yes" if is_ill else "no"})
            with (folder / f"{name}.{suffix}").open("w", newline="") as file:
                writer = csv.DictWriter(file, order, delimiter=delimiter)
                writer.writeheader()
                writer.writerows(rows)
        validation += rows
    return validation


def example_of(row, numeric=("age", "lactate"), wards=tuple(RISK)):
    features = [float(row[name]) for name in numeric] + [float(wards.index(row["ward"]) == k) for k in range(4)]
    return torch.tensor(features, dtype=torch.float64), torch.tensor(float(row["sepsis"] == "yes"))


@dataclass
class Sepsis(weft.Task):
    files: str = ""

    def model(self):
        return torch.nn.Linear(6, 1)

    def loss(self, model, batch):
        return F.binary_cross_entropy_with_logits(model(batch[0]).squeeze(1), batch[1])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.5)

    def evaluate(self, model, batch):
        predicted = model(batch[0]).squeeze(1) > 0
        is_ill = batch[1] > 0
        return {
            "sensitivity": ((predicted & is_ill).sum(), int(is_ill.sum())),
            "confusion": (torch.bincount(2 * is_ill + predicted, minlength=4), len(is_ill)),
            "age": (batch[0][:, 0].sum(), len(is_ill)),
        }

    def summarise(self, totals):
        (_, false_alarms, missed, found), _ = totals.pop("confusion")
        return super().summarise(totals) | {"f1": 2 * found / (2 * found + false_alarms + missed)}


class Declared(Sepsis):
    schema = Schema(
        {"age": float, "lactate": float, "ward": Column(categories=[*RISK]), "sepsis": Column(categories=["no", "yes"])}
    )

    def data(self):
        def batch(columns):
            features = np.column_stack([columns["age"], columns["lactate"], np.eye(4)[columns["ward"]]])
            return features, columns["sepsis"].astype(float)

        self.owners = [name for name, (count, _, _) in HOSPITALS.items() for _ in range(count)]
        paths = (f"{self.files}.csv", f"{self.files}.test.tsv")
        return tuple(Shards(path, schema=self.schema, batch_transform=batch) for path in paths)

    def client_of(self, index):
        return self.owners[index]


class Guessing(Sepsis):
    """Takes the features' order and the categories from the file, as pandas and LabelEncoder would."""

    def data(self):
        self.sources = glob.glob(f"{self.files}.csv")
        with open(self.sources[0]) as file:
            rows = list(csv.DictReader(file))
        self.numeric = [name for name in rows[0] if name not in ("ward", "sepsis")]
        self.wards = sorted({row["ward"] for row in rows})
        return random_split([example_of(row, self.numeric, self.wards) for row in rows], [0.8, 0.2])
