"""Extended runs, changed hyperparameters and --init-from, compared with a plain PyTorch loop."""

import copy
import json
import shutil
import subprocess
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.reference import Regression, distance
from tests.support.training import EQUAL, table_row
from torch.optim import lr_scheduler

import weft
from weft.errors import CheckpointError, ConfigError, Incompatible, RunFolderError
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.storage.run_folder import RunFolder
from weft.testing import kill, raise_error
from weft.utils.run_origin import Launch

JOB = {"cluster": "inprocess", "dtype": "float64", "batch": 16}
SCHEDULES = {
    "none": lambda optimizer, steps: None,
    "cosine": lr_scheduler.CosineAnnealingLR,
    "linear": lambda optimizer, steps: lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps),
    "one-cycle": lambda optimizer, steps: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=steps),
    "plateau": lambda optimizer, steps: lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.99),
}


@dataclass
class FullBatch(weft.Task):
    """Every batch is the whole training set, so the reference needs nothing from Weft."""

    lr: float = 0.05
    momentum: float = 0.9
    decay: float = 0.0
    scheduler: str = "none"
    width: int = 8

    def model(self):
        torch.manual_seed(0)
        return torch.nn.Sequential(torch.nn.Linear(3, self.width), torch.nn.Tanh(), torch.nn.Linear(self.width, 2))

    def data(self):
        x = torch.randn(16, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
        return list(x), list(x)

    def loss(self, model, batch):
        return (model(batch) - batch[:, :2].sin()).pow(2).mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=self.lr, momentum=self.momentum, weight_decay=self.decay)

    def schedule(self, optimizer, total_steps):
        return SCHEDULES[self.scheduler](optimizer, total_steps)


def reference(*phases):
    """Train through phases of (task, first step, total steps). One that starts after step 0 keeps the momentum."""
    model = phases[0][0].model().double()
    batch = torch.stack(FullBatch().data()[0])
    state = None
    for task, first, total in copy.deepcopy(phases):
        optimizer = task.optimizer(list(model.parameters()))
        schedule = task.schedule(optimizer, total)
        if first:
            optimizer.state = state
        for step in range(total):
            optimizer.zero_grad()
            if step >= first:
                task.loss(model, batch).backward()
            optimizer.step()
            if schedule is not None:
                schedule.step()
        state = optimizer.state
    return model.state_dict()


def notes_of(run):
    return " ".join(json.loads((run / "plan.json").read_text())["notes"])


#: Patterns that equal one process under SGD without momentum.
PATTERNS = [
    table_row(name, "full", {"pattern": pattern, "cluster": cluster, "workers": 2}, cluster=cluster)
    for name, pattern, cluster in [
        ("allreduce", weft.AllReduce(), "local"),
        ("localsgd", weft.LocalSGD(every=1), "inprocess"),
        ("gossip", weft.Gossip(), "inprocess"),
        ("federated", weft.Federated(clients=2), "inprocess"),
        ("ps", weft.ParameterServer(servers=2), "inprocess"),
        ("sharded", weft.Sharded(), "local"),
        ("pipeline", weft.Pipeline(), "local"),
    ]
]


class Constant(Regression):
    def schedule(self, optimizer, total_steps):
        return None


@pytest.mark.ci
@pytest.mark.multiprocess
def test_100_steps_extended_by_100_are_bit_equal_to_200(tmp_path):
    weft.run(Constant("adamw"), workers=2, steps=200, run_dir=tmp_path / "whole")
    weft.run(Constant("adamw"), workers=2, steps=100, run_dir=tmp_path / "run")
    result = weft.resume(tmp_path / "run", task=Constant("adamw"), steps=200)
    assert (result.resumed_at, result.steps) == (100, 200)
    assert distance(final_parameters(tmp_path / "run"), final_parameters(tmp_path / "whole")) == 0


@pytest.mark.parametrize("settings", PATTERNS)
def test_every_pattern_supports_init_from_and_changed_options(tmp_path, settings):
    before = FullBatch(momentum=0, scheduler="cosine")
    after = FullBatch(momentum=0, scheduler="cosine", lr=0.2, decay=0.1)
    weft.run(FullBatch(), **JOB, steps=3, run_dir=tmp_path / "parent")
    weft.run(before, **JOB | settings, steps=4, init_from=tmp_path / "parent", run_dir=tmp_path / "run")
    shutil.rmtree(tmp_path / "parent")
    weft.resume(tmp_path / "run", task=after, epochs=9)
    expected = reference((FullBatch(), 0, 3), (before, 0, 4), (after, 4, 9))
    assert distance(final_parameters(tmp_path / "run"), expected) < EQUAL
    assert RunFolder(tmp_path / "run").origin().record.parent == str(tmp_path / "parent/checkpoints/step-00000003")


