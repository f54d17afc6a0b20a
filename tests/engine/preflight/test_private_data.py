"""Example-level privacy accepts randomness within an example, and rejects mixing between examples."""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Dataset, Subset, TensorDataset, default_collate

import weft
from weft.config import Config, TaskRef
from weft.engine.facts import Casting
from weft.engine.feed.loading.keyed_batches import PrivateBatchLoader
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.errors import Incompatible
from weft.patterns.federated.facts import FederatedFacts

pytestmark = pytest.mark.full

PATTERN = weft.Federated(clients=2, rounds=2, privacy="example")
GENERATORS = {
    "torch": lambda: None,
    "numpy": lambda: np.random,
    "random": lambda: random,
    "own torch": lambda: torch.Generator().manual_seed(0),
    "own numpy": lambda: np.random.default_rng(0),
    "own legacy numpy": lambda: np.random.RandomState(0),
    "own random": lambda: random.Random(0),
    "system": random.SystemRandom,
    "unseeded": lambda: "unseeded",
}


def flip(image, generator):
    if generator == "unseeded":
        generator = np.random.default_rng()
    draw = generator.random() if hasattr(generator, "random") else torch.rand((), generator=generator)
    return image.flip(-1) if draw < 0.5 else image


class Flipped(Dataset):
    def __init__(self, x, y, generator):
        self.x = x
        self.y = y
        self.generator = generator

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return flip(self.x[index], self.generator), self.y[index]


class Scans(weft.Task):
    def __init__(self, generator="torch", dataset=Flipped):
        self.generator = GENERATORS[generator]()
        self.dataset = dataset

    def model(self):
        return nn.Sequential(nn.Conv2d(1, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(144, 2))

    def data(self):
        x = torch.randn(500, 1, 8, 8)
        y = (x[:, 0, :4].mean((1, 2)) > 0).long()
        return Subset(self.dataset(x, y, self.generator), range(400)), TensorDataset(x[400:], y[400:])

    def loss(self, model, batch):
        return F.cross_entropy(model(batch[0]), batch[1])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)


class FlipsBatch(Scans):
    def collate(self, examples):
        x, y = default_collate(examples)
        return flip(x, self.generator), y


class FlipsPositives(Scans):
    """The number of random draws depends on the data."""

    def collate(self, examples):
        return default_collate([(flip(x, self.generator) if y else x, y) for x, y in examples])


def mixup(x):
    return torch.lerp(x, x[torch.randperm(len(x))], torch.rand(()))


class MixupInCollate(Scans):
    def collate(self, examples):
        x, y = default_collate(examples)
        return mixup(x), y


class MixupInLoss(Scans):
    def loss(self, model, batch):
        return super().loss(model, (mixup(batch[0]), batch[1]))


class Contrastive(Scans):
    def loss(self, model, batch):
        return F.cross_entropy(model(batch[0]) @ model(batch[0].mT).T, torch.arange(len(batch[0])))


class ContrastiveWithCollate(Contrastive, FlipsBatch):
    pass


class Mixed(Flipped):
    probability = 1.0

    def __getitems__(self, indices):
        x = self.x[indices]
        return list(zip(mixup(x) if random.random() < self.probability else x, self.y[indices]))


class RarelyMixed(Mixed):
    probability = 1e-6


def method_of(task, seed=0):
    config = Config(task=TaskRef(name="task"), pattern="federated", workers=1, batch=32, steps=2, seed=seed)
    return FederatedFacts.of(preflight(PreflightRequest(task, PATTERN, config))).per_example_method


def train(task, folder):
    return weft.run(task, PATTERN, workers=1, batch=32, cluster="inprocess", run_dir=folder)


def test_randomly_flipped_images_train(tmp_path):
    assert 2.9 < train(Scans(), tmp_path).epsilon <= 3


@pytest.mark.parametrize("generator", GENERATORS)
def test_augmentation_in_getitem_keeps_the_fastest_method(generator):
    assert {method_of(Scans(generator), seed) for seed in range(2)} == {"factored"}


@pytest.mark.parametrize("task", [FlipsBatch, FlipsPositives])
@pytest.mark.parametrize("generator", ["torch", "numpy", "random", "own torch", "own numpy"])
def test_augmentation_in_collate_is_accepted(task, generator):
    assert {method_of(task(generator), seed) for seed in range(2)} == {"loop"}


@pytest.mark.parametrize(
    "task", [MixupInCollate(), MixupInLoss(), Contrastive("unseeded"), ContrastiveWithCollate(), Scans(dataset=Mixed)]
)
def test_augmentation_does_not_hide_mixing(task):
    with pytest.raises(Incompatible, match="mixes the examples"):
        method_of(task)


def test_padding_with_random_masks_does_not_hide_mixing():
    class InBatchNegatives(MaskedWords):
        def loss(self, model, batch):
            return F.cross_entropy(model(batch[:, 0]) @ model(batch[:, 1]).T, torch.arange(len(batch)))

    def pad_and_mask(rows):
        ids = nn.utils.rnn.pad_sequence([torch.tensor(row["input_ids"]) for row in rows], batch_first=True)
        return ids * (torch.rand(ids.shape) > 0.15)

    with pytest.raises(Incompatible, match="mixes the examples"):
        method_of(InBatchNegatives(pad_and_mask, range(8, 200)))


def test_a_random_getitems_gets_one_example_at_a_time():
    assert method_of(Scans(dataset=RarelyMixed)) == "loop"


@pytest.mark.parametrize("generator", GENERATORS)
def test_private_augmentation_does_not_follow_a_known_seed(generator):
    def images():
        torch.manual_seed(0)
        task = Scans(generator)
        return PrivateBatchLoader(task.data()[0], task, torch.device("cpu"), Casting())(np.arange(64))[0]

    assert not torch.equal(images(), images())


class MaskedWords(Scans):
    def __init__(self, collator, lengths):
        self.collator = collator
        self.lengths = lengths

    def model(self):
        return nn.Sequential(nn.Embedding(20, 8), nn.Linear(8, 20))

    def data(self):
        rows = [{"input_ids": torch.randint(2, 20, (random.choice(self.lengths),)).tolist()} for _ in range(96)]
        return rows[:64], rows[64:]

    def collate(self, examples):
        return self.collator(examples)

    def loss(self, model, batch):
        return F.cross_entropy(model(batch["input_ids"]).mT, batch["labels"])


@pytest.mark.parametrize("lengths", [[16], range(8, 24)])
@pytest.mark.parametrize("seed", [None, 1])
def test_masked_language_modeling_trains(tmp_path, seed, lengths):
    transformers = pytest.importorskip("transformers")
    from tokenizers import Tokenizer, models

    words = Tokenizer(models.WordLevel({str(k): k for k in range(20)}, unk_token="0"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", mask_token="1")
    task = MaskedWords(transformers.DataCollatorForLanguageModeling(tokenizer, seed=seed), lengths)
    assert np.isfinite(train(task, tmp_path).loss)
