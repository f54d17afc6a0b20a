"""Tumor classification across five hospitals that cannot share their records.

The 569 records are the Wisconsin breast cancer data (Street et al. 1993) from scikit-learn. The hospitals are
simulated: each label is split among them in the proportions of ``SITES``, so they differ in size and prevalence. A
fifth of each hospital's records is used for validation.

The model is logistic regression on 30 features of cell nuclei. The features are standardized with statistics of all
training records. Under differential privacy, those statistics would be a release, so fixed constants replace them.

``-t site=2`` trains on a single hospital. examples/hospitals.py compares single-site, federated and pooled training.
"""

from __future__ import annotations

import functools
import importlib.util
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Literal, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from weft.data.seeding import keyed
from weft.errors import ConfigError, TaskError
from weft.settings.options import check_positive
from weft.task import Defaults, Task

#: Each hospital's fraction of the malignant cases (first row) and of the benign cases (second row).
SITES = np.array([[0.40, 0.05, 0.35, 0.15, 0.05], [0.30, 0.30, 0.04, 0.06, 0.30]])
NUM_SITES = SITES.shape[1]
HELD_OUT = 0.2
BINS, SPAN = 2048, 16.0  # score histogram for the AUC
#: Constants that stand in for published reference values of the features. They are the mean and the standard deviation
#: of this public dataset, rounded to two digits and one digit.
# fmt: off
TYPICAL = np.array([
    14, 19, 92, 650, 0.096, 0.1, 0.089, 0.049, 0.18, 0.063, 0.41, 1.2, 2.9, 40, 0.007,
    0.025, 0.032, 0.012, 0.021, 0.0038, 16, 26, 110, 880, 0.13, 0.25, 0.27, 0.11, 0.29, 0.084,
])
SPREAD = np.array([
    4, 4, 20, 400, 0.01, 0.05, 0.08, 0.04, 0.03, 0.007, 0.3, 0.6, 2, 50, 0.003,
    0.02, 0.03, 0.006, 0.008, 0.003, 5, 6, 30, 600, 0.02, 0.2, 0.2, 0.07, 0.06, 0.02,
])
# fmt: on


class Records(NamedTuple):
    figures: np.ndarray[Any, np.dtype[np.float64]]  # (569, 30)
    malignant: np.ndarray[Any, np.dtype[np.int64]]  # (569,)


@functools.cache
def read_records() -> Records:
    """Load the breast cancer dataset, reading its file directly to avoid the slow import of scikit-learn."""
    spec = importlib.util.find_spec("sklearn")
    if spec is None or spec.origin is None:
        raise TaskError("The breast cancer dataset requires scikit-learn. Install it with `pip install scikit-learn`.")
    path = Path(spec.origin).parent / "datasets" / "data" / "breast_cancer.csv"
    if path.is_file():
        table = np.loadtxt(path, delimiter=",", skiprows=1)
        return Records(table[:, :-1], 1 - table[:, -1].astype(np.int64))
    from sklearn.datasets import load_breast_cancer  # this version stores the file elsewhere

    figures, benign = load_breast_cancer(return_X_y=True)
    return Records(figures, 1 - benign.astype(np.int64))


def deal(malignant: np.ndarray[Any, np.dtype[np.int64]], number: int) -> tuple[np.ndarray[Any, Any], ...]:
    """Randomly assign the records to hospitals and to the validation set.

    Args:
        malignant: Label of each record.
        number: Random seed.

    Returns:
        The hospital of each record, and a boolean mask of the validation records.
    """
    rng = keyed(number, "hospitals")
    site, held_out = np.empty(len(malignant), np.int64), np.zeros(len(malignant), np.bool_)
    for shares, label in zip(SITES, (1, 0), strict=True):
        own = rng.permutation(np.flatnonzero(malignant == label))
        cuts = np.rint(np.cumsum(shares)[:-1] * len(own)).astype(np.int64)
        for number_of, records in enumerate(np.split(own, cuts)):
            site[records] = number_of
            held_out[records[: max(1, round(HELD_OUT * len(records)))]] = True
    return site, held_out