@pytest.mark.full
@pytest.mark.parametrize(
    ("before", "after", "note"),
    [
        (FullBatch(), FullBatch(momentum=0.5), "momentum 0.9 -> 0.5"),
        (FullBatch(scheduler="linear"), FullBatch(scheduler="linear"), "changes from 0 to 0.03."),
        (FullBatch(scheduler="one-cycle"), FullBatch(scheduler="one-cycle"), "OneCycleLR is rebuilt for 10 steps"),
        (FullBatch(scheduler="cosine"), FullBatch(), "no longer has a scheduler"),
        (FullBatch(), FullBatch(scheduler="cosine"), "continues at step 4"),
    ],
    ids=["momentum", "lambda", "one-cycle", "removed", "added"],
)
def test_changes_survive_a_failure_before_the_next_checkpoint(tmp_path, before, after, note):
    weft.run(before, **JOB, steps=4, save_every=0, restarts=0, run_dir=tmp_path)
    with pytest.raises(weft.MemberFailed):
        weft.resume(tmp_path, task=after, steps=10, faults=[raise_error(rank=0, step=6)])
    assert note in notes_of(tmp_path)
    assert RunFolder(tmp_path).result() is None
    weft.resume(tmp_path, task=after)
    assert distance(final_parameters(tmp_path), reference((before, 0, 4), (after, 4, 10))) < EQUAL


@pytest.mark.full
def test_a_reduced_learning_rate_stays_until_the_user_changes_it(tmp_path):
    weft.run(FullBatch(scheduler="plateau"), **JOB, steps=4, eval_every=2, run_dir=tmp_path)  # reduces it at step 4
    weft.resume(tmp_path, task=FullBatch(scheduler="plateau", decay=0.1), steps=6)
    weft.resume(tmp_path, task=FullBatch(scheduler="plateau", lr=0.2), steps=10)  # forgets the best loss
    weft.resume(tmp_path, task=FullBatch(scheduler="plateau", lr=0.2), steps=12)
    phases = [(FullBatch(lr=0.005, decay=0.1), 4, 6), (FullBatch(lr=0.2), 6, 10), (FullBatch(lr=0.02), 10, 12)]
    assert distance(final_parameters(tmp_path), reference((FullBatch(), 0, 4), *phases)) < EQUAL


class Wrapper(torch.optim.Optimizer):
    """Shares its parameter groups with the optimizer inside, as Lookahead does."""

    def __init__(self, inner):
        super().__init__(inner.param_groups, inner.defaults)
        self.inner = inner

    def step(self):
        self.inner.state = self.state
        self.inner.step()


class Wrapped(FullBatch):
    def optimizer(self, params):
        return Wrapper(super().optimizer(params))


class KeepsScheduler(FullBatch):
    def schedule(self, optimizer, total_steps):
        self.cosine = lr_scheduler.CosineAnnealingLR(optimizer, total_steps - 2)
        return lr_scheduler.SequentialLR(optimizer, [lr_scheduler.LinearLR(optimizer), self.cosine], [2])


class TensorRates(FullBatch):
    def optimizer(self, params):
        first, *others = params
        groups = [{"params": [first], "lr": 0.01}, {"params": others}]
        return torch.optim.Adam(groups, lr=torch.tensor([self.lr], dtype=torch.float64))


@dataclass
class Annealed(FullBatch):
    scale: float = 1.0

    def loss(self, model, batch):
        if model.training:
            self.scale *= 0.9
        return self.scale * super().loss(model, batch)


@pytest.mark.full
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (Wrapped(scheduler="cosine"), Wrapped(scheduler="cosine")),
        (KeepsScheduler(), KeepsScheduler()),
        (TensorRates(), TensorRates(lr=0.1)),
        (Annealed(), Annealed(scale=2.0)),
    ],
    ids=["wrapped-optimizer", "scheduler-attribute", "tensor-rates", "annealed-option"],
)
def test_checkpoint_does_not_override_changed_hyperparameters(tmp_path, before, after):
    weft.run(before, **JOB, steps=4, run_dir=tmp_path)
    weft.resume(tmp_path, task=after, steps=8)
    assert distance(final_parameters(tmp_path), reference((before, 0, 4), (after, 4, 8))) < EQUAL


