"""Each kind of layout wins under ``--pattern auto`` somewhere, and then gives the model of a plain loop."""

import json
from unittest import mock

import pytest
import torch
from tests.support.machines.pretended_machines import EXAMPLE_S, pretended_machines
from tests.support.patterns.experts import Mixture
from tests.support.patterns.split import Stack, Stacked
from tests.support.reference import distance, train_reference
from tests.support.tiers import allow_warnings
from torch import nn

import weft
from weft.clusters.agents.session import CHECK, LocalSession
from weft.errors import ConfigError, MemberFailed
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.testing import kill, raise_error

pytestmark = pytest.mark.multiprocess

STEPS = 20
SLOW = 100  # bytes per second. The gradients then take three times as long as the computing.
HEAVY_S = 50 * EXAMPLE_S  # for an optimizer that is worth dividing


def run(path, task=None, workers=2, options=None, **settings):
    settings = {"dtype": "float64", "steps": STEPS, "batch": 24, "seed": 3} | settings
    return weft.run(task or Stacked(), "auto", workers=workers, pattern_options=options, run_dir=path, **settings)


def candidates(path):
    return {each["name"]: each for each in json.loads((path / "plan.json").read_text())["decision"]["layouts"]}


def assert_equals_plain_loop(path, task=None):
    expected = train_reference(task or Stacked(), steps=STEPS, batch=24, run_seed=3)
    assert distance(final_parameters(path), expected) <= 1e-9


def case(name, machines, **arguments):
    return pytest.param(name, machines, arguments, id=name)


TWO_BY_TWO = {"workers": 4, "link": "tcp"}
CASES = [
    case("allreduce", {}),
    case("allreduce on one host", {"bytes_per_s": 1}, link="tcp"),
    case("pipeline", {"bytes_per_s": SLOW}),
    case("sharded, reshard=false", {"optimizer_s": HEAVY_S}, options={"accumulate": 2}),
    case("sharded", {"optimizer_s": HEAVY_S}, options={"reshard": True}),
    case("mesh", {"per_host": 2, "bytes_per_s": SLOW}, **TWO_BY_TWO),
    case(
        "sharded in each host, reshard=false",
        {"per_host": 2, "bytes_per_s": 2 * SLOW, "optimizer_s": HEAVY_S},
        options={"accumulate": 2},
        **TWO_BY_TWO,
    ),
]


@pytest.mark.parametrize(("name", "machines", "arguments"), CASES)
def test_the_winner_equals_a_plain_loop_across_a_kill(tmp_path, name, machines, arguments):
    with pretended_machines(**machines) as preflights:
        result = run(tmp_path, save_every=10, faults=[kill(rank=0, step=13)], restarts=1, **arguments)
    assert result.layout["name"] == name, candidates(tmp_path)
    assert [event.kind for event in read_events(tmp_path / "events.jsonl")].count("restarted") == 1
    assert_equals_plain_loop(tmp_path)
    if name == "allreduce":
        assert len(preflights) == 1


@pytest.mark.parametrize(
    ("flags", "machines", "arguments"),
    [
        ("--pattern allreduce --balance auto", {"speeds": [1, 0.3]}, {}),
        ("--pattern pipeline", {"speeds": [1, 0.3]}, {"balance": "none"}),
        ("--pattern allreduce --workers 1", {"speeds": [0.3, 1], "bytes_per_s": 1}, {"link": "tcp"}),
        (
            "--pattern allreduce --workers 2",
            {"speeds": [1, 1, 0.1]},
            {"workers": 3, "link": "tcp", "balance": "none", "options": {"accumulate": 2}},
        ),
    ],
)
def test_the_layout_suits_unequal_speeds(tmp_path, flags, machines, arguments):
    with pretended_machines(**machines):
        assert run(tmp_path, **arguments).layout["flags"] == flags, candidates(tmp_path)
    assert_equals_plain_loop(tmp_path)


def test_a_model_that_does_not_fit_is_sharded(tmp_path):
    options = {"accumulate": 2}  # which rules out a pipeline
    with pretended_machines(per_host=3):
        weft.run(Stacked(), "sharded", workers=3, pattern_options=options, steps=1, run_dir=tmp_path / "sharded")
    needed = sum(json.loads((tmp_path / "sharded/plan.json").read_text())["members"][0]["memory"].values())
    with pretended_machines(per_host=3, gpu_memory_left=needed + 10_000):
        result = weft.run(Stacked(), "auto", workers=3, pattern_options=options, steps=1, run_dir=tmp_path / "auto")
    assert result.layout["flags"] == "--pattern sharded"
    assert candidates(tmp_path / "auto")["allreduce"]["reason"] == "It does not fit in memory."
    with (
        pretended_machines(gpu_memory_left=1000),
        pytest.raises(ConfigError, match=r"no layout[\s\S]*sharded: It does"),
    ):
        run(tmp_path / "none")


@pytest.mark.parametrize("pattern", ["auto", "pipeline"])
def test_a_model_that_fits_only_in_uneven_stages_trains(tmp_path, pattern):
    """The state takes 1.1 MB, so neither worker holds all of it, and the second does not hold half."""
    with pretended_machines(per_host=2, gpu_memory_left=[1_050_000, 530_000]):
        weft.run(Stacked(), pattern, workers=2, run_dir=tmp_path, dtype="float64", steps=STEPS, batch=24, seed=3)
    config = json.loads((tmp_path / "config.json").read_text())
    assert config["pattern"] == "pipeline"
    assert "stages of equal duration would need" in (tmp_path / "plan.json").read_text()
    assert_equals_plain_loop(tmp_path)


