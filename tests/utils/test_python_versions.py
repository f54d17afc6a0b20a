"""Tasks that rely on behavior that Python 3.14 has changed."""

import multiprocessing
import sys

import pytest

import weft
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


def test_a_task_can_still_choose_a_start_method(forkserver_by_default):
    default_to_fork()
    multiprocessing.set_start_method("spawn")
    assert multiprocessing.get_start_method() == "spawn"