@pytest.mark.full
@pytest.mark.parametrize("options", [{"compress": "topk:0.5"}, {"combine": "median"}], ids=["topk", "median"])
def test_momentum_survives_hyperparameter_changes_with_topk_or_median(tmp_path, options):
    # The model is too small to be compressed, and the median of equal gradients is their mean.
    class Repeated(FullBatch):
        def loss(self, model, batch):
            return super().loss(model, torch.stack(self.data()[0]))

    phases = [(Repeated(), 0, 2), (Repeated(decay=0.1), 2, 4), (Repeated(momentum=0.5), 4, 6)]
    weft.run(Repeated(), "allreduce", **JOB, pattern_options=options, workers=3, steps=2, run_dir=tmp_path)
    for number, (task, _, total) in enumerate(phases[1:], start=2):
        weft.resume(tmp_path, task=task, steps=total)
        assert distance(final_parameters(tmp_path), reference(*phases[:number])) < EQUAL


@pytest.mark.full
def test_a_new_plateau_scheduler_does_not_inherit_a_decayed_rate(tmp_path):
    weft.run(FullBatch(scheduler="cosine"), **JOB, steps=4, eval_every=4, run_dir=tmp_path)
    weft.resume(tmp_path, task=FullBatch(scheduler="plateau"), steps=8)
    expected = reference((FullBatch(scheduler="cosine"), 0, 4), (FullBatch(), 4, 8))
    assert distance(final_parameters(tmp_path), expected) < EQUAL


@pytest.mark.full
def test_scheduler_change_is_detected_with_the_actual_total_steps(tmp_path):
    def task_with_warmup(fraction):
        class WithWarmup(FullBatch):
            def schedule(self, optimizer, total_steps):
                return lr_scheduler.LinearLR(optimizer, total_iters=int(fraction * total_steps))

        return WithWarmup()

    before = task_with_warmup(0.05)
    after = task_with_warmup(0.059)  # the same for 100 steps
    with pytest.raises(weft.MemberFailed):
        weft.run(before, **JOB, steps=200, save_every=4, run_dir=tmp_path, faults=[raise_error(rank=0, step=7)])
    weft.resume(tmp_path, task=after, save_every=0)
    assert "LinearLR is rebuilt for 200 steps" in notes_of(tmp_path)


@pytest.mark.full
def test_requeued_batch_job_can_extend_the_run_with_a_new_learning_rate(tmp_path, monkeypatch):
    def resume(requeued, task, steps):
        launch = Launch(batch_job="7", requeued=requeued)
        monkeypatch.setattr("weft.driver.api.this_launch", lambda agents: launch)
        return weft.resume(tmp_path, task=task, steps=steps)

    weft.run(FullBatch(), **JOB, steps=2, run_dir=tmp_path)
    resume(0, FullBatch(), 4)
    assert resume(1, FullBatch(), 4).steps == 4
    assert resume(1, FullBatch(lr=0.2), 6).steps == 6
    assert distance(final_parameters(tmp_path), reference((FullBatch(), 0, 4), (FullBatch(lr=0.2), 4, 6))) < EQUAL


@pytest.mark.full
def test_task_options_of_non_json_types_are_recorded(tmp_path):
    class AttributeDict(dict):
        __getattr__ = dict.__getitem__

    class YamlFloat(float):
        pass

    class Unusual(FullBatch):
        def __init__(self, config, rows, optimizer="sgd", tokenizer=None, **kwargs):
            super().__init__(**kwargs)
            self.config = config
            self.rows = rows

        @property
        def tokenizer(self):
            raise RuntimeError("Call data() first.")

    config = AttributeDict(dropout=YamlFloat(0.5), layers=np.int64(2), dtype=np.dtype("float32"))
    weft.run(Unusual(config, np.ones((50, 50)).tolist(), lr=0.1), **JOB, steps=1, run_dir=tmp_path)
    own = {"config": {"dropout": 0.5, "layers": 2, "dtype": "float32"}, "rows": "<list>"}
    assert RunFolder(tmp_path).origin().record.task_options == own | vars(FullBatch(lr=0.1))


@pytest.mark.full
def test_changes_that_need_other_optimizer_state_are_rejected(tmp_path):
    @dataclass
    class Several(FullBatch):
        second: str = "SGD"

        def optimizer(self, params):
            first, *others = params
            return [torch.optim.RMSprop([first], momentum=self.momentum), getattr(torch.optim, self.second)(others)]

    weft.run(Several(momentum=0), **JOB, steps=1, run_dir=tmp_path)
    for task in (Several(momentum=0.9), Several(momentum=0, second="Adam")):
        with pytest.raises(Incompatible, match="--init-from"):
            weft.resume(tmp_path, task=task, steps=2)


