"""A job executes one command several times, and gets the right run for each after a restart.

A run that is continued with other inputs stops, unless they have changed on purpose.
"""

import json
import os
import runpy
from functools import partial
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch

import weft
from weft.clusters.interrupts import Interrupts
from weft.clusters.launchers import launched_by
from weft.driver import api, launch
from weft.errors import LostState, Paused, RunFolderError
from weft.storage.run_folder import RunFolder
from weft.testing import out_of_memory

pytestmark = pytest.mark.multiprocess

STEPS = 12
TASK = """
import json, numpy, sys, torch, types, weft

def read(name):
    with open(INPUTS) as file:
        return json.load(file)[name]

class Line(weft.Task):
    def __init__(self, scale: float = None):
        self.scale = scale

    def model(self):
        model = torch.nn.Linear(1, 1, bias=False).double()
        torch.nn.init.constant_(model.weight, read("start"))
        return model

    def data(self):
        sys.modules["reader"] = types.SimpleNamespace(__version__=read("version"))
        x = torch.linspace(-1, 1, read("size"), dtype=torch.float64)[:, None]
        pairs = list(zip(x, read("slope") * x + read("noise") * numpy.random.default_rng().random()))
        return pairs, pairs[: read("validated")]

    def loss(self, model, batch):
        return (self.scale or read("scale")) * torch.nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=read("lr"))
"""
INPUTS = {"start": 0.5, "size": 16, "validated": 8, "slope": 2, "noise": 0, "scale": 1, "lr": 0.1, "version": "1.0"}


def plain_weight(steps=STEPS, **changes):
    """Return the weight after gradient descent on the full batch."""
    inputs = INPUTS | changes
    weight = inputs["start"]
    curvature = 2 * inputs["scale"] * np.mean(np.linspace(-1, 1, inputs["size"]) ** 2)
    for _ in range(steps):
        weight -= inputs["lr"] * curvature * (weight - inputs["slope"])
    return weight


def weight_of(result):
    return pytest.approx(result.model().weight.item(), rel=1e-9)


def files_in(folder):
    paths = [path for path in Path(folder).rglob("*") if path.is_file() and not path.parent.name.startswith(".")]
    return {path: path.read_bytes() for path in paths if not path.name.startswith(".")}


class Job(weft.Observer):
    """A Slurm job. Each call is a new command of its script, unless ``number`` continues a program."""

    def __init__(self, folder, monkeypatch):
        monkeypatch.chdir(folder)
        self.variables = {"SLURM_JOB_ID": "7"}  # kept out of os.environ, so that the tests share a fork server
        self.monkeypatch = monkeypatch
        self.inputs = folder / "inputs.json"
        self.warnings = []
        self.notes = []
        Path("line.py").write_text(f"INPUTS = {str(self.inputs)!r}\n{TASK}")

    def on_event(self, event):
        if event.kind == "warning":
            self.warnings.append(event.values["text"])

    def on_plan(self, plan):
        self.notes += plan.notes

    def requeue(self):
        self.variables["SLURM_RESTART_COUNT"] = str(int(self.variables.get("SLURM_RESTART_COUNT", 0)) + 1)

    def use_own_id(self):
        self.variables = {"WEFT_JOB_ID": "job"}

    def call(self, function, *args, number=1, **settings):
        for module in (api, launch):
            self.monkeypatch.setattr(module, "this_launch", lambda agents=(): launched_by(self.variables, (), number))
        self.warnings.clear()
        return function(*args, observer=self, quiet=True, **settings)

    def set_inputs(self, inputs):
        self.inputs.write_text(json.dumps(INPUTS | (inputs or {})))

    def edit(self, old, new):
        path = Path("line.py")
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))

    def resume(self, inputs=None, pause_at=None, **settings):
        self.set_inputs(inputs)
        interrupts = Interrupts(pause_at=pause_at and pause_at / STEPS)
        return self.call(weft.resume, "run", interrupts=interrupts, **settings)

    def run(self, inputs=None, task="line.py", **settings):
        self.set_inputs(inputs)
        return self.call(weft.run, task, steps=STEPS, batch=16, workers=1, save_every=4, **settings)

    def interrupt(self, *args, step=4, **settings):
        start = partial(launch.start, interrupts=Interrupts(pause_at=step / STEPS))
        with mock.patch("weft.driver.api.start", start), pytest.raises(Paused):
            self.run(*args, **settings)

    def has_warned(self, words):
        return any(words in text for text in self.warnings)


