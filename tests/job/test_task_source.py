"""`weft run file.py` and `weft run package.module` select the only task in the module, or list its tasks."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from weft.errors import TaskError, UnknownName, WeftError
from weft.job.references import make_task_ref
from weft.job.task_loading import load_class
from weft.job.task_source import task_names

METHODS = "\n".join(f"    def {name}(self, *given): ..." for name in ("model", "data", "loss", "optimizer"))
HELPERS = """
import transformers, trl, weft
class Weighted(transformers.Trainer):
    def compute_loss(self, model, inputs, **options): ...
class Tuned(trl.experimental.NewTrainer):
    def loss(self, outputs): ...
"""


def a_task(head: str) -> str:
    return f"{head}:\n{METHODS}\n"


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("import weft\n" + a_task("class Sine(weft.Task)"), ["Sine"]),
        ("import weft as w\n" + a_task("class Sine(w.Task)"), ["Sine"]),
        ("from weft import Task as T\n" + a_task("class Sine(T)"), ["Sine"]),
        ("from weft.tasks.digits import Digits\nclass Wide(Digits):\n    width = 3", ["Wide"]),
        ("from common import OwnTask\nclass Mine(OwnTask): ...", ["Mine"]),
        ("from sine import Sine\nclass Cosine(Sine):\n    def data(self): ...", ["Cosine"]),
        ("from torch import nn\nclass Net(nn.Module):\n    def loss(self, x): ...", []),
        (a_task("class Forgotten"), ["Forgotten"]),  # the error then says that it must derive from weft.Task
        ("import weft\nclass Half(weft.Task):\n    def model(self): ...", ["Half"]),
        ("import weft\nclass Base(weft.Task):\n    def model(self): ...\n" + a_task("class Whole(Base)"), ["Whole"]),
        ("import weft\n" + a_task("class _Base(weft.Task)") + "class Mine(_Base): ...", ["Mine"]),
        ("import weft\n" + a_task("class A(weft.Task)") + a_task("class B(weft.Task)"), ["A", "B"]),
        ("import weft\ntry:\n    import x\nexcept ImportError:\n    class Mine(weft.Task): ...", ["Mine"]),
        ("from typing import Generic\nimport weft\n" + a_task("class Mine(weft.Task, Generic[T])"), ["Mine"]),
        ("import torch\nclass Net(torch.nn.Module):\n    def forward(self, x): ...", []),
        ("def make():\n    import weft\n    class Inner(weft.Task): ...", []),
        ("import weft\nclass Chat(weft.TrainerTask):\n    def trainer(self): ...", ["Chat"]),
        ("from weft import TrainerTask as T\nclass Base(T): ...\nclass Chat(Base):\n    trainer = make", ["Chat"]),
        ("import weft\nclass Half(weft.TrainerTask): ...", ["Half"]),
        (HELPERS + "class Chat(weft.TrainerTask):\n    def trainer(self): ...", ["Chat"]),
        (HELPERS, []),
        ("class Loop(Loop): ...", []),
        ("", []),
    ],
)
def test_the_tasks_of_a_file_are_found_without_running_it(source: str, names: list[str]) -> None:
    assert task_names(source) == names


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    one = "import weft\nraise SystemExit('this file must not be run here')\n" + a_task("class Sine(weft.Task)")
    (tmp_path / "sine.py").write_text(one)
    (tmp_path / "two.py").write_text(one + a_task("class Cosine(weft.Task)"))
    (tmp_path / "none.py").write_text("x = 1")
    (tmp_path / "broken.py").write_text("import torch\n\ndef f(:\n    pass\n")
    (tmp_path / "null.py").write_bytes(b"x = 1\0")
    (tmp_path / "package").mkdir()
    (tmp_path / "package" / "__init__.py").write_text("raise SystemExit('nor this')")
    (tmp_path / "package" / "tasks.py").write_text(one)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    return tmp_path


def test_a_file_or_module_with_one_task_needs_no_class(folder: Path) -> None:
    for task in ("sine.py", "sine.py:", "sine.py:Sine", "./sine.py", str(folder / "sine.py")):
        found = make_task_ref(task, {"width": 3})
        assert (found.name, found.target, found.options) == ("Sine", f"{folder.resolve()}/sine.py:Sine", {"width": 3})
    assert make_task_ref("package.tasks", {}).target == "package.tasks:Sine"
    assert "package" not in sys.modules


@pytest.mark.parametrize(
    ("file", "source", "names"),
    [
        ("wide.py", "from sine import Sine\nclass Wide(Sine):\n    def __init__(self): ...", ["Wide"]),
        ("wide.py", "import sine\nclass A(sine.Sine): ...\nclass B(sine.Sine): ...", ["A", "B"]),
        ("wide.py", "from sine import *\nclass Wide(Sine): ...", ["Wide"]),
        ("wide.py", "from weft import *\nclass Mine(Task):\n    def model(self): ...", ["Mine"]),
        ("wide.py", "from package import Sine\nclass Wide(Sine): ...", ["Wide"]),  # a re-export
        (
            "wide.py",
            "from spaces.inner.sine import Sine\nclass Wide(Sine): ...",
            ["Wide"],
        ),  # folders without __init__.py
        ("wide.py", "import package.tasks as p\nclass Wide(p.Sine): ...", ["Wide"]),
        ("package/wide.py", "from .tasks import Sine\nclass Wide(Sine): ...", ["Wide"]),
        ("package/wide.py", "from . import tasks\nclass Wide(tasks.Sine): ...", ["Wide"]),
        ("package/wide.py", "from . import Sine\nclass Wide(Sine): ...", ["Wide"]),
        ("wide.py", "import sys\nsys.path.append('..')\nfrom far import Sine\nclass Wide(Sine): ...", ["Wide"]),
        ("wide.py", "from far import X\nfrom sine import Sine\nclass Wide(Sine): ...\nclass Y(X): ...", ["Wide"]),
        ("wide.py", "from enum import Enum\nclass Kind(Enum):\n    A = 1", []),
        ("wide.py", "from sine import Other\nclass Mine(Other): ...", []),
        ("wide.py", "from wide import Wide as W\nclass V(W): ...", []),  # a circular import
    ],
)
def test_a_task_may_derive_from_one_in_another_file(folder: Path, file: str, source: str, names: list[str]) -> None:
    (folder / "package" / "__init__.py").write_text("from .tasks import Sine\nraise SystemExit('nor this')")
    (folder / "spaces" / "inner").mkdir(parents=True)
    shutil.copy(folder / "sine.py", folder / "spaces" / "inner")
    (folder / file).write_text(source)
    assert task_names(source, file) == names


def test_the_default_of_several_tasks_is_named_after_the_file(folder: Path) -> None:
    (folder / "slow_sine.py").write_text("from sine import Sine\nclass Fast(Sine): ...\nclass SlowSine(Sine): ...")
    assert make_task_ref("slow_sine.py", {}).target.endswith("slow_sine.py:SlowSine")


@pytest.mark.parametrize(
    ("task", "kind", "words"),
    [
        ("two.py", TaskError, ["'two.py' defines 2 tasks: Sine, Cosine", "weft run two.py:Sine"]),
        ("none.py", TaskError, ["'none.py' defines no task", "class Mine(weft.Task)"]),
        ("broken.py", TaskError, ["broken.py", "line 3", "SyntaxError"]),
        ("null.py", TaskError, ["null.py", "null bytes"]),
        ("sien.py", TaskError, ["no file 'sien.py'", "did you mean 'sine.py'?"]),
        ("sien.py:Sine", TaskError, ["no file 'sien.py'", "did you mean 'sine.py'?"]),
        ("package", UnknownName, ["'package'", "digits"]),
        ("code", UnknownName, ["Did you mean 'codelm'"]),  # though Python has a module of this name
        ("sine.py/x.py", TaskError, ["no file 'sine.py/x.py'"]),
        ("package.task", UnknownName, ["'package.task'", "digits", "path/to/file.py"]),
        ("digit", UnknownName, ["Did you mean 'digits'"]),
        ("other", UnknownName, ["'other'", "digits"]),
        (":Sine", TaskError, ["has no file", "path/to/file.py:Sine"]),
        ("", UnknownName, ["''", "digits"]),
        (".", UnknownName, ["'.'", "digits"]),
    ],
)
def test_target_must_have_exactly_one_task(folder: Path, task: str, kind: type[WeftError], words: list[str]) -> None:
    with pytest.raises(kind) as caught:
        make_task_ref(task, {})
    for word in words:
        assert word in str(caught.value), str(caught.value)
    assert "task_source" not in str(caught.value)  # no frame of ours


def test_file_that_starts_a_run_on_import_is_rejected(tmp_path: Path) -> None:
    """Otherwise each worker would start another run, recursively."""
    file = tmp_path / "unguarded.py"
    file.write_text("import weft\n" + a_task("class Mine(weft.Task)") + "weft.run(Mine(), steps=1)\n")
    with pytest.raises(
        TaskError, match=r"(?s)line 7, in <module>\n    weft.run\(.*under `if __name__ == .__main__.:`"
    ) as caught:
        load_class(f"{file}:Mine")
    assert "requests.py" not in str(caught.value)
