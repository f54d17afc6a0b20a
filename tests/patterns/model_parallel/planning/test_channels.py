"""Schedule validation, and the order and number of messages, compared with randomly interleaved executions."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.few_examples import few_examples
from tests.support.patterns.schedules import programs

from weft.errors import ConfigError
from weft.patterns.model_parallel.planning.schedule.channels import (
    Transfer,
    channel_order,
    issue_order,
    validate,
)
from weft.patterns.model_parallel.planning.schedule.schedules import Action, Program, program


def with_rows(lists: Program, *rows: str) -> Program:
    """Rows as "0F0 0B0"; stages and microbatches of one digit."""
    actions = tuple(tuple(Action(int(a[0]), a[1], int(a[2])) for a in row.split()) for row in rows)  # type: ignore[arg-type]
    return replace(lists, actions=actions)


TWO = program("1f1b", 2, 2)


def test_invalid_schedules_are_rejected() -> None:
    wrong = {
        (
            "0F0 0F1 0B0 0B1",
            "1F0 1B0 1F1",
        ): "stage 1 computes F for micro-batch 1. It needs a forward pass .F. and either a full backward pass",
        ("0F0 0F1 0B0 0B1", "1F0 1B0 1F1 1I1"): "F, I for micro-batch 1. It needs",
        ("0F0 0F1 0B0", "1F0 1B0 1F1 1B1"): "stage 0 computes F for micro-batch 1",
        ("0F0 0F1 0B0 0B1", "1F0 1B0 1B1 1F1"): "rank 1 would compute 1B1 before 1F1",
        ("0F0 0F1 0B0 0B1", "1F0 1W0 1I0 1F1 1B1"): "rank 1 would compute 1W0 before 1I0",
        ("0F0 0F1 0B0 0B1", "1F0 1I0 1B0 1F1 1B1"): "rank 1 would compute 1B0 but a backward pass must be either full",
        ("0F0 0F1 0F0 0B0 0B1", "1F0 1B0 1F1 1B1"): "rank 0 would compute 0F0 for the second time",
        ("0F0 0F1 0B0 0B1 1F0", "1B0 1F1 1B1"): "rank 0 would compute 1F0 but stage 1 runs on rank 1",
        (
            "0F0 0F1 0B0 0B1 0F2",
            "1F0 1B0 1F1 1B1",
        ): "rank 0 would compute 0F2 but there are 2 stages and 2 micro-batches",
    }
    for rows, message in wrong.items():
        with pytest.raises(ConfigError, match=message):
            validate(with_rows(TWO, *rows))


def test_a_deadlocking_schedule_is_rejected() -> None:
    with pytest.raises(
        ConfigError,
        match="deadlocks: rank 0 waits before 0B0 for 1B or I of micro-batch 0; rank 1 waits before 1F1 for 0F of micro-batch 1",
    ):
        validate(with_rows(TWO, "0F0 0B0 0F1 0B1", "1F0 1F1 1B0 1B1"))


@pytest.mark.full
@few_examples
@given(programs(), st.randoms(use_true_random=False))
def test_validate_agrees_with_simulation_after_a_swap(lists: Program, rnd: random.Random) -> None:
    rows = [list(row) for row in lists.actions]
    row = rows[rnd.randrange(len(rows))]
    k = rnd.randrange(len(row) - 1)
    row[k], row[k + 1] = row[k + 1], row[k]
    swapped = replace(lists, actions=tuple(map(tuple, rows)))
    try:
        validate(swapped)
    except ConfigError:
        assert not runs(swapped, rnd)[0]
    else:
        assert runs(swapped, rnd)[0]


@few_examples
@given(programs())
def test_channel_order_matches_the_sends_and_receives(lists: Program) -> None:
    order = channel_order(lists)
    sent = Counter(action for actions in order.values() for action in actions)
    needed = [
        (lists.placement[n.stage - 1 if n.forward else n.stage + 1], rank, n)
        for rank, row in enumerate(lists.actions)
        for action in row
        if (n := lists.needs(action)) is not None
    ]
    between = sorted((a, b, n) for a, b, n in needed if a != b)
    assert between == sorted((*channel, lists.produces(a)) for channel, actions in order.items() for a in actions)
    assert all(n == 1 for n in sent.values())
    for (source, _), actions in order.items():
        at = [lists.actions[source].index(action) for action in actions]
        assert at == sorted(at)


class Arrivals(NamedTuple):
    messages: int
    overtaken: int  # the most messages that arrive before the one that is needed next
    held: int  # the largest backlog of the slowest possible receiver


def most_overtaken(program: Program, channel: tuple[int, int], sent: list[Action]) -> int:
    arriving = iter(sent)
    kept: set[object] = set()
    most = 0
    coming = {program.produces(action) for action in sent}
    for action in program.actions[channel[1]]:
        needed = program.needs(action)
        if needed is None or needed not in coming:
            continue
        while needed not in kept:
            given = program.produces(next(arriving))
            assert given is not None
            kept.add(given)
        kept.remove(needed)
        most = max(most, len(kept))
    return most


def arrivals(lists: Program) -> dict[tuple[int, int], Arrivals]:
    return {
        channel: Arrivals(
            len(sent), most_overtaken(lists, channel, sent), runs(lists, random.Random(0), last=channel[1])[1][channel]
        )
        for channel, sent in channel_order(lists).items()
    }


def test_messages_arrive_in_order_of_use_except_in_v_schedules() -> None:
    """In a V schedule, activations and gradients share a channel, so one message may arrive before it is needed."""
    for name in ("gpipe", "1f1b", "interleaved-1f1b", "looped-bfs", "interleaved-zb"):
        for ranks in (3, 4, 7):
            assert all(a.overtaken == 0 for a in arrivals(program(name, ranks, 16)).values()), name
    for name in ("zbv", "dualpipe-v"):
        overtaken = {c: a.overtaken for c, a in arrivals(program(name, 4, 16)).items()}
        assert set(overtaken.values()) == {0, 1}, overtaken


@settings(max_examples=40)
@given(programs())
def test_the_issue_order_finishes_even_if_every_send_waits_for_its_receiver(lists: Program) -> None:
    orders = [issue_order(lists, rank) for rank in range(lists.ranks)]
    assert [tuple(each for each in order if isinstance(each, Action)) for order in orders] == list(lists.actions)
    held: list[set[object]] = [{None} for _ in orders]
    while any(orders):
        before = sum(map(len, orders))
        for rank, order in enumerate(orders):
            if order and isinstance(order[0], Action):
                assert lists.needs(order[0]) in held[rank]
                held[rank].add(lists.produces(order.pop(0)))
            elif order and isinstance(sent := order[0], Transfer) and sent.sender == rank:
                if orders[sent.receiver][0] == sent:
                    held[rank].remove(order.pop(0).message)
                    held[sent.receiver].add(orders[sent.receiver].pop(0).message)
        assert sum(map(len, orders)) < before, "deadlock"


def test_message_counts_and_backlogs() -> None:
    assert arrivals(program("gpipe", 2, 8)) == {(0, 1): (8, 0, 8), (1, 0): (8, 0, 8)}
    assert arrivals(program("1f1b", 2, 8)) == {(0, 1): (8, 0, 2), (1, 0): (8, 0, 2)}
    assert arrivals(program("zbv", 1, 8)) == {}, "a V turns on the last rank, and one rank sends nothing"


def runs(lists: Program, rnd: random.Random, last: int = -1) -> tuple[bool, Counter[tuple[int, int]]]:
    """Execute the actions in a random order, running rank ``last`` only when no other rank can run.

    Return whether the program finishes, and the peak backlog of each channel.
    """
    at = [0] * lists.ranks
    there: set[object] = set()
    held: Counter[tuple[int, int]] = Counter()
    most: Counter[tuple[int, int]] = Counter()
    done: set[Action] = set()

    def able(rank: int) -> bool:
        if at[rank] == len(lists.actions[rank]):
            return False
        action = lists.actions[rank][at[rank]]
        stage, kind, m = action
        inside = {"F": [], "B": ["F"], "I": ["F"], "W": ["I"]}[kind]
        return (lists.needs(action) is None or lists.needs(action) in there) and all(
            Action(stage, before, m) in done
            for before in inside  # type: ignore[arg-type]
        )

    while ready := [rank for rank in range(lists.ranks) if able(rank)]:
        rank = rnd.choice([r for r in ready if r != last] or [last])
        action = lists.actions[rank][at[rank]]
        at[rank] += 1
        done.add(action)
        if (needed := lists.needs(action)) is not None:
            held[lists.placement[needed.stage + (-1 if needed.forward else 1)], rank] -= 1
        if (given := lists.produces(action)) is not None:
            there.add(given)
            channel = rank, lists.placement[given.stage]
            held[channel] += 1
            most[channel] = max(most[channel], held[channel])
    return all(k == len(row) for k, row in zip(at, lists.actions)), most
