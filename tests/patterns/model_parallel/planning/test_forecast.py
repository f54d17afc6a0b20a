"""Predicted step time by component, and the advice to use fewer workers. Expected values are computed by hand."""

from __future__ import annotations

from typing import Any

import pytest
from tests.support.facts import MB, NUM_BLOCKS, changed, facts_of
from tests.support.tiers import rest_full

from weft import AllReduce
from weft.clusters.base import LinkSpec
from weft.config import Config, TaskRef
from weft.cost import UNMEASURED, LinkSpeed, StepCost, all_gather_bytes, all_reduce_bytes, reduce_scatter_bytes
from weft.driver.planning.plan_builder import make_plan
from weft.engine.aspects import LOOP_S, tail_numel
from weft.engine.facts import Facts
from weft.engine.pattern import Pattern
from weft.job.saving import Saving
from weft.patterns import registry
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.layout import MeshLayout
from weft.patterns.model_parallel.pattern import Mesh, Pipeline, Sharded, Tensor
from weft.patterns.model_parallel.planning.schedule.choose import best, rank_schedules
from weft.patterns.model_parallel.planning.schedule_choice import (
    ACTION_S,
    ScheduleInputs,
    pair_name,
    pairs_of,
)
from weft.plan import Plan, StepPlan
from weft.utils.formatting import format_seconds

pytestmark = pytest.mark.usefixtures("split_finely")

SPEED = LinkSpeed(1e-3, 1e8)
WHOLE = NUM_BLOCKS * 10 * MB  # of the parameters
SNAIL = LinkSpeed(0.1, 1e6)  # too slow for any communication to pay off
GB = 1 << 30
SHARDING_S = (3 * NUM_BLOCKS + 3) * 0.5e-3  # CPU seconds per step


def on_link(speed: LinkSpeed, **known: Any) -> Facts:
    """Return facts in which every link was measured at ``speed``."""
    return facts_of(link=speed, named_links={"0-1": speed}, **known)


def ring(nbytes: int, world: int) -> int:
    return all_reduce_bytes("shm", nbytes, world)


def config_of(pattern: Pattern, workers: int) -> Config:
    options = registry.options_of(pattern)
    return Config(
        task=TaskRef("none"), pattern=pattern.name, pattern_options=options, workers=workers, batch=24, steps=20
    )


def planned(pattern: Pattern, workers: int, facts: Facts, tried_s: float = 0.0) -> Plan:
    links = [LinkSpec("shm", workers, 60.0)]
    return make_plan(config_of(pattern, workers), facts, pattern, links, 20, Saving(), "auto", tried_s=tried_s)


def predicted(pattern: Pattern, workers: int, facts: Facts) -> StepPlan:
    step = planned(pattern, workers, facts).step
    assert step is not None
    assert step.whole_s == sum(step.seconds.values())
    return step


def advised(pattern: Pattern, workers: int, facts: Facts, tried_s: float = 0.0) -> str:
    return planned(pattern, workers, facts, tried_s).advice


def takes_s(exchanges: int, nbytes: float, speed: LinkSpeed = SPEED) -> float:
    return exchanges * speed.latency_s + nbytes / speed.bytes_per_s


def sync_s(workers: int) -> float:
    """Return the time of the small all-reduce that synchronizes all workers once per step."""
    return takes_s(1, ring(8 * tail_numel(workers, NUM_BLOCKS), workers))


# -- each part


def test_tensor_parallel_step_time_is_partial_compute_plus_communication() -> None:
    facts = facts_of(tensor=2, link=SPEED)
    step = predicted(Tensor(), 2, facts)
    assert step.seconds == pytest.approx(
        {
            "computing": 0.8 + LOOP_S,
            "optimizer": 0.05,
            "exchanging": takes_s(2 * NUM_BLOCKS, ring(8 * MB, 2)) + sync_s(2),
        }
    )
    assert step.link == "link 800 Mbit/s measured"
    assert predicted(Tensor(), 2, facts_of(tensor=2)).link == "link 16 Gbit/s assumed"


