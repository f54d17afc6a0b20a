"""The pipeline simulator compared with closed forms, lower bounds, conservation of work and a naive simulator."""

from __future__ import annotations

import math
import random
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples
from tests.support.patterns.schedules import programs

from weft.cost import LinkSpeed
from weft.errors import ConfigError
from weft.patterns.model_parallel.planning.schedule.channels import channel_order, in_flight
from weft.patterns.model_parallel.planning.schedule.costs import Cost
from weft.patterns.model_parallel.planning.schedule.schedules import Action, Program, find, program
from weft.patterns.model_parallel.planning.schedule.simulate import FREE, peak_activations, simulate

links = st.builds(LinkSpeed, st.floats(0, 2), st.floats(0.2, 100) | st.just(math.inf))
randoms = st.randoms(use_true_random=False)


def any_costs(lists: Program, rnd: random.Random) -> list[Cost]:
    def one() -> Cost:
        return Cost(
            forward_s=rnd.uniform(0.1, 2),
            input_gradient_s=rnd.uniform(0.1, 2),
            weight_gradient_s=rnd.uniform(0, 2),
            output_bytes=rnd.choice([0, 1, 3]),
            activation_bytes=rnd.randrange(10),
        )

    return [one() for _ in range(lists.stages)]


def even_costs(v: int, output_bytes: float = 1.0) -> Cost:
    return Cost(
        forward_s=1 / v, input_gradient_s=1 / v, weight_gradient_s=1 / v, output_bytes=output_bytes, activation_bytes=1
    )


def seconds_of(action: Action, costs: list[Cost]) -> float:
    cost = costs[action.stage]
    return {
        "F": cost.forward_s,
        "I": cost.input_gradient_s,
        "W": cost.weight_gradient_s,
        "B": cost.input_gradient_s + cost.weight_gradient_s,
    }[action.kind]


@pytest.mark.full
@few_examples
@given(st.integers(1, 9), st.integers(1, 40), st.floats(0.01, 9), st.floats(0.01, 9), st.floats(0, 9))
def test_gpipe_and_1f1b_bubble_as_in_closed_form(ranks: int, microbatches: int, f: float, i: float, w: float) -> None:
    costs = [Cost(forward_s=f, input_gradient_s=i, weight_gradient_s=w)] * ranks
    for name in ("gpipe", "1f1b"):
        found = simulate(program(name, ranks, microbatches), [costs])
        assert found.bubble == pytest.approx((ranks - 1) / (microbatches + ranks - 1))
        assert found.step_s == pytest.approx((microbatches + ranks - 1) * (f + i + w))


def test_bubbles_match_recorded_values() -> None:
    """Bubbles in percent for 4 ranks, 16 microbatches and F = I = W.

    Links are free, or a hop takes 0.3 of a rank's forward pass.
    """
    free = {"gpipe": 15.8, "1f1b": 15.8, "looped-bfs": 8.6, "interleaved-1f1b": 8.6}
    free |= {"interleaved-zb": 3.0, "zbv": 3.0, "dualpipe-v": 3.0}
    hops = {"gpipe": 18.4, "1f1b": 26.6, "looped-bfs": 11.6, "interleaved-1f1b": 15.3}
    for name, percent in free.items():
        v = max(find(name).least_stages, 2 if name == "interleaved-zb" else 1)
        lists = program(name, 4, 16, v)
        assert 100 * simulate(lists, [[even_costs(v)] * lists.stages]).bubble == pytest.approx(percent, abs=0.05)
        if name in hops:
            for hop in (LinkSpeed(0.3, math.inf), LinkSpeed(0.0, 1 / 0.3)):
                bubble = simulate(lists, [[even_costs(v)] * lists.stages], hop).bubble
                assert 100 * bubble == pytest.approx(hops[name], abs=0.05)


