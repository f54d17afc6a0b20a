"""The values of ``Task.log`` and the metrics of several validation sets equal those of a plain loop."""

from __future__ import annotations

import contextlib
import math
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import IterableDataset, TensorDataset

import weft
from weft.data import Shards
from weft.events import read_events
from weft.report.trackers.scalars import Scalars
from weft.testing import kill

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("split_finely")]

STEPS = 5
BATCH = 67  # the whole training set, so that no order has to be known
ROWS = torch.randn(BATCH + 320, 7, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
TRAIN, NEAR, FAR, SINGLE = ROWS.split([BATCH, 302, 17, 1])
RARE_ERROR = 0.625  # the error of the first example crosses it during the run
SETS = {"near": NEAR, "far": 2 * FAR, "single": SINGLE}


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return ([row] for row in self.rows)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(6, 12), nn.Tanh(), nn.Linear(12, 6)) for _ in range(3))

    def forward(self, x, log):
        for number, block in enumerate(self.blocks):
            log(f"input/{number}", x.square().mean())  # in every stage of a pipeline
            x = block(x)
        return x.sum(1)


@dataclass
class Measured(weft.Task):
    validation: str = "named"
    file: str = ""
    has_rare: bool = True

    metric_goals = {"rmse": "min", "far/rmse": "max"}

    def model(self):
        model = Net().double()
        generator = torch.Generator().manual_seed(1)
        for parameter in model.parameters():
            nn.init.normal_(parameter, std=0.3, generator=generator)
        return model

    def data(self):
        named = {"near": TensorDataset(NEAR), "far": Stream(SETS["far"]), "single": [[SINGLE[0]]]}
        if self.file:
            named["near"] = Shards(self.file, transform=lambda row: [torch.tensor(row)])
        choices = {
            "named": named,
            "none": None,
            "integer keys": dict(enumerate(TensorDataset(NEAR))),
            "columns": {"x": NEAR, "y": NEAR},
            "bad name": {"a:b": named["near"]},
            "empty": named | {"far": []},
        }
        return TensorDataset(TRAIN), choices[self.validation]

    def errors(self, model, batch):
        return model(batch[0][:, :6], self.log) - batch[0][:, 6]

    def loss(self, model, batch):
        errors = self.errors(model, batch)
        loss = errors.square().mean()
        self.log("mse", loss)
        self.log("constant", 3)
        if self.has_rare:  # on one rank, and only in some steps
            for error in errors[batch[0][:, 0] == TRAIN[0, 0].item()].tolist():
                if abs(error) < RARE_ERROR:
                    self.log("rare", error)
        loss += 0.1 * errors.abs().mean()  # in place, after it was logged
        return loss

    def evaluate(self, model, batch):
        return {"squares": (self.errors(model, batch).square().sum(), len(batch[0]))}

    def summarise(self, totals):
        total, count = totals["squares"]
        return {"rmse": (total / count).sqrt()}

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.02)


def plain_history(task):
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    rows = []
    for step in range(1, STEPS + 1):
        rows.append({"step": step})
        task.log = lambda name, value: rows[-1].update({f"train_{name}": scalar(value)})
        optimizer.zero_grad()
        loss = task.loss(model, [TRAIN])
        loss.backward()
        optimizer.step()
        rows[-1]["train_loss"] = loss.item()

    task.log = lambda name, value: None
    if task.validation == "named":
        for name, examples in SETS.items():
            rows[-1][f"{name}/loss"] = task.loss(model, [examples]).item()
            rows[-1][f"{name}/rmse"] = task.errors(model, [examples]).square().mean().sqrt().item()
        rows[-1]["loss"] = rows[-1]["near/loss"]
    return rows


def scalar(value):
    return value.item() if torch.is_tensor(value) else value


def train(folder, task, pattern="allreduce", options=(), **settings):
    options = dict(options)
    settings = {"workers": 3, "batch": BATCH, "device": "cpu", "cluster": "inprocess", "quiet": True} | settings
    if pattern == "federated":
        options = {"clients": 5, "local_steps": 1, "rounds": STEPS} | options
    else:
        settings["steps"] = STEPS
    return weft.run(task, pattern, pattern_options=options, run_dir=folder, **settings)


def assert_equal(history, expected, tolerance=1e-9):
    for row, wanted in zip(history, expected, strict=True):
        own = {name: value for name, value in row.items() if not name.startswith(("worst_", "distance"))}
        assert own == pytest.approx(wanted, rel=tolerance)


def processes(pattern, options, **settings):
    return pytest.param(pattern, options, {"cluster": "local"} | settings, marks=pytest.mark.multiprocess)


