"""The checks that every task of the gallery passes at toy size.

Tests that use them need the ``multiprocess`` mark. Inside ``weft.warm([LIBRARY])``, their runs share one import.
"""

import json
import math
from collections.abc import Mapping
from pathlib import Path

import pytest
import torch
from tests.support.machines.pretended_machines import pretended_machines
from tests.support.reference import distance, max_abs_difference, seed

import weft
from weft.data.sampler import Sampler
from weft.data.seeding import key_int
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.job.references import make_task_ref
from weft.job.task_loading import load_task
from weft.task import Parameters
from weft.task_support.progress import set_progress
from weft.testing import kill

EXAMPLES = Path(__file__).parents[2] / "examples"
STEPS = 4


def events_of(run_dir, kind):
    return [event for event in read_events(Path(run_dir, "events.jsonl")) if event.kind == kind]


def run_example(task, run_dir, options=None, **settings):
    """Train, and check that there is no warning.

    ``task`` is a file name in examples/, an absolute "file.py:Class", or an instance.
    """
    if isinstance(task, str):
        task = str(EXAMPLES / task)
    settings = {"workers": 2, "steps": STEPS, "batch": 8, "quiet": True} | settings
    result = weft.run(task, task_options=options, run_dir=run_dir, **settings)
    assert [event.values["text"] for event in events_of(run_dir, "warning")] == []
    return result


def check_auto(task, folder, options=None, **settings):
    """Train with ``--pattern auto`` on two pretended slow hosts, where the optimizer is worth dividing."""
    with pretended_machines(bytes_per_s=100, optimizer_s=1e6):
        result = run_example(task, folder, options, pattern="auto", steps=6, **settings)
    print(*json.loads((folder / "plan.json").read_text())["decision"]["layouts"], sep="\n")
    assert result.metrics
    assert all(map(math.isfinite, result.metrics.values()))


def check_kill(task, folder, options=None, *, truth=None, **settings):
    """Check that a killed run ends bit-equal to an undisturbed one, and return the latter.

    To save a run, pass the result of ``check_plain_loop`` as ``truth``, together with ``dtype="float64"``.
    """
    truth = truth or run_example(task, folder / "undisturbed", options, **settings)
    faults = [kill(rank=truth.world - 1, step=3)]
    killed = run_example(task, folder / "killed", options, save_every=2, restarts=1, faults=faults, **settings)
    assert events_of(killed.run_dir, "restarted")
    assert max_abs_difference(final_parameters(killed.run_dir), final_parameters(truth.run_dir)) == 0
    assert killed.metrics == truth.metrics
    return truth


def check_sharded(task, folder, options=None, *, tolerance=1e-8, dtype="float64", **settings):
    """Check that ``sharded`` gives the result of ``allreduce``, whose workers draw the same random numbers."""
    expected = run_example(task, folder / "allreduce", options, dtype=dtype, **settings)
    actual = run_example(task, folder / "sharded", options, pattern="sharded", dtype=dtype, **settings)
    assert distance(final_parameters(actual.run_dir), final_parameters(expected.run_dir)) < tolerance
    assert actual.metrics == pytest.approx(expected.metrics, rel=1e-4)


def check_plain_loop(task, folder, options=None, *, batch=8, tolerance=1e-8, dtype="float64", **settings):
    """Check that the weights and metrics equal a plain loop's, and return the run's result.

    The task must use no randomness in training or evaluation, and no BatchNorm.
    """
    result = run_example(task, folder / "plain", options, batch=batch, dtype=dtype, **settings)
    if isinstance(task, str):
        task = load_task(make_task_ref(str(EXAMPLES / task), options or {}))
    model, metrics = plain_loop(task, result.steps, batch, getattr(torch, dtype))
    assert distance(result.model().state_dict(), model.state_dict()) < tolerance
    assert {name: ({"loss": result.loss} | result.metrics)[name] for name in metrics} == pytest.approx(
        metrics, rel=1e-5
    )
    assert result.metrics.keys() <= metrics.keys()
    return result


def plain_loop(task, steps, batch, dtype):
    """Train in this process on the run's global batches, and evaluate the validation set as one batch."""

    def collated(dataset, indices):
        collate = task.collate or torch.utils.data.default_collate
        return cast(collate([dataset[int(index)] for index in indices]), dtype)

    seed(key_int(0, "data"))
    train, validation = task.data()
    per_epoch = math.ceil(len(train) / batch)
    set_progress(task, step=0, epoch=0, total_steps=steps, total_epochs=math.ceil(steps / per_epoch))
    seed(key_int(0, "init"))
    model = task.model().to(dtype).train()
    optimizers = task.optimizer(Parameters({name: p for name, p in model.named_parameters() if p.requires_grad}))
    if isinstance(optimizers, torch.optim.Optimizer):
        optimizers = [optimizers]
    schedules = [task.schedule(optimizer, steps) for optimizer in optimizers]

    sampler = Sampler(len(train), batch, 0, 1, 0)
    for step in range(1, steps + 1):
        model.zero_grad()
        task.loss(model, collated(train, sampler.next().indices)).backward()
        for optimizer in optimizers:
            optimizer.step()
        for schedule in filter(None, schedules):
            if isinstance(schedule, torch.optim.lr_scheduler.LRScheduler):
                schedule.step()
            elif step % per_epoch == 0:
                schedule.scheduler.step()
        set_progress(task, step=step, epoch=step // per_epoch)
        with torch.no_grad():
            task.after_update(model)

    with torch.no_grad():
        values = task.evaluate(model.eval(), collated(validation, range(len(validation))))
    totals = {name: total_of(value) for name, value in values.items() if value is not None}
    return model, {name: float(value) for name, value in task.summarise(totals).items()}


def total_of(value):
    if isinstance(value, tuple):
        return torch.as_tensor(value[0], dtype=torch.float64), float(value[1])
    return value.values  # of a weft.PerExample


def cast(value, dtype):
    if isinstance(value, torch.Tensor):
        return value.to(dtype) if value.is_floating_point() else value
    if isinstance(value, list | tuple):
        return [cast(each, dtype) for each in value]
    if isinstance(value, Mapping):
        return {name: cast(each, dtype) for name, each in value.items()}
    if hasattr(value, "apply"):  # a batch of graphs
        return value.apply(lambda tensor: cast(tensor, dtype))
    return value
