"""A run chooses its pipeline schedule once, from link speed and memory. Speeds and timings are given, not measured."""

from __future__ import annotations

import importlib
import math
from typing import Any

import msgspec
import pytest
from tests.support.facts import MB, changed, facts_of
from tests.support.tiers import rest_full

from weft.clusters.base import LinkSpec
from weft.codecs.selection import LinkRow
from weft.config import Config, Measurements, TaskRef
from weft.cost import GIGABIT, UNMEASURED, LinkSpeed
from weft.driver.planning.auto_choices import MeasureResults, Resolved, representative_pairs, resolve
from weft.engine.facts import Facts
from weft.engine.machines import LIBRARY_BYTES, PROCESS_BYTES
from weft.job.measurements import MeasureRequest
from weft.patterns import registry
from weft.patterns.model_parallel.layout import MeshLayout
from weft.patterns.model_parallel.pattern import Mesh, Pipeline
from weft.patterns.model_parallel.planning.facts import PipelineFacts, TensorFacts
from weft.patterns.model_parallel.planning.schedule.choose import best, rank_schedules
from weft.patterns.model_parallel.planning.schedule_choice import (
    ACCUMULATION_COPIES,
    USABLE_SHARE,
    ChosenPipeline,
    PipelineOptions,
    PipelinePlanner,
    ScheduleInputs,
    worthwhile_microbatches,
)
from weft.report.exporters import SilentObserver
from weft.testing import throttle

pytestmark = pytest.mark.usefixtures("split_finely")

QUICK, SLOW = LinkSpeed(10e-6, 1e10), LinkSpeed(0.2, 1e5)
SCHEDULES = {QUICK: "interleaved-1f1b", SLOW: "1f1b"}  # of two workers, by the simulator


class Hosts:
    """A stub session that provides only ``hosts``."""

    def __init__(self, *hosts: tuple[int, ...]) -> None:
        self.hosts = hosts


class Measuring:
    """A stub for the temporary workers that measure links. ``speeds`` overrides ``speed`` for single pairs."""

    def __init__(self, speed: LinkSpeed, speeds: dict[tuple[int, int], LinkSpeed] | None = None) -> None:
        self.speed, self.speeds, self.orders = speed, speeds or {}, list[MeasureRequest]()

    def __call__(self, order: MeasureRequest, *_: Any) -> MeasureResults:
        self.orders.append(order)
        each = [(list(pair), self.speeds.get(pair, self.speed)) for pair in order.pairs]
        each.append((list(range(order.config.workers)), self.speed))
        return MeasureResults(
            [LinkRow(members=m, latency_s=s.latency_s, bytes_per_s=s.bytes_per_s) for m, s in each], []
        )


def config_of(workers: int, pattern: str = "pipeline", **options: Any) -> Config:
    slow = [throttle(rank, 400_000).to_dict() for rank in range(workers)]  # a link of unknown speed
    return Config(
        task=TaskRef("none"), pattern=pattern, pattern_options=options, workers=workers, batch=24, faults=slow
    )


def resolved(
    monkeypatch: pytest.MonkeyPatch, config: Config, facts: Facts, measuring: Measuring, *, transport: str = "tcp"
) -> Resolved:
    monkeypatch.setattr(importlib.import_module("weft.driver.planning.auto_choices"), "measure", measuring)
    pattern = registry.build(config.pattern, config.pattern_options)
    link = LinkSpec(transport, config.workers, 60.0)
    return resolve(config, facts, pattern, link, Hosts(), SilentObserver())  # type: ignore[arg-type]


def taken(found: Resolved) -> tuple[str, tuple[range, ...]]:
    """Return the schedule and the stages, as the driver and the workers look them up."""
    assert isinstance(found.pattern, Pipeline | Mesh)
    chosen = found.pattern.split(found.facts, found.config.workers).chosen
    assert chosen is not None
    return chosen.program.schedule, chosen.stages


# -- by the link