@pytest.fixture
def job(tmp_path, monkeypatch):
    return Job(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        pytest.param({"slope": -5}, "the training set", marks=pytest.mark.ci),
        ({"size": 32}, "training examples 16 -> 32"),
        ({"validated": 4}, "validation examples 8 -> 4"),
        ({"lr": 0.2}, r"optimizer.lr 0.1 -> 0.2"),
        ({"start": 0}, "the initial weights"),
        ({"scale": 2}, "the first loss"),
    ],
)
def test_a_finished_run_is_returned_only_for_the_same_inputs(job, change, words):
    first = job.run(run_dir="run")
    job.requeue()
    with pytest.raises(RunFolderError, match=words):
        job.run(change, run_dir="run")
    assert job.run(run_dir="run").seconds == first.seconds
    assert not job.has_warned("could not compare")


@pytest.mark.parametrize("has_own_id", [False, True])
def test_each_fold_of_a_loop_gets_its_own_run(job, has_own_id):
    if has_own_id:
        job.use_own_id()
    first = job.run({"slope": 1})
    job.interrupt({"slope": 2})
    job.requeue()
    results = [job.run({"slope": slope}) for slope in (1, 2, 3)]
    assert [weight_of(result) for result in results] == [plain_weight(slope=slope) for slope in (1, 2, 3)]
    assert results[0].seconds == first.seconds
    assert [result.resumed_at for result in results] == [0, 4, 0]


@pytest.mark.parametrize("steps", [(STEPS, 4), (4, STEPS), (8, 4), (4, 8)], ids=str)
def test_equal_commands_each_get_one_of_their_runs(job, steps):
    """Folders sort by name, which is random within a second. No run may replace another in either order."""
    for name, step in zip("ab", steps, strict=True):
        with mock.patch.object(launch, "new_name", return_value=f"Line-allreduce-{name}"):
            if step == STEPS:
                job.run()
            else:
                job.interrupt(step=step)
    folders = sorted(Path("runs").iterdir())
    ids = [RunFolder(path).origin().id for path in folders]

    job.requeue()
    results = [job.run(), job.run()]
    expected = sorted(zip(steps, folders, strict=True), reverse=True)
    assert [Path(result.run_dir) for result in results] == [path for _, path in expected]
    assert [result.resumed_at for result in results] == [0 if step == STEPS else step for step, _ in expected]
    assert [weight_of(result) for result in results] == [plain_weight()] * 2
    assert [RunFolder(path).origin().id for path in sorted(Path("runs").iterdir())] == ids


def test_an_unfinished_run_continues_after_an_edit_and_names_it(job):
    job.interrupt()
    job.requeue()
    result = job.run({"lr": 0.2})
    assert job.has_warned("optimizer.lr 0.1 -> 0.2")
    assert (result.resumed_at, weight_of(result)) == (4, plain_weight())


def test_a_run_that_was_finished_with_other_inputs_is_not_returned(job):
    job.interrupt()
    job.requeue()
    assert job.run({"lr": 0.2}).resumed_at == 4
    job.requeue()
    assert job.run().resumed_at == 0


@pytest.mark.parametrize(
    ("change", "words"),
    [({"slope": 3}, "the training set"), ({"size": 32}, "training examples 16 -> 32"), ({"validated": 4}, "8 -> 4")],
)
def test_a_fold_leaves_the_unfinished_run_of_another_alone(job, change, words):
    job.use_own_id()
    job.interrupt(accept_lost_state=True)
    (first,) = Path("runs").iterdir()
    before = files_in(first)
    job.interrupt(change, step=8, accept_lost_state=True)
    assert job.has_warned(words)
    assert job.has_warned(f"weft resume {first}")
    assert files_in(first) == before

    if "slope" in change:  # there are now several candidates
        assert weight_of(job.run({"slope": 5})) == plain_weight(slope=5)
        assert sum("weft resume" in text for text in job.warnings) == 2
        results = [job.run(), job.run(change)]
        assert [result.resumed_at for result in results] == [4, 8]
        assert [weight_of(result) for result in results] == [plain_weight(), plain_weight(**change)]
        assert not job.warnings


def finish_after_rejecting_other_data(job, run_dir):
    """Return the result of a run in the folder run/, which a command with other data has left unchanged."""
    job.interrupt(run_dir=run_dir)
    before = files_in("run")
    with pytest.raises(RunFolderError, match=r"other data \(.*the training set"):
        job.run({"slope": 3}, run_dir=run_dir, accept_lost_state=True)
    assert files_in("run") == before

    with mock.patch("weft.driver.content_preflight.learn_facts", side_effect=AssertionError("a second preflight")):
        result = job.run(run_dir=run_dir)
    assert (result.resumed_at, weight_of(result)) == (4, plain_weight())
    return result


def test_a_named_run_with_other_data_is_rejected_and_unchanged(job):
    job.use_own_id()
    finish_after_rejecting_other_data(job, "run")


