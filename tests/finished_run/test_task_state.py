"""``weft.task_state``, and the recipe of docs/trained_model.md, which predicts without the training data."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import weft
from weft.errors import CheckpointError

pytestmark = [pytest.mark.full, pytest.mark.warm]

PAGE = (Path(__file__).parents[2] / "docs" / "trained_model.md").read_text()
TASK, TRAIN, PREDICT = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
WRITE_DATA = TRAIN.partition("weft.run(")[0]

#: The highest validation loss counts as the best, so that the best checkpoint is not the last.
EARLY_BEST = """
    metric_goals = {"early": "max"}

    def summarise(self, totals):
        return {"early": super().summarise(totals)["loss"]}
"""
#: It reads the state while the task's file cannot be imported, and while nothing can be unpickled.
READ_STATE = """
import sys, weft

def forbid(event, arguments):
    if event == "pickle.find_class" or (event == "open" and "homes.py" in str(arguments[0])):
        violations.append(arguments)

violations = []
sys.addaudithook(forbid)
state = weft.task_state(sys.argv[1], best=True)
assert state["districts"] == ["center", "north", "south"]
assert not violations and "homes" not in sys.modules, violations
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def python(code, *arguments):
    Path("program.py").write_text(code)
    done = subprocess.run([sys.executable, "program.py", *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.multiprocess
def test_the_page_prints_its_output_without_the_data():
    Path("homes.py").write_text(TASK)
    python(TRAIN)
    assert '"warning"' not in Path("runs/homes/events.jsonl").read_text()
    Path("homes.csv").unlink()
    assert f"```text\n{python(PREDICT)}```" in PAGE


@pytest.mark.multiprocess
@pytest.mark.filterwarnings("ignore:.*Splitting saves almost no memory")
@pytest.mark.parametrize(
    ("pattern", "is_in_bucket"),
    [("allreduce", True), *((name, False) for name in ("sharded", "tensor", "pipeline", "ps", "federated"))],
)
def test_the_recipe_predicts_like_the_result(pattern, is_in_bucket, request):
    run = f"{request.getfixturevalue('s3').url}/homes" if is_in_bucket else "runs/homes"
    Path("homes.py").write_text(TASK + EARLY_BEST)
    exec(WRITE_DATA, {})
    length = {"pattern_options": {"rounds": 4}} if pattern == "federated" else {"steps": 4}
    result = weft.run("homes.py", pattern, workers=2, eval_every=2, keep_best="early", run_dir=run, **length)

    # The features of a home of 80 square meters in the south, computed without the task.
    areas = torch.tensor([40.0 + number * 7 % 100 for number in range(160)])
    features = torch.tensor([[0, 0, 1, (80 - areas.mean()) / areas.std()]])
    expected = [result.model(best)(features).item() for best in (True, False)]
    assert expected[0] != expected[1]

    Path("homes.csv").unlink()
    best = PREDICT.replace("runs/homes", run) + "found.append(prices.item())\n"
    last = best.replace("best=True, ", "")
    output = python(f"found = []\n{best}{last}print(found)")
    assert json.loads(output.splitlines()[-1]) == expected
    if is_in_bucket:
        python(READ_STATE, run)


class Stateless(weft.Task):
    metric_goals = {"early": "max"}

    def data(self):
        return torch.ones(8, 2), torch.ones(4, 2)

    def model(self):
        return torch.nn.Linear(2, 1)

    def loss(self, model, batch):
        return model(batch).square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.01)

    def summarise(self, totals):
        return {"early": super().summarise(totals)["loss"]}


class Counting(Stateless):
    updates = 0

    def after_update(self, model):
        self.updates += 1

    def state_dict(self):
        return {"updates": torch.tensor(self.updates)}

    def load_state_dict(self, state):
        self.updates = int(state["updates"])


def train(task):
    settings = {"steps": 3, "batch": 4, "eval_every": 1, "save_every": 1, "keep_best": "early"}
    return weft.run(task, workers=1, cluster="inprocess", run_dir="run", **settings).run_dir


def test_each_checkpoint_has_its_own_state():
    run = train(Counting())
    assert weft.task_state(run, best=True) == {"updates": 1}
    assert weft.task_state(run, step=2) == {"updates": 2}
    assert weft.task_state(run) == {"updates": 3}
    with pytest.raises(weft.ConfigError, match="only one of them"):
        weft.task_state(run, step=2, best=True)

    next(Path(run).glob("checkpoints/step-*3/*.safetensors")).write_bytes(b"")
    with pytest.warns(UserWarning, match="Reading step 2, because a newer checkpoint is damaged"):
        assert weft.task_state(run) == {"updates": 2}


def test_a_task_without_state_is_rejected():
    with pytest.raises(CheckpointError, match="has no task state at step 3.*state_dict and load_state_dict"):
        weft.task_state(train(Stateless()))


@pytest.mark.multiprocess
def test_reading_does_not_unpickle_a_task_instance():
    Path("homes.py").write_text(TASK)
    exec(WRITE_DATA, {})
    python("import homes, weft\nweft.run(homes.Homes(), workers=1, steps=1, keep_best='loss', run_dir='run')")
    python(READ_STATE, "run")