@pytest.mark.full
def test_links_are_measured_only_if_the_choice_depends_on_them() -> None:
    facts = facts_of(microbatches=8)
    near, far = msgspec.structs.replace(config_of(2), faults=[]), config_of(2)
    assert Pipeline().placement.links_to_measure(facts, near) == {}
    assert Pipeline().placement.links_to_measure(facts, far) == {"0-1": [(0, 1)]}
    assert Pipeline().placement.links_to_measure(changed(facts, between_hosts=True), near) == {"0-1": [(0, 1)]}
    assert Pipeline(schedule="1f1b").placement.links_to_measure(facts, far) == {}, "there is nothing to choose"
    copies = Mesh(data=2, pipeline=2).placement.links_to_measure(facts, config_of(4))
    assert copies == {"0-1": [(0, 1), (2, 3)]}
    assert Pipeline().placement.links_to_measure(facts_of(microbatches=3), config_of(3)).keys() == {"0-1", "1-2", "0-2"}


@pytest.mark.parametrize("speed", SCHEDULES)
def test_the_schedule_is_the_best_for_the_link_that_was_measured(
    monkeypatch: pytest.MonkeyPatch, speed: LinkSpeed
) -> None:
    facts, measuring = facts_of(microbatches=8), Measuring(speed)
    found = resolved(monkeypatch, config_of(2), facts, measuring)
    assert len(measuring.orders) == 1
    assert taken(found)[0] == SCHEDULES[speed]
    truth = best(
        rank_schedules(
            ScheduleInputs(facts, MeshLayout(pipeline=2)).costs, 2, 8, speed, stages_per_rank=(1, 2), cores=8.0 / 2
        )
    )
    assert taken(found) == (truth.schedule.name, truth.partition)
    assert found.config.measured is not None
    assert found.config.measured.neighbours == {"0-1": speed}
    assert found.new_measurements == msgspec.to_builtins(found.config.measured) | {"ways": []}
    assert "measured" in found.pattern.resolver.choices(found.facts, found.config, "tcp")["schedule"]


def test_the_slowest_link_between_two_stages_decides(monkeypatch: pytest.MonkeyPatch) -> None:
    """The replicas of a pipeline run in lockstep."""
    config = config_of(4, "mesh", data=2, pipeline=2)
    disjoint = Hosts((0,), (1,), (2,), (3,))
    measuring = Measuring(QUICK, {(2, 3): SLOW})
    monkeypatch.setattr(importlib.import_module("weft.driver.planning.auto_choices"), "measure", measuring)
    pattern, link = Mesh(data=2, pipeline=2), LinkSpec("tcp", 4, 60.0)
    found = resolve(config, facts_of(microbatches=8), pattern, link, disjoint, SilentObserver())  # type: ignore[arg-type]
    assert measuring.orders[0].pairs == [(0, 1), (2, 3)]
    assert taken(found)[0] == SCHEDULES[SLOW]


def test_one_pair_is_measured_per_pair_of_hosts() -> None:
    neighbours = {"0-1": [(0, 2), (1, 3)], "1-2": [(2, 4), (3, 5)]}
    assert representative_pairs(neighbours, [(0, 1), (2, 3, 4, 5)]) == {
        (0, 2): (0, 2),
        (1, 3): (0, 2),
        (2, 4): (2, 4),
        (3, 5): (2, 4),
    }
    assert set(representative_pairs(neighbours, []).values()) == {(0, 2)}


def test_a_choice_for_an_unmeasured_link_is_also_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    config, measuring = msgspec.structs.replace(config_of(2), faults=[]), Measuring(SLOW)
    found = resolved(monkeypatch, config, facts_of(microbatches=8), measuring, transport="shm")
    assert not measuring.orders
    assert found.config.measured is not None
    assert found.config.measured.pipeline is not None
    assert found.config.measured.pipeline.schedule == SCHEDULES[QUICK]
    assert found.new_measurements is not None
    assert "assumed" in found.config.measured.pipeline.why