@dataclass
class Hospitals(Task):
    defaults: ClassVar[Defaults] = Defaults(batch=32, epochs=200)
    metric_goals = {"auc": "max", "sensitivity": "max"}

    site: int = field(
        default=-1, metadata={"doc": "Train only on this hospital's records (0 to 4). -1 uses all hospitals."}
    )
    deal: int = field(default=0, metadata={"doc": "Seed for assigning records to hospitals and to the validation set."})
    lr: float = field(default=0.5, metadata={"doc": "Learning rate of SGD."})
    decay: float = field(default=3e-3, metadata={"doc": "Weight decay of SGD."})
    scaling: Literal["auto", "pooled", "public"] = field(
        default="auto",
        metadata={
            "doc": "Standardize with pooled statistics or public constants. auto is public if the data is private."
        },
    )

    def __post_init__(self) -> None:
        check_positive("lr", self.lr)
        if not -1 <= self.site < NUM_SITES:
            raise ConfigError(f"site={self.site} is invalid. Use 0 to {NUM_SITES - 1}, or -1 for all hospitals.")

    def model(self) -> nn.Module:
        return nn.Linear(30, 1)

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        """Return datasets of (features (30,), label), where the label is 1 for malignant and 0 for benign."""
        figures, malignant = read_records()
        site, held_out = deal(malignant, self.deal)
        train = ~held_out if self.site < 0 else ~held_out & (site == self.site)
        if self.private_data and self.scaling == "pooled":
            raise ConfigError("scaling=pooled would release statistics of private records. Use scaling=public.")
        is_public = self.private_data or self.scaling == "public"
        x = (figures - TYPICAL) / SPREAD if is_public else (figures - figures[train].mean(0)) / figures[train].std(0)
        if is_public:  # group the records by hospital, as they would be if each had its own file
            train = np.flatnonzero(train)[np.argsort(site[train], kind="stable")]
        self.owners, self.held_out_owners = site[train], site[held_out]
        sets = ((torch.from_numpy(x[which]).float(), torch.from_numpy(malignant[which])) for which in (train, held_out))
        first, second = (TensorDataset(*each) for each in sets)
        return first, second

    def client_of(self, index: int) -> int:
        return int(self.owners[index])

    def held_out_client_of(self, index: int) -> int:
        return int(self.held_out_owners[index])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, malignant = batch
        return F.binary_cross_entropy_with_logits(model(x).squeeze(1), malignant.to(x.dtype))

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=self.lr, weight_decay=self.decay)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> torch.optim.lr_scheduler.LRScheduler:
        return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total_steps)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, tuple[float | Tensor, float]]:
        x, malignant = batch
        logits = model(x).squeeze(1)
        loss = F.binary_cross_entropy_with_logits(logits, malignant.to(x.dtype), reduction="sum")
        found = ((logits > 0) & (malignant == 1)).sum()
        places = ((logits.double() + SPAN) * (BINS / (2 * SPAN))).clamp(0, BINS - 1).long() + BINS * malignant
        scores = torch.bincount(places, minlength=2 * BINS).view(2, BINS)
        return {
            "loss": (loss, len(x)),
            "accuracy": (((logits > 0) == malignant).sum(), len(x)),
            "sensitivity": (found, float(malignant.sum())),
            "auc": (scores, len(x)),
        }

    def summarise(self, totals: dict[str, tuple[Tensor, float]]) -> dict[str, float | Tensor]:
        scores, _ = totals.pop("auc")
        return super().summarise(totals) | {"auc": roc_auc(scores)}


def roc_auc(scores: Tensor) -> float:
    """Return the area under the ROC curve, or NaN if a class is absent.

    ``scores`` has shape (2, bins) and counts benign and malignant cases by ascending score.
    """
    healthy, ill = scores.double()
    below = healthy.cumsum(0) - healthy / 2
    return float((ill * below).sum() / (ill.sum() * healthy.sum()))
