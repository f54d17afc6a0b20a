"""Patterns that derive from ``CustomPattern`` train as a plain loop does, and recover exactly."""

import copy
import math
import random
import runpy
import signal
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.reference import Odd, Regression, distance, seed, train_reference
from tests.support.state_equality import assert_same
from tests.support.strikes import AtSteps, Slow, send

import weft
from weft.data.sampler import Sampler
from weft.data.seeding import key_int
from weft.finished_run.difference import final_parameters
from weft.testing import kill, raise_error

EXAMPLE = Path(__file__).parents[3] / "examples" / "elastic_averaging.py"
ELASTIC = f"{EXAMPLE}:ElasticAveraging"
JOB = {"workers": 3, "steps": 20, "batch": 25, "dtype": "float64", "seed": 3}
IN_THREADS = JOB | {"cluster": "inprocess"}


def elastic_averaging_in_one_process(task, every, beta):
    """Synchronous EASGD (equations 3 and 4 of the paper), applied after every few local steps."""
    workers = JOB["workers"]
    seed(key_int(JOB["seed"], "data"))
    train, _ = task.data()
    seed(key_int(JOB["seed"], "init"))
    center = task.model().double()
    models = [copy.deepcopy(center) for _ in range(workers)]
    optimizers = [task.optimizer(model.parameters()) for model in models]
    schedules = [task.schedule(optimizer, JOB["steps"]) for optimizer in optimizers]
    samplers = [Sampler(len(train), JOB["batch"], rank, workers, JOB["seed"]) for rank in range(workers)]
    for step in range(1, JOB["steps"] + 1):
        for model, optimizer, schedule, sampler in zip(models, optimizers, schedules, samplers):
            optimizer.zero_grad()
            task.loss(model, [part.double() for part in train[sampler.next().indices]]).backward()
            optimizer.step()
            schedule.step()
        if step % every:
            continue
        with torch.no_grad():
            for shared, *local in zip(center.parameters(), *(model.parameters() for model in models)):
                mean = torch.stack(local).mean(0)
                for p in local:
                    p.lerp_(shared, beta / workers)
                shared.lerp_(mean, beta)
    return center.state_dict()


@pytest.mark.smoke
def test_the_example_equals_the_paper_whenever_it_evaluates_and_saves(tmp_path):
    options = {"pattern_options": {"every": 3, "pull": 0.6}, "eval_every": 4, "save_every": 7}
    weft.run(Regression(), ELASTIC, run_dir=tmp_path, **IN_THREADS, **options)
    expected = elastic_averaging_in_one_process(Regression(), every=3, beta=0.6)
    assert distance(final_parameters(tmp_path), expected) < 1e-9


@dataclass(frozen=True)
class WeightedMean(weft.CustomPattern):
    def before_optimizer_step(self, worker):
        gradients = [p.grad.mul_(worker.num_examples) for p in worker.params.values()]
        total = sum(worker.all_gather(torch.tensor([worker.num_examples])))
        worker.all_reduce(gradients)
        for gradient in gradients:
            gradient.div_(total.item())


class WithUnusedLayer(Regression):
    """Weight decay would change the unused layer if it got a gradient of zeros."""

    def model(self):
        model = super().model()
        model[0].unused = torch.nn.Linear(2, 2)
        return model


@pytest.mark.ci
@pytest.mark.parametrize("batch", [25, 35], ids=["uneven", "empty local batches"])
def test_averaging_the_gradients_equals_one_process(tmp_path, batch):
    task = WithUnusedLayer("adamw")
    weft.run(task, WeightedMean(), run_dir=tmp_path, **IN_THREADS | {"batch": batch})
    expected = train_reference(task, steps=JOB["steps"], batch=batch, run_seed=JOB["seed"])
    assert distance(final_parameters(tmp_path), expected) < 1e-9


@pytest.mark.ci
@pytest.mark.multiprocess
def test_the_example_recovers_from_a_kill_bit_for_bit(tmp_path):
    job = JOB | {"pattern": ELASTIC, "steps": 120}
    weft.run(Regression("sgd"), run_dir=tmp_path / "undisturbed", **job)
    observer = AtSteps({70: send(signal.SIGKILL, 1)})
    weft.run(Slow(), run_dir=tmp_path / "killed", observer=observer, **job)
    (restart,) = observer.values("restarted")
    assert restart["from_step"] > 0
    assert_same(final_parameters(tmp_path / "killed"), final_parameters(tmp_path / "undisturbed"))


@pytest.mark.multiprocess
def test_buffers_and_a_checkpoint_between_exchanges_are_restored(tmp_path):
    job = {
        "task": str(EXAMPLE.with_name("unusual.py:Denoise")),
        "pattern": ELASTIC,
        "workers": 2,
        "steps": 14,
        "batch": 24,
    }
    weft.run(run_dir=tmp_path / "undisturbed", **job)
    weft.run(run_dir=tmp_path / "killed", save_every=5, restarts=1, faults=[kill(rank=0, step=8)], **job)
    assert_same(final_parameters(tmp_path / "killed"), final_parameters(tmp_path / "undisturbed"))