class Normalized(Stacked):
    def model(self):
        model = Stack()
        model.last = nn.Sequential(nn.BatchNorm1d(model.last.in_features), model.last)
        return model


def test_batch_norm_keeps_the_local_batches(tmp_path):
    with pretended_machines(bytes_per_s=1, speeds=[1, 0.3]):
        assert run(tmp_path, Normalized()).layout["flags"] == "--pattern allreduce"
    found = candidates(tmp_path)
    assert "BatchNorm" in found["pipeline"]["reason"]
    assert "BatchNorm" in found["allreduce on one host"]["reason"]


class Counting(Stacked):
    """Keeps an attribute that only a whole model saves."""

    seen = 0.0

    def loss(self, model, batch):
        self.seen += len(batch[0])
        return super().loss(model, batch)


@allow_warnings("Counting.loss changes self.seen on every call")
def test_a_layout_that_would_lose_state_is_dropped(tmp_path):
    with pretended_machines(optimizer_s=HEAVY_S):
        assert run(tmp_path, Counting(), options={"accumulate": 2}).layout["name"] == "allreduce"
    assert "lose state" in candidates(tmp_path)["sharded"]["reason"]


class DetectsSplit(Stacked):
    """Computes another loss, or fails, once the model is sharded and ``step`` is reached."""

    def __init__(self, step=0):
        super().__init__()
        self.step = step

    def loss(self, model, batch):
        is_split = torch.distributed.is_initialized() and hasattr(model, "unshard")
        if is_split and self.step and self.progress.step >= self.step:
            raise RuntimeError("a late error")
        return super().loss(model, batch) * (2 if is_split and not self.step else 1)


def test_a_layout_that_fails_its_check_gives_way_to_the_next(tmp_path):
    with pretended_machines(optimizer_s=HEAVY_S):
        result = run(tmp_path, DetectsSplit(), options={"accumulate": 2})
    assert result.layout["name"] == "allreduce"
    assert "failed before its first step" in candidates(tmp_path)["sharded"]["reason"]
    assert_equals_plain_loop(tmp_path)


@pytest.mark.parametrize(
    ("task", "fault", "restarts"),
    [(DetectsSplit, kill(rank=0, step=13), [0, 0, 10]), (Stacked, raise_error(rank=0, step=1), [0])],
    ids=["still to come", "has struck"],
)
def test_an_injected_fault_strikes_once_although_a_layout_gives_way(task, fault, restarts, tmp_path):
    with pretended_machines(optimizer_s=HEAVY_S):
        run(tmp_path, task(), options={"accumulate": 2}, faults=[fault], restarts=1, save_every=10)
    steps = [event.values["from_step"] for event in read_events(tmp_path / "events.jsonl") if event.kind == "restarted"]
    assert steps == restarts


def test_pretended_hosts_do_not_run_two_checks_on_their_one_agent(tmp_path):
    was_running = []
    start_check = LocalSession.start_check

    def record(session, node, job):
        was_running.append(CHECK in node.running)
        start_check(session, node, job)

    with mock.patch.object(LocalSession, "start_check", record), pretended_machines():
        result = run(tmp_path, workers=3, steps=2)
    assert was_running == [False]
    assert "host_losses" in result.verified["checked"]


def test_a_later_failure_names_allreduce(tmp_path):
    with pretended_machines(optimizer_s=HEAVY_S), pytest.raises(MemberFailed, match="use --pattern allreduce"):
        run(tmp_path, DetectsSplit(step=3), options={"accumulate": 2})


def test_a_resume_keeps_the_choice_on_the_same_machines(tmp_path):
    def fail(path):
        with pretended_machines(bytes_per_s=SLOW), pytest.raises(MemberFailed):
            run(path, faults=[raise_error(rank=1, step=13)], save_every=10)

    fail(tmp_path / "same")
    with pretended_machines() as preflights:
        assert weft.resume(tmp_path / "same", task=Stacked()).layout["name"] == "pipeline"
    assert len(preflights) == 1
    assert_equals_plain_loop(tmp_path / "same")

    fail(tmp_path / "again")
    with pretended_machines():
        assert weft.resume(tmp_path / "again", task=Stacked(), pattern="auto").layout["name"] == "allreduce"
    assert_equals_plain_loop(tmp_path / "again")

    fail(tmp_path / "other")
    with pretended_machines():
        assert weft.resume(tmp_path / "other", task=Stacked(), workers=3).layout["name"] == "allreduce"
    assert_equals_plain_loop(tmp_path / "other")


def test_a_comparison_has_a_row_for_auto(tmp_path):
    comparison = weft.compare(
        "digits-mlp", "auto:clip_norm=5", workers=2, steps=30, rounds=1, checks=False, run_dir=tmp_path
    )
    (row,) = [row for row in comparison.rows if row.pattern == "auto"]
    assert comparison.unlabeled_options(row) == ["allreduce"]
    assert row.is_exact


@pytest.mark.parametrize(("num_experts", "sends_less"), [(128, True), (2, False)])
def test_experts_stay_in_place_where_that_sends_less(tmp_path, num_experts, sends_less):
    task = Mixture(num_experts)
    with pretended_machines(bytes_per_s=SLOW, optimizer_s=HEAVY_S):
        result = run(tmp_path, task, options={"accumulate": 2})  # which rules out a pipeline
    name = "sharded, experts=2, reshard=false"
    assert (result.layout["name"] == name) == sends_less, candidates(tmp_path)
    assert name in candidates(tmp_path)
    assert_equals_plain_loop(tmp_path, task)
