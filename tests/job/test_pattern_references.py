"""How files, modules and instances become references to a pattern."""

import json
import signal
import subprocess
import sys
from dataclasses import dataclass
from typing import Any

import pytest
from tests.support.reference import Regression, distance
from tests.support.strikes import AtSteps, Slow, send

import weft
from weft.finished_run.difference import final_parameters
from weft.job.pattern_references import name_pattern
from weft.patterns import registry
from weft.tools.comparison.entries import parse_entries

SCALED = """
from dataclasses import dataclass
import weft
from scale_of_mine import SCALE

@dataclass(frozen=True)
class Scaled(weft.CustomPattern):
    def before_optimizer_step(self, worker):
        for p in worker.params.values():
            p.grad.mul_(SCALE * 1.0)
"""
MAIN = """
from dataclasses import dataclass
import weft

@dataclass(frozen=True)
class Clipped(weft.AllReduce):
    clip_norm: float = 0.5

{guard}
    weft.run("digits-mlp", Clipped(), steps=1, run_dir="run")
"""


@dataclass(frozen=True)
class Counted(weft.AllReduce):
    """Halves the length of a run, in the workers too."""

    @property
    def workload(self):
        workload = super().workload
        workload.total_updates = lambda facts, config: config.steps // 2
        return workload


@dataclass(frozen=True)
class WithCallback(weft.AllReduce):
    callback: Any = None


class WithConstructor(weft.AllReduce):
    def __init__(self):
        super().__init__(clip_norm=2.0)


class WithoutDataclass(weft.AllReduce):
    clip_norm: float = 3.0


@pytest.fixture
def scaled(tmp_path, monkeypatch):
    """A pattern's file, which imports the module beside it."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "scale_of_mine.py").write_text("SCALE = 0.5")
    (tmp_path / "mine.py").write_text(SCALED)
    yield tmp_path / "mine.py"
    sys.modules.pop("scale_of_mine", None)


def test_a_relative_file_becomes_an_absolute_reference(scaled, monkeypatch):
    monkeypatch.chdir(scaled.parent)
    assert name_pattern("mine.py", {}) == name_pattern("mine.py:Scaled", {}) == (f"{scaled}:Scaled", {})


def test_all_can_be_combined_with_a_file(scaled):
    entries = parse_entries(f"all,{scaled}:Scaled", workers=2)
    assert [entry.pattern for entry in entries] == [*registry.PATTERNS, f"{scaled}:Scaled"]


@pytest.mark.parametrize(
    ("source", "reference", "message"),
    [
        (SCALED, "mine.py:Scald", "Did you mean 'Scaled'"),
        (SCALED, "mien.py:Scaled", "There is no file 'mien.py'"),
        (SCALED, "no_such_module:Scaled", "There is no module"),
        (SCALED, ":Scaled", "has no file or module"),
        ("class Plain: pass", "mine.py:Plain", "Derive it from weft.CustomPattern"),
        ("class Plain: pass", "mine.py", "defines 0 patterns"),
        (SCALED, "mine.py:Scaled:k=2", "as in -o k=2"),
        ("import weft\nclass A(weft.CustomPattern): k: int = 3", "mine.py", "class is not a dataclass"),
        ("import weft\nclass A(weft.CustomPattern): after_step = print", "mine.py", "after_step is not a hook"),
        ("1 / 0", "mine.py:Scaled", "raised ZeroDivisionError on import"),
        ("import weft\nweft.run('digits')", "mine.py:Scaled", "starts a run when it is imported"),
        ("import weft\nclass A(weft.LocalSGD): every = 3", "mine.py", "A.every would have no effect"),
    ],
    ids=range(12),
)
def test_a_bad_reference_is_explained(scaled, monkeypatch, source, reference, message):
    monkeypatch.chdir(scaled.parent)
    scaled.write_text(source)
    with pytest.raises(weft.ConfigError, match=message):
        name_pattern(reference, {})


@pytest.mark.ci
@pytest.mark.multiprocess
def test_a_subclass_of_a_built_in_pattern_is_used(tmp_path):
    result = weft.run(Regression(), Counted(), workers=2, steps=10, run_dir=tmp_path)
    assert result.steps == 5


def local_subclass():
    class Local(weft.LocalSGD):
        pass

    return Local(every=7)


@pytest.mark.parametrize(
    ("make", "parent", "reason"),
    [
        (local_subclass, weft.LocalSGD(every=7), "not defined at the top level"),
        (lambda: WithCallback(accumulate=2, callback=print), weft.AllReduce(accumulate=2), "cannot be stored"),
        (WithConstructor, weft.AllReduce(clip_norm=2.0), "Unknown option"),
        (WithoutDataclass, weft.AllReduce(), "would have no effect"),
        (lambda: weft.LocalSGD(within=Counted()), weft.LocalSGD(), "within=Counted"),
    ],
    ids=["local class", "callable option", "own constructor", "no dataclass", "nested"],
)
def test_a_subclass_that_cannot_be_referenced_runs_as_its_parent(make, parent, reason):
    with pytest.warns(UserWarning, match=f"{reason}.* runs instead"):
        name, options = name_pattern(make(), {})
    assert registry.build(name, options) == parent


def test_a_custom_pattern_that_cannot_be_referenced_is_rejected():
    class Local(weft.CustomPattern):
        pass

    with pytest.raises(weft.ConfigError, match="top level of a file"):
        name_pattern(Local(), {})


@pytest.mark.multiprocess
@pytest.mark.warm
@pytest.mark.parametrize("guard", ['if __name__ == "__main__":', "if True:"], ids=["guarded", "unguarded"])
def test_a_class_in_the_main_script_needs_a_guard(tmp_path, guard):
    script = tmp_path / "train.py"
    script.write_text(MAIN.format(guard=guard))
    done = subprocess.run([sys.executable, script], cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
    config = json.loads((tmp_path / "run" / "config.json").read_text())
    is_guarded = "__main__" in guard
    assert config["pattern"] == (f"{script}:Clipped" if is_guarded else "allreduce")
    assert config["pattern_options"].get("clip_norm") == (None if is_guarded else 0.5)
    assert ("AllReduce runs instead" in done.stderr) != is_guarded


@pytest.mark.multiprocess
def test_an_edit_affects_a_resume_but_not_a_restart(tmp_path, scaled):
    job = {"pattern": str(scaled), "workers": 2, "steps": 60, "save_every": 10}
    weft.run(Regression(), run_dir=tmp_path / "undisturbed", **job)

    def edit_and_kill(observer):
        scaled.write_text(SCALED.replace("* 1.0", "* 0.0"))
        scaled.with_name("scale_of_mine.py").write_text("SCALE = 7.0")
        send(signal.SIGKILL, 1)(observer)

    observer = AtSteps({15: edit_and_kill})
    weft.run(Slow(), run_dir=tmp_path / "run", observer=observer, **job)
    assert len(observer.values("restarted")) == 1
    assert distance(final_parameters(tmp_path / "run"), final_parameters(tmp_path / "undisturbed")) == 0

    scaled.write_text(SCALED.replace("SCALE * 1.0", "1 / 0"))
    with pytest.raises(weft.WeftError, match="division by zero"):
        weft.resume(tmp_path / "run", task=Slow(), steps=70)


COMPRESSED = """
from dataclasses import dataclass
import weft

