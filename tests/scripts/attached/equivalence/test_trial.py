"""``weft launch --check-equivalence`` reports real differences, and no expected ones."""

from __future__ import annotations

import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.scripts.script_workers import from_source, verdict_of

from weft.scripts import file_guard

pytestmark = pytest.mark.multiprocess

EXAMPLES = Path(__file__).parents[4] / "examples" / "scripts"
SCRIPT = """
import random, numpy as np, torch, weft
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset
run = weft.attach()
class Augmented(Dataset):
    def __len__(self): return 21
    def __getitem__(self, k): return torch.randn(4) + np.random.rand() + random.random(), k % 3
model, reduction, options = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3)), None, dict(batch_size=7)
{before}
optimizer = torch.optim.Adam(model.parameters())
model, optimizer, loader = run.prepare(model, optimizer, DataLoader(Augmented(), shuffle=True, **options), reduction=reduction)
for x, y in loader:
    optimizer.zero_grad()
    loss = {loss}
    loss.backward()
    optimizer.step()
    {after}
"""
PLAIN = "F.cross_entropy(model(x), y)"
CASES = {
    "dropout and batchnorm": (
        {"before": "model.insert(1, nn.Dropout()); model.insert(1, nn.BatchNorm1d(8))"},
        "^equal to a single process within .* 3 step.* BatchNorm.* dropout",
    ),
    "penalty in a sum": (
        {"before": "reduction = 'sum'", "loss": "model(x).sum() + 9 * model[2].bias.square().sum()"},
        "^Not equal.* step 1 .* most in '2.bias'",
    ),
    "attention": (
        {
            "before": "model.insert(1, nn.Unflatten(1, (2, 4))); model.insert(2, nn.TransformerEncoderLayer(4, 2, 8, batch_first=True)); model.insert(3, nn.Flatten())"
        },
        "^equal",
    ),
    "noise in the loop": ({"loss": "F.cross_entropy(model(x + torch.randn_like(x)), y) * np.random.rand()"}, "^equal"),
    "mask without weigh": (
        {"loss": "model(x)[torch.empty(len(x), 3).bernoulli_(0.5) > 0].square().mean()"},
        "^equal",
    ),
    "two views": ({"loss": "model((z := torch.cat([x, x])) + torch.randn_like(z)).square().mean()"}, "inconclusive"),
    "noise per example": (
        {"loss": "model(torch.stack([e + torch.randn(4) for e in x])).square().mean()"},
        "inconclusive",
    ),
    "global generator": (
        {"before": "rng = np.random.default_rng(0); np.random.rand = rng.random", "loss": "model(x).norm()"},
        "^Not equal",
    ),
    "zero gradients": ({"loss": "0 * model(x).sum()"}, "inconclusive"),
    "loader processes": ({"before": "options['num_workers'] = 1"}, "^equal"),
    "declared sum": ({"before": "reduction = 'sum'", "loss": "model(x).square().sum()"}, "^equal"),
    "weighed tokens": ({"loss": "run.weigh((y > 0).sum()) or F.cross_entropy(model(x), y, ignore_index=0)"}, "^equal"),
    "handwritten sum": ({"loss": "model(x).square().sum()"}, "^equal"),
    "hidden sum": ({"loss": "model(x).norm().square()"}, "^Not equal.* step 1 "),
    "synchronized batchnorm": ({"before": "model.insert(1, nn.SyncBatchNorm(8))"}, "^equal .* step.s.$"),
    "labelled half": ({"loss": "model(x)[:2].square().mean()"}, "^Not equal.* step 1 "),
    "contrastive": ({"loss": "F.cross_entropy(model(x) @ model(x).T, y)"}, "^Not equal"),
    "local state": (
        {"before": "bias = 0", "loss": "(model(x) - bias).square().mean()", "after": "bias = x.mean()"},
        "^Not equal.* step 2 ",
    ),
    "outside parameter": (
        {
            "before": "scale = nn.Parameter(torch.ones(()))",
            "loss": f"scale * {PLAIN}",
            "after": "scale.data -= scale.grad",
        },
        "^Not equal.* step 2 the parameter scale differs",
    ),
    "scaled rate": ({"after": "optimizer.param_groups[0]['lr'] *= run.workers"}, "^Not equal.* step 2 .*lr is 0.002"),
    "scaled batch": ({"before": "options['batch_size'] //= run.workers"}, "^Not equal.* has 3 examples, but 7"),
    "numpy per example": (
        {"loss": "F.cross_entropy(model(x + torch.tensor(np.random.rand(len(x), 4))), y)"},
        "inconclusive",
    ),
}


