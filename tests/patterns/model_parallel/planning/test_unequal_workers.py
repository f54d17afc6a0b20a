"""A pipeline's stages follow the speed and memory of each worker, and the forecasts follow the stages."""

import random

import pytest
from msgspec.structs import replace
from tests.support.facts import MB, facts_of

import weft
from weft.config import Config, Measurements, TaskRef
from weft.driver.planning.memory import step_bytes
from weft.engine.aspects import LOOP_S
from weft.engine.facts import OptimizerFacts, StepTemporaries
from weft.engine.machines import WorkerResources
from weft.patterns.model_parallel.planning import forecast

PIPELINE = weft.Pipeline(schedule="1f1b")
MESH = weft.Mesh(data=2, pipeline=2, schedule="1f1b")


def facts_with(speeds=(1, 1), rooms_mb=None, microbatches=8, **fields):
    facts = facts_of(microbatches=microbatches, **fields)
    rooms_mb = rooms_mb or [0] * len(speeds)
    workers = [WorkerResources(speed=s, gpu_bytes=mb * MB) for s, mb in zip(speeds, rooms_mb, strict=True)]
    return replace(facts, machines=replace(facts.machines, workers=workers))


def config_of(pattern, workers=2, choice=None):
    measured = Measurements(world=workers, transport="shm", pipeline=choice)
    return Config(task=TaskRef("none"), pattern=pattern.name, workers=workers, batch=8, steps=10, measured=measured)


def step_seconds(pattern, facts):
    return pattern.costs.step_time(facts, config_of(pattern), lambda nbytes, world: nbytes, "shm").seconds


@pytest.mark.parametrize(
    ("pattern", "speeds", "rooms_mb", "items", "note"),
    [
        (PIPELINE, (0.4, 0.4), (4000, 2000), [4, 4], ""),
        (PIPELINE, (3, 1), None, [6, 2], "different speeds (100%, 33%)"),
        (PIPELINE, (0.1, 1), None, [1, 7], "different speeds (10%, 100%)"),
        (PIPELINE, (1, 1), (400, 130), [6, 2], "(limit 129 MB on pipeline worker 1)"),
        (PIPELINE, (1, 3), (0, 170), [5, 3], "(limit 169 MB on pipeline worker 1)"),
        (PIPELINE, (1, 1), (200, 80), [6, 2], "on pipeline worker 1"),  # nothing fits
        (MESH, (3, 3, 3, 1), None, [6, 2], "different speeds"),
        (MESH, (1, 1, 1, 1), (900, 900, 160, 900), [2, 6], "on pipeline worker 0"),
    ],
)
def test_stages_follow_speeds_and_rooms(pattern, speeds, rooms_mb, items, note):
    facts = facts_with(speeds, rooms_mb)
    config = config_of(pattern, len(speeds))
    assert pattern.placement.choose(facts, len(speeds)).items == items
    notes = " ".join(text for text in pattern.notes(facts, config) if "uneven" in text)
    assert note in notes if note else not notes
    assert not pattern.resolver.warnings(facts, config)


@pytest.mark.parametrize(
    ("pattern", "workers"),
    [
        (weft.Pipeline(), 2),
        (weft.Mesh(data=2, pipeline=2), 4),
        (weft.Mesh(data=2, pipeline=2, compress="int8"), 4),
        (weft.Mesh(tensor=2, pipeline=2), 4),
    ],
)
def test_stages_that_fit_also_fit_in_the_plan_of_the_run(pattern, workers):
    optimizer = OptimizerFacts(state_bytes=160 * MB, temporaries=StepTemporaries(copies=1))
    rng = random.Random(0)
    num_fitting = 0
    for _ in range(20):
        speeds = [rng.uniform(0.3, 2) for _ in range(workers)]
        rooms_mb = [rng.randint(65, 250) * workers for _ in range(workers)]
        facts = facts_with(speeds, rooms_mb, optimizer=optimizer, tensor=2 * (pattern.layout(workers).tensor > 1))
        if "closest" in pattern.placement.choose(facts, workers).why:
            continue
        num_fitting += 1
        by_rank = pattern.costs.memory_by_rank(facts, config_of(pattern, workers), "tcp")
        for memory, room_mb in zip(by_rank, rooms_mb, strict=True):
            assert sum(memory.values()) + max(0, step_bytes(memory, facts) - memory["activations"]) < room_mb * MB
    assert num_fitting >= 5


@pytest.mark.parametrize("microbatches", [0, 8], ids=["before the stages", "with stages"])
def test_the_state_that_is_compared_with_the_least_room_is_that_of_its_worker(microbatches):
    facts = facts_with(rooms_mb=(390, 130), microbatches=microbatches)
    assert PIPELINE.costs.state_memory(facts, 2, "tcp")["parameters"] == 20 * MB


def test_a_slow_worker_with_a_small_stage_does_not_delay_the_step():
    seconds = step_seconds(PIPELINE, facts_with((1, 1 / 3)))
    assert seconds["computing"] == pytest.approx(1.6 * 6 / 8, rel=0.03)
    assert seconds["optimizer"] == pytest.approx(0.1 * 6 / 8)


@pytest.mark.parametrize(("cores", "factor"), [(1.0, forecast.PIPELINE_SLOWDOWN), (2.0, 1.0)])
def test_sending_slows_down_only_hosts_without_a_spare_core(cores, factor):
    seconds = step_seconds(PIPELINE, facts_with(between_hosts=True, per_host=1, cores=cores))
    assert seconds["computing"] == pytest.approx(factor * 0.8, rel=0.02)


def test_busy_seconds_use_the_stored_stages_and_no_speeds():
    choice = MESH.placement.choose(facts_with((3, 1, 3, 1)), 4)
    busy = MESH.costs.busy_seconds(facts_with((1, 5, 1, 5)), config_of(MESH, 4, choice), "shm", [4, 4, 2, 2])
    assert busy == pytest.approx([1.7 * 6 / 8, 1.7 * 2 / 8, 0.9 * 6 / 8, 0.9 * 2 / 8], abs=0.01)


@pytest.mark.parametrize(
    ("pattern", "tensor", "examples", "passes"),
    [(weft.Sharded(), 0, [6, 2], [2.4, 0.8]), (weft.Tensor(), 2, [8, 8], [0.8, 0.8])],
)
def test_busy_seconds_without_a_pipeline(pattern, tensor, examples, passes):
    facts = facts_with((2, 1), microbatches=0, tensor=tensor)
    busy = pattern.costs.busy_seconds(facts, config_of(pattern), "shm", examples)
    assert busy == pytest.approx([seconds + 0.05 + LOOP_S for seconds in passes])
