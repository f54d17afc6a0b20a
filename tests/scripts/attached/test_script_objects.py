"""A resumed script gets back the objects that training has changed, and is compared with an uninterrupted one."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.reference import distance
from tests.support.scripts.attached_scripts import Plain
from tests.support.scripts.script_workers import from_source, on_workers, warnings_in

import weft
from weft.errors import CheckpointError
from weft.resilience import checkpoint

pytestmark = pytest.mark.multiprocess

SCRIPT = """
import collections, copy, random, numpy as np, torch
from torch import nn
from torch.optim import lr_scheduler, swa_utils
from torch.utils.data import DataLoader, IterableDataset
from tests.scripts.attached.test_script_objects import attach

@torch.no_grad()
def follow(averages, params):
    for average, p in zip(averages, params):
        average.lerp_(p, 0.3)

class Warming:  # as in YOLO
    def __init__(self, model):
        self.ema, self.updates = copy.deepcopy(model), 0
    def update(self, model):
        self.updates += 1
        for average, p in zip(self.ema.parameters(), model.parameters()):
            average.data.lerp_(p.data, 1 / self.updates)

class Window:  # a checkpoint cannot hold its state_dict as it is
    def __init__(self):
        self.last, self.total = collections.deque(maxlen=5), np.zeros(2)
    def state_dict(self):
        return vars(self)
    def add(self, value):
        self.last.append(value)
        self.total += sum(self.last)

def main():
    run = attach({plain})
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    loader = DataLoader(torch.randn(24, 4), batch_size=6)
{unprepared}
    model, optimizer, loader = run.prepare(model, optimizer, loader)
{early}
    saved = run.load()
{late}
    for epoch in range(saved.get("epoch", 0), {epochs}):
{head}
        for x in loader:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
{step}
            if {save_at} and run.step == {save_at}:
                run.save(epoch=epoch)
                return None
        run.save(epoch=epoch + 1, {values})
    found = [*model.state_dict().values(), {result}]
    return {{str(k): each.full_tensor() if hasattr(each, "placements") else torch.as_tensor(each) for k, each in enumerate(found)}}