@pytest.mark.full
@given(programs(), randoms, links)
def test_step_time_is_between_the_critical_path_and_serial_execution(
    lists: Program, rnd: random.Random, link: LinkSpeed
) -> None:
    costs = any_costs(lists, rnd)
    found = simulate(lists, [costs], link)
    work = [sum(seconds_of(a, costs) for a in row) for row in lists.actions]
    hops = sum(
        link.latency_s + costs[s].output_bytes / link.bytes_per_s
        for s in range(lists.stages - 1)
        if lists.ranks > 1 and lists.placement[s] != lists.placement[s + 1]
    )
    through = sum(c.forward_s + c.input_gradient_s for c in costs) + 2 * hops  # one microbatch, there and back
    travel = sum(link.latency_s + n / link.bytes_per_s for n in sent_bytes(lists, costs))
    assert found.step_s >= max(*work, through) * (1 - 1e-9)
    assert found.step_s <= (sum(work) + travel) * (1 + 1e-9)
    assert found.busy_s == pytest.approx(work)
    assert found.bubble == pytest.approx(1 - sum(work) / (lists.ranks * found.step_s))


def sent_bytes(lists: Program, costs: list[Cost]) -> list[float]:
    return [
        costs[a.stage if a.kind == "F" else a.stage - 1].output_bytes
        for sent in channel_order(lists).values()
        for a in sent
    ]


@pytest.mark.full
@given(programs(), randoms, links, st.sampled_from([1.0, 1.5, 2.0, math.inf]))
def test_ranks_run_their_actions_in_order_and_after_their_inputs(
    lists: Program, rnd: random.Random, link: LinkSpeed, cores: float
) -> None:
    costs = any_costs(lists, rnd)
    found = simulate(lists, [costs], link, cores=cores)
    assert [[span.action for span in spans] for spans in found.timeline] == [list(row) for row in lists.actions]
    given_at = {lists.produces(span.action): span.end_s for spans in found.timeline for span in spans}
    for spans in found.timeline:
        end = 0.0
        for span in spans:
            assert span.start_s >= end - 1e-9
            end = span.end_s
            needed = lists.needs(span.action)
            if needed is not None:
                assert span.start_s >= given_at[needed] - 1e-9


@few_examples
@given(programs(), randoms, links)
def test_matches_a_naive_simulator(lists: Program, rnd: random.Random, link: LinkSpeed) -> None:
    """The reference recomputes each action's end time from its dependencies until nothing changes."""
    costs = any_costs(lists, rnd)
    ends: dict[Action, float] = {}
    arrived: dict[Any, float] = {}
    changed = True
    while changed:
        changed = False
        for row in lists.actions:
            clock = 0.0
            for action in row:
                needed = lists.needs(action)
                if needed is not None and needed not in arrived:
                    break
                start = max(clock, arrived[needed] if needed is not None else 0.0)
                clock = start + seconds_of(action, costs)
                changed |= ends.get(action) != clock
                ends[action] = clock
                if lists.sends(action) is None:
                    arrived[lists.produces(action)] = clock
        for sent in channel_order(lists).values():
            free = 0.0
            for action in sent:
                if action not in ends:
                    break
                source = action.stage if action.kind == "F" else action.stage - 1
                free = max(free, ends[action]) + costs[source].output_bytes / link.bytes_per_s
                arrived[lists.produces(action)] = free + link.latency_s
    found = simulate(lists, [costs], link)
    for spans in found.timeline:
        for span in spans:
            assert span.end_s == pytest.approx(ends[span.action])


@pytest.mark.full
@given(programs(), randoms, links)
def test_slower_resources_never_shorten_a_step(lists: Program, rnd: random.Random, link: LinkSpeed) -> None:
    costs = any_costs(lists, rnd)
    step_s = simulate(lists, [costs], link).step_s
    worse = [
        simulate(lists, [costs], LinkSpeed(link.latency_s + 0.1, link.bytes_per_s)),
        simulate(lists, [costs], LinkSpeed(link.latency_s, link.bytes_per_s / 2)),
        simulate(lists, [costs], link, cores=lists.ranks / 2),
        simulate(lists, [costs], link, action_s=0.1),
    ]
    assert all(one.step_s >= step_s * (1 - 1e-9) for one in worse)
    assert simulate(lists, [costs], link, cores=lists.ranks).step_s == pytest.approx(step_s)
    assert simulate(lists, [costs], dict.fromkeys(channel_order(lists), link)).step_s == pytest.approx(step_s)


