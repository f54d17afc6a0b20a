"""Tasks with a ``train_sampler``, and the plain DataLoader loop that they are compared with."""

from __future__ import annotations

import itertools
import random
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    TensorDataset,
    WeightedRandomSampler,
)

import weft

SIZE = 47
BATCH = 10
STEPS = 17


class TokenBudget:
    """Has no length, and shuffles its list in place. A long example is alone in its batch."""

    def __init__(self):
        self.generator = random.Random(0)
        self.order = list(range(SIZE))

    def __iter__(self):
        self.generator.shuffle(self.order)
        batch = []
        for index in self.order:
            if batch and sum(40 if i == 3 else 1 + i % 7 for i in [*batch, index]) > 40:
                yield batch
                batch = []
            batch.append(index)
        yield batch


class EstimatedLength(TokenBudget):
    def __len__(self):
        return 20


class ClassBalanced:
    """Is its own iterator, and yields arrays."""

    def __init__(self, seed=0):
        self.generator = np.random.default_rng(seed)

    def __iter__(self):
        self.left = 5
        return self

    def __next__(self):
        if not self.left:
            raise StopIteration
        self.left -= 1
        return np.concatenate([self.generator.choice(np.arange(label, SIZE, 4), 2) for label in range(4)])


class GlobalGenerators:
    def __iter__(self):
        for _ in range(SIZE):
            yield (torch.randint(SIZE, ()) + np.random.randint(SIZE) + random.randrange(SIZE)) % SIZE


class SeedsGlobalGenerators(GlobalGenerators):
    def set_epoch(self, epoch):
        torch.manual_seed(epoch)
        np.random.seed(epoch)
        random.seed(epoch)


class ByProgress:
    def __init__(self, task):
        self.task = task
        self.generator = random.Random(0)

    def __iter__(self):
        for _ in range(5):
            progress = self.task.progress
            limit = 5 + progress.epoch + 30 * progress.step // progress.total_steps
            yield [self.generator.randrange(limit) for _ in range(7)]


class ByLevel(ByProgress):
    def __iter__(self):
        limit = 5 + self.task.level
        for _ in range(SIZE):
            yield self.generator.randrange(limit)


class ListByLevel(ByLevel):
    def __iter__(self):
        return iter(list(super().__iter__()))


def endless():
    generator = random.Random(0)
    while True:
        yield generator.randrange(SIZE)


def weighted(count=43, seed=0):
    return WeightedRandomSampler(1.0 + torch.arange(SIZE) % 5, count, generator=torch.Generator().manual_seed(seed))


SAMPLERS = {
    "weighted": lambda task, dataset: weighted(),
    "sequential": lambda task, dataset: SequentialSampler(dataset),
    "drop_last": lambda task, dataset: BatchSampler(RandomSampler(dataset, generator=task.generator), 8, True),
    "token_budget": lambda task, dataset: TokenBudget(),
    "estimated_length": lambda task, dataset: EstimatedLength(),
    "class_balanced": lambda task, dataset: ClassBalanced(),
    "set_epoch": lambda task, dataset: BatchSampler(DistributedSampler(dataset, 1, 0), 11, False),
    "seeds_globals": lambda task, dataset: SeedsGlobalGenerators(),
    "one_shot": lambda task, dataset: (index for index in torch.randperm(SIZE, generator=task.generator)),
    "endless": lambda task, dataset: endless(),
    "progress": lambda task, dataset: ByProgress(task),
    "globals": lambda task, dataset: GlobalGenerators(),
    "global_weighted": lambda task, dataset: WeightedRandomSampler(torch.ones(SIZE), SIZE),
    "reseeded": lambda task, dataset: weighted(count=60, seed=1),
    "unseeded": lambda task, dataset: ClassBalanced(seed=None),
    "level": lambda task, dataset: ByLevel(task),
    "level_list": lambda task, dataset: ListByLevel(task),
    "none": lambda task, dataset: None,
    "distributed": lambda task, dataset: DistributedSampler(dataset),
    "replicas": lambda task, dataset: BatchSampler(DistributedSampler(dataset, 2, 0), 4, False),
    "loader": lambda task, dataset: DataLoader(dataset),
    "empty": lambda task, dataset: [],
    "empty_batch": lambda task, dataset: [[1, 2, 3], []],
    "out_of_range": lambda task, dataset: range(SIZE + 1),
    "floats": lambda task, dataset: [0.5] * SIZE,
    "pairs": lambda task, dataset: [[0, 1]] * 4,
    "one_example": lambda task, dataset: [0] * (2 * BATCH),
}
BATCH_SAMPLERS = ("drop_last", "token_budget", "estimated_length", "class_balanced", "set_epoch", "progress")


class Sampled(weft.Task):
    defaults = weft.Defaults(batch=BATCH, epochs=1)

    def __init__(self, kind: str = "weighted", momentum: float = 0.9):
        self.kind = kind
        self.momentum = momentum
        self.generator = torch.Generator().manual_seed(1)

    def model(self):
        torch.manual_seed(0)
        blocks = [nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 4)) for _ in range(3)]
        return nn.Sequential(*blocks).double()

    def data(self):
        inputs = torch.randn(SIZE + 4, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
        examples = list(zip(inputs, inputs.sin()))
        train = TensorDataset(inputs[:SIZE], inputs[:SIZE].sin()) if self.kind == "drop_last" else examples[:SIZE]
        return train, examples[SIZE:]

    def train_sampler(self, dataset):
        return SAMPLERS[self.kind](self, dataset)

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1, momentum=self.momentum)


class KeepsSampler(Sampled):
    def train_sampler(self, dataset):
        self.sampler = super().train_sampler(dataset)
        return self.sampler


class Reweighting(KeepsSampler):
    """Changes the weights after every step, but does not save them."""

    def after_update(self, model):
        self.sampler.weights[self.progress.step] *= 9


class DeclaredReweighting(Reweighting):
    def state_dict(self):
        return {"weights": self.sampler.weights}

    def load_state_dict(self, state):
        self.sampler.weights = state["weights"]


class LevelPerStep(Sampled):
    level = 0

    def after_update(self, model):
        self.level += 2

    def state_dict(self):
        return {"level": self.level}

    def load_state_dict(self, state):
        self.level = state["level"]


class LevelPerEpoch(LevelPerStep):
    def after_update(self, model):
        self.level = 9 * self.progress.epoch


def train_plainly(task: Sampled, steps: int | None = STEPS, epochs: int | None = None) -> dict[str, torch.Tensor]:
    task.progress = progress = SimpleNamespace(step=0, epoch=0, total_steps=steps)
    dataset, _ = task.data()
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    sampler = task.train_sampler(dataset)
    for progress.epoch in itertools.islice(itertools.count(), epochs):
        if task.kind == "one_shot" and progress.epoch:
            sampler = task.train_sampler(dataset)
        if isinstance(task, LevelPerEpoch):
            task.after_update(model)
        inner = getattr(sampler, "sampler", sampler)
        if hasattr(inner, "set_epoch"):
            inner.set_epoch(progress.epoch)
        options = (
            {"batch_sampler": sampler} if task.kind in BATCH_SAMPLERS else {"sampler": sampler, "batch_size": BATCH}
        )
        for batch in DataLoader(dataset, generator=torch.Generator(), **options):
            optimizer.zero_grad()
            task.loss(model, batch).backward()
            optimizer.step()
            progress.step += 1
            if isinstance(task, Reweighting | LevelPerStep):
                task.after_update(model)
            if progress.step == steps:
                return model.state_dict()
    return model.state_dict()
