"""Effect of stale gradients, measured on a deterministic simulation of a parameter server with uneven workers.

    python bench/late_simulated.py [--tasks digits digits-mlp diabetes] [--seeds 8]

There are four workers, and a quarter of the local batches take eight times as long. The simulation uses Weft's real
work queue and staleness corrections, with a virtual clock and no messages. All seeds train together as one stacked
model on the same timeline, so the results are reproducible. ``synchronous`` is equivalent to allreduce.

The last line is a JSON object that maps TASK_ARM to the median validation metric over seeds.
"""

from __future__ import annotations

import argparse
import heapq
import json
import random
import statistics
import warnings
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap

import weft
from weft.config import Config, TaskRef
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.patterns.parameter_server.shard import compensate_delay, predicted
from weft.patterns.parameter_server.work_queue import Patience, WorkQueue
from weft.tasks.diabetes import Diabetes
from weft.tasks.digits import Digits, DigitsMLP

WORKERS, SLOW = 4, 8
TASKS: dict[str, Callable[[], weft.Task]] = {"digits": Digits, "digits-mlp": DigitsMLP, "diabetes": Diabetes}
ARMS = {
    "synchronous": ParameterServer(),
    "staleness4_uncorrected": ParameterServer(staleness=4, correction="none"),
    "staleness4": ParameterServer(staleness=4),
    "async": ParameterServer(staleness="none"),
}


class Stacked:
    """One model per seed. ``values`` (S, D) holds the flattened parameters of each."""

    def __init__(self, task: weft.Task, seeds: int) -> None:
        self.task, models = task, []
        for seed in range(seeds):
            torch.manual_seed(seed)
            models.append(task.model())
        self.model = models[0]
        self.values = torch.stack([nn.utils.parameters_to_vector(m.parameters()).detach() for m in models])
        self.gradients = vmap(grad(lambda values, batch: task.loss(self.with_values(values), batch)))

    def with_values(self, values: Tensor) -> Any:
        named = dict(self.model.named_parameters())
        parts = values.split([p.numel() for p in named.values()])
        own = {name: part.view(p.shape) for (name, p), part in zip(named.items(), parts, strict=True)}
        return lambda *inputs: functional_call(self.model, own, inputs)


def train(task: weft.Task, asked: ParameterServer, seeds: int) -> tuple[list[float], float]:
    """Return the validation metric of each seed, and the mean staleness in updates."""
    batch = task.defaults.batch
    config = Config(
        task=TaskRef(name="t"), pattern="ps", workers=WORKERS, batch=batch, epochs=task.defaults.epochs, device="cpu"
    )
    train_set, test_set = ([as_float(t) for t in dataset.tensors] for dataset in task.data())
    per_epoch = len(train_set[0]) // batch
    total = int(task.defaults.epochs or 1) * per_epoch
    pattern = asked.resolver.resolved(preflight(PreflightRequest(task, asked, config)), config)
    stacked = Stacked(task, seeds)
    stepped = nn.Parameter(stacked.values.clone())
    optimizer = task.optimizer([stepped])
    schedule = task.schedule(optimizer, total)
    shuffles = [np.random.default_rng(seed) for seed in range(seeds)]
    epochs = [np.stack([s.permutation(len(train_set[0])) for s in shuffles]) for _ in range(total // per_epoch)]
    dice = random.Random(0)
    queue, patience = WorkQueue(WORKERS, 0, pattern.bound, 0, pattern.start), Patience(pattern.patience)
    queue.pause(total)
    versions, version, now, begun = {0: stacked.values}, 0, 0.0, 0
    working: list[tuple[float, int, int, Any, int, Tensor]] = []
    idle, closing, pushed, late = list(range(WORKERS)), dict[int, list[int]](), dict[Any, tuple[int, Tensor]](), []
    while version < total:
        for worker in list(idle):
            share = queue.take(worker, ahead=not patience.remaining_s(worker, now))
            if share is None:
                continue
            idle.remove(worker)
            patience.record_start(worker, now)
            values = versions[version]
            if pattern.predicts and version >= max(2, pattern.start):
                values = predicted(values, versions[version - 1], versions[version - 2], pattern.ahead)
            epoch, place = divmod(share.batch, per_epoch)
            drawn = np.array_split(epochs[epoch][:, place * batch : (place + 1) * batch], WORKERS, axis=1)[share.share]
            gradient = stacked.gradients(values, tuple(t[torch.as_tensor(drawn)] for t in train_set))
            seconds = (SLOW if dice.random() < 0.25 else 1) * dice.uniform(0.9, 1.1)
            begun += 1
            heapq.heappush(working, (now + seconds, begun, worker, share, version, gradient * (drawn.shape[1] / batch)))
        waits = [left for worker in idle if 0 < (left := patience.remaining_s(worker, now)) < 1e9]
        if waits and (not working or now + min(waits) < working[0][0]):
            now += min(waits) + 1e-9
            continue
        now, _, worker, share, read, gradient = heapq.heappop(working)
        idle.append(worker)
        patience.record_finish(worker, now)
        pushed[share] = (read, gradient)
        if shares := queue.done(share):
            closing[share.batch] = shares
        while closing and (closed := next(iter(closing)) if pattern.bound is None else version) in closing:
            joined = torch.zeros_like(stepped)
            for number in closing.pop(closed):
                read, gradient = pushed.pop((closed, number))
                late.append(version - read)
                if pattern.correction == "dc" and late[-1]:
                    gradient = compensate_delay(gradient, versions[version] - versions[read], pattern.dc_lambda)
                joined += gradient / (late[-1] + 1 if pattern.correction == "rate" else 1)
            stepped.grad = joined
            optimizer.step()
            if schedule is not None:
                schedule.step()
            version += 1
            versions[version] = stepped.detach().clone()
            versions.pop(version - 100, None)
    with torch.no_grad():
        told = [task.evaluate(stacked.with_values(values), test_set) for values in versions[version]]
    metric = "accuracy" if "accuracy" in told[0] else "loss"
    return [float(each[metric][0]) / each[metric][1] for each in told], statistics.mean(late)


def as_float(tensor: Tensor) -> Tensor:
    return tensor.float() if tensor.is_floating_point() else tensor


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--seeds", type=int, default=8)
    args = parser.parse_args()
    warnings.filterwarnings("ignore", message=".*vmap")
    torch.set_num_threads(1)
    figures = {}
    for name in args.tasks:
        for arm, pattern in ARMS.items():
            found, late = train(TASKS[name](), pattern, args.seeds)
            figures[f"{name}_{arm}"] = round(statistics.median(found), 4)
            print(
                f"{name:10} {arm:22} {statistics.median(found):.4f} [{min(found):.4f}..{max(found):.4f}], {late:.2f} updates late",
                flush=True,
            )
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
