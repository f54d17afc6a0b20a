"""Schedules that keep their state in various places, and a task that trains with one of them."""

import itertools
import random

import pytest
import torch
from tests.support.patterns.split import Stacked
from torch.optim import lr_scheduler as lr

import weft
from weft.events import learning_rates_of, read_events

FACTOR = 1.0


class Scheduled(Stacked):
    """Trains with the schedule that the method called ``kind`` creates."""

    shared_factor = 1.0

    def __init__(self, kind):
        super().__init__()
        self.kind = kind
        self.size = 0.0

    def schedule(self, optimizer, total_steps):
        return getattr(self, self.kind)(optimizer, total_steps)

    # The scheduler's state restores these.

    def cosine(self, optimizer, total_steps):
        return lr.CosineAnnealingLR(optimizer, total_steps)

    def function(self, optimizer, total_steps):
        return lr.LambdaLR(optimizer, lambda step: 1 - step / total_steps)

    def of_progress(self, optimizer, total_steps):
        return lr.LambdaLR(optimizer, lambda _: 0.9**self.progress.step * 0.5**self.progress.epoch)

    def callable_object(self, optimizer, total_steps):
        return lr.LambdaLR(optimizer, Decay())

    def function_per_epoch(self, optimizer, total_steps):
        return weft.PerEpoch(lr.MultiplicativeLR(optimizer, lambda epoch: 0.5))

    def plateau(self, optimizer, total_steps):
        return lr.ReduceLROnPlateau(optimizer)

    def of_transformers(self, optimizer, total_steps):
        from transformers import get_cosine_schedule_with_warmup

        return get_cosine_schedule_with_warmup(optimizer, 3, total_steps)

    def of_diffusers(self, optimizer, total_steps):
        from diffusers.optimization import get_scheduler

        return get_scheduler("polynomial", optimizer, num_warmup_steps=3, num_training_steps=total_steps)

    # Repeating the steps restores these.

    def closure(self, optimizer, total_steps):
        decay = Decay()
        return lr.LambdaLR(optimizer, lambda step: decay(step))

    def chained_closure(self, optimizer, total_steps):
        decay = Decay()
        return lr.MultiplicativeLR(optimizer, lambda step: decay(step))

    def iterator(self, optimizer, total_steps):
        factors = (0.9**step for step in itertools.count())
        return lr.LambdaLR(optimizer, lambda _: next(factors))

    def global_variable(self, optimizer, total_steps):
        def decay(step):
            global FACTOR
            FACTOR *= 0.9 if step else 1.0
            return FACTOR

        return lr.LambdaLR(optimizer, decay)

    def class_attribute(self, optimizer, total_steps):
        def decay(step):
            Scheduled.shared_factor *= 0.9 if step else 1.0
            return Scheduled.shared_factor

        return lr.LambdaLR(optimizer, decay)

    def task_attribute(self, optimizer, total_steps):
        self.factor = 1.0

        def decay(step):
            self.factor *= 0.9
            return self.factor

        return lr.LambdaLR(optimizer, decay)

    def sequential(self, optimizer, total_steps):
        phases = [lr.LinearLR(optimizer, total_iters=2), self.closure(optimizer, total_steps)]
        return lr.SequentialLR(optimizer, phases, [2])

    def closure_per_epoch(self, optimizer, total_steps):
        return weft.PerEpoch(self.closure(optimizer, total_steps))

    def counting_epochs(self, optimizer, total_steps):
        epochs = set()
        return lr.LambdaLR(optimizer, lambda _: epochs.add(self.progress.epoch) or 0.5 ** len(epochs))

    def late_iterator(self, optimizer, total_steps):
        factors = (0.99**step for step in itertools.count())
        return lr.LambdaLR(optimizer, lambda step: next(factors) if step > 502 else 1.0)

    def random_factor(self, optimizer, total_steps):
        return lr.LambdaLR(optimizer, lambda _: random.uniform(0.5, 1.0))

    # Nothing restores these, because they follow the ``size`` that a subclass sets.

    def following(self, optimizer, total_steps):
        sizes = []

        def decay(_):
            sizes.append(self.size)
            return 0.8 ** sum(new > old for old, new in itertools.pairwise(sizes))

        return lr.LambdaLR(optimizer, decay)

    def following_iterator(self, optimizer, total_steps):
        """The preflight's noise cannot produce the whole numbers that advance this one."""
        factors = (0.9**step for step in itertools.count(1))
        return lr.LambdaLR(optimizer, lambda _: next(factors) if self.size in range(2, 100) else 1.0)

    def following_per_epoch(self, optimizer, total_steps):
        return weft.PerEpoch(self.following_iterator(optimizer, total_steps))

    def following_global(self, optimizer, total_steps):
        def decay(_):
            global FACTOR
            FACTOR *= 0.9 if self.size in range(2, 100) else 1.0
            return FACTOR

        return lr.LambdaLR(optimizer, decay)

    def following_in_task(self, optimizer, total_steps):
        self.cuts = 0

        def decay(_):
            self.cuts += self.size > 1.2
            return 0.8**self.cuts

        return lr.LambdaLR(optimizer, decay)


class Decay:
    def __init__(self):
        self.factor = 1.0

    def __call__(self, step):
        self.factor *= 0.9
        return self.factor


class Following(Scheduled):
    """Counts its losses, as a stand-in for a value that only training provides and that all workers share."""

    def loss(self, model, batch):
        if model.training:
            self.size += 1.0
        return super().loss(model, batch)


class Overriding(Scheduled):
    def optimizer(self, params):
        self.sgd = super().optimizer(params)
        return self.sgd

    def after_update(self, model):
        self.sgd.param_groups[0]["lr"] *= 0.5


def forget_shared_factors():
    """Reset what a run in this process has left behind."""
    global FACTOR
    FACTOR = Scheduled.shared_factor = 1.0


def plain_rates(task, steps, steps_per_epoch=9):
    """Return the learning rate of each update in a plain loop."""
    optimizer = task.optimizer([torch.nn.Parameter(torch.zeros(1))])
    schedule = task.schedule(optimizer, steps)
    rates = []
    for step in range(1, steps + 1):
        rates.append(optimizer.param_groups[0]["lr"])
        task.size += isinstance(task, Following)
        optimizer.step()
        if not isinstance(schedule, weft.PerEpoch):
            schedule.step()
        elif step % steps_per_epoch == 0:
            schedule.scheduler.step()
    forget_shared_factors()
    return rates


def trained_rates(run_dir):
    """Return the first learning rate that a run has reported last, by step. It has six significant digits."""
    events = read_events(run_dir / "events.jsonl")
    return dict(sorted(dict(pair for event in events for pair in learning_rates_of(event)).items()))


def approx_rate(expected):
    return pytest.approx(expected, rel=1e-5, abs=0)
