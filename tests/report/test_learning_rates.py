"""Trackers get the learning rates that a plain PyTorch loop would use."""

from collections import defaultdict
from types import SimpleNamespace

import pytest
import torch
from tests.support.reports.recorded_runs import tick as recorded_tick
from tests.support.scripts.script_workers import init_process_group, on_workers
from torch import nn

import weft
from weft.engine.context import StepReport
from weft.events import Event, learning_rates_of, read_events
from weft.patterns.registry import PATTERNS
from weft.report.event_merging import merge
from weft.report.trackers.scalars import Scalars
from weft.runtime.reporter import summarize_rates

STEPS = 8


class TwoGroups(weft.Task):
    def model(self):
        return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))

    def data(self):
        pairs = [(x, -x) for x in torch.randn(400, 4)]
        return pairs, pairs[:16]

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, params):
        return torch.optim.SGD([{"params": params[:2]}, {"params": params[2:], "lr": 0.003}], lr=0.05)

    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total_steps)


def train(route="plain"):
    """Return the rates of each step, according to the scheduler."""
    task = TwoGroups()
    model = task.model()
    optimizer = task.optimizer(list(model.parameters()))
    schedule = task.schedule(optimizer, STEPS)
    if route == "attach":
        run = weft.attach()
        model, optimizer = run.prepare(model, optimizer)
    elif route == "ddp":
        init_process_group()
        model = nn.parallel.DistributedDataParallel(model)
    rates = []
    for _ in range(STEPS):
        x = torch.ones(8, 4)
        optimizer.zero_grad()
        model(run.split(x) if route == "attach" else x).square().mean().backward()
        rates.append(schedule.get_last_lr())
        optimizer.step()
        schedule.step()
    return rates


def check_rates(run_dir, expected):
    scalars = Scalars()
    curves = defaultdict(list)
    for event in read_events(run_dir / "events.jsonl"):
        for row in scalars.rows(event):
            for name, value in row.values.items():
                curves[name].append((row.step, pytest.approx(value, rel=1e-5)))
    assert curves["train/lr"] == [(step, rates[0]) for step, rates in enumerate(expected, 1)]
    second = curves["train/lr_group_1"]
    assert second == [(step, expected[step - 1][1]) for step, _ in second]
    assert second[-1][0] == len(expected)


@pytest.mark.multiprocess
@pytest.mark.parametrize("pattern", PATTERNS)
def test_every_pattern_reports_the_schedule(tmp_path, pattern):
    special = {
        "ps": weft.ParameterServer(servers=2),
        "mesh": weft.Mesh(pipeline=2),
        "federated": weft.Federated(rounds=STEPS),
    }
    steps = None if pattern == "federated" else STEPS
    weft.run(TwoGroups(), pattern=special.get(pattern, pattern), workers=2, batch=16, steps=steps, run_dir=tmp_path)
    check_rates(tmp_path, train())


@pytest.mark.multiprocess
@pytest.mark.parametrize(("route", "launches"), [("attach", 1), ("ddp", 2)])
def test_scripts_report_the_schedule(tmp_path, route, launches):
    for _ in range(launches):  # the steps of an unmodified script continue the count
        on_workers(lambda: train(route), tmp_path, pattern="localsgd every=2")
    check_rates(tmp_path / "run", train() * launches)


def test_rates_keep_their_steps_in_the_log():
    def tick(first, rates):
        values = summarize_rates([StepReport(learning_rates=groups) for groups in rates])
        return Event(kind="ticks", values={"first": first, "last": first + len(rates) - 1, **values})

    with_gap = tick(1, [[0.3], [], [0.2, 0.5]])
    constant = tick(4, [[0.1, 0.1]] * 2)
    assert list(learning_rates_of(with_gap)) == [(1, 0.3), (3, 0.2)]
    merged = merge(with_gap, constant)
    assert merged.values == {"first": 1, "last": 5, "lr": [2, [0.1]]}
    assert list(learning_rates_of(merged)) == [(4, 0.1), (5, 0.1)]
    assert not list(learning_rates_of(merge(merged, Event(kind="ticks", values={"first": 6, "last": 9}))))


@pytest.mark.full
def test_a_group_for_every_parameter_does_not_flood_the_trackers():
    values = summarize_rates([StepReport(learning_rates=[0.1] * 900 + [0.5] * 2)])
    rows = Scalars().rows(recorded_tick(1, 0, 1, [1.0], **values))
    rates = {name: value for row in rows for name, value in row.values.items() if "lr" in name}
    assert rates == {"train/lr": 0.1, "train/lr_group_0": 0.1, "train/lr_group_900": 0.5}


class OnGpu:
    is_cpu = False

    def __float__(self):
        raise AssertionError("this would wait for the GPU")


@pytest.mark.parametrize(
    ("group", "expected"),
    [
        ({"lr": torch.tensor(0.5)}, [0.5]),
        ({"lr": OnGpu()}, []),
        ({"lr": None}, []),
        ({"lr": torch.ones(2)}, []),
        ({}, []),
    ],
)
def test_unusual_rates(group, expected):
    report = StepReport()
    report.record_rates(SimpleNamespace(param_groups=[group]))
    assert report.learning_rates == expected