@dataclass(frozen=True)
class SharesMemory(weft.CustomPattern):
    """Keeps the parameters, views of a buffer that it creates late, a deleted entry and random numbers."""

    limit: float = math.inf

    def setup(self, worker):
        worker.state = {"params": list(worker.params.values()), "first": random.random()}

    def before_optimizer_step(self, worker):
        state = worker.state
        if "first" in state:
            del state["first"]
            sizes = [p.numel() for p in state["params"]]
            state["flat"] = torch.zeros(sum(sizes), dtype=torch.float64)
            state["views"] = state["flat"].split(sizes)
        for p, view in zip(state["params"], state["views"]):
            view.add_(p.grad.flatten(), alpha=random.random())
        worker.all_reduce(state["flat"].mul_(0.2))
        for p, view in zip(state["params"], state["views"]):
            p.grad.copy_(view.view_as(p))


@pytest.mark.multiprocess
def test_state_that_shares_memory_resumes_bit_for_bit(tmp_path):
    job = JOB | {"task": Regression(), "pattern": SharesMemory()}
    weft.run(run_dir=tmp_path / "undisturbed", **job)
    weft.run(run_dir=tmp_path / "killed", save_every=5, restarts=1, faults=[kill(rank=0, step=8)], **job)
    assert_same(final_parameters(tmp_path / "killed"), final_parameters(tmp_path / "undisturbed"))


class CountsOnItself(weft.CustomPattern):
    def after_optimizer_step(self, worker):
        self.steps = worker.step


@pytest.mark.full
def test_state_on_the_pattern_is_rejected(tmp_path):
    with pytest.raises(weft.WeftError, match="sets self.steps, which a restart would lose"):
        weft.run(Regression(), CountsOnItself(), run_dir=tmp_path, **IN_THREADS)


@pytest.mark.full
def test_sparse_gradients_are_rejected(tmp_path):
    with pytest.raises(weft.ConfigError, match="sparse=False"):
        weft.run(Odd(), ELASTIC, run_dir=tmp_path, **IN_THREADS)


@pytest.mark.multiprocess
def test_ctrl_c_stops_all_workers_at_the_end_of_a_period(tmp_path):
    observer = AtSteps({5: lambda _: signal.raise_signal(signal.SIGINT)})
    with pytest.raises(weft.Interrupted):
        weft.run(Slow(), ELASTIC, run_dir=tmp_path, observer=observer, **JOB | {"steps": 10_000})
    last_saved = max(event.step for event in observer.events if event.kind == "saved")
    assert last_saved % 4 == 0


@pytest.mark.full
@pytest.mark.parametrize("change", [{"workers": 2}, {"pattern": "allreduce"}, {"pattern": WeightedMean()}], ids=str)
def test_another_layout_resumes_from_the_evaluated_model_and_says_so(tmp_path, change):
    faults = [raise_error(rank, step=12) for rank in range(JOB["workers"])]
    with pytest.raises(weft.MemberFailed):
        weft.run("digits-mlp", ELASTIC, run_dir=tmp_path, save_every=10, faults=faults, **IN_THREADS)
    saved = {name: tensor.clone() for name, tensor in final_parameters(tmp_path).items()}
    weft.resume(tmp_path, task_options={"lr": 1e-30}, **change)
    assert "the state of elastic_averaging.py:ElasticAveraging is dropped" in (tmp_path / "plan.json").read_text()
    assert distance(final_parameters(tmp_path), saved) < 1e-12


@pytest.mark.ci
@pytest.mark.multiprocess
def test_a_comparison_lists_it_next_to_built_in_patterns(tmp_path):
    file = tmp_path / "mine.py"
    file.write_text(EXAMPLE.read_text())
    patterns = ["allreduce", weft.LocalSGD(every=4), f"{file}:ElasticAveraging:every=2", WeightedMean()]
    job = {"steps": 8, "rounds": 1, "checks": False, "baseline": False, "run_dir": tmp_path / "comparison"}
    rows = list(weft.compare("digits-mlp", patterns, **job))
    assert [row.entry for row in rows[:3]] == ["allreduce", "localsgd:every=4", patterns[2]]
    assert rows[3].entry.endswith(":WeightedMean")
    assert [(row.failure, len(row.trials)) for row in rows] == [("", 1)] * 4

    # The same command reuses finished runs, but not those of an edited pattern.
    file.write_text(EXAMPLE.read_text().replace("pull: float = 0.9", "pull: float = 0.1"))
    again = list(weft.compare("digits-mlp", patterns, **job))
    assert [old.trials[0].run_dir == new.trials[0].run_dir for old, new in zip(rows, again)] == [
        True,
        True,
        False,
        True,
    ]


@pytest.mark.full
def test_the_commands_explain_and_describe_it():
    plan = weft_command("explain", "digits-mlp", "-p", str(EXAMPLE), "-w", "2", "--cluster", "inprocess", check=True)
    assert "ElasticAveraging" in plan.stdout
    assert "pull" in weft_command("patterns", ELASTIC, check=True).stdout


@pytest.mark.gpus(2)
@pytest.mark.multiprocess
def test_it_resumes_on_gpus_with_the_result_of_cpus(tmp_path):
    job = JOB | {"workers": 2, "pattern": ELASTIC, "save_every": 6}
    weft.run(Regression(), run_dir=tmp_path / "cpu", device="cpu", **job)
    weft.run(Regression(), run_dir=tmp_path / "gpu", device="cuda", restarts=1, faults=[kill(rank=1, step=9)], **job)
    assert distance(final_parameters(tmp_path / "gpu"), final_parameters(tmp_path / "cpu")) < 1e-9


def test_the_example_validates_its_options():
    with pytest.raises(weft.ConfigError, match="every=0"):
        runpy.run_path(str(EXAMPLE))["ElasticAveraging"](every=0)