result = main()
"""
INDENTS = {"unprepared": 4, "early": 4, "late": 4, "head": 8, "step": 12}

#: How to create each kind of object, how to update it, and its values.
COPIES = [
    ("ema = copy.deepcopy(model)", "follow(ema.parameters(), model.parameters())", "*ema.parameters()"),
    ("swa = swa_utils.AveragedModel(model)", "swa.update_parameters(model)", "*swa.state_dict().values()"),
    ("warming = Warming(model)", "warming.update(model)", "*warming.ema.parameters(), warming.updates"),
]
OTHERS = [
    ("shadow = [p.detach().clone() for p in model.parameters()]", "follow(shadow, model.parameters())", "*shadow"),
    (
        "mixed = {k: v.clone() for k, v in model.state_dict().items()}",
        "mixed = {k: (mixed[k] + v) / 2 for k, v in model.state_dict().items()}",
        "*mixed.values()",
    ),
    ("rng = np.random.default_rng(1)", "rng.random()", "rng.random()"),
    ("window = Window()", "window.add(epoch)", "window.total"),
    ("schedule = lr_scheduler.OneCycleLR(optimizer, 0.1, 20)", "schedule.step()", "schedule.get_last_lr()"),
    (
        "scaler = torch.amp.GradScaler('cpu'); scaler.scale(torch.ones(()))",
        "scaler.update(scaler.get_scale() / 2)",
        "scaler.get_scale()",
    ),
    (
        "alpha = torch.ones(1, requires_grad=True); tuner = torch.optim.Adam([alpha], 0.1)",
        "alpha.grad = alpha.detach() + epoch; tuner.step()",
        "alpha",
    ),
]


class Uninterrupted(Plain):
    def load(self) -> dict[str, Any]:
        return {}

    def save(self, **values: Any) -> None:
        pass


def attach(is_plain: bool) -> Any:
    return Uninterrupted() if is_plain else weft.attach()


def lines_of(kinds: list[tuple[str, str, str]], when: str) -> dict[str, str]:
    create, update, values = zip(*kinds, strict=True)
    return {when: "\n".join(create), "step": "\n".join(update), "result": ", ".join(values)}


def train(folder: Path, epochs: int, workers: int = 2, pattern: str = "allreduce", **lines: Any) -> list[Any]:
    blocks = {name: textwrap.indent(lines.get(name, ""), " " * indent) for name, indent in INDENTS.items()}
    fields = {"plain": False, "save_at": 0, "values": "", "result": "", "epochs": epochs} | lines | blocks
    return on_workers(from_source(SCRIPT.format(**fields)), folder, workers, pattern)


def assert_resumes_like_plain(
    folder: Path, stops: list[dict[str, Any]], pattern: str = "allreduce", **lines: str
) -> None:
    (expected,) = train(folder / "plain", 4, 1, plain=True, **lines)
    for stop in stops:
        train(folder, **{"epochs": 4, "pattern": pattern} | stop, **lines)
    for found in train(folder, 4, pattern=pattern, **lines):
        assert [key for key in expected if not torch.allclose(found[key], expected[key], 1e-9, 1e-12)] == []
    assert warnings_in(folder) == []


STOPS = [{"epochs": 1}, {"save_at": 6}, {"save_at": 12}]  # after an epoch, within one, and at its last batch


@pytest.mark.parametrize("when", ["early", "late"])
@pytest.mark.parametrize(
    ("pattern", "kinds"), [("allreduce", COPIES + OTHERS), ("sharded", OTHERS)], ids=["all", "sharded"]
)
def test_objects_are_restored(tmp_path: Path, pattern: str, kinds: list[Any], when: str) -> None:
    assert_resumes_like_plain(tmp_path, STOPS, pattern, **lines_of(kinds, when))


def test_objects_are_restored_under_another_layout(tmp_path: Path) -> None:
    stops = [{"epochs": 1, "workers": 1}, {"epochs": 2, "workers": 3, "pattern": "sharded"}]
    assert_resumes_like_plain(tmp_path, stops, **lines_of(OTHERS, "early"))


@pytest.mark.parametrize("pattern", ["allreduce", "sharded"])
def test_the_average_of_diffusers_is_restored(tmp_path: Path, pattern: str) -> None:
    pytest.importorskip("diffusers.training_utils")
    create = "from diffusers.training_utils import EMAModel; ema = EMAModel(model.parameters())"
    kind = (create, "ema.step(model.parameters())", "*ema.shadow_params")
    assert_resumes_like_plain(tmp_path, STOPS[:2], pattern, **lines_of([kind], "early"))


@pytest.mark.parametrize("pattern", ["localsgd every=3", "gossip every=3"])
def test_each_worker_gets_its_own_values(tmp_path: Path, pattern: str) -> None:
    own = ("own = random.Random(run.rank)", "own.random()", "own.random()")
    on_one = ("one = Window() if run.rank else None", "one and one.add(epoch)", "one.total if one else 0")
    lines = lines_of([*COPIES, own, on_one], "early")
    saving = {"step": lines["step"] + "\nrun.step == 5 and run.save()"}  # a save averages the models
    whole = train(tmp_path / "whole", 3, pattern=pattern, **lines | saving)
    train(tmp_path, 3, pattern=pattern, save_at=5, **lines)
    resumed = train(tmp_path, 3, pattern=pattern, **lines)
    assert not torch.equal(whole[0]["4"], whole[1]["4"])  # the averages
    assert [distance(*pair) for pair in zip(resumed, whole, strict=True)] == [0, 0]


def test_a_new_worker_does_not_repeat_the_random_numbers_of_another(tmp_path: Path) -> None:
    lines = lines_of([("own = random.Random(run.rank)", "own.random()", "own.random()")], "early")
    train(tmp_path, 1, **lines)
    assert len({float(each["4"]) for each in train(tmp_path, 2, workers=3, **lines)}) == 3


def test_only_what_has_changed_is_stored_and_only_once(tmp_path: Path) -> None:
    unreadable = "class Offloaded(nn.Module): named_parameters = None\noffloaded = Offloaded()"
    constant = (f"teacher = copy.deepcopy(model); alias = model.state_dict()\n{unreadable}", "teacher(x)", "0")
    train(tmp_path, 1, **lines_of([*COPIES[:2], constant], "early"), values="kept=swa.state_dict()")
    parts = checkpoint.load(tmp_path / "run" / "checkpoints" / "step-00000004").parts
    assert list(parts["worker-0"]["objects"]) == ["ema"]
    assert parts["worker-1"]["objects"]["ema"]["state"] is None


@pytest.mark.parametrize("stops", [[{"epochs": 1}], [{"epochs": 2}, {"epochs": 3}], [{"save_at": 6}]])
def test_what_each_epoch_creates_is_restored_only_within_it(tmp_path: Path, stops: list[Any]) -> None:
    assert_resumes_like_plain(
        tmp_path,
        stops,
        head="anchor = copy.deepcopy(model); rng = random.Random(epoch)",
        step="model[2].bias.data += rng.random() * anchor[2].bias.data / 10; grads = [p.grad for p in model.parameters()]; optimizer.zero_grad()",
    )


def test_an_average_that_starts_empty_is_restored(tmp_path: Path) -> None:
    step = """
for k, v in model.state_dict().items():
    named[k] = (named.get(k, v) + v) / 2
ema = ema or [p.detach().clone() for p in model.parameters()]
follow(ema, model.parameters())
"""
    assert_resumes_like_plain(tmp_path, STOPS, early="ema, named = None, {}", step=step, result="*ema, *named.values()")


def test_the_generator_of_a_stream_is_rewound(tmp_path: Path) -> None:
    stream = """
