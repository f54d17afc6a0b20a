"""Reference implementations in plain single-process PyTorch, and tasks to run them on."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

import weft
from weft.data.sampler import Sampler
from weft.data.seeding import key_int
from weft.task import Parameters
from weft.tasks.codelm import ByteTransformer, CodeLM


def seed(value: int) -> None:
    torch.manual_seed(value)
    np.random.seed(value % 2**32)


def train_reference(
    task: weft.Task,
    *,
    steps: int,
    batch: int,
    run_seed: int = 0,
    dtype: torch.dtype = torch.float64,
    clip: float | None = None,
    joined: Callable[[], Iterable[np.ndarray]] | None = None,
) -> dict[str, Tensor]:
    """Train one process on the global batches, and return the final parameters."""
    seed(key_int(run_seed, "data"))
    train, _ = task.data()
    seed(key_int(run_seed, "init"))
    model = task.model()._apply(lambda t: cast(t, dtype))  # complex buffers stay as they are
    params = Parameters({n: p for n, p in model.named_parameters() if p.requires_grad})
    optimizer = task.optimizer(params)
    schedule = task.schedule(optimizer, steps)
    sampler = Sampler(len(train), batch, 0, 1, run_seed)
    batches = iter(joined()) if joined else (sampler.next().indices for _ in iter(int, 1))
    collate = task.collate or torch.utils.data.default_collate
    for _ in range(steps):
        examples = [train[int(i)] for i in next(batches)]
        optimizer.zero_grad(set_to_none=True)
        task.loss(model, cast(collate(examples), dtype)).backward()
        if clip is not None:
            nn.utils.clip_grad_norm_(params, clip)
        optimizer.step()
        if schedule is not None:
            schedule.step()
    return {n: t.detach() for n, t in model.state_dict().items() if t.is_floating_point() or t.is_complex()}


def train_full_batch(task: weft.Task, steps: int) -> dict[str, Tensor]:
    """Train one process with the full training set as every batch, and return the model's state."""
    batch = [torch.stack(column).double() for column in zip(*task.data()[0], strict=True)]
    model = task.model().double()
    optimizer = task.optimizer(list(model.parameters()))
    for _ in range(steps):
        optimizer.zero_grad()
        task.loss(model, batch).backward()
        optimizer.step()
    return dict(model.state_dict())


def train_extrapolated(
    task: weft.Task, steps: int, ahead: float, start: int = 0, batch: int = 24, run_seed: int = 0, restart: int = 0
) -> tuple[dict[str, Tensor], float]:
    """Train one process with gradients at extrapolated parameters. Return final parameters and validation loss.

    The extrapolation is the Lagrange polynomial through the last three versions since ``restart``.
    """
    seed(key_int(run_seed, "data"))
    train, test = task.data()
    seed(key_int(run_seed, "init"))
    model = task.model().double()
    params = list(model.parameters())
    optimizer = task.optimizer(params)
    schedule = task.schedule(optimizer, steps)
    sampler = Sampler(len(train), batch, 0, 1, run_seed)
    past: list[list[Tensor]] = []
    for step in range(steps):
        exact = [p.detach().clone() for p in params]
        past = [exact] if step == restart else [*past, exact][-3:]
        if step >= start and len(past) == 3:
            factors = [math.prod((ahead - s) / (t - s) for s in range(-2, 1) if s != t) for t in range(-2, 1)]
            for k, p in enumerate(params):
                p.data = sum(f * each[k] for f, each in zip(factors, past, strict=True))
        optimizer.zero_grad()
        task.loss(model, [t.double() for t in train[sampler.next().indices.tolist()]]).backward()
        for p, values in zip(params, exact, strict=True):
            p.data = values.clone()
        optimizer.step()
        schedule.step()
    with torch.no_grad():
        held_out = float(task.loss(model, [t.double() for t in test[:]]))
    return dict(model.state_dict()), held_out


def cast(batch: Any, dtype: torch.dtype) -> Any:
    if isinstance(batch, Tensor):
        return batch.to(dtype) if batch.is_floating_point() else batch
    if isinstance(batch, dict):
        return {k: cast(v, dtype) for k, v in batch.items()}
    return [cast(v, dtype) for v in batch]


def largest(values: Iterable[float]) -> float:
    """Return the maximum, and fail unless all values are finite. Python's ``max`` drops a NaN that is not first."""
    values = list(values)
    assert values, "There is nothing to compare."
    assert all(math.isfinite(value) for value in values), f"Not all values are finite: {values}"
    return max(values)


