"""How the benchmark of ``--pattern auto`` evaluates and saves its runs on unequal hosts."""

import importlib
import json
import shutil
from pathlib import Path
from types import ModuleType

import pytest

BENCH = Path(__file__).parents[1] / "bench"


@pytest.fixture
def auto(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(BENCH)
    return importlib.import_module("auto")


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        ([1.1] * 8, 0),
        ([3, 3, 3, 20, 1, 1, 1, 1, 1], 4),
        ([3, 1, 1, 1, 1, 9, 1, 1, 1], 1),  # an outlier
        ([1] * 5 + [2] * 5 + [1] * 5, 10),  # a relapse
        ([1] * 5 + [1.2] * 5, None),
    ],
)
def test_steps_until_near_the_best(auto: ModuleType, seconds: list[float], expected: int | None) -> None:
    assert auto.unequal.steps_until_near(seconds, best_s=1.0) == expected


def test_step_times_include_pauses_and_repeated_steps(auto: ModuleType) -> None:
    marks = [(1, 10.0, None), (3, 14.0, None), (3, 20.0, None), (4, 21.0, None)]
    assert importlib.import_module("unequal_runs").step_seconds(marks) == {2: 2.0, 3: 2.0, 4: 7.0}


def test_saving_one_case_keeps_the_others(auto: ModuleType, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    before = json.loads(Path(shutil.copy(BENCH / "results" / "auto.json", tmp_path)).read_text())
    for module in ("auto", "harness"):
        monkeypatch.setattr(f"{module}.RESULTS", tmp_path)
    seconds = [6.0] * 3 + [2.0] * 5
    references = {"DDP": 1.0, "first host alone": None, "pipeline": 2.5, "sharded": 3.0}
    phase = {"name": "small", "layout": "pipeline", "after_step": 1, "seconds": seconds}
    phase |= auto.unequal.compare(seconds, references)
    switches = [{"step": 3, "to": "pipeline"}]
    row = {"first_layout": "sharded", "first_step_s": 9.0, "switches": switches, "balances": [], "phases": [phase]}

    auto.save_merged({"commit": "new", "cpu": "another"}, {"unequal memory": row})

    after = json.loads((tmp_path / "auto.json").read_text())
    assert after["unequal memory"] == row
    assert after["tiny"]["step_s"] == before["tiny"]["step_s"]
    assert "commit new" not in after["tiny"]["origin"]
    line = "| Unequal memory | pipeline | 2.00 s | pipeline, 2.50 s | 3 | 1.00 s | failed |"
    assert line in (tmp_path / "auto.md").read_text()
