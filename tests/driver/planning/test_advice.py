"""The advice to use fewer workers with a replicated model, from given facts and from a task with a fake clock."""

from __future__ import annotations

import math
from typing import Any

import pytest
from tests.support.facts import MB, facts_of
from tests.support.reference import Regression

from weft.clusters.base import LinkSpec
from weft.config import Config, TaskRef
from weft.cost import LinkSpeed, StepCost
from weft.driver.planning.advice import advise
from weft.driver.planning.plan_builder import make_plan
from weft.engine.facts import Facts, OptimizerFacts, ParamFact
from weft.engine.preflight import step_cost
from weft.engine.preflight.phases import timing
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.job.saving import Saving
from weft.patterns import registry
from weft.patterns.allreduce.pattern import AllReduce

PATTERNS = ["allreduce", "localsgd", "gossip", "ps"]
TINY = StepCost(0.3e-3, 1e-6, 0.1e-3)
DIVISIBLE = StepCost(0.0, 0.02, 0.0)  # 1.28 s for 64 examples
HALF_FIXED = StepCost(0.64, 0.02, 0.0)


def config_of(pattern: str = "allreduce", workers: int = 4, **settings: Any) -> Config:
    return Config(task=TaskRef("none"), pattern=pattern, workers=workers, **{"batch": 64, "steps": 5000} | settings)


def small(cost: StepCost, cores: float = 2.0, **known: Any) -> Facts:
    params = [ParamFact("weight", (8, 8), "float32", 256, True, False)]
    return facts_of(params=params, step_cost=cost, cores=cores, optimizer=OptimizerFacts(state_bytes=0), **known)


def advised(facts: Facts, *args: Any, transport: str = "shm", **settings: Any) -> str:
    config = config_of(*args, **settings)
    pattern = registry.build(config.pattern, config.pattern_options).resolver.resolved(facts, config)
    return advise(pattern, facts, config, transport, config.total_steps(None), None)


@pytest.mark.parametrize("pattern", PATTERNS)
def test_a_tiny_step_is_quickest_in_one_process(pattern: str) -> None:
    advice = advised(small(TINY), pattern)
    assert "4 workers share a host with only 2 core(s)" in advice
    assert advice.endswith(f"use {'--pattern allreduce ' * (pattern != 'allreduce')}--workers 1.")


def test_exchanges_dominate_a_tiny_step_unless_they_are_rare() -> None:
    assert "communication" in advised(small(TINY, cores=8.0))
    assert advised(small(TINY, cores=8.0), "localsgd") == ""


@pytest.mark.parametrize("pattern", PATTERNS)
def test_workers_that_share_cores_repeat_the_fixed_part(pattern: str) -> None:
    """Four on two cores: 2 x (0.64 + 0.32). Two: 0.64 + 0.64. One: 0.64 + 1.28."""
    advice = advised(small(HALF_FIXED), pattern)
    assert "1.28 s per step instead of 1.92 s" in advice
    assert advice.endswith("use --workers 2.")
    assert advised(small(HALF_FIXED, cores=4.0), pattern) == ""
    assert advised(small(DIVISIBLE), pattern) == ""


def test_advice_never_suggests_a_worker_count_that_the_options_forbid() -> None:
    assert advised(small(HALF_FIXED), "localsgd", pattern_options={"island": 4}) == ""


def test_slow_network_advice_needs_a_measurement_and_enough_memory() -> None:
    def over(**known: Any) -> str:
        facts = facts_of(step_cost=DIVISIBLE, per_host=1, between_hosts=True, **known)
        return advised(facts, transport="tcp", cluster="torchrun")

    slow = LinkSpeed(1e-3, 1e7)
    assert over(link=slow).endswith("use --workers 1 in a single process.")
    assert over() == ""
    assert over(link=slow, memory_left=900 * MB) == "", "320 MB of state, and 4 x 160 MB of activations"


@pytest.mark.parametrize(
    "settings",
    [
        {"workers": 1},
        {"steps": 100},
        {"pattern": "gossip", "partition": "contiguous"},
        {"pattern": "ps", "max_workers": 8},
        {"attackers": 1},
        {"pattern_options": {"combine": "median"}},
        {"check_equivalence": 3},
    ],
    ids=str,
)
def test_no_advice_if_the_gain_is_small_or_workers_are_required(settings: dict[str, Any]) -> None:
    assert advised(small(TINY), **settings) == ""


def test_advice_names_the_options_to_remove_for_one_process() -> None:
    advice = advised(small(TINY), "gossip", link="tcp", pattern_options={"every": 2, "clip_norm": 1.0})
    assert advice.endswith("--workers 1 without -o every and --link.")


class Clocked(Regression):
    """A loss takes 0.64 s, and 0.02 s for each example."""

    now, most = 0.0, 64

    def loss(self, model: Any, batch: Any) -> Any:
        assert len(batch[0]) <= self.most
        self.now += 0.64 + 0.02 * len(batch[0])
        return super().loss(model, batch)


@pytest.mark.parametrize("light_bytes", [0, step_cost.LIGHT_BYTES], ids=["heavy", "light"])
def test_measured_step_cost_reaches_the_plan(light_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    task, config = Clocked(), config_of(device="cpu")
    monkeypatch.setattr(timing, "synchronized_time", lambda: task.now)
    monkeypatch.setattr(step_cost, "LIGHT_BYTES", light_bytes)
    monkeypatch.setattr("weft.engine.preflight.phases.training.usable_cores", lambda: 2)
    facts = preflight(PreflightRequest(task, AllReduce(), config))
    assert facts.profile.step_cost == pytest.approx(HALF_FIXED)
    plan = make_plan(config, facts, AllReduce(), [LinkSpec("shm", 4, 60.0)], 5000, Saving(), "auto")
    assert plan.advice.endswith("use --workers 2.")


def test_short_runs_and_tasks_that_refuse_a_global_batch_are_not_timed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timing, "BUDGET_S", math.inf)  # a slow machine would extrapolate to the global batch
    task = Clocked()
    assert preflight(PreflightRequest(task, AllReduce(), config_of(steps=49))).profile.step_cost is None
    task.most = 63
    assert preflight(PreflightRequest(task, AllReduce(), config_of())).profile.step_cost is None
