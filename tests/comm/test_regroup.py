"""Rendezvous after ranks leave or join: all live ranks form one group, and none is left waiting."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable

import pytest
import torch
from tests.support.endpoints import Mesh, in_thread, kill
from tests.support.tiers import rest_soak

from weft.comm.endpoint import Endpoint
from weft.comm.inproc import inproc_endpoints
from weft.comm.regroup import CALL, FORM, GroupLink, PeerGroup, _Rendezvous, rank_order, regroup
from weft.comm.tcp import TcpEndpoint, listen
from weft.errors import CommError

PATIENCE_S = 5.0


def work(
    endpoint: Endpoint, group: PeerGroup | None, size: int, rounds: int = 20, dies: Callable[[], bool] = lambda: False
) -> tuple[PeerGroup, int]:
    """All-reduce ones until a group of ``size`` has completed ``rounds`` calls.

    Return that group, and how many times this rank had to regroup.
    """
    number = 0
    if group is None:
        group = regroup(endpoint, None, PATIENCE_S)
    while True:
        link = GroupLink(endpoint, group, PATIENCE_S)
        try:
            done = 0
            while done < rounds:
                if dies():
                    kill(endpoint)
                    return group, number
                total = torch.ones(3)
                link.all_reduce([total])
                assert total.tolist() == [len(group.members)] * 3
                done = done + 1 if len(group.members) == size else 0
            return group, number
        except CommError:
            number += 1
            group = regroup(endpoint, group, PATIENCE_S)


@pytest.mark.parametrize("key", rest_soak(range(8), keep=3))
def test_survivors_form_one_group(key: int) -> None:
    dice = random.Random(key)
    world = dice.randint(3, 6)
    mesh = Mesh(world)
    doomed = dice.sample(range(world), dice.randint(1, world - 1))
    calls = {member: dice.randint(0, 30) for member in doomed}

    def dies(member: int) -> Callable[[], bool]:
        left = iter(range(calls[member]))
        return lambda: next(left, None) is None

    first = PeerGroup(0, tuple(range(world)))
    waits = {
        k: in_thread(
            lambda k=k: work(mesh.members[k], first, world - len(doomed), dies=dies(k) if k in calls else lambda: False)
        )
        for k in range(world)
    }
    ends = {k: wait() for k, wait in waits.items()}
    last = {ends[k][0] for k in range(world) if k not in doomed}
    assert len(last) == 1
    assert last.pop().members == tuple(k for k in range(world) if k not in doomed)


def test_restarted_peer_and_two_new_peers_join() -> None:
    """Peer 1 is restarted. Peers 3 and 4 are new, and only the peers they have contacted know their addresses."""
    mesh = Mesh(3)
    room = {"open_from": 3}
    first = PeerGroup(0, (0, 1, 2))
    for member in (0, 2):
        mesh.members[member]._open_from = 3
    kill(mesh.members[1])
    waits = [in_thread(lambda k=k: work(mesh.members[k], first, 5)) for k in (0, 2)]

    def back() -> tuple[PeerGroup, int]:
        listener = listen(port=mesh.addresses[1][1])
        endpoint = TcpEndpoint(1, listener, mesh.addresses, PATIENCE_S, incarnation=1, dials=False, **room)
        endpoint.reach((0, 2), wait_s=PATIENCE_S)
        return work(endpoint, None, 5)

    def new(member: int) -> tuple[PeerGroup, int]:
        listener = listen()
        everybody = {0: mesh.addresses[0], 2: mesh.addresses[2], member: listener.getsockname()}
        return work(TcpEndpoint(member, listener, everybody, PATIENCE_S, rejoin=True, **room), None, 5)

    waits += [in_thread(back), in_thread(lambda: new(3)), in_thread(lambda: new(4))]
    groups = {wait()[0] for wait in waits}
    assert len(groups) == 1
    assert groups.pop().members[:2] == (0, 2)  # existing members come first


@pytest.mark.full
def test_silent_peer_is_excluded_and_rejoins() -> None:
    endpoints = inproc_endpoints(3, deadline_s=1.0)
    woken = threading.Event()
    first = PeerGroup(0, (0, 1, 2))

    def sleeper() -> tuple[PeerGroup, int]:
        woken.wait(30)
        return work(endpoints[2], first, 3)

    def awake(member: int) -> tuple[PeerGroup, int]:
        group, _ = work(endpoints[member], first, 2)  # without the third
        if member == 0:
            woken.set()
        return work(endpoints[member], group, 3)

    waits = [in_thread(lambda: awake(0)), in_thread(lambda: awake(1)), in_thread(sleeper)]
    assert {wait()[0].members for wait in waits} == {(0, 1, 2)}


def test_merged_partitions_rank_the_larger_one_first() -> None:
    assert rank_order({0: (0, 1), 1: (0, 1), 2: (4, 2, 3), 3: (4, 2, 3), 4: (4, 2, 3), 5: ()}) == (4, 2, 3, 0, 1, 5)


def test_rendezvous_times_out_on_a_silent_peer() -> None:
    """A peer that never takes part in the rendezvous is excluded after the timeout."""
    first, second = inproc_endpoints(2)
    assert regroup(first, PeerGroup(0, (0, 1)), 0.2).members == (0,)
    second.close()


@pytest.mark.parametrize(("called", "told"), [((1, 2), 1), ((1, 2), 2), ((1,), 1)])
def test_leader_dies_after_announcing_the_group_to_one_peer(called: tuple[int, ...], told: int) -> None:
    """That peer has already started in the new group, and sends the group's frames to the other peer."""
    members, first = Mesh(3).members, PeerGroup(0, (0, 1, 2))
    has_begun = threading.Event()

    def survive(member: int) -> PeerGroup:
        group = regroup(members[member], first, PATIENCE_S)
        if member == told:
            GroupLink(members[member], group).post(3 - told, "an offer")
            has_begun.set()
        return work(members[member], group, 2)[0]

    waits = [in_thread(lambda k=k: survive(k)) for k in (1, 2)]
    gathering = _Rendezvous(members[0], first, PATIENCE_S)
    for member in called:
        gathering._send(member, CALL, first.members)
    gathering._send(told, FORM, first.members)
    assert has_begun.wait(30)
    kill(members[0])
    (group,) = {wait() for wait in waits}
    assert group.members == (1, 2)
    assert not members[1]._events  # join and loss events do not accumulate