SOURCE = """
from tests.laws.resume.test_continuing import FullBatch

class Mine(FullBatch):
    def __init__(self, lr: float = 0.05, momentum: float = 0.9, scale: float = 1.0, hf_token: str = "hunter2"):
        super().__init__(lr, momentum, decay=0.0)
        self.scale = scale

    def loss(self, model, batch):
        return self.scale * super().loss(model, batch)
"""


@pytest.fixture
def source(tmp_path):
    path = tmp_path / "mine.py"
    path.write_text(SOURCE)
    return path


def interrupt(source, run):
    with pytest.raises(weft.MemberFailed):
        weft.run(f"{source}:Mine", **JOB, steps=8, save_every=4, run_dir=run, faults=[raise_error(rank=0, step=7)])


@pytest.mark.ci
def test_resume_applies_an_edited_file_and_task_options(tmp_path, source):
    run = tmp_path / "run"
    interrupt(source, run)
    source.write_text(SOURCE.replace("0.05", "0.2"))
    done = weft_command("resume", str(run))
    assert "lr 0.05 -> 0.2" in done.stdout
    assert "was repeated" not in done.stdout + done.stderr
    assert weft_command("resume", str(run), "--steps", "12", "-t", "momentum=0.5").returncode == 0
    expected = reference((FullBatch(), 0, 4), (FullBatch(lr=0.2), 4, 8), (FullBatch(lr=0.2, momentum=0.5), 8, 12))
    assert distance(final_parameters(run), expected) < EQUAL
    assert [row["step"] for row in weft.history(run)] == list(range(1, 13))
    for runs in ([str(run)], [str(run)] * 2):
        weft_command("report", *runs, "--output", str(tmp_path / "page.html"), check=True)
        assert "lr 0.05 -&gt; 0.2" in (tmp_path / "page.html").read_text()
    assert "use `weft report" in weft_command("compare", *runs).stderr


@pytest.mark.full
def test_a_restarted_job_keeps_its_hyperparameters(tmp_path, source, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    url = f"file://{tmp_path}/bucket"  # a repeated command continues a run in a bucket
    interrupt(source, url)
    source.write_text(SOURCE.replace("0.05", "0.2").replace("1.0", "3.0").replace("decay=0.0", "decay=0.1"))
    assert weft.run(f"{source}:Mine", **JOB, steps=8, save_every=4, run_dir=url).resumed_at == 4
    assert distance(final_parameters(url), reference((FullBatch(), 0, 8))) < EQUAL

    weft.resume(url, steps=10, task_options={"scale": 1})
    weft.run(FullBatch(), **JOB, steps=2, init_from=url, run_dir=tmp_path / "child")
    expected = reference((FullBatch(), 0, 8), (FullBatch(lr=0.2, decay=0.1), 8, 10), (FullBatch(), 0, 2))
    assert distance(final_parameters(tmp_path / "child"), expected) < EQUAL


@pytest.mark.full
def test_resume_without_origin_json_keeps_the_saved_learning_rate_and_notes_it(tmp_path, source):
    run = tmp_path / "run"
    interrupt(source, run)
    (run / "origin.json").unlink()
    source.write_text(SOURCE.replace("0.05", "0.2"))
    weft.resume(run)
    assert "learning rate, 0.05, overrides the task's 0.2" in notes_of(run)
    weft.resume(run, steps=10, task_options={"lr": 0.1})
    assert distance(final_parameters(run), reference((FullBatch(), 0, 8), (FullBatch(lr=0.1), 8, 10))) < EQUAL


@pytest.mark.multiprocess
def test_origin_records_task_options_and_the_git_commit(tmp_path, source):
    def git(*args):
        command = ["git", "-c", "user.name=u", "-c", "user.email=u@example.invalid", *args]
        return subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60).strip()

    git("init", "-b", "mine")
    git("add", "mine.py")
    git("commit", "-m", "first")
    folder = RunFolder(tmp_path / "run")
    weft.run(f"{source}:Mine", **JOB, task_options={"scale": "2"}, steps=1, run_dir=folder.path)
    record = folder.origin().record
    assert record.task_options == {"lr": 0.05, "momentum": 0.9, "scale": 2.0, "hf_token": "***"}
    assert (record.code.git_commit, record.code.git_branch) == (git("rev-parse", "HEAD"), "mine")
    assert not record.code.git_dirty

    source.write_text(SOURCE + "# edited\n")
    weft.resume(folder.path, steps=2)
    assert folder.origin().record.code.git_dirty
    assert folder.origin().record.code.source_hash != record.code.source_hash


