"""The judges of a trained model. They use only PyTorch and the task, and nothing of Weft."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain, islice
from types import SimpleNamespace
from typing import Any

import torch
from tests.generated.models import IDS, STEPS, Plain
from tests.generated.runs import Setup, Weights
from tests.support.reference import distance

EQUAL = 1e-9
LONGEST_EPOCH = 24  # batches; only an endless stream has more
AUTOCAST = {"bf16": torch.bfloat16, "fp16": torch.float16}
Batch = list[int]


def check_equal(oracle: str, actual: Weights, expected: Weights, tolerance: float) -> None:
    error = distance(actual, expected)
    assert error <= tolerance, f"The weights differ from those of {oracle} by {error:.1e}."


def check_close(actual: Weights, expected: Weights, first_weights: Weights, tolerance: float) -> None:
    """Compare what training has added to each tensor, so that neither its first value nor others hide an error."""
    assert actual.keys() == expected.keys()
    for name, first in first_weights.items():
        error = (actual[name] - expected[name]).norm()
        change = (expected[name] - first).norm()
        assert error <= tolerance * change, f"The change of {name} differs from a plain loop's by {error / change:.1e}."


def train_plainly(
    legs: Sequence[tuple[Plain, Sequence[Batch]]], first_weights: Weights, step_options: Mapping[str, Any]
) -> Weights:
    """Train one process on the global batches. Each leg has its own task, whose options may differ."""
    trained = first_weights
    optimizer_state = {}
    task_state = None
    done = 0
    dtype = AUTOCAST.get(step_options.get("autocast"))
    for task, batches in legs:
        # What the task derives from its options or from the first weights is built again.
        model = task.model()
        model.load_state_dict(first_weights)
        optimizer = task.optimizer([parameter for parameter in model.parameters() if parameter.requires_grad])
        schedule = task.plain_schedule(optimizer)
        for _ in range(done):
            optimizer.step()  # without gradients
            schedule.step()
        model.load_state_dict(trained)
        params = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        optimizer.state.update({params[k]: state for k, state in optimizer_state.items()})  # loading would cast it
        task.progress = SimpleNamespace(step=done)
        task.catch_up(model)
        if task_state is not None:
            task.load_state_dict(task_state)

        for ids in batches:
            optimizer.zero_grad()
            with torch.autocast("cpu", dtype, enabled=dtype is not None):
                loss = task.loss(model, {"id": torch.tensor(ids)})
            loss.backward()
            if "clip_norm" in step_options:
                torch.nn.utils.clip_grad_norm_(model.parameters(), step_options["clip_norm"])
            optimizer.step()
            schedule.step()
            task.progress.step += 1
            with torch.no_grad():
                task.after_update(model)
        if hasattr(task, "state_dict"):
            task_state = task.state_dict()
        trained = model.state_dict()
        optimizer_state = optimizer.state_dict()["state"]
        done += len(batches)
    return trained


def read_tally(weights: Weights, first_weights: Weights) -> list[Batch]:
    """Return the sorted global batch of each step, from the weights of the tally model."""
    batches = []
    for step, name in enumerate(first_weights, 1):
        shares = (weights[name] - first_weights[name]).flatten()
        ids = (shares.abs() > EQUAL).nonzero().flatten()
        assert abs(shares.sum() - 1) < EQUAL, f"The examples of step {step} weigh {shares.sum():.6f} instead of 1."

        # The batch size is the smallest factor that turns all shares into counts.
        for size in range(len(ids), IDS + 1):
            counts = size * shares[ids]
            if (counts - counts.round()).abs().max() < EQUAL:
                break
        else:
            raise AssertionError(f"The examples of step {step} have unequal weights.")
        batches.append(ids.repeat_interleave(counts.round().long()).tolist())
    return batches


def read_plainly(setup: Setup, seed: int) -> list[list[int]]:
    """Return the IDs in each epoch that a plain loop begins in a run's steps. An endless epoch is cut off."""
    random.seed(seed)
    task = setup.task()
    train, _ = task.data()
    epochs = []
    steps = 0
    while steps < STEPS:
        examples = islice(task.plain_epoch(train, len(epochs)), LONGEST_EPOCH * setup.source.batch)
        epochs.append([int(example["id"]) for example in examples])
        assert epochs[-1], "The chain leaves no examples."
        steps += -(-len(epochs[-1]) // setup.batch)
    return epochs


def sample_plainly(setup: Setup) -> list[Batch]:
    return list(islice(chain.from_iterable(setup.task().plain_batches()), STEPS))


def check_examples(batches: Sequence[Batch], setup: Setup) -> None:
    """Fail unless ``batches`` use the examples as a plain loop does, as far as two plain loops agree on that."""
    if "sampler" in setup.source.tags:
        assert batches == list(map(sorted, sample_plainly(setup))), "The batches are not those of the sampler."
        return
    epochs = read_plainly(setup, seed=1)
    is_stream = "stream" in setup.source.tags
    again = read_plainly(setup, seed=2) if is_stream and not setup.source.is_repeatable else epochs
    if modulus := setup.source.variants_from:
        assert len({i // modulus for batch in batches for i in batch}) > 2, "The examples are hardly augmented."
        batches = [[i % modulus for i in batch] for batch in batches]
        epochs = again = [[i % modulus for i in epoch] for epoch in epochs]

    if list(map(Counter, epochs)) != list(map(Counter, again)):
        check_variety(batches, epochs, setup.batch)
        return
    is_divided = setup.partition == "shards"
    check_epochs(batches, epochs, setup.batch, may_shrink=is_divided)
    if is_stream and not is_divided and epochs == again:
        for step, (batch, expected) in enumerate(zip(batches, in_batches(epochs, setup.batch)), 1):
            assert batch == sorted(expected), f"Step {step} does not have the next examples of the stream."


def in_batches(epochs: Sequence[list[int]], size: int) -> list[Batch]:
    return [epoch[start : start + size] for epoch in epochs for start in range(0, len(epoch), size)][:STEPS]


def check_epochs(batches: Sequence[Batch], epochs: Sequence[list[int]], size: int, may_shrink: bool) -> None:
    """Fail unless each epoch uses each of its examples once."""
    upcoming = iter(epochs)
    left: Counter[int] = Counter()
    for step, batch in enumerate(batches, 1):
        left = left or Counter(next(upcoming))
        extra = Counter(batch) - left
        assert not extra, f"Step {step} has {extra.total()} examples that are not among the {left.total()} left."
        expected = min(size, left.total())
        is_right_size = len(batch) == expected or (may_shrink and len(batch) < expected)
        assert is_right_size, f"Step {step} has {len(batch)} examples instead of {expected}."
        left -= Counter(batch)


def check_variety(batches: Sequence[Batch], epochs: Sequence[list[int]], size: int) -> None:
    """Judge a stream that samples its examples. The margin is wide, because resampling repeats whole files."""
    seen = len(set().union(*batches))
    expected = len(set().union(*in_batches(epochs, size)))
    assert seen > 0.4 * expected, f"The run saw {seen} different examples, and a plain loop {expected}."
    assert max(map(len, batches)) <= size, "A batch is too large."