rng, noise = random.Random(0), random.Random(1)
class Stream(IterableDataset):
    def __iter__(self):
        return (torch.full([4], rng.random()) for _ in range(24))
loader = DataLoader(Stream(), batch_size=6)
"""
    assert_resumes_like_plain(tmp_path, STOPS[:2], unprepared=stream, step="noise.random()", result="noise.random()")


def test_a_script_may_restore_its_objects_itself(tmp_path: Path) -> None:
    lines = lines_of(COPIES[:1], "late")
    lines["late"] += "\nsaved and ema.load_state_dict(saved['kept'])"
    assert_resumes_like_plain(tmp_path, STOPS[:1], **lines, values="kept=ema.state_dict()")


def test_objects_may_be_removed_added_and_replaced(tmp_path: Path) -> None:
    train(tmp_path, 1, **lines_of([*COPIES[:2], *OTHERS[2:5]], "early"))
    replaced = ("ema = Window()", "ema.add(1)", "ema.total")
    (found, _) = train(tmp_path, 2, **lines_of([replaced, COPIES[2], OTHERS[5]], "early"))
    assert found["4"].tolist() == [1 + 2 + 3 + 4] * 2
    assert warnings_in(tmp_path) == []


def test_the_best_model_so_far_does_not_stop_a_resume(tmp_path: Path) -> None:
    for epochs in (1, 2, 3):
        train(tmp_path, epochs, early="best = None", step="best = copy.deepcopy(model)")


LAZY = {
    "early": "ema = None",
    "step": "ema = ema or copy.deepcopy(model); follow(ema.parameters(), model.parameters())",
}
RESIZED = {"early": "ema = nn.BatchNorm1d({size})", "step": "ema(torch.randn(2, ema.num_features))"}
UNSAVABLE = {"early": "ema = Window()", "step": "ema.add(1); ema.wide = np.ones(1, 'longdouble')"}


@pytest.mark.parametrize(
    ("lines", "said"), [(LAZY, "creates it too late"), (RESIZED, r"shape \(3,\), not \(2,\)"), (UNSAVABLE, "ema.wide")]
)
def test_a_lost_object_stops_the_run_before_it_saves(tmp_path: Path, lines: dict[str, str], said: str) -> None:
    train(tmp_path, 1, **lines | {"early": lines["early"].format(size=2)})
    edited = lines | {"early": lines["early"].format(size=3)}
    with pytest.raises(CheckpointError, match=f"Cannot restore ema .*{said}.*--accept-lost-state"):
        train(tmp_path, 2, **edited)
    assert [path.name for path in (tmp_path / "run" / "checkpoints").iterdir()] == ["step-00000004"]


def test_a_script_that_does_not_train_again_is_warned(tmp_path: Path) -> None:
    for _ in range(2):
        train(tmp_path, 1, **lines_of(COPIES[:1], "late"))
    assert ["has not restored ema" in text for text in warnings_in(tmp_path)] == [True]


KILLED = """
import os, sys, torch
import weft  # weft
run = weft.attach()  # weft
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
ema = torch.optim.swa_utils.AveragedModel(model)
norm = torch.nn.BatchNorm1d(int(sys.argv[2]))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
loader = torch.utils.data.DataLoader(torch.randn(32, 4), batch_size=8)
first = 0
model, optimizer, loader = run.prepare(model, optimizer, loader)  # weft
first = run.load().get("epoch", 0)  # weft
for epoch in range(first, 3):
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        ema.update_parameters(model)
        norm(torch.ones(2, norm.num_features))
        if run.rank and run.step == 6 and not first: os.kill(os.getpid(), 9)  # weft
    run.save(epoch=epoch + 1)  # weft
if not run.is_main: sys.exit()  # weft
torch.save(ema.state_dict(), sys.argv[1])
"""


@pytest.mark.warm
def test_a_killed_script_keeps_its_average_and_a_loss_can_be_accepted(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(KILLED)
    (tmp_path / "plain.py").write_text("\n".join(line for line in KILLED.splitlines() if not line.endswith("# weft")))
    subprocess.run([sys.executable, "plain.py", "plain.pt", "2"], cwd=tmp_path, check=True, timeout=120)

    def launch(size: str, *options: str) -> Any:
        return weft_command(
            "launch", "-w", "2", "--run-dir", "run", *options, "train.py", "weft.pt", size, cwd=tmp_path
        )

    done = launch("2", "--restarts", "1")
    assert "Resuming from step 4" in done.stdout + done.stderr
    torch.testing.assert_close(torch.load(tmp_path / "weft.pt"), torch.load(tmp_path / "plain.pt"))

    stopped = launch("3")
    assert (stopped.returncode != 0, "Cannot restore norm" in stopped.stderr) == (True, True)
    assert launch("3", "--accept-lost-state").returncode == 0
    assert launch("3").returncode == 0  # the run remembers it
