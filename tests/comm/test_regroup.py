"""The rendezvous over real sockets. tests/patterns/gossip/test_random_histories.py covers its orderings."""

from __future__ import annotations

import contextlib
import itertools
import random
import socket
import threading

import pytest
import torch
from tests.support.comm.endpoints import Mesh, in_thread, kill
from tests.support.tiers import rest_soak

from weft.comm.group_link import GroupLink, PeerGroup
from weft.comm.inproc import inproc_endpoints
from weft.comm.regroup import Rendezvous
from weft.comm.tcp import TcpEndpoint, listen
from weft.comm.tls import make_key
from weft.errors import CommError


def meet(rendezvous):
    """Return the group of all processes, once they all reach each other."""
    while True:
        outcome = rendezvous.meet(lambda: None)
        if all(len(links) == len(outcome.calls) - 1 for links in outcome.links.values()):
            return PeerGroup(outcome.number, tuple(sorted(outcome.calls)))


def converge(endpoints, disturb=lambda endpoint, calls: None, doomed=()):
    """All-reduce ones in changing groups, until all but the ``doomed`` have done so 40 times in one group."""
    expected = tuple(sorted({each.member for each in endpoints} - {*doomed}))
    satisfied = set()

    def work(endpoint):
        rendezvous = Rendezvous(endpoint)
        calls = itertools.count()
        while len(satisfied) < len(expected):
            group = meet(rendezvous)
            link = GroupLink(endpoint, group, endpoint.deadline_s)
            with contextlib.suppress(CommError):
                for done in itertools.takewhile(lambda _: len(satisfied) < len(expected), itertools.count()):
                    if disturb(endpoint, next(calls)) == "killed":
                        return kill(endpoint)
                    total = torch.ones(3)
                    link.all_reduce([total])
                    assert total.tolist() == [len(group.members)] * 3
                    rendezvous.poll(0.0 if group.members == expected else 0.001)
                    if group.members == expected and done == 40:
                        satisfied.add(endpoint.member)
        return endpoint.close()

    try:
        for wait in [in_thread(lambda each=each: work(each)) for each in endpoints]:
            wait()
    finally:
        satisfied.update(expected)


def late_endpoint(member, known, token="run", key=""):
    listener = listen()
    addresses = {each.member: each.addresses[each.member] for each in known} | {member: listener.getsockname()}
    return TcpEndpoint(member, listener, addresses, open_from=0, dials=False, key=key, token=token, reconnects=True)


@pytest.mark.parametrize("seed", rest_soak(range(8), keep=3))
def test_survivors_form_one_group(seed):
    dice = random.Random(seed)
    world = dice.randint(3, 6)
    doomed = {member: dice.randint(0, 30) for member in dice.sample(range(world), dice.randint(1, world - 1))}
    converge(Mesh(world).members, lambda each, calls: calls == doomed.get(each.member) and "killed", doomed)


@pytest.mark.ci
@pytest.mark.parametrize("has_key", [False, True])
def test_peers_find_each_other_through_a_chain_and_reconnect_after_resets(tmp_path, monkeypatch, has_key):
    monkeypatch.setattr("weft.comm.peer_directory.YIELD_S", 0.02)  # so that both sides dial at once
    make_key(tmp_path / "key")
    endpoints = []
    for member in range(4):
        endpoints.append(late_endpoint(member, endpoints[-1:], key=str(tmp_path / "key") if has_key else ""))
    unharmed = {0, 3}

    def reset(endpoint, calls):
        if endpoint.member in unharmed and len(endpoint.peers) == 3:
            unharmed.remove(endpoint.member)
            for each in endpoint._connected.values():
                with (
                    contextlib.suppress(OSError),
                    socket.fromfd(each.sock.fileno(), socket.AF_INET, socket.SOCK_STREAM) as sock,
                ):
                    sock.shutdown(socket.SHUT_RDWR)

    converge(endpoints, reset)
    assert not unharmed


@pytest.mark.parametrize(
    ("token", "key", "answer"),
    [("run", "ours", "accepted"), ("other", "ours", "refused"), ("run", "other", "refused"), ("run", "", "refused")],
)
def test_a_peer_accepts_only_its_own_run_and_key(tmp_path, token, key, answer):
    make_key(tmp_path / "ours")
    make_key(tmp_path / "other")
    with (
        contextlib.closing(late_endpoint(0, [], key=str(tmp_path / "ours"))) as peer,
        contextlib.closing(late_endpoint(1, [], token, key and str(tmp_path / key))) as client,
    ):
        client.dial(0, peer.addresses[0])
        for _ in range(1000):
            client.serve(0.005)
            peer.serve(0.005)
            if peer.peers or client.answers == {0: "refused"}:
                break
        assert client.answers == {0: answer}
        assert bool(peer.take_events()) == (answer == "accepted")


@pytest.mark.full
def test_silent_peer_is_excluded_and_rejoins():
    is_excluded = threading.Event()

    def freeze(endpoint, calls):
        if endpoint.member == 2:
            assert is_excluded.wait(30)
        elif 2 in endpoint.silent:
            is_excluded.set()

    converge(inproc_endpoints(3, deadline_s=1.0), freeze)


def test_rendezvous_times_out_on_a_silent_peer():
    first, second = inproc_endpoints(2, deadline_s=0.2)
    assert meet(Rendezvous(first)).members == (0,)
    second.close()