@dataclass(frozen=True)
class Mine(weft.AllReduce):
    compress: str = "topk:0.1"
    label: int = 0
"""
IN_THREADS = {"cluster": "inprocess", "workers": 2, "steps": 4}


@pytest.mark.full
@pytest.mark.parametrize("pattern", ["moved.py:Mine", "allreduce"])
def test_a_resume_needs_neither_the_old_file_nor_its_defaults(tmp_path, monkeypatch, pattern):
    """The codec holds the momentum, which must return to the optimizer once the default has no codec."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    weft.run("digits-mlp", weft.AllReduce(compress="topk:0.1"), run_dir="expected", **IN_THREADS)
    weft.resume("expected", steps=8, pattern_options={"compress": "none"})

    (tmp_path / "mine.py").write_text(COMPRESSED)
    weft.run("digits-mlp", "mine.py", pattern_options={"label": 1}, run_dir="run", **IN_THREADS)
    (tmp_path / "mine.py").unlink()
    (tmp_path / "moved.py").write_text(COMPRESSED.replace("topk:0.1", "none").replace("label", "renamed"))
    weft.resume("run", steps=8, pattern=pattern)
    assert distance(final_parameters("run"), final_parameters("expected")) == 0


@dataclass(frozen=True)
class Personalized(weft.Federated):
    pass


@pytest.mark.full
def test_an_export_knows_without_importing_that_a_subclass_has_no_complete_model(tmp_path):
    pattern = Personalized(clients=2, rounds=1, local_steps=1, personal=weft.Personal("head"))
    weft.run(Regression(), pattern, cluster="inprocess", run_dir=tmp_path)
    with pytest.raises(weft.ConfigError, match="does not produce a complete model"):
        weft.export(tmp_path)


def test_a_script_rejects_a_pattern_file(scaled):
    from weft.scripts.request import make_config
    from weft.scripts.spec import ScriptRequest

    with pytest.raises(weft.ConfigError, match="only built-in patterns"):
        make_config(ScriptRequest(pattern=f"{scaled}:Scaled"), ["train.py"], workers=2)