def test_sharded_gathers_twice_and_scatters_once() -> None:
    gathered, reduced = all_gather_bytes("shm", 2 * WHOLE // 4, 4), reduce_scatter_bytes("shm", WHOLE, 4, ring)
    step = predicted(Sharded(), 4, facts_of(link=SPEED))
    exchanging = takes_s(3 * NUM_BLOCKS + 3, gathered + reduced) + sync_s(4) + SHARDING_S
    assert step.seconds == pytest.approx({"computing": 1.6 + LOOP_S, "optimizer": 0.025, "exchanging": exchanging})


def test_data_parallel_replicas_all_reduce_only_their_shard() -> None:
    step = predicted(Mesh(data=2, tensor=2), 4, facts_of(tensor=2, link=SPEED))
    exchanging = takes_s(2 * NUM_BLOCKS, ring(8 * MB, 2)) + sync_s(4) + takes_s(1, ring(WHOLE // 2, 2))
    assert step.seconds == pytest.approx({"computing": 0.8 + LOOP_S, "optimizer": 0.05, "exchanging": exchanging})


def test_pipeline_replicas_all_reduce_only_their_stage() -> None:
    facts = facts_of(microbatches=8, link=SPEED)
    step = predicted(Mesh(data=2, pipeline=2), 4, facts)
    costs = ScheduleInputs(facts, MeshLayout(pipeline=2)).costs
    flow = best(rank_schedules(costs, 2, 8, UNMEASURED, stages_per_rank=(1, 2), action_s=ACTION_S, cores=4.0)).predicted
    assert step.seconds == pytest.approx(
        {
            "computing": max(flow.busy_s) + LOOP_S,
            "waiting for stages": flow.step_s - max(flow.busy_s),
            "optimizer": 0.05,
            "exchanging": sync_s(4) + takes_s(1, ring(WHOLE // 2, 2)),
        }
    )


def test_workers_that_share_cores_take_longer() -> None:
    alone = predicted(Sharded(), 4, facts_of(cores=4.0)).seconds
    shared = predicted(Sharded(), 4, facts_of(cores=1.0)).seconds
    for part in ("computing", "optimizer"):
        assert shared[part] == pytest.approx(4 * alone[part])
    assert shared["exchanging"] == pytest.approx(alone["exchanging"] + 3 * SHARDING_S)
    disjoint = predicted(Sharded(), 4, facts_of(cores=1.0, per_host=1, between_hosts=True)).seconds
    assert disjoint["computing"] == pytest.approx(alone["computing"])


def test_tensor_parallelism_within_a_host_ignores_the_inter_host_link() -> None:
    """Ranks of a host are consecutive, and tensor is the innermost axis."""
    inside = predicted(Mesh(data=2, tensor=2), 4, facts_of(tensor=2, between_hosts=True, per_host=2, link=SPEED))
    across = predicted(Mesh(data=2, tensor=2), 4, facts_of(tensor=2, between_hosts=True, per_host=1, link=SPEED))
    saved = takes_s(2 * NUM_BLOCKS, ring(8 * MB, 2)) - takes_s(2 * NUM_BLOCKS, ring(8 * MB, 2), UNMEASURED)
    sharing = takes_s(0, ring(WHOLE // 2, 2))  # both workers of a host send their gradients through its interface
    assert across.seconds["exchanging"] - inside.seconds["exchanging"] == pytest.approx(saved - sharing)


@pytest.mark.parametrize("pattern", [Tensor(), Mesh(data=2, tensor=2)])
def test_the_plan_notes_tensor_parallelism_across_hosts(pattern: SplitPattern) -> None:
    workers = pattern.layout(2 if pattern.name == "tensor" else 4).world
    config = config_of(pattern, workers)
    across = facts_of(tensor=2, between_hosts=True, per_host=1)
    assert any("tensor=2 spans hosts (workers 0 and 1" in note for note in pattern.notes(across, config))
    inside = facts_of(tensor=2, between_hosts=True, per_host=2)
    assert not any("spans hosts" in note for note in pattern.notes(inside, config))


def test_no_prediction_without_a_measured_step() -> None:
    facts = facts_of(step_s=0.0)
    assert Sharded().costs.step_time(facts, config_of(Sharded(), 2), ring, "shm") is None
    assert AllReduce().costs.step_time(facts, config_of(AllReduce(), 2), ring, "shm") is None


# -- fewer workers

LAYOUTS: list[tuple[SplitPattern, int, dict[str, Any]]] = [
    (Sharded(), 2, {}),
    (Tensor(), 2, {"tensor": 2}),
    (Pipeline(), 2, {"microbatches": 8}),
    (Mesh(data=2, tensor=2), 4, {"tensor": 2}),
    (Mesh(data=2, pipeline=2), 4, {"microbatches": 8}),
    (Mesh(tensor=2, pipeline=2), 4, {"tensor": 2, "microbatches": 8}),
    (Sharded(replicas=2), 4, {}),
]


@pytest.mark.parametrize(("pattern", "workers", "known"), rest_full(LAYOUTS, keep=3), ids=str)
def test_one_worker_is_advised_only_on_a_slow_link_and_with_enough_memory(
    pattern: SplitPattern, workers: int, known: dict[str, Any]
) -> None:
    facts = on_link(SNAIL, **known)
    step = predicted(pattern, workers, facts)
    joined_s = pattern.workload.num_local_batches(workers) * 1.6 + 0.1  # one worker computes all local batches
    advice = advised(pattern, workers, facts)
    assert f"than {workers}: {format_seconds(joined_s)} per step instead of {format_seconds(step.whole_s)}" in advice
    assert "For a faster run, use --pattern allreduce --workers 1" in advice
    assert advised(pattern, workers, facts_of(**known)) == "", "the default link is fast"

    # A single worker needs 320 MB for parameters, gradients and optimizer state, however the batch is split.
    tight = on_link(SNAIL, memory_left=310 * MB, per_host=1, between_hosts=True, **known)
    assert "One worker is" not in advised(pattern, workers, tight)
    assert "One worker is" in advised(pattern, workers, changed(tight, memory_left=4 * GB))


def test_a_measured_step_time_overrides_the_prediction() -> None:
    assert "1.7 s per step instead of 3 s" in advised(Pipeline(), 2, facts_of(microbatches=8), tried_s=3.0)


def test_one_worker_pays_the_fixed_step_cost_once() -> None:
    facts = facts_of(step_cost=StepCost(1.0, 0.05, 0.1))
    assert predicted(Sharded(), 2, facts).alternatives[0].step_s == pytest.approx(1.0 + 24 * 0.05 + 0.1 + LOOP_S)


@pytest.mark.parametrize("pattern", [Sharded(), Sharded(accumulate=4)])
def test_single_worker_advice_adds_accumulation_to_fit_memory(pattern: SplitPattern) -> None:
    """320 MB of state and 320 MB of activations of both local batches fit in 420 MB as four 80 MB micro-batches."""
    facts = facts_of(link=SNAIL, memory_left=420 * MB)
    advice = advised(pattern, 2, facts)
    assert predicted(pattern, 2, facts).alternatives[0].bytes_on_host == 400 * MB
    assert "--pattern allreduce --workers 1 -o accumulate=4" in advice


def test_single_worker_advice_counts_unsharded_activations() -> None:
    """Unsharded, 320 + 160 MB do not fit in 450 MB."""
    facts = facts_of(link=SNAIL, tensor=2, memory_left=450 * MB)
    assert "-o accumulate=2" in advised(Tensor(), 2, facts)


def test_half_the_workers_may_be_advised() -> None:
    """The four workers would share two cores."""
    facts = facts_of(tensor=4, link=SPEED, cores=2.0)
    step = predicted(Tensor(), 4, facts)
    halves = 0.8 + LOOP_S + 0.05 + takes_s(2 * NUM_BLOCKS, ring(8 * MB, 2)) + sync_s(2)
    assert (step.alternatives[1].workers, step.alternatives[1].step_s) == (2, pytest.approx(halves))
    assert advised(Tensor(), 4, facts) == "", "it is close"
    assert "For a faster run, use --workers 2" in advised(Tensor(), 4, facts, tried_s=1.5)


def test_a_shorter_pipeline_assumes_the_slowest_link_for_unmeasured_pairs() -> None:
    """The first and last stage communicate, and they are a different pair of ranks with four stages than with eight."""
    speeds = dict.fromkeys((pair_name(a, b) for a, b in pairs_of(8)), SNAIL)
    facts = facts_of(link=SNAIL, named_links=speeds, microbatches=8)
    assert "One worker is" in advised(Pipeline(), 8, facts)


def test_data_parallelism_with_the_same_workers_may_be_advised() -> None:
    """The alternative has the time that the plan of ``allreduce`` itself would show."""
    facts = facts_of(tensor=2, link=LinkSpeed(0.08, 1e9))
    advice = advised(Tensor(), 2, facts)
    own = predicted(AllReduce(), 2, facts_of(share_s=0.8, link=facts.machines.link))
    assert advice.endswith(f"or --pattern allreduce --workers 2 ({1000 * own.whole_s:.3g} ms).")
    tight = changed(facts, memory_left=500 * MB)  # enough for one of them
    assert "workers 2" not in advised(Tensor(), 2, tight)


def test_one_worker_gets_no_advice() -> None:
    assert advised(Sharded(), 1, facts_of(link=SNAIL)) == ""


@pytest.mark.parametrize(("pattern", "is_noted"), [(Pipeline(microbatches=4), True), (Pipeline(), False)])
def test_the_plan_notes_pipeline_options_with_one_worker(pattern: Pipeline, is_noted: bool) -> None:
    notes = pattern.notes(on_link(SPEED), config_of(pattern, 1))
    assert any("have no effect" in note for note in notes) == is_noted