def test_a_fold_with_other_shards_starts_its_own_run(job):
    Path("shards.py").write_text(
        f"{Path('line.py').read_text()}\n"
        "class Sharded(Line):\n"
        "    def data(self):\n        return weft.data.Shards(f'{read(\"slope\")}.npy'), None\n"
        "    def loss(self, model, batch):\n        return model(batch).pow(2).mean()\n"
    )
    for fold in (1, 2):
        np.save(str(fold), np.full((64, 1), fold / 4))
    job.use_own_id()
    job.interrupt({"slope": 1}, task="shards.py:Sharded")
    assert job.run({"slope": 2}, task="shards.py:Sharded").resumed_at == 0
    assert job.has_warned("the training shards")
    assert job.run({"slope": 1}, task="shards.py:Sharded").resumed_at == 4


@pytest.mark.parametrize("is_repeated", [False, True])
@pytest.mark.parametrize("why", ["random", "live", "upgrade"])
def test_data_that_may_differ_does_not_stop_a_run(job, why, is_repeated):
    if why == "live":
        job.edit("class Line(weft.Task):", "class Line(weft.Task):\n    live_data = True")
    job.interrupt({"noise": int(why == "random")}, run_dir="run")
    inputs = {"random": {"noise": 1}, "live": {"slope": 3}, "upgrade": {"slope": 3, "version": "2.0"}}[why]
    if is_repeated:
        job.requeue()
    result = job.run(inputs, run_dir="run") if is_repeated else job.resume(inputs)
    assert (result.resumed_at, result.steps) == (4, STEPS)
    assert job.has_warned("different examples")


def test_a_resume_with_other_data_stops_until_it_is_accepted(job):
    job.run(run_dir="run")
    before = files_in("run")
    with pytest.raises(LostState, match=r"(?s)different examples.*--accept-lost-state"):
        job.resume({"slope": 3}, steps=16)
    assert files_in("run") == before
    result = job.resume({"slope": 3}, steps=16, accept_lost_state=True)
    assert weight_of(result) == plain_weight(4, start=plain_weight(), slope=3)

    assert job.resume({"slope": 4}, steps=20).steps == 20
    with pytest.raises(LostState, match="different examples"):
        job.resume({"slope": 5}, steps=24, accept_lost_state=False)


@pytest.mark.parametrize("how", ["option", "code", "instance"])
def test_a_changed_task_may_have_other_data_from_then_on(job, how):
    line = runpy.run_path("line.py")["Line"]
    job.interrupt(task=line() if how == "instance" else "line.py", run_dir="run")
    if how == "code":
        job.edit("import json", "import os, json")
    task = {"task": line(scale=1.0)} if how == "instance" else {}
    options = {"task_options": {"scale": 1.0}} if how == "option" else {}
    with pytest.raises(Paused):
        job.resume({"slope": 3}, pause_at=8, **task, **options)
    assert job.has_warned("different examples")
    with pytest.raises(LostState, match="different examples"):
        job.resume(**task)
    assert weight_of(job.resume({"slope": 3}, **task)) == plain_weight(8, start=plain_weight(4), slope=3)


def test_a_repeated_command_may_add_the_flag_that_accepts_lost_state(job):
    job.use_own_id()
    job.interrupt()
    with pytest.raises(LostState, match="--accept-lost-state"):
        job.run({"scale": 2})
    job.interrupt({"scale": 2}, step=8, accept_lost_state=True)
    result = job.run({"scale": 0.5})
    assert weight_of(result) == plain_weight(4, start=plain_weight(4, start=plain_weight(4), scale=2), scale=0.5)
    assert len(list(Path("runs").iterdir())) == 1


def test_an_instance_with_an_unseeded_model_is_told_apart_by_its_layers(job):
    class Holder(runpy.run_path("line.py")["Line"]):
        def __init__(self, net):
            super().__init__()
            self.net = net

        def model(self):
            return self.net

    def trial(rate):
        return job.run(task=Holder(torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Dropout(rate)).double()))

    first = trial(0.1)
    job.requeue()
    assert trial(0.2).run_dir != first.run_dir
    assert trial(0.1).run_dir == first.run_dir


def test_an_edited_default_is_named_although_it_stays_pinned(job):
    job.edit("float = None", "float = 1.0")
    job.interrupt()
    job.edit("float = 1.0", "float = 2.0")
    job.requeue()
    assert job.run().resumed_at == 4
    assert job.has_warned("task.scale 1.0 -> 2.0")


def test_another_id_in_one_slurm_job_starts_its_own_run(job):
    job.variables["WEFT_JOB_ID"] = "first"
    job.interrupt()
    job.requeue()
    job.variables["WEFT_JOB_ID"] = "second"
    assert job.run().resumed_at == 0
    assert job.has_warned("another WEFT_JOB_ID (first)")
    job.variables["WEFT_JOB_ID"] = "first"
    assert job.run().resumed_at == 4