def max_abs_difference(actual: Mapping[str, Tensor], expected: Mapping[str, Tensor]) -> float:
    """Return the largest elementwise difference between two sets of named tensors.

    Fails unless names, shapes and dtypes match and all elements are finite. Returning infinity instead would pass the
    tests that expect a difference.
    """
    assert actual.keys() == expected.keys(), f"Only one side has {sorted(actual.keys() ^ expected.keys())}."
    errors = []
    for name in expected:
        a, b = actual[name], expected[name]
        assert a.shape == b.shape, f"{name} has shape {tuple(a.shape)} instead of {tuple(b.shape)}."
        assert a.dtype == b.dtype, f"{name} has dtype {a.dtype} instead of {b.dtype}."
        assert a.isfinite().all(), f"{name} is not finite."
        assert b.isfinite().all(), f"{name} is not finite in the reference."
        if b.numel():
            errors.append(float((widened(a) - widened(b)).abs().max()))
    return largest(errors)


def distance(actual: Mapping[str, Tensor], expected: Mapping[str, Tensor]) -> float:
    """Return ``max_abs_difference`` relative to the global norm of ``expected``.

    Integer tensors do not count toward the norm, because a large counter would hide the errors of the weights.
    """
    error = max_abs_difference(actual, expected)
    floats = [t for t in expected.values() if t.is_floating_point() or t.is_complex()]
    norm = math.hypot(*(float(widened(t).norm()) for t in floats))
    assert 0 < norm < math.inf, f"The norm of the reference is {norm}."
    return error / norm


def widened(tensor: Tensor) -> Tensor:
    return tensor.detach().to("cpu", torch.complex128 if tensor.is_complex() else torch.float64)


class Regression(weft.Task):
    """A small MLP with momentum SGD and a schedule. It has 211 examples, so each epoch ends in a short batch."""

    defaults = weft.Defaults(batch=24, steps=20, epochs=None)

    def __init__(self, optimizer: str = "sgd") -> None:
        self.kind = optimizer

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 1))

    def data(self) -> tuple[Dataset, Dataset]:
        x = torch.randn(240, 6)
        y = x[:, :1] * x[:, 1:2] + 0.1 * torch.randn(240, 1)
        return TensorDataset(x[:211], y[:211]), TensorDataset(x[211:], y[211:])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        return F.mse_loss(model(x), y)

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        if self.kind == "adamw":
            return torch.optim.AdamW(params, lr=0.01)
        if self.kind == "plain":
            return torch.optim.SGD(params, lr=0.05)
        return torch.optim.SGD(params, lr=0.05, momentum=0.9)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total_steps)


class NarrowLM(CodeLM):
    """A tiny version of the built-in language model, whose heads divide among two or four workers."""

    def model(self) -> nn.Module:
        return ByteTransformer(32, self.layers, 4, self.seq_len)


class Merging(nn.Linear):
    """A LoRA layer that merges its adapter into the weight in eval(), and unmerges it in train()."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__(inputs, outputs)
        self.up, self.down = nn.Parameter(0.1 * torch.randn(outputs, 2)), nn.Parameter(torch.randn(2, inputs))
        self.weight.requires_grad = self.merged = False

    def train(self, mode: bool = True) -> Merging:
        if mode == self.merged:
            self.weight.data += (-1 if mode else 1) * self.up @ self.down
            self.merged = not mode
        return super().train(mode)

    def forward(self, x: Tensor) -> Tensor:
        own = super().forward(x)
        return own if self.merged else own + x @ (self.up @ self.down).T


class Augmented(Regression):
    """Adds noise from the global generators of Python, NumPy and torch."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        return F.mse_loss(model(x + float(np.random.randn()) * 0.1 + random.random() * 0.1 + torch.randn_like(x)), y)


class Odd(weft.Task):
    """The deterministic edge cases of data parallelism.

    It has tied, frozen and conditionally unused weights, sparse gradients, dict batches, and loss weights that are not
    example counts. Weight decay would change an unused weight if its missing gradient became zero.
    """

    defaults = weft.Defaults(batch=16, steps=12, epochs=None)

    def model(self) -> nn.Module:
        return OddNet()

    def data(self) -> tuple[Dataset, Dataset]:
        generator = torch.Generator().manual_seed(5)
        rows = [
            {"token": torch.randint(0, 12, (), generator=generator), "x": torch.randn(4, generator=generator)}
            for _ in range(130)
        ]
        return Rows(rows[:100]), Rows(rows[100:])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        weight = 1 + batch["token"] % 3
        return (weight * (model(batch) - batch["x"].sum(1)).pow(2)).sum() / weight.sum()

    def num_examples(self, batch: Any) -> int:
        return int((1 + batch["token"] % 3).sum())

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        params = list(params)
        table = [p for p in params if p.shape == (12, 4)]  # SGD does not support weight decay with sparse gradients
        rest = [p for p in params if p.shape != (12, 4)]
        return torch.optim.SGD([{"params": table}, {"params": rest, "weight_decay": 0.1}], lr=0.02)


class Rows(Dataset):
    def __init__(self, rows: list[dict[str, Tensor]]) -> None:
        self.rows = rows

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, i: int) -> dict[str, Tensor]:
        return self.rows[i]


class OddNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(12, 4, sparse=True)
        self.mix = nn.Linear(4, 4)
        self.tied = nn.Linear(4, 4)
        self.tied.weight = self.mix.weight
        self.rare = nn.Linear(4, 1)
        self.out = nn.Linear(4, 1)
        self.frozen = nn.Linear(4, 4)
        self.frozen.requires_grad_(False)
        self.never = nn.Parameter(torch.ones(3))

    def forward(self, batch: dict[str, Tensor]) -> Tensor:
        h = self.table(batch["token"]) + batch["x"]
        y = self.out(self.frozen(self.tied(torch.tanh(self.mix(h))))).squeeze(1)
        is_rare = batch["token"] == 11  # few examples: on most steps some ranks, or all, leave `rare` unused
        if bool(is_rare.any()):
            y = y + torch.where(is_rare, self.rare(h).squeeze(1), 0.0)
        return y


class Ragged(Regression):
    """Variable-length examples. The loss is a mean over all their rows, so its weight is not the example count."""

    def data(self) -> tuple[Dataset, Dataset]:
        generator = torch.Generator().manual_seed(3)
        lengths = torch.randint(1, 9, (150,), generator=generator).tolist()
        rows = [{"x": torch.randn(n, 6, generator=generator)} for n in lengths]
        return Rows(rows[:120]), Rows(rows[120:])

    @staticmethod
    def collate(examples: list[dict[str, Tensor]]) -> Tensor:
        return torch.cat([e["x"] for e in examples])

    def num_examples(self, batch: Tensor) -> int:
        return len(batch)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return (model(batch) - batch.prod(1, keepdim=True)).pow(2).mean()


def train_local_sgd(
    task: weft.Task,
    *,
    workers: int,
    every: int,
    steps: int,
    batch: int,
    outer: tuple[float, float, bool] = (1.0, 0.0, False),
    island: int = 1,
    start: int = 0,
    sync_at: Iterable[int] = (),
    run_seed: int = 0,
    shares: Callable[[int], Iterable[np.ndarray]] | None = None,
) -> dict[str, Tensor]:
    """Run local SGD in one process, with a model and an optimizer per island.

    Args:
        sync_at: Additional steps after which the models are averaged, as for evaluations and checkpoints.
        shares: Maps a rank to the example indices of its local batches.
    """
    seed(key_int(run_seed, "data"))
    train, _ = task.data()
    collate = task.collate or torch.utils.data.default_collate
    models, optimizers, schedules = [], [], []
    for _ in range(workers // island):
        seed(key_int(run_seed, "init"))
        models.append(task.model().double())
        optimizers.append(task.optimizer([p for p in models[-1].parameters() if p.requires_grad]))
        schedules.append(task.schedule(optimizers[-1], steps))

    def batches_of(rank: int) -> Iterable[np.ndarray]:
        sampler = Sampler(len(train), batch, rank, workers, run_seed)
        while True:
            yield sampler.next().indices

    draws = [iter((shares or batches_of)(rank)) for rank in range(workers)]
    anchor = [p.detach().clone().requires_grad_() for p in models[0].parameters() if p.requires_grad]
    outer_optimizer = torch.optim.SGD(anchor, lr=outer[0], momentum=outer[1], nesterov=outer[2])
    weights, local_steps = [0.0] * len(models), 0
    for step in range(1, steps + 1):
        drawn = [next(d) for d in draws]
        together = step <= start
        for i, model in enumerate(models):
            own = drawn if together else drawn[i * island : (i + 1) * island]
            indices = np.concatenate(own)
            optimizers[i].zero_grad(set_to_none=True)
            if len(indices):
                data = cast(collate([train[int(k)] for k in indices]), torch.float64)
                task.loss(model, data).backward()
                weights[i] += task.num_examples(data)
            optimizers[i].step()
            if schedules[i] is not None:
                schedules[i].step()
        local_steps += 1
        if together:
            weights, local_steps = [0.0] * len(models), 0
            for a, p in zip(anchor, (p for p in models[0].parameters() if p.requires_grad), strict=True):
                a.data.copy_(p.data)
        elif local_steps == every or step == steps or step in set(sync_at):
            for k, a in enumerate(anchor):
                params = [[p for p in m.parameters() if p.requires_grad][k] for m in models]
                total = sum(w * (a.data - p.data) for w, p in zip(weights, params, strict=True))
                a.grad = total / sum(weights)
            outer_optimizer.step()
            for model in models:
                for a, p in zip(anchor, (p for p in model.parameters() if p.requires_grad), strict=True):
                    p.data.copy_(a.data)
            weights, local_steps = [0.0] * len(models), 0
    return {n: t.detach() for n, t in models[0].state_dict().items() if t.is_floating_point() or t.is_complex()}