def source(**lines):
    return SCRIPT.format(**{"before": "", "loss": PLAIN, "after": ""} | lines)


@pytest.mark.parametrize(
    "case", [pytest.param(name, marks=[pytest.mark.smoke] * (k < 2)) for k, name in enumerate(CASES)]
)
def test_verdict(tmp_path, case):
    lines, expected = CASES[case]
    assert re.search(expected, verdict := verdict_of(from_source(source(**lines)), tmp_path)), verdict


@pytest.mark.parametrize("name", ["classifier", "gpt", "accelerate"])
def test_the_examples_pass(tmp_path, name):
    def script():
        torch.set_default_dtype(torch.float32)
        runpy.run_path(str(EXAMPLES / f"{name}_after.py"), run_name="__main__")

    assert verdict_of(script, tmp_path).startswith("equal")


SAVES = "open('log.txt', 'a').write('step\\n') if run.is_main else None; torch.save(1, 'model.pt')"


def test_a_difference_exits_with_3_and_changes_no_file(tmp_path):
    (tmp_path / "train.py").write_text(source(loss="model(x).norm() if run.step else model(x).mean()", after=SAVES))
    (tmp_path / "model.pt").write_text("last week's model")
    done = weft_command("launch", "-w", "2", "--check-equivalence", "train.py", "--check-equivalence", cwd=tmp_path)
    assert done.returncode == 3, done.stderr
    assert all(text in " ".join(done.stderr.split()) for text in ("at step 2", 'reduction="sum"', "run.weigh"))
    assert (tmp_path / "model.pt").read_text() == "last week's model"
    assert sorted(path.name for path in tmp_path.rglob("*.*")) == ["model.pt", "train.py"]


def test_training_follows_a_passed_check_and_an_unchecked_launch_says_so(tmp_path):
    (tmp_path / "train.py").write_text(source(after=SAVES))
    checked = weft_command("launch", "-w", "2", "--check-equivalence=2", "-p", "localsgd", "train.py", cwd=tmp_path)
    assert (checked.returncode, "equal to a single process" in checked.stderr) == (0, True), checked.stderr
    assert (tmp_path / "log.txt").read_text() == "step\n" * 3
    assert "not checked" not in checked.stderr
    assert "not checked" in weft_command("launch", "-w", "2", "train.py", cwd=tmp_path).stderr


@pytest.mark.parametrize(
    ("options", "message"),
    [("--check-equivalence", "Add --workers 2"), ("-w 2 --tolerance 0.1", "Add --check-equivalence")],
)
def test_options_without_effect_are_rejected(tmp_path, options, message):
    (tmp_path / "train.py").touch()
    done = weft_command("launch", *options.split(), "train.py", cwd=tmp_path)
    assert (done.returncode, message in " ".join(done.stderr.split())) == (2, True)


def test_the_file_guard_undoes_every_change(tmp_path):
    work, journal = tmp_path / "work", tmp_path / "check" / "journal"
    for folder in (work / "out", work / "out.bak", work / "empty", journal):
        folder.mkdir(parents=True)
    for name in ("out/model.txt", "out.bak/older.txt", "a.txt", "b.txt"):
        (work / name).write_text(name)
    (work / "latest").symlink_to("a.txt")
    (work / "train.py").write_text(
        "import os, shutil\nshutil.rmtree('out.bak')\nos.rename('out', 'out.bak')\nos.makedirs('out/logs')\n"
        "open('out/model.txt', 'w').close()\nos.replace('a.txt', 'b.txt')\nos.rmdir('empty')\n"
        "os.remove('latest')\nos.symlink('b.txt', 'latest')\nopen('metrics.csv', 'a').close()"
    )

    def contents():
        return {path: path.is_file() and (path.is_symlink(), path.read_text()) for path in work.rglob("*")}

    before = contents()
    guarded = (
        "import pathlib, runpy, sys; from weft.scripts.file_guard import FileGuard; "
        "sys.addaudithook(FileGuard(pathlib.Path(sys.argv[1]))); runpy.run_path('train.py')"
    )
    subprocess.run([sys.executable, "-c", guarded, journal], cwd=work, check=True, timeout=100)
    assert contents() != before
    file_guard.undo(journal)
    assert contents() == before
