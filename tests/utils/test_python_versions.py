"""Tasks that rely on behavior that Python 3.14 has changed."""

import multiprocessing
import sys

import pytest

import weft
from weft.engine.feed.loading.epochs import why_not_callable
from weft.patterns import registry
from weft.settings.options import construct, describe
from weft.utils.python_versions import default_to_fork

#: The annotation of ``loss`` cannot be evaluated, and a DataLoader worker needs a class that it cannot import.
TASK = """
import torch, weft

class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, i):
        return torch.tensor([i / 64])

class Loading(weft.Task):
    def model(self):
        return torch.nn.Linear(1, 1)

    def data(self):
        rows = list(torch.utils.data.DataLoader(Rows(), batch_size=None, num_workers=1, timeout=100))
        return rows, rows

    def loss(self, model, batch: OnlyForTypeCheckers):
        return model(batch).square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)
"""
STRING_ANNOTATIONS = "from __future__ import annotations\n"


@pytest.fixture
def forkserver_by_default(monkeypatch):
    """Give this process the default start method of Python 3.14."""
    context = multiprocessing.context._default_context
    monkeypatch.setattr(context, "_default_context", multiprocessing.get_context("forkserver"))
    monkeypatch.setattr(context, "_actual_context", None)


@pytest.mark.ci
@pytest.mark.multiprocess
@pytest.mark.parametrize("given_as", ["file", "object"])
def test_a_task_may_have_loader_processes_and_unresolved_annotations(tmp_path, forkserver_by_default, given_as):
    if given_as == "file":
        (tmp_path / "loading.py").write_text(TASK if sys.version_info >= (3, 14) else STRING_ANNOTATIONS + TASK)
        task, cluster = str(tmp_path / "loading.py"), "inprocess"
    else:
        names = {"__name__": "__main__"}
        exec(STRING_ANNOTATIONS + TASK, names)  # cloudpickle evaluates lazy annotations
        task, cluster = names["Loading"](), "local"
    assert weft.run(task, cluster=cluster, workers=1, steps=1, run_dir=tmp_path / "run").steps == 1


UNRESOLVED = """
from dataclasses import dataclass
from typing import Annotated, ClassVar
import weft

class Rows:
    def set_epoch(self, epoch: Missing): ...

class Options:
    def __init__(self, lr: Annotated[float, "The rate."] = 1, width: missing.Width = 8, rest: list[Missing] = None):
        self.values = (lr, width)

@dataclass(frozen=True)
class Fields(weft.CustomPattern):
    cache: ClassVar[dict[str, Missing]] = {}
    lr: float = 1
    width: Missing = 8

class Derived(Fields):
    other: ClassVar[Missing] = None
"""


def test_annotations_that_cannot_be_evaluated_are_ignored(tmp_path):
    file = tmp_path / "unresolved.py"
    file.write_text(UNRESOLVED if sys.version_info >= (3, 14) else STRING_ANNOTATIONS + UNRESOLVED)
    options = {"lr": "0.5", "width": "4"}
    pattern = registry.build(f"{file}:Derived", options)
    module = sys.modules[type(pattern).__module__]
    assert (pattern.lr, pattern.width) == (0.5, 4)
    assert construct(module.Options, options, "task").values == (0.5, 4)
    assert describe(module.Options)[0].doc == "The rate."
    assert not why_not_callable(module.Rows().set_epoch)


def test_a_task_can_still_choose_a_start_method(forkserver_by_default):
    default_to_fork()
    multiprocessing.set_start_method("spawn")
    assert multiprocessing.get_start_method() == "spawn"