def test_a_sweep_that_skips_its_stored_trials_continues_the_right_one(job):
    line = runpy.run_path("line.py")["Line"]
    job.run(task=line(scale=1))
    job.interrupt(task=line(scale=2), number=2)
    job.requeue()
    results = [job.run(task=line(scale=2)), job.run(task=line(scale=3), number=2)]
    assert [weight_of(result) for result in results] == [plain_weight(scale=2), plain_weight(scale=3)]
    assert [result.resumed_at for result in results] == [4, 0]


@pytest.mark.parametrize("why", ["random", "random at import", "deleted", "older"])
def test_a_result_that_cannot_be_compared_is_returned_with_a_note(job, why):
    if why == "random at import":  # each launch has its own fork server, which the tests otherwise share
        path = Path("line.py")
        path.write_text(path.read_text().replace('read("slope")', "SLOPE") + "SLOPE = numpy.random.rand()\n")
    inputs = {"noise": int(why == "random")}
    first = job.run(inputs, run_dir="run")
    if why == "random at import":
        job.monkeypatch.setenv("ANOTHER_FORK_SERVER", "1")
    if why == "deleted":
        job.inputs.unlink()
        job.inputs = Path("elsewhere.json")
    if why == "older":
        origin = json.loads(Path("run/origin.json").read_text())
        del origin["content"]
        Path("run/origin.json").write_text(json.dumps(origin))
    job.requeue()
    assert job.run(inputs, run_dir="run").seconds == first.seconds
    assert job.has_warned("could not compare")


def test_a_rewritten_shard_is_noticed(job):
    Path("shards.py").write_text(
        f"{Path('line.py').read_text()}\n"
        "class Sharded(Line):\n"
        f"    def data(self):\n        return weft.data.Shards({os.path.abspath('*.npy')!r}), None\n"
        "    def loss(self, model, batch):\n        return model(batch).pow(2).mean()\n"
    )
    for name in "ab":
        np.save(name, np.ones((64, 1)))
    first = job.run(task="shards.py:Sharded", run_dir="run")
    job.requeue()
    assert job.run(task="shards.py:Sharded", run_dir="run").seconds == first.seconds
    np.save("b", np.zeros((64, 1)))
    with pytest.raises(RunFolderError, match="the training shards"):
        job.run(task="shards.py:Sharded", run_dir="run")


def test_a_run_that_fitted_itself_is_compared(job):
    settings = {"run_dir": "run", "faults": [out_of_memory(rank=0, step=6)]}
    first = job.run(**settings)
    assert first.fitted
    job.requeue()
    assert job.run(**settings).seconds == first.seconds
    assert not job.has_warned("could not compare")


def test_a_finished_run_in_a_bucket_is_compared(job, tmp_path, monkeypatch):
    job.variables.clear()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    url = f"file://{tmp_path}/run"
    first = finish_after_rejecting_other_data(job, url)
    with pytest.raises(RunFolderError, match="the training set"):
        job.run({"slope": 3}, run_dir=url)
    assert job.run(run_dir=url).seconds == first.seconds


@pytest.mark.parametrize("has_own_id", [False, True])
@pytest.mark.parametrize("is_instance", [False, True])
def test_each_stage_of_a_script_gets_its_own_result(job, has_own_id, is_instance):
    if has_own_id:
        job.use_own_id()
    line = runpy.run_path("line.py")["Line"]

    def stage(steps, scale, **settings):
        task = {"task": line(scale=scale)} if is_instance else {"task_options": {"scale": scale}}
        return job.call(weft.resume, "run", steps=steps, **task, **settings)

    def script(**last):
        first = job.run(task=line() if is_instance else "line.py", run_dir="run")
        return [first, stage(16, 2.0), stage(24, 0.5, **last)]

    with pytest.raises(Paused):
        script(interrupts=Interrupts(pause_at=20 / 24))
    expected = [plain_weight()]
    expected.append(plain_weight(4, start=expected[-1], scale=2))
    expected.append(plain_weight(8, start=expected[-1], scale=0.5))
    for _ in range(2):
        job.requeue()
        results = script()
        assert [result.steps for result in results] == [12, 16, 24]
        assert [weight_of(result) for result in results] == expected


def test_a_job_continues_with_the_options_that_a_resume_has_set(job):
    job.interrupt(run_dir="run")
    with pytest.raises(Paused):
        job.call(weft.resume, "run", task_options={"scale": 2.0}, interrupts=Interrupts(pause_at=8 / STEPS))
    job.requeue()
    assert weight_of(job.run(run_dir="run")) == plain_weight(8, start=plain_weight(4), scale=2)
    assert not job.warnings