@pytest.mark.full
def test_a_rejected_resume_leaves_the_run_finished(tmp_path):
    class WithAdam(FullBatch):
        def optimizer(self, params):
            return torch.optim.Adam(params)

    class Frozen(FullBatch):
        def model(self):
            model = super().model()
            model[0].requires_grad_(False)
            return model

    class MoreData(FullBatch):
        def data(self):
            train, validation = super().data()
            return train * 2, validation

    run = tmp_path / "run"
    weft.run(FullBatch(), **JOB, steps=4, run_dir=run, checkpoint_copy=tmp_path / "copy")
    before = {path: path.read_bytes() for path in tmp_path.rglob("*.json")}
    for error, text, arguments in [
        (RunFolderError, "larger total with --steps", {}),
        (RunFolderError, "larger total with --steps", {"epochs": 4}),
        (ConfigError, "already completed 4 steps", {"steps": 2}),
        (ConfigError, "task instance", {"steps": 8, "task_options": {"lr": 1}}),
        (CheckpointError, "different model", {"steps": 8, "task": FullBatch(width=4)}),
        (Incompatible, "32 examples instead of 16", {"steps": 8, "task": MoreData()}),
        (Incompatible, "SGD -> Adam", {"steps": 8, "task": WithAdam()}),
        (Incompatible, "trained tensors 4 -> 2", {"steps": 8, "task": Frozen()}),
    ]:
        with pytest.raises(error, match=text):
            weft.resume(run, **{"task": FullBatch()} | arguments)
    assert {path: path.read_bytes() for path in tmp_path.rglob("*.json")} == before
    weft.resume(run, task=FullBatch(), steps=6)
    assert RunFolder(tmp_path / "copy").result()["steps"] == 6


@pytest.mark.full
def test_resume_after_early_stopping_requires_changing_stop_early(tmp_path):
    weft.run(FullBatch(), **JOB, steps=9, eval_every=1, stop_early="loss:min_delta=9", run_dir=tmp_path)
    with pytest.raises(RunFolderError, match="more patience"):
        weft.resume(tmp_path, task=FullBatch(), steps=20)
    assert not weft.resume(tmp_path, task=FullBatch(), stop_early="").ended_early
    assert distance(final_parameters(tmp_path), reference((FullBatch(), 0, 9))) < EQUAL


@pytest.mark.full
def test_a_private_run_cannot_be_extended(tmp_path):
    options = {"clients": 4, "rounds": 1, "privacy": {"level": "client", "epsilon": 3, "delta": 1e-3, "clip": 1}}
    weft.run(FullBatch(), "federated", **JOB, pattern_options=options, run_dir=tmp_path)
    for arguments in ({"steps": 5}, {"pattern_options": {"rounds": 5}}):
        with pytest.raises(RunFolderError, match="differential privacy"):
            weft.resume(tmp_path, task=FullBatch(), **arguments)


@pytest.mark.multiprocess
def test_restart_keeps_init_from_weights_after_the_source_run_is_deleted(tmp_path):
    class DeleteParent(weft.Observer):
        def on_plan(self, plan):
            shutil.rmtree(tmp_path / "parent")

    weft.run(FullBatch(), **JOB, steps=4, save_every=2, run_dir=tmp_path / "parent")
    job = JOB | {"steps": 4, "init_from": tmp_path / "parent/checkpoints/step-2", "run_dir": tmp_path / "run"}
    with pytest.raises(CheckpointError, match="different model"):
        weft.run(FullBatch(width=4), **job)
    assert not (tmp_path / "run").exists()

    job |= {"cluster": "local", "workers": 2, "save_every": 0, "restarts": 1}
    weft.run(FullBatch(), **job, faults=[kill(rank=1, step=3)], observer=DeleteParent())
    expected = reference((FullBatch(), 0, 2), (FullBatch(), 0, 4))
    assert distance(final_parameters(tmp_path / "run"), expected) < EQUAL


@pytest.mark.multiprocess
def test_the_peak_memory_after_a_resume_includes_the_loaded_state(tmp_path):
    class Wide(FullBatch):
        def model(self):
            model = super().model()
            model.register_buffer("table", torch.ones(100_000_000, dtype=torch.uint8))
            return model

    weft.run(Wide(), batch=16, steps=1, save_every=0, run_dir=tmp_path)
    weft.resume(tmp_path, task=Wide(), steps=2)
    peaks = [event.values["peak_bytes"] for event in read_events(tmp_path / "events.jsonl") if event.kind == "memory"]
    assert peaks == pytest.approx([1e8, 1e8], rel=0.25)
