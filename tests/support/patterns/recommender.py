"""A recommender whose tables are just large enough to be sliced, unless it is given other sizes."""

import torch
import torch.nn.functional as F
from torch import nn

import weft

WIDTH = 16
ITEMS = 50_001
PADDING = ITEMS - 1


class Towers(nn.Module):
    def __init__(self, users):
        super().__init__()
        self.users = nn.Embedding(users, WIDTH, padding_idx=0, sparse=True)
        self.head = nn.Linear(3 * WIDTH, 1)
        self.items = nn.EmbeddingBag(ITEMS, WIDTH, mode="sum", padding_idx=PADDING, sparse=True)
        self.gain = nn.Parameter(torch.ones(()))
        self.tags = nn.EmbeddingBag(9, WIDTH, padding_idx=3, sparse=True)
        nn.init.normal_(self.users.weight[1:], std=0.1)

    def forward(self, batch):
        items, offsets = batch["items"], batch["offsets"]
        pair = self.users(batch["user"]) * (1 + self.users(batch["friend"]))
        history = self.items(items, offsets, per_sample_weights=self.gain.repeat(len(items)))
        return self.head(torch.cat([pair, history.tanh(), self.tags(items % 9, offsets)], 1)).squeeze(1)


class Clicks(weft.Task):
    """Has repeated IDs, empty bags, padding, and two lookups in one table."""

    defaults = weft.Defaults(batch=24, steps=12)

    def __init__(self, rule: str = "adagrad", users: int = 250_003):
        self.rule = rule
        self.users = users

    def model(self):
        return Towers(self.users)

    def data(self):
        generator = torch.Generator().manual_seed(0)
        users = torch.arange(30) * (self.users - 1) // 29
        items = torch.arange(11) * PADDING // 10
        pairs = users[torch.randint(30, (230, 2), generator=generator)]
        bags = items[torch.randint(11, (230, 3), generator=generator)]
        examples = [(*pairs[k], bags[k, : k % 4]) for k in range(230)]
        return examples[30:], examples[:30]

    def collate(self, examples):
        users, friends, bags = zip(*examples, strict=True)
        offsets = torch.tensor([0, *map(len, bags[:-1])]).cumsum(0)
        return {
            "user": torch.stack(users),
            "friend": torch.stack(friends),
            "items": torch.cat(bags),
            "offsets": offsets,
        }

    def loss(self, model, batch):
        logits = model(batch)
        return F.binary_cross_entropy_with_logits(logits, (batch["user"] % 2).to(logits))

    def optimizer(self, params):
        if self.rule == "adagrad":
            return torch.optim.Adagrad(params, lr=0.1, lr_decay=0.1, initial_accumulator_value=0.01)
        if self.rule != "adam":
            return torch.optim.SGD(params, lr=0.5, momentum=0.5 if self.rule == "momentum" else 0)
        named = dict(params.named_parameters())
        tables = [named.pop(f"{name}.weight") for name in ("users", "items", "tags")]
        return [torch.optim.SparseAdam(tables, lr=0.02), torch.optim.Adam(named.values(), lr=0.02)]
