"""A plain implementation of the federated algorithms."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from tests.support.reference import cast, seed
from torch import Tensor

import weft
from weft import Federated, Server
from weft.data.partition import parse
from weft.data.seeding import key_int, shuffled
from weft.patterns.federated.client.local_training import ROUND_BITS
from weft.patterns.federated.device_simulation import Round
from weft.patterns.federated.rounds import draw_clients

ROUNDS, BATCH, CLIENTS = 6, 16, 7


def order_of(own: np.ndarray, client: int, number: int, turn: int) -> np.ndarray:
    """Return the order in which a client visits its examples."""
    return shuffled(own, np.full(len(own), (number << ROUND_BITS) + client), 3, "order", turn)


def train_federated_reference(
    task: weft.Task,
    *,
    sample: int = CLIENTS,
    epochs: int = 1,
    steps: int = 0,
    uniform: bool = False,
    prox: float = 0.0,
    scaffold: bool = False,
    dyn: float = 0.0,
    nova: bool = False,
    server: Server = Server(),  # noqa: B008  (frozen)
    partition: str = "random",
    drawn: Sequence[Round] = (),
) -> dict[str, Tensor]:
    """Train the clients sequentially as the papers describe, with the random samples of a run with seed 3."""
    seed(key_int(3, "data"))
    train, _ = task.data()
    seed(key_int(3, "init"))
    model = task.model().double()
    params = list(model.parameters())
    rates = task.optimizer(params)
    schedule = task.schedule(rates, ROUNDS)
    rates.step()  # a no-op, because there are no gradients yet
    owned = parse(partition).split(len(train), CLIENTS, 3)
    c, of, h = [torch.zeros_like(p) for p in params], {}, [torch.zeros_like(p) for p in params]
    mean, square = [torch.zeros_like(p) for p in params], [torch.full_like(p, server.tau**2) for p in params]
    past: list[list[Tensor]] = []
    for number in range(ROUNDS):
        cohort = drawn[number].clients if drawn else range(CLIENTS)
        begins = dict(zip(cohort, drawn[number].begins, strict=True)) if drawn and drawn[number].begins else {}
        if sample < CLIENTS:
            cohort = draw_clients(Federated(sample=sample), 3, number, CLIENTS)
        h0 = [torch.zeros_like(p) for p in params]
        past.append([p.detach().clone() for p in params])
        results, late = [], []
        for i in sorted(cohort):
            x = past[begins.get(i, number)]
            for p, begin in zip(params, x, strict=True):
                p.data.copy_(begin)
            late.append(1 / math.sqrt(1 + number - begins.get(i, number)))
            optimizer, own = task.optimizer(params), owned[i]
            optimizer.param_groups[0]["lr"] = lr = rates.param_groups[0]["lr"]
            part = drawn[number].parts.get(i, 1.0) if drawn else 1.0
            passes = [order_of(own, i, number, turn) for turn in range(steps or epochs)]
            batches = [p[k : k + BATCH] for p in passes for k in range(0, len(p), BATCH)][: steps or None]
            batches = batches[: math.ceil(part * len(batches))]
            for indices in batches:
                optimizer.zero_grad()
                task.loss(model, cast(list(train[indices]), torch.float64)).backward()
                for k, p in enumerate(params):
                    p.grad += prox * (p.detach() - x[k])
                    if dyn:
                        p.grad += dyn * (p.detach() - x[k]) - of.get(i, [0.0] * len(x))[k]
                    if scaffold:
                        p.grad += c[k] - of.get(i, [0.0] * len(x))[k]
                optimizer.step()
            y = [p.detach().clone() for p in params]
            m, steps_made = optimizer.param_groups[0]["momentum"], len(batches)
            long = (steps_made - m * (1 - m**steps_made) / (1 - m)) / (1 - m)  # FedNova's |a| of SGD with momentum
            results.append((i, len(own), long, y, x))
            for p, begin in zip(params, past[-1], strict=True):
                p.data.copy_(begin)
            if dyn:
                of[i] = [of.get(i, h0)[k] - dyn * (y[k] - x[k]) for k in range(len(x))]
            if scaffold:  # option II
                before = of.get(i, [torch.zeros_like(p) for p in x])
                of[i] = [before[k] - c[k] + (x[k] - y[k]) / (len(batches) * lr) for k in range(len(x))]
                results[-1] += ([new - old for new, old in zip(of[i], before, strict=True)],)
        weights = [1.0 if uniform else n for _, n, *_ in results]
        shares = [w / sum(weights) for w in weights]
        mean_length = sum(s * result[2] for s, result in zip(shares, results, strict=True))
        for k, p in enumerate(params):
            updates = [(result[4][k] - result[3][k]) * (mean_length / result[2] if nova else 1) for result in results]
            d = sum(s * less * way for s, less, way in zip(shares, late, updates, strict=True))
            if dyn:
                h[k] = h[k] - dyn / CLIENTS * sum(result[3][k] - x[k] for result in results)
                d = d + h[k] / dyn
            if server.rule == "sgd":
                mean[k] = server.momentum * mean[k] + d
                p.data -= server.lr * mean[k]
                continue
            mean[k] = server.momentum * mean[k] + (1 - server.momentum) * d
            if server.rule == "adagrad":
                square[k] = square[k] + d**2
            elif server.rule == "adam":
                square[k] = server.beta2 * square[k] + (1 - server.beta2) * d**2
            else:
                square[k] = square[k] - (1 - server.beta2) * d**2 * torch.sign(square[k] - d**2)
            p.data -= server.lr * mean[k] / (square[k].sqrt() + server.tau)
        if scaffold:
            c = [c[k] + sum(result[5][k] for result in results) / CLIENTS for k in range(len(c))]
        if schedule is not None:
            schedule.step()
    return dict(model.state_dict())
