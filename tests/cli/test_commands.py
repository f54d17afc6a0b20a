"""Each `weft` command once, on one shared run. compare, launch and join are tested with their features."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from tests.support.command_line import weft_command
from tests.support.reference import Regression, distance, max_abs_difference, train_reference

import weft
from weft.finished_run.difference import final_parameters
from weft.machine.child_processes import STOP_SIGNALS
from weft.testing import raise_error

pytestmark = pytest.mark.smoke

TASK = """
from tests.support.reference import Regression

class Suggesting(Regression):
    def __init__(self, optimizer: str = "sgd"):
        super().__init__(optimizer)

    def suggest(self, model, text):
        return [text.upper(), f"{model[2].bias.item():.4f}"]
"""
SETTINGS = ("--cluster", "inprocess", "--workers", "2", "--steps", "6", "--batch", "21", "--dtype", "float64")


def output_of(*arguments: object) -> str:
    return weft_command(*map(str, arguments), check=True).stdout


def json_of(*arguments: object) -> Any:
    return json.loads(output_of(*arguments, "--json").splitlines()[-1])


@pytest.fixture(scope="module", autouse=True)
def restore_signal_handlers() -> Iterator[None]:
    """Training commands leave their handlers installed, because their process is about to exit."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, *STOP_SIGNALS)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture(scope="module")
def task(tmp_path_factory: pytest.TempPathFactory) -> str:
    path = tmp_path_factory.mktemp("commands") / "suggesting.py"
    path.write_text(TASK)
    return f"{path}:Suggesting"


