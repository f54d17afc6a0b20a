"""Card fraud detection on a generated stream of transactions with a 1% fraud rate, scored by average precision.

Real card data cannot be distributed, so the stream is generated. It reproduces what makes fraud hard to learn: rare
positives, many rarely seen IDs, and bursts of fraud, which give workers that hold different time ranges very different
data.

**Transactions.** Each card has a home region (its bank), an activity level, a typical amount and a typical hour. Each
merchant has a region, a category, a popularity and a typical amount. Most transactions are single purchases near home.
The rest are sprees of several purchases within hours, half of them far from home and half with unusual amounts. Most
sprees are legitimate.

**Labels.** The log-odds of fraud are a sum of terms for the merchant's category and security, the cardholder's
carelessness, unusual amounts and hours, and the card's transactions in the last day. The largest term applies while the
merchant is compromised by a campaign. A campaign targets a few categories for several days and favors poorly secured
merchants. Labels are sampled from the resulting probability, so no model can rank better in expectation. ``notes``
reports the average precision of that probability as the ceiling, and the base rate as that of random guessing.

**Features.** The model sees the card and merchant IDs and eight features (see ``figures``) that are known at
transaction time. Seven describe the transaction and the card's history. The eighth counts the frauds reported at the
merchant, with a one-day delay (Le Borgne et al. 2022, "Reproducible Machine Learning for Credit Card Fraud Detection").
Categories, regions, habits and campaigns are hidden.

**Validation.** The last fifth of the stream is the validation set, and has its own campaigns. Features are standardized
with training statistics. As in production, earlier validation labels affect later examples only through the count of
reported frauds.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from weft.data.seeding import keyed
from weft.errors import ConfigError
from weft.settings.options import check_positive
from weft.task import Defaults, Task
from weft.tasks.sparse import disable_sparse_checks

Floats = npt.NDArray[np.float64]
Ints = npt.NDArray[np.int64]

BASE_RATE = 0.01
HELD_OUT = 0.2  # final fraction of the stream that is used for validation
DAYS, REGIONS, CATEGORIES = 90, 8, 12
PER_CARD, PER_MERCHANT = 60, 400  # average number of transactions
REPORTED_AFTER, REPORTS = 24, 7 * 24  # hours until a fraud is reported, and hours for which the report counts
SPREE = 5  # transactions per spree
SPREES = 0.1  # fraction of transactions that belong to a spree
FAR = 0.05  # fraction of single purchases made outside the card's region
CAMPAIGNS = 8  # one at a random time in each eighth of the stream

# -- the stream


class Stream(NamedTuple):
    """Transactions in chronological order, with one array of length N per column."""

    hour: Floats  # since the start of the stream
    card: Ints
    merchant: Ints
    region: Ints  # the card's home region, which identifies its bank
    figures: Floats  # (N, 8) features, not standardized
    campaign: npt.NDArray[np.bool_]  # whether the merchant is compromised at this time
    probability: Floats  # true probability of fraud
    fraud: Ints  # the label, 0 or 1


@functools.lru_cache(maxsize=1)
def generate(num: int, seed: int) -> Stream:
    """Generate ``num`` transactions deterministically from ``seed``."""
    rng = keyed(seed, "fraud", num)
    num_cards, num_merchants = max(1, num // PER_CARD), max(REGIONS * CATEGORIES, num // PER_MERCHANT)

    card_region = rng.integers(REGIONS, size=num_cards)
    activity = rng.lognormal(0, 0.7, num_cards)
    usual_amount = rng.normal(3.3, 0.5, num_cards)  # log scale
    usual_hour = rng.normal(14, 3, num_cards)
    careless = rng.normal(0, 1, num_cards)

    shop_region, category = np.divmod(rng.permutation(num_merchants) % (REGIONS * CATEGORIES), CATEGORIES)
    popularity = rng.lognormal(0, 1, num_merchants)
    price = rng.normal(0, 0.6, CATEGORIES)[category] + rng.normal(0, 0.3, num_merchants)  # added to the log amount
    unguarded = rng.normal(0, 1, num_merchants)

    # Sample single purchases, then extend some of them into sprees.
    num_sprees = round(SPREES * num / SPREE)
    num_begun = num - num_sprees * (SPREE - 1)
    card = rng.choice(num_cards, num_begun, p=activity / activity.sum())
    of_day = (usual_hour[card] + rng.normal(0, 3.5, num_begun)) % 24
    hour = 24 * rng.integers(DAYS, size=num_begun) + of_day
    far = rng.random(num_begun) < FAR
    excess = rng.normal(0, 0.5, num_begun)  # added to the log amount

    again = np.repeat(np.arange(num_sprees), SPREE - 1)
    later = rng.exponential(1.5, (num_sprees, SPREE - 1)).cumsum(1).ravel()
    abroad, splurge = rng.random((2, num_sprees)) < 0.5
    far[:num_sprees] |= abroad
    excess[:num_sprees] += 1.2 * splurge
    card, far = np.append(card, card[again]), np.append(far, far[again])
    hour = np.append(hour, hour[again] + later)
    excess = np.append(excess, 1.2 * splurge[again] + rng.normal(0, 0.5, len(again)))

    order = np.argsort(hour, kind="stable")
    card, hour, far, excess = card[order], hour[order], far[order], excess[order]
    region = card_region[card]
    where = (region + far * rng.integers(1, REGIONS, num)) % REGIONS
    merchant = np.empty(num, np.int64)
    for r in range(REGIONS):
        shops, here = np.flatnonzero(shop_region == r), np.flatnonzero(where == r)
        merchant[here] = rng.choice(shops, len(here), p=popularity[shops] / popularity[shops].sum())
    amount = usual_amount[card] + price[merchant] + excess

    # Sample the campaigns that compromise merchants.
    compromised = np.zeros(num, np.bool_)
    length = 24 * DAYS / CAMPAIGNS
    for k in range(CAMPAIGNS):
        begin = (k + rng.random()) * length
        end = begin + 24 * rng.uniform(1, 10)
        aim = rng.permutation(CATEGORIES)[:3]
        hit = np.isin(category, aim) & (rng.random(num_merchants) < 1 / (1 + np.exp(-2 * unguarded)))
        compromised |= hit[merchant] & (begin <= hour) & (hour < end)

    recent = count_before(card, hour, 24, 0, np.ones(num))
    log_odds = (
        rng.normal(0, 1, CATEGORIES)[category][merchant]
        + 0.7 * unguarded[merchant]
        + 0.7 * careless[card]
        + 1.0 * np.maximum(0, excess)
        + 0.8 * (1 - np.cos((hour - usual_hour[card]) * math.pi / 12))
        + 0.6 * np.minimum(recent, SPREE) * np.where(far, 1.0, 0.4)
        + 3.5 * compromised
    )
    probability = 1 / (1 + np.exp(-(log_odds + offset_for(log_odds, BASE_RATE))))
    fraud = (rng.random(num) < probability).astype(np.int64)
    reports = count_before(merchant, hour, REPORTS + REPORTED_AFTER, REPORTED_AFTER, fraud)
    return Stream(
        hour, card, merchant, region, figures(hour, card, amount, far, recent, reports), compromised, probability, fraud
    )


def figures(
    hour: Floats, card: Ints, amount: Floats, far: npt.NDArray[np.bool_], recent: Floats, reports: Floats
) -> Floats:
    """Return the (N, 8) features, using only what is known at the time of each transaction."""
    angle = hour * math.pi / 12
    east, north = np.cos(angle), np.sin(angle)
    columns = [
        amount,  # log scale
        amount - earlier_mean(amount, card),  # deviation from the card's earlier amounts
        east,  # time of day as a point on the unit circle
        north,
        east * earlier_mean(east, card) + north * earlier_mean(north, card),  # how typical the hour is for the card
        far,  # outside the card's home region
        np.log1p(recent),  # velocity: the card's transactions in the previous 24 hours
        np.log1p(reports),  # frauds reported at this merchant in the previous week
    ]
    return np.column_stack(columns).astype(np.float64)


def earlier_mean(values: Floats, card: Ints) -> Floats:
    """Return, for each transaction, the mean of ``values`` over the earlier transactions of the same card.

    The mean is smoothed by counting the running mean over all cards as one extra observation.
    """
    overall = (values.cumsum() - values) / np.maximum(1, np.arange(len(values)))
    order, start = by_group(card)
    before = values[order].cumsum() - values[order]  # cumulative over all cards; earlier cards are subtracted below
    total = np.empty_like(values)
    total[order] = before - before[start]
    count = np.empty_like(values)
    count[order] = np.arange(len(order)) - start
    return (total + overall) / (count + 1)


def count_before(group: Ints, hour: Floats, oldest: float, newest: float, counted: npt.NDArray[Any]) -> Floats:
    """For each transaction, sum a value over the earlier transactions of its group within a time window.

    Args:
        group: Group of each transaction, such as its card or merchant.
        hour: Time of each transaction in hours, in ascending order.
        oldest: How many hours before the transaction the window starts.
        newest: How many hours before the transaction the window ends (exclusive).
        counted: The value to sum, for each transaction.
    """
    order, _ = by_group(group)
    # Shift each group to a disjoint time range, so that one search handles all groups.
    place = group[order] * (hour.max() + 2 * oldest) + hour[order]
    total = np.append(0, counted[order].cumsum())
    result = np.empty_like(hour)
    result[order] = total[np.searchsorted(place, place - newest)] - total[np.searchsorted(place, place - oldest)]
    return result


def by_group(group: Ints) -> tuple[Ints, Ints]:
    """Sort the transactions by group, keeping their order within each group.

    Returns the indices that sort ``group``, and for each sorted position, the position at which its group starts.
    """
    order = np.argsort(group, kind="stable")
    return order, np.searchsorted(group[order], group[order])


def offset_for(log_odds: Floats, rate: float) -> float:
    """Find, by bisection, the offset to ``log_odds`` that makes the mean probability equal to ``rate``."""
    low, high = -50.0, 50.0
    for _ in range(60):
        middle = (low + high) / 2
        if (1 / (1 + np.exp(-(log_odds + middle)))).mean() < rate:
            low = middle
        else:
            high = middle
    return low


# -- average precision from histograms, which can be summed across workers

BINS, SPAN = 16_384, 16.0  # a bin is 1/512 of a logit wide


def score_histogram(logits: Tensor, labels: Tensor) -> Tensor:
    """Return histograms of the logits of the negative and the positive examples, with shape (2, BINS).

    Unlike average precision itself, histograms can be summed over batches and workers. Logits are clamped to [-SPAN,
    SPAN] and binned uniformly. NaN goes into the lowest bin.
    """
    scaled = (logits.double().nan_to_num(nan=-SPAN) + SPAN) * (BINS / (2 * SPAN))
    place = scaled.clamp(0, BINS - 1).long() + BINS * labels.long()
    return torch.bincount(place, minlength=2 * BINS).view(2, BINS)


def average_precision(histogram: Tensor) -> float:
    """Return the average precision as defined by scikit-learn, or NaN if there are no positives.

    ``histogram`` has shape (2, bins) and counts negatives and positives by ascending score.
    """
    negatives, positives = histogram.double().flip(1)
    found, flagged = positives.cumsum(0), (negatives + positives).cumsum(0)
    precision = found / flagged.clamp(min=1)
    return float((precision * positives).sum() / positives.sum())


# -- task

#: Initial value of Adagrad's accumulator. At 0, the first step has size lr however small the gradient is, so rare IDs
#: overfit and validation average precision drops in the third epoch.
INITIAL_ACCUMULATOR = 1e-4


class FraudNet(nn.Module):
    """An MLP with one hidden layer over the card embedding, the merchant embedding and the features."""

    def __init__(self, num_cards: int, num_merchants: int, num_features: int, dim: int, hidden: int, sparse: bool):
        super().__init__()
        self.card = nn.Embedding(num_cards, dim, sparse=sparse)
        self.merchant = nn.Embedding(num_merchants, dim, sparse=sparse)
        self.hidden = nn.Linear(2 * dim + num_features, hidden)
        self.out = nn.Linear(hidden, 1)
        for table in (self.card, self.merchant):  # rarely seen IDs should have little effect
            nn.init.normal_(table.weight, std=0.01)
        # Start at the base rate (Lin et al. 2017), or the first steps only learn that positives are rare.
        nn.init.constant_(self.out.bias, math.log(BASE_RATE / (1 - BASE_RATE)))

    def forward(self, card: Tensor, merchant: Tensor, features: Tensor) -> Tensor:  # (B,), (B,), (B, 8) -> logits (B,)
        x = torch.cat([self.card(card), self.merchant(merchant), features], 1)
        logits: Tensor = self.out(F.relu(self.hidden(x))).squeeze(1)
        return logits


@dataclass
class Fraud(Task):
    """Fraud detection on the generated data that the module docstring describes.

    With ``sparse``, only the embedding rows that a batch uses have gradients and are sent. Adagrad (Duchi et al. 2011)
    updates only those rows in either case, so both settings give the same model.
    """

    defaults: ClassVar[Defaults] = Defaults(batch=256, epochs=3)
    metric_goals = {"average_precision": "max"}

    transactions: int = field(
        default=120_000, metadata={"doc": "Number of transactions. The last fifth is used for validation."}
    )
    data_seed: int = field(default=0, metadata={"doc": "Seed for generating the transactions."})
    dim: int = field(default=8, metadata={"doc": "Dimension of the card and merchant embeddings."})
    hidden: int = field(default=32, metadata={"doc": "Width of the hidden layer."})
    sparse: bool = field(
        default=False, metadata={"doc": "Use sparse embedding gradients, so that only the rows in use are sent."}
    )
    lr: float = field(default=0.1, metadata={"doc": "Learning rate of Adagrad."})

    def __post_init__(self) -> None:
        for name in ("dim", "hidden", "lr"):
            check_positive(name, getattr(self, name))
        if self.transactions < 1000:
            raise ConfigError(
                f"transactions={self.transactions} is invalid. Use at least 1000, because a smaller validation set is "
                "likely to contain no fraudulent transactions."
            )

    def model(self) -> nn.Module:
        s = self.stream()
        sizes = int(s.card.max()) + 1, int(s.merchant.max()) + 1, s.figures.shape[1]
        return FraudNet(*sizes, self.dim, self.hidden, self.sparse)

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        """Return the training and validation datasets, each in chronological order.

        An example is a tuple of the card ID, the merchant ID, a vector of eight features, and the label.
        """
        s, cut = self.stream(), self._cut
        mean, deviation = s.figures[:cut].mean(0), s.figures[:cut].std(0)
        deviation[deviation == 0] = 1  # a short stream may have no fraud reports
        x = torch.from_numpy((s.figures - mean) / deviation).float()
        columns = torch.from_numpy(s.card), torch.from_numpy(s.merchant), x, torch.from_numpy(s.fraud)
        return TensorDataset(*(c[:cut] for c in columns)), TensorDataset(*(c[cut:] for c in columns))

    def client_of(self, index: int) -> int:
        """Return the bank that issued the card. Each region has one bank."""
        return int(self.stream().region[index])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        *inputs, fraud = batch
        logits = model(*inputs)
        return F.binary_cross_entropy_with_logits(logits, fraud.to(logits.dtype))

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        if self.sparse:
            disable_sparse_checks()
        return torch.optim.Adagrad(params, lr=self.lr, initial_accumulator_value=INITIAL_ACCUMULATOR)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, tuple[float | Tensor, float]]:
        *inputs, fraud = batch
        logits = model(*inputs)
        loss = F.binary_cross_entropy_with_logits(logits, fraud.to(logits.dtype), reduction="sum")
        return {"loss": (loss, len(fraud)), "scores": (score_histogram(logits, fraud), len(fraud))}

    def summarise(self, totals: dict[str, tuple[Tensor, float]]) -> dict[str, float | Tensor]:
        histogram, _ = totals.pop("scores")
        return super().summarise(totals) | {"average_precision": average_precision(histogram)}

    def notes(self) -> dict[str, float]:
        s, cut = self.stream(), self._cut
        p, fraud = torch.from_numpy(s.probability[cut:]), torch.from_numpy(s.fraud[cut:])
        return {
            "base rate (generated data; average precision of guessing)": float(s.fraud[cut:].mean()),
            "ceiling (that of the generator's own probabilities)": average_precision(score_histogram(p.logit(), fraud)),
        }

    def stream(self) -> Stream:
        return generate(self.transactions, self.data_seed)

    @property
    def _cut(self) -> int:
        return self.transactions - round(HELD_OUT * self.transactions)
