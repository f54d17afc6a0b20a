"""Editing or deleting a task's files during a run."""

import importlib

import pytest
from tests.support.machines.ssh_runs import TASK
from tests.support.patterns.joining import events_of

import weft

pytestmark = pytest.mark.multiprocess

#: At step 7, this task damages its own files and kills its worker.
DAMAGING = """
import pathlib, shutil

class Damaging(Portable):
    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.LambdaLR(optimizer, self.factor)

    def factor(self, step):
        from pinned_parts.nets import rate

        parts = pathlib.Path(__file__).with_name("pinned_parts")
        if step == 7 and parts.exists():
            shutil.rmtree(parts)
            pathlib.Path(__file__).write_text("raise ValueError('edited')")
            os.kill(os.getpid(), 9)
        return rate.VALUE
"""


@pytest.mark.parametrize("kind", [pytest.param("file", marks=pytest.mark.ci), "module", "instance"])
def test_a_restart_imports_the_code_of_the_launch(tmp_path, monkeypatch, kind):
    (tmp_path / "pinned_parts/nets").mkdir(parents=True)
    (tmp_path / "pinned_parts/nets/__init__.py").write_text("ONE = 1")
    (tmp_path / "pinned_parts/nets/rate.py").write_text("from . import ONE as VALUE")
    (tmp_path / "damaging.py").write_text(TASK.read_text() + DAMAGING)
    task = f"{tmp_path}/damaging.py:Damaging"
    if kind != "file":
        monkeypatch.syspath_prepend(tmp_path)
        task = "damaging:Damaging" if kind == "module" else importlib.import_module("damaging").Damaging()
    assert weft.run(task, run_dir=tmp_path / "run").steps == 12
    assert events_of(tmp_path / "run", "restarted")


def test_a_resume_uses_and_names_changed_files(tmp_path):
    (tmp_path / "task.py").write_text(f"{TASK.read_text()}\nfrom helper import schedule\nPortable.schedule = schedule")
    helper = "import torch\nschedule = lambda _, o, n: torch.optim.lr_scheduler.LambdaLR(o, lambda step: {})"
    (tmp_path / "helper.py").write_text(helper.format("1 / (7 - step)"))
    with pytest.raises(weft.WeftError, match="ZeroDivisionError"):
        weft.run(str(tmp_path / "task.py"), save_every=2, run_dir=tmp_path / "run")
    (tmp_path / "helper.py").write_text(helper.format("1"))
    assert weft.resume(tmp_path / "run").steps == 12
    assert f'last started: {tmp_path / "helper.py"}"' in (tmp_path / "run/plan.json").read_text()