LAYOUTS = [
    pytest.param("allreduce", {"accumulate": 3}, {}, marks=pytest.mark.ci),
    ("ps", {"accumulate": 2}, {}),
    ("localsgd", {"every": 1}, {}),
    ("gossip", {"graph": "complete"}, {}),
    ("federated", {"stack": "off"}, {}),
    ("tests.generated.layouts:GradientMean", {}, {}),
    processes("allreduce", {}, loaders=2),
    processes("sharded", {"accumulate": 2}),
    processes("tensor", {}),
    processes("pipeline", {}),
    processes("mesh", {"pipeline": 2, "tensor": 2}, workers=4),
]


@pytest.mark.parametrize("validation", ["named", "none"])
@pytest.mark.parametrize(("pattern", "options", "settings"), LAYOUTS)
def test_values_and_metrics_equal_a_plain_loop(tmp_path, pattern, options, settings, validation):
    np.save(tmp_path / "near.npy", NEAR.numpy())
    task = Measured(validation, str(tmp_path / "near.npy"))
    result = train(tmp_path / "run", task, pattern, options, **settings)
    expected = plain_history(task)
    assert 0 < sum("train_rare" in row for row in expected) < STEPS
    assert_equal(result.history(), expected)
    assert math.isnan(result.loss) == (validation == "none")


@pytest.mark.multiprocess
@pytest.mark.filterwarnings("ignore:Worker 2 is gone")
@pytest.mark.parametrize("pattern", ["allreduce", "pipeline", "ps", "federated"])
def test_values_and_metrics_are_bit_equal_across_a_kill(tmp_path, pattern):
    settings = {"cluster": "local", "batch": 22, "save_every": 2, "eval_every": 1, "restarts": 1}
    with weft.warm():
        twin = train(tmp_path / "twin", Measured(), pattern, **settings)
        killed = train(tmp_path / "run", Measured(), pattern, faults=[kill(rank=2, step=4)], **settings)
    assert {"failed", "left"} & {event.kind for event in read_events(tmp_path / "run" / "events.jsonl")}
    assert all({"train_mse", "far/rmse"} <= row.keys() for row in twin.history())
    assert killed.history() == twin.history()


@pytest.mark.multiprocess
def test_gossip_keeps_logging_without_a_lost_peer(tmp_path):
    result = train(tmp_path, Measured(), "gossip", cluster="local", faults=[kill(rank=2, step=2)])
    assert {"train_mse", "far/rmse"} <= result.history()[-1].keys()


@pytest.mark.multiprocess
@pytest.mark.parametrize("pattern", ["sharded", "pipeline"])
def test_fillers_leave_no_trace(tmp_path, pattern):
    """The last batch of an epoch has a single example."""
    alone = train(tmp_path / "alone", Measured(), workers=1, batch=33)
    assert_equal(train(tmp_path / "run", Measured(), pattern, cluster="local", batch=33).history(), alone.history())


@pytest.mark.multiprocess
@pytest.mark.gpus(3)
@pytest.mark.parametrize("pattern", ["allreduce", "pipeline"])
def test_values_on_gpus(tmp_path, pattern):
    task = Measured(has_rare=False)
    assert_equal(train(tmp_path, task, pattern, cluster="local", device="cuda").history(), plain_history(task))


@pytest.mark.parametrize(("options", "tolerance"), [({"stack": "on"}, 1e-9), ({"secure": True}, 1e-5)])
def test_clients_with_unequal_steps_log_as_sequential_ones(tmp_path, options, tolerance):
    def history(name, options):
        options = options | {"local_steps": 0, "local_epochs": 1}
        return train(tmp_path / name, Measured(has_rare=False), "federated", options, batch=13, workers=1).history()

    for row, expected in zip(history("run", options), history("sequential", {"stack": "off"}), strict=True):
        assert row == pytest.approx(expected, rel=tolerance)


@pytest.mark.parametrize(("level", "options"), [("example", {}), ("client", {}), ("client", {"secure": True})])
def test_differential_privacy_withholds_the_values(tmp_path, level, options):
    train(tmp_path, Measured(has_rare=False), "federated", {"privacy": level} | options, workers=1, batch=8)
    events = (tmp_path / "events.jsonl").read_text()
    assert "far/rmse" in events
    assert "input/0" not in events


@dataclass
class Logs(Measured):
    has_rare: bool = False
    name: str = "value"
    kind: str = "maximum"

    def loss(self, model, batch):
        self.log(self.name, {"maximum": batch[0].max(), "rows": batch[0], "text": "1", "nan": math.nan}[self.kind])
        return super().loss(model, batch)


