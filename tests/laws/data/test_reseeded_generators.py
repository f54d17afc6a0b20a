"""A task that reseeds its own generators for each example gets loaders, which do not change its result."""

import json
import re
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
import torch
from tests.support.patterns.joining import events_of
from tests.support.reference import max_abs_difference
from torch.utils.data import Subset

import weft
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.testing import kill

pytestmark = pytest.mark.full

PAGE = (Path(__file__).parents[3] / "docs" / "loaders.md").read_text()
(EXAMPLE,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
DOCUMENTED = EXAMPLE.partition("weft.run(")[0]
#: The task keeps the transforms, whose first part is cached, and validation uses them too.
SHARED = (
    DOCUMENTED.replace("monai.data.Dataset", "monai.data.CacheDataset")
    .replace("augment = ", "self.augment = ")
    .replace("Compose([", "Compose([transforms.ScaleIntensityd('image'),")
    .replace(
        "ReseededDataset(scans[:48], augment), scans[48:]",
        "torch.utils.data.random_split(ReseededDataset(scans, self.augment, progress=False), [48, 16])",
    )
)


def warnings_of(run):
    return [event.values["text"] for event in events_of(run, "warning")]


def check_loaders_and_a_resume(folder, code):
    folder.mkdir()
    task = folder / f"{folder.name}_scans.py"
    task.write_text(code)
    settings = {"workers": 2, "batch": 8, "steps": 14, "eval_every": 2, "save_every": 4}
    expected = weft.run(str(task), loaders=0, run_dir=folder / "without", **settings)
    with pytest.raises(MemberFailed):
        weft.run(str(task), loaders=1, run_dir=folder / "with", restarts=0, faults=[kill(1, step=11)], **settings)
    found = weft.resume(folder / "with", loaders=2)

    assert found.resumed_at > 0
    assert found.history() == expected.history()
    assert max_abs_difference(final_parameters(found.run_dir), final_parameters(expected.run_dir)) == 0
    assert warnings_of(folder / "with") == warnings_of(folder / "without") == []
    assert "loader_batches" in found.verified["checked"]
    assert not any(found.verified.get(outcome) for outcome in ("differed", "repaired", "not_restored"))


@pytest.mark.multiprocess
@pytest.mark.skipif(not find_spec("monai"), reason="MONAI is not installed")
def test_monai_gives_the_same_result_with_loaders_and_across_a_resume(tmp_path, monkeypatch):
    """All runs share one fork server, because importing MONAI takes most of the time."""
    monkeypatch.setattr("weft.clusters.local.surroundings", dict)
    with weft.warm(["monai"]):
        check_loaders_and_a_resume(tmp_path / "documented", DOCUMENTED)
        check_loaders_and_a_resume(tmp_path / "shared", SHARED)


class Noise:
    """Uses two generators, and reseeds those in ``reseeded``."""

    def __init__(self, reseeded):
        self.reseeded = reseeded
        self.first = np.random.RandomState(1)
        self.second = np.random.RandomState(2)
        self.unused = np.random.RandomState(3)

    def __len__(self):
        return 16

    def __getitem__(self, index):
        for name in self.reseeded:
            getattr(self, name).seed(np.random.randint(2**32))
        return self.sample()

    def sample(self):
        return torch.tensor([self.first.normal(), self.second.normal()], dtype=torch.float32)


class ContinuedNoise(Subset):
    """Draws from the generators of another dataset without reseeding them."""

    def __getitem__(self, index):
        return self.dataset.sample()

    def __getitems__(self, indices):
        return [self[index] for index in indices]


class Denoising(weft.Task):
    def __init__(self, reseeded=(), is_declared=False, validates=False):
        self.reseeded = reseeded
        self.reseeds_generators = is_declared
        self.validates = validates

    def data(self):
        train = Noise(self.reseeded)
        return train, ContinuedNoise(train, range(4)) if self.validates else None

    def model(self):
        return torch.nn.Linear(2, 1)

    def loss(self, model, batch):
        return model(batch).square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)


@pytest.mark.multiprocess
@pytest.mark.filterwarnings("ignore:.*starts no processes")
@pytest.mark.parametrize(
    ("task", "state"),
    [
        pytest.param(Denoising(["first", "second"], is_declared=True), "", id="declared"),
        pytest.param(Denoising(), "train.first", id="undeclared"),
        pytest.param(Denoising(["first", "second"]), "train.first", id="only reseeded"),
        pytest.param(Denoising(["first"], is_declared=True), "train.second", id="one is missed"),
        pytest.param(Denoising(["first", "second"], True, validates=True), "train.first", id="validation is missed"),
    ],
)
def test_a_generator_rules_out_loaders_unless_it_is_reseeded_and_declared(tmp_path, task, state):
    weft.run(task, workers=1, batch=4, steps=1, loaders=1, run_dir=tmp_path / "run")
    planned = json.loads((tmp_path / "run" / "plan.json").read_text())["choices"]["loaders"]
    if not state:
        assert planned.startswith("up to 1")
        assert warnings_of(tmp_path / "run") == []
        return
    assert re.fullmatch(rf"0 \(loading keeps its own state in {state}[\w., ]*, which is saved\)", planned)
    assert "To use loaders" not in planned
    (warning,) = warnings_of(tmp_path / "run")
    assert re.search(rf"starts no processes.* in {state}.*reseeds_generators = True.*docs/loaders.md", warning)
