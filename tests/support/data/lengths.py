"""Tasks whose examples differ in length."""

import torch
import torch.nn.functional as F
from tests.support.recipes import WIDTH, Block, Recipe
from torch import nn
from torch.nn.utils.rnn import pad_sequence

import weft
from weft.engine.checks import grouped_recheck as recheck

VOCABULARY = 12
LENGTHS = [3, 14, 2, 5, 1, 9, 4, 2, 7, 3, 12, 2, 6, 1, 4, 8]  # one token has no target


def initialized(model):
    generator = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for p in model.double().parameters():
            p.copy_(0.3 * torch.randn(p.shape, generator=generator, dtype=torch.float64))
    return model


class Ungrouped(Recipe):
    """Predicts the next token, with a loss that is a mean over tokens."""

    def model(self):
        blocks = [Block(self.norm) for _ in range(3)]
        return initialized(nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), *blocks, nn.Linear(WIDTH, VOCABULARY)))

    def rows(self):
        generator = torch.Generator().manual_seed(1)
        return [torch.randint(1, VOCABULARY, (length,), generator=generator) for length in LENGTHS]

    def data(self):
        return self.rows(), [row for row in self.rows() if len(row) > 1][:9]

    def collate(self, rows):
        return pad_sequence(rows, batch_first=True)

    def logits(self, model, batch):
        return model(batch)

    def token_losses(self, model, batch):
        targets = F.pad(batch[:, 1:], (0, 1)).flatten()
        logits = self.logits(model, batch).flatten(0, 1)
        return F.cross_entropy(logits, targets, ignore_index=0, reduction="none").view_as(batch)

    def loss(self, model, batch):
        return self.token_losses(model, batch).sum() / (batch[:, 1:] > 0).sum()

    def num_examples(self, batch):
        return int((batch[:, 1:] > 0).sum())


class Text(Ungrouped):
    def example_length(self, example):
        return len(example)


class PerExample(Text):
    num_examples = weft.Task.num_examples

    def loss(self, model, batch):
        return self.token_losses(model, batch).mul(0.2).sum(1).mean()


class OftenRechecked:
    def data(self):
        recheck.PERIOD = 2  # in the run's own processes
        return super().data()


class Uncounted(Text):
    num_examples = weft.Task.num_examples