# -- resume


def test_resume_keeps_the_pipeline_despite_new_link_and_block_timings(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    before = resolved(monkeypatch, config_of(2), facts_of(microbatches=8), Measuring(SLOW))
    config = msgspec.json.decode(msgspec.json.encode(before.config), type=Config)
    slower = facts_of(microbatches=8)
    first, *rest = PipelineFacts.of(slower).items
    items = [msgspec.structs.replace(first, forward_s=1.0), *rest]
    uneven = slower.with_family(msgspec.structs.replace(PipelineFacts.of(slower), items=items))
    measuring = Measuring(QUICK)
    again = resolved(monkeypatch, config, uneven, measuring)
    assert not measuring.orders
    assert again.new_measurements is None
    assert taken(again) == taken(before)
    assert taken(again) != taken(resolved(monkeypatch, config_of(2), uneven, measuring)), "else it is no test"


@pytest.mark.parametrize(
    ("before", "after"),
    rest_full(
        [
            ({"data": 2, "pipeline": 2}, {"pipeline": 4}),
            ({"pipeline": 4}, {"data": 2, "pipeline": 2}),
            ({"pipeline": 4}, {"pipeline": 4, "stages_per_worker": 2}),
        ]
    ),
)
def test_another_layout_of_the_same_world_size_is_measured_again(
    monkeypatch: pytest.MonkeyPatch, before: dict[str, int], after: dict[str, int]
) -> None:
    facts = facts_of(microbatches=8, share_s=8.0)  # long enough for more stages to pay on a fast link
    was = resolved(monkeypatch, config_of(4, "mesh", **before), facts, Measuring(QUICK))
    config = msgspec.structs.replace(was.config, pattern_options=after)
    measuring = Measuring(SLOW)
    now = resolved(monkeypatch, config, facts, measuring)
    assert len(measuring.orders) == 1
    assert taken(now) == taken(resolved(monkeypatch, config_of(4, "mesh", **after), facts, measuring))
    assert now.config.measured is not None
    assert set(now.config.measured.neighbours.values()) == {SLOW}


def test_microbatches_grow_with_the_size_up_to_four_per_worker() -> None:
    size = 160 * MB
    for grain, chunks, expected in [(2 * size, 1, 1), (size // 4, 1, 4), (size // 4, 2, 2), (1, 1, 8), (0, 3, 3)]:
        config = msgspec.structs.replace(config_of(2), grain_bytes=grain)
        assert worthwhile_microbatches(size, config, Pipeline().layout(2), chunks) == expected


@pytest.mark.parametrize(
    ("rows", "workers", "expected"),
    [(32, 2, 2), (544, 2, 4), (544, 4, 8), (8192, 2, 8), (8192, 4, 16), (8192, 8, 32), (math.inf, 3, 12)],
)
def test_few_rows_get_fewer_microbatches(rows: float, workers: int, expected: int) -> None:
    config = msgspec.structs.replace(config_of(workers), grain_bytes=1)
    assert worthwhile_microbatches(240 * MB, config, Pipeline().layout(workers), 1, rows) == expected


def test_microbatches_fill_their_rounds_unless_their_number_may_change_the_loss() -> None:
    config = msgspec.structs.replace(config_of(4), grain_bytes=48 * MB + 1)
    assert worthwhile_microbatches(240 * MB, config, Pipeline().layout(4), 1, rows=8192) == 8
    assert worthwhile_microbatches(240 * MB, config, Pipeline().layout(4), 1) == 5


def test_a_new_pipeline_has_a_microbatch_per_worker_if_that_cannot_change_the_loss() -> None:
    config = msgspec.structs.replace(config_of(8), grain_bytes=4 * MB)
    layout = Pipeline().layout(8)
    assert worthwhile_microbatches(26 * MB, config, layout, 1) == 7
    assert worthwhile_microbatches(26 * MB, config, layout, 1, is_neutral=True) == 8

    choice = Pipeline().placement.choose(facts_of(microbatches=7), 8)
    choice = msgspec.structs.replace(choice, key=msgspec.structs.replace(choice.key, is_by_size=True))
    stored = msgspec.structs.replace(config, measured=Measurements(world=8, transport="shm", pipeline=choice))
    assert worthwhile_microbatches(26 * MB, stored, layout, 1, is_neutral=True) == 7


def test_another_transport_triggers_a_new_choice(monkeypatch: pytest.MonkeyPatch) -> None:
    facts = facts_of(microbatches=8)
    was = resolved(monkeypatch, config_of(2), facts, Measuring(QUICK))
    now = resolved(monkeypatch, was.config, facts, Measuring(SLOW), transport="gloo")
    assert (taken(was)[0], taken(now)[0]) == (SCHEDULES[QUICK], SCHEDULES[SLOW])


def test_compression_keeps_the_stages_on_another_transport(monkeypatch: pytest.MonkeyPatch) -> None:
    facts, options = facts_of(microbatches=8), {"data": 2, "pipeline": 2, "compress": "int8"}
    was = resolved(monkeypatch, config_of(4, "mesh", **options), facts, Measuring(QUICK))
    measuring = Measuring(SLOW)
    now = resolved(monkeypatch, was.config, facts, measuring, transport="gloo")
    assert taken(now) == taken(was)
    assert not measuring.orders
    again = resolved(monkeypatch, now.config, facts, measuring, transport="gloo")
    assert taken(again) == taken(was)


def test_a_new_layout_discards_old_link_measurements(monkeypatch: pytest.MonkeyPatch) -> None:
    facts = facts_of(microbatches=8)
    was = resolved(monkeypatch, config_of(4, "mesh", pipeline=4), facts, Measuring(QUICK))
    after = {"pipeline": 4, "schedule": "gpipe"}
    config = msgspec.structs.replace(was.config, pattern_options=after)
    now = resolved(monkeypatch, config, facts, Measuring(SLOW))
    assert taken(now)[0] == "gpipe"
    assert now.config.measured is not None
    assert now.config.measured.neighbours == {}


@pytest.mark.parametrize("measured", [None, {"world": 2, "carrier": "tcp", "compress": "", "why": ""}])
def test_the_config_of_an_older_run_still_resumes(
    monkeypatch: pytest.MonkeyPatch, measured: dict[str, Any] | None
) -> None:
    old = msgspec.to_builtins(config_of(2)) | {"measured": measured}
    config = msgspec.json.decode(msgspec.json.encode(old), type=Config)
    found = resolved(monkeypatch, config, facts_of(microbatches=8), Measuring(SLOW))
    assert taken(found)[0] == SCHEDULES[SLOW]


def test_a_pattern_without_a_pipeline_records_no_choice(monkeypatch: pytest.MonkeyPatch) -> None:
    measuring = Measuring(QUICK)
    found = resolved(monkeypatch, config_of(2, "sharded"), facts_of(), measuring)
    assert (found.config.measured, found.new_measurements, measuring.orders) == (None, None, [])


# -- within memory


def choose(facts: Facts, asked: PipelineOptions, workers: int) -> ChosenPipeline:
    planner = PipelinePlanner(facts, asked, MeshLayout(pipeline=workers, tensor=asked.tensor))
    return planner.expand(planner.best())


def taken_bytes(facts: Facts, workers: int) -> float:
    """Return the largest memory use of any worker: parameters, gradients, AdamW's two moments and peak activations."""
    chosen = choose(facts, PipelineOptions(), workers)
    state = [0.0] * workers
    for stage, items in enumerate(chosen.stages):
        state[chosen.program.placement[stage]] += len(items) * 4 * 10 * MB
    return max(s + a for s, a in zip(state, chosen.activation_bytes, strict=True))


@pytest.mark.parametrize("per_host", [2, 4])
def test_the_choice_respects_the_memory_of_a_host(per_host: int) -> None:
    slow = {"between_hosts": True, "output_bytes": 8 * MB}  # where it is better to send less, and hold more
    free = facts_of(microbatches=8, per_host=per_host, activation_bytes=1600 * MB, **slow)
    most = taken_bytes(free, 2)

    def with_room(nbytes: float) -> Facts:
        room = (nbytes + ACCUMULATION_COPIES * 10 * MB) / USABLE_SHARE
        return changed(free, memory_left=int(LIBRARY_BYTES + per_host * (PROCESS_BYTES + room)))

    tight = with_room(0.9 * most)
    assert taken_bytes(tight, 2) <= 0.9 * most
    assert choose(tight, PipelineOptions(), 2).program.schedule != choose(free, PipelineOptions(), 2).program.schedule
    assert taken_bytes(with_room(1.01 * most), 2) == most


def test_workers_that_share_a_core_have_no_bubbles_to_fill() -> None:
    facts = facts_of(microbatches=8, cores=1.0, per_host=2)
    truth = best(
        rank_schedules(
            ScheduleInputs(facts, MeshLayout(pipeline=2)).costs, 2, 8, UNMEASURED, stages_per_rank=(1, 2), cores=1.0
        )
    )
    assert choose(facts, PipelineOptions(), 2).program.schedule == truth.schedule.name == "1f1b"
    assert choose(facts_of(microbatches=8), PipelineOptions(), 2).program.schedule == "interleaved-1f1b"


def test_if_nothing_fits_the_closest_schedule_is_chosen_and_reported() -> None:
    chosen = choose(facts_of(microbatches=8, gpu_memory_left=10**6), PipelineOptions(), 2)
    assert "closest to the limit, at 220 MB of memory (limit 950 kB per worker)" in chosen.why


def test_between_hosts_a_slower_link_is_assumed() -> None:
    facts = facts_of(microbatches=8)
    assert ScheduleInputs(facts, MeshLayout(pipeline=2)).speed == UNMEASURED
    assert ScheduleInputs(changed(facts, between_hosts=True), MeshLayout(pipeline=2)).speed == GIGABIT


def test_the_choice_survives_serialization_of_the_facts() -> None:
    """The driver and every worker make the same choice from equal facts, however they received them."""
    facts = facts_of(microbatches=8)
    sent = msgspec.convert(msgspec.to_builtins(facts), Facts, strict=False)
    assert choose(sent, PipelineOptions(), 2) == choose(facts, PipelineOptions(), 2)
    assert PipelineFacts.of(sent) == PipelineFacts.of(facts)


def test_tensor_parallelism_reduces_the_time_and_memory_of_a_stage() -> None:
    facts = facts_of(microbatches=8, tensor=2, activation_bytes=1600 * MB)
    assert TensorFacts.of(facts) is not None
    whole, halved = (
        ScheduleInputs(facts, MeshLayout(pipeline=2)),
        ScheduleInputs(facts, MeshLayout(pipeline=2, tensor=2)),
    )
    computed = TensorFacts.of(facts).compute_s / (facts.profile.step_s - facts.profile.optimizer_s)
    kept = TensorFacts.of(facts).activation_bytes / facts.profile.activation_bytes
    assert 0 < computed < 1
    assert 0 < kept < 1
    for one, other in zip(whole.costs, halved.costs, strict=True):
        assert other.seconds == pytest.approx(computed * one.seconds)
        assert other.activation_bytes == pytest.approx(kept * one.activation_bytes)
        assert other.output_bytes == one.output_bytes  # stage outputs are not sharded
        assert other.state_bytes < one.state_bytes
    held = [choose(facts, PipelineOptions("1f1b", tensor=degree), 2).activation_bytes for degree in (1, 2)]
    assert held[1] == pytest.approx([kept * nbytes for nbytes in held[0]])