@pytest.mark.full
@few_examples
@given(programs(), randoms, st.sampled_from([1.0, 1.5, 2.0, 3.0]))
def test_shared_cores_conserve_work_and_never_all_idle(lists: Program, rnd: random.Random, cores: float) -> None:
    """With free links some rank can always compute: one core is busy from beginning to end."""
    costs = any_costs(lists, rnd)
    work = sum(seconds_of(a, costs) for row in lists.actions for a in row)
    found = simulate(lists, [costs], cores=cores)
    assert work / cores * (1 - 1e-9) <= found.step_s <= work * (1 + 1e-9)
    assert simulate(lists, [costs], cores=1).step_s == pytest.approx(work)


def test_two_ranks_on_one_core_take_turns() -> None:
    """By hand, F = B = 1: rank 0 alone until 1; both at half speed until 3 (0F1, 1F0); rank 1 alone until 5; both until 7."""
    costs = [Cost(forward_s=1, input_gradient_s=0.5, weight_gradient_s=0.5)] * 2
    found = simulate(program("gpipe", 2, 2), [costs], cores=1)
    assert [t for span in found.timeline[0] for t in span[:2]] == pytest.approx([0, 1, 1, 3, 5, 7, 7, 8])
    assert [t for span in found.timeline[1] for t in span[:2]] == pytest.approx([1, 3, 3, 4, 4, 5, 5, 7])
    assert found.bubbles == pytest.approx((1 - 6 / 8, 1 - 6 / 8)), "by the clock: waiting, not sharing"


def test_a_channel_carries_one_message_at_a_time() -> None:
    """By hand: F 1 s, messages 3 s and 10 s of latency. They leave at 1 and 4."""
    costs = [Cost(forward_s=1, input_gradient_s=0, weight_gradient_s=0, output_bytes=3)] * 2
    link = LinkSpeed(10.0, 1.0)
    aside = simulate(program("gpipe", 2, 2), [costs], link).timeline
    assert [s.start_s for s in aside[0][:2]] == [0, 1]
    assert [s.start_s for s in aside[1][:2]] == [14, 17]


@few_examples
@given(programs(), randoms)
def test_memory_and_messages_are_counted(lists: Program, rnd: random.Random) -> None:
    costs = any_costs(lists, rnd)
    found = simulate(lists, [costs])
    assert found.messages == sum(map(len, channel_order(lists).values()))
    held = in_flight(lists)
    for rank in range(lists.ranks):
        stages = [s for s in range(lists.stages) if lists.placement[s] == rank]
        each = [held[s] * costs[s].activation_bytes for s in stages]
        assert max(each) <= peak_activations(lists, [costs])[rank] <= sum(each)


def test_invalid_simulation_inputs_are_rejected() -> None:
    lists, costs = program("gpipe", 2, 2), [even_costs(1)] * 2
    with pytest.raises(ConfigError, match=r"one cost per stage \(2\), but got 1"):
        simulate(lists, [costs[:1]])
    with pytest.raises(ConfigError, match="cores=0"):
        simulate(lists, [costs], cores=0)
    with pytest.raises(ConfigError, match="action_s=-1"):
        simulate(lists, [costs], action_s=-1)
    with pytest.raises(ConfigError, match="No link speed was given from rank 1 to 0, but gpipe uses"):
        simulate(lists, [costs], {(0, 1): FREE})
    with pytest.raises(ConfigError, match="is invalid. A link needs"):
        simulate(lists, [costs], LinkSpeed(0.0, 0.0))
    with pytest.raises(ConfigError, match="forward_s=nan is invalid"):
        Cost(forward_s=math.nan, input_gradient_s=0, weight_gradient_s=0)
    with pytest.raises(ConfigError, match="computes nothing for micro-batch 1"):
        simulate(
            replace(lists, actions=tuple(tuple(a for a in row if a.microbatch == 0) for row in lists.actions)), [costs]
        )