@pytest.fixture(scope="module")
def printed(task: str, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """The JSON result of `weft run`. The run has checkpoints at steps 2, 4 and 6."""
    options = ("-t", "optimizer=adamw", "-o", "clip_norm=0.5", "--seed", "3", "--save-every", "2", "--trace")
    return json_of("run", task, *SETTINGS, *options, "--run-dir", tmp_path_factory.mktemp("commands") / "run")


@pytest.fixture(scope="module")
def run_dir(printed: dict[str, Any]) -> Path:
    return Path(printed["run_dir"])


def test_run(printed: dict[str, Any], run_dir: Path) -> None:
    assert (printed["world"], printed["steps"]) == (2, 6)
    assert printed["loss"] == json.loads((run_dir / "result.json").read_text())["loss"]
    expected = train_reference(Regression("adamw"), steps=6, batch=21, run_seed=3, clip=0.5)
    assert distance(final_parameters(run_dir), expected) <= 1e-9


def test_explain(task: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    plan = json_of("explain", task, *SETTINGS, "--pattern", "localsgd", "--compress", "int8")
    assert (plan["pattern"], plan["steps"]) == ("localsgd", 6)
    assert [member["examples_per_step"] for member in plan["members"]] == [10, 11]
    assert "int8" in json.dumps(plan["links"])
    assert list(tmp_path.iterdir()) == []


def test_resume_and_diff(task: str, run_dir: Path, tmp_path: Path) -> None:
    job = {"cluster": "inprocess", "workers": 1, "steps": 6, "batch": 21, "dtype": "float64", "seed": 3}
    options = {"task_options": {"optimizer": "adamw"}, "pattern_options": {"clip_norm": 0.5}}
    stopped = tmp_path / "run"
    with pytest.raises(weft.MemberFailed):
        weft.run(task, save_every=2, run_dir=stopped, faults=[raise_error(rank=0, step=4)], **job, **options)
    a, b = final_parameters(run_dir), final_parameters(stopped)
    largest, name = max((max_abs_difference({name: a[name]}, {name: b[name]}), name) for name in a)
    norm = float(torch.cat([t.flatten() for t in a.values()]).norm())
    expected = {"max_abs": largest, "name": name, "relative_to_norm": largest / norm}
    assert json_of("diff", run_dir, stopped) == pytest.approx(expected)

    resumed = json_of("resume", stopped, "--workers", "3")
    assert (resumed["world"], resumed["steps"], resumed["resumed_at"]) == (3, 6, 2)
    assert json_of("diff", run_dir, stopped)["relative_to_norm"] <= 1e-9


def test_export(run_dir: Path, tmp_path: Path) -> None:
    assert json_of("export", run_dir, "--output", tmp_path / "last")["step"] == 6
    torch.testing.assert_close(load_file(tmp_path / "last"), final_parameters(run_dir), rtol=0, atol=0)
    assert "step 4" in output_of("export", run_dir, "--to", "torch", "--step", "4", "--output", tmp_path / "earlier")
    assert not torch.load(tmp_path / "earlier")["2.bias"].equal(final_parameters(run_dir)["2.bias"])


def test_suggest(run_dir: Path) -> None:
    assert output_of("suggest", run_dir, "hello") == f"HELLO  {final_parameters(run_dir)['2.bias'].item():.4f}\n"


def test_report(run_dir: Path, tmp_path: Path) -> None:
    assert output_of("report", run_dir, "--output", tmp_path / "page.html") == f"{tmp_path / 'page.html'}\n"
    assert "Completed all 6 steps" in (tmp_path / "page.html").read_text()


def test_trace(run_dir: Path, tmp_path: Path) -> None:
    output_of("trace", run_dir, "--output", tmp_path / "trace.json")
    for path in (run_dir / "trace.json", tmp_path / "trace.json"):
        events = json.loads(path.read_text())["traceEvents"]
        forward = [(event["pid"], event["args"]["step"]) for event in events if event["name"] == "forward"]
        assert sorted(forward) == [(pid, step) for pid in (1, 2) for step in range(1, 7)]


def test_ckpt_list(run_dir: Path) -> None:
    lines = output_of("ckpt", "list", run_dir).splitlines()
    assert [line.split("  ")[1:3] for line in lines] == [[f"step {step}", "2 workers"] for step in (2, 4, 6)]
    assert ["  loss " in line for line in lines] == [False, False, True]


def test_ckpt_verify(run_dir: Path, tmp_path: Path) -> None:
    assert output_of("ckpt", "verify", run_dir).count("  good\n") == 3
    copy = shutil.copytree(run_dir, tmp_path / "copy")
    file = copy / "checkpoints" / "step-00000004" / "worker-0.safetensors"
    content = bytearray(file.read_bytes())
    content[-1] ^= 1
    file.write_bytes(content)
    done = weft_command("ckpt", "verify", str(copy))
    assert done.returncode == 1
    assert ["DAMAGED" in line for line in done.stdout.splitlines()] == [False, True, False]


@pytest.mark.multiprocess
def test_tune(tmp_path: Path) -> None:
    search = ("--space", "lr=1e-6,0.1", "--goal", "loss", "--steps", "10", "--halving", "--parallel", "1")
    lines = output_of("tune", "digits-mlp", *search, "--study", tmp_path / "study").splitlines()
    assert lines[-1].startswith("weft run digits-mlp")
    assert "-t lr=0.1" in lines[-1]
    trials = weft.tune(study=tmp_path / "study", show=True).trials
    assert [(trial.params["lr"], trial.state) for trial in trials] == [(1e-6, "pruned"), (0.1, "finished")]
    assert 0 < trials[0].steps < trials[1].steps == 10


def test_probe(task: str) -> None:
    found = json_of("probe", task, "--cluster", "inprocess")
    assert (found["world"], found["transport"], found["nbytes"]) == (2, "inproc", 129 * 4)


def test_key(tmp_path: Path) -> None:
    first, second = tmp_path / "first.key", tmp_path / "second.key"
    for path in (first, second):
        output_of("key", path)
    assert first.stat().st_mode & 0o077 == 0
    assert first.read_bytes() != second.read_bytes()


def test_version() -> None:
    assert output_of("version") == output_of("--version") == f"{weft.__version__}\n"


def test_patterns_and_tasks_list_options_and_defaults() -> None:
    patterns, tasks = output_of("patterns"), output_of("tasks")
    for word in ("allreduce", "stable", "accumulate=1", "clip_norm"):
        assert word in patterns
    for word in ("digits-mlp", "codelm", "size=small", "tiny|small|medium|large|wire", "fraud", "linear|mlp", "series"):
        assert word in tasks