def test_values_reach_the_report_and_the_trackers(tmp_path):
    result = train(tmp_path, Logs(name="<b>odd", kind="nan"))
    page = result.report().read_text()
    assert "train_mse" in page
    assert "far/rmse" in page
    assert "&lt;b&gt;odd" in page
    assert "<b>odd" not in page

    scalars = Scalars()
    rows = [row for event in read_events(tmp_path / "events.jsonl") for row in scalars.rows(event)]
    tracked = [(row.step, row.values["train/mse"]) for row in rows if "train/mse" in row.values]
    assert tracked == [(row["step"], row["train_mse"]) for row in result.history()]
    assert all(math.isnan(row["train_<b>odd"]) for row in result.history())


def test_a_merged_log_keeps_the_values(tmp_path, monkeypatch):
    monkeypatch.setattr("weft.report.run_log.DETAIL_BYTES", 0)
    assert_equal(train(tmp_path, Measured(), save_every=1).history(), plain_history(Measured()))


class Compiled(Measured):
    def errors(self, model, batch):
        return super().errors(torch.compile(model, backend="eager"), batch)


def test_compiled_code_can_log(tmp_path):
    assert_equal(train(tmp_path, Compiled(), workers=1).history(), plain_history(Measured()))


class Plateau(Measured):
    schedule_metric = "far/rmse"

    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", factor=1e-20, patience=0, threshold=9)


def test_settings_monitor_the_named_metric(tmp_path):
    result = train(tmp_path, Plateau(), eval_every=1, keep_best="far/rmse", stop_early="near/rmse:patience=2")
    far = [row["far/rmse"] for row in result.history()]
    assert far[0] != far[1] == far[2]  # the scheduler has stopped training
    assert result.best_metrics["far/rmse"] == max(far)
    assert result.steps == 4
    assert "near/rmse" in result.ended_early


def test_a_dict_with_integer_keys_is_one_dataset(tmp_path):
    result = train(tmp_path, Measured("integer keys"))
    assert result.metrics == pytest.approx({"rmse": plain_history(Measured())[-1]["near/rmse"]}, rel=1e-9)


@pytest.mark.parametrize(
    ("task", "settings", "text"),
    [
        (Measured("none"), {"keep_best": "loss"}, "--keep-best needs validation"),
        (Measured("none"), {"stop_early": "loss"}, "--stop-early needs validation"),
        (Measured("none"), {"eval_every": 2}, "--eval-every needs validation"),
        (Plateau("none"), {}, "no validation set"),
        (Measured("none"), {"pattern": "federated", "options": {"personal": "ditto"}}, "has 0 such sets"),
        (Measured(), {"pattern": "federated", "options": {"personal": "head"}}, "has 3 such sets"),
        (Measured(), {"keep_best": "rmse"}, "Choose from: near/rmse"),
        (Measured(), {"pattern": "federated", "keep_best": "worst_far/loss"}, "Choose from: .*worst_near/loss"),
        (Measured("columns"), {}, "TensorDataset"),
        (Measured("bad name"), {}, "cannot name a validation set"),
        (Measured("empty"), {}, "'far' validation set has no examples"),
        (Logs(name="loss"), {}, "reports itself"),
        (Logs(kind="rows"), {}, "needs one real number"),
        (Logs(kind="text"), {}, "type str"),
        (Logs(), {"pattern": "federated", "options": {"stack": "on"}}, "'value' is not a mean"),
    ],
)
def test_rejections(tmp_path, task, settings, text):
    with pytest.raises(weft.WeftError, match=text):
        train(tmp_path, task, **settings)


@pytest.mark.multiprocess
def test_compare_and_tune_use_the_named_metrics_and_need_them(tmp_path):
    settings = {"workers": 2, "steps": 4, "quiet": True}
    compare = partial(weft.compare, f"{__name__}:Measured", ["allreduce", "localsgd"], rounds=1, **settings)
    tune = partial(weft.tune, f"{__name__}:Measured", {"batch": [16, 32]}, trials=2, **settings)
    without = {"task_options": {"validation": "none"}}
    with weft.warm(), contextlib.chdir(tmp_path):
        assert compare().goal.metric == "near/rmse"
        assert tune(goal="far/loss").best.metrics["far/loss"] > 0
        assert "has no validation set" in compare(**without).advice.text
        for call in (partial(compare, target="loss=1"), partial(compare, max_slowdown=3), tune):
            with pytest.raises(weft.ConfigError, match="no validation set"):
                call(**without)
