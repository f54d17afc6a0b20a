"""View changes, tested without processes.

Whichever servers survive, the next view has as many replicas of each shard as possible, on distinct servers, and no
applied update is discarded.
"""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples

from weft.errors import PeerLost
from weft.patterns.parameter_server.membership import CopyState, ServerStatus, View, Voter, decide, first_view, majority

SERVERS = st.integers(2, 5)


def status_of(view: View, member: int, version: int, pending: set[int], batch: int = 7) -> ServerStatus:
    copies = [
        CopyState(s, version, version + 1 if s in pending else -1, 1.0, batch if s in pending else -1)
        for s in view.held_by(member)
    ]
    return ServerStatus(view.epoch, version, copies, version, [])


@few_examples
@given(SERVERS, st.data())
def test_shards_are_re_replicated_across_the_survivors(n: int, data: st.DataObject) -> None:
    replicas = data.draw(st.integers(2, n))
    members = list(range(10, 10 + n))
    view = first_view(members, replicas)
    for epoch in range(1, 5):
        left = data.draw(st.sets(st.sampled_from(members), min_size=1))
        told = {m: status_of(view, m, 3, set()) for m in left}
        if any(not set(chain) & left for chain in view.chains):
            with pytest.raises(PeerLost, match="No replica of parameter shard"):
                decide(epoch, min(left), view, told, replicas)
            return
        made = decide(epoch, min(left), view, told, replicas)
        assert made.version == 3
        assert all(len(chain) == len(set(chain)) == min(replicas, len(left)) for chain in made.view.chains)
        assert made.view.servers <= left
        assert all((shard, chain[0]) not in made.fresh for shard, chain in enumerate(made.view.chains))
        assert all(chain[0] in view.chains[shard] for shard, chain in enumerate(made.view.chains))
        held = Counter(m for chain in made.view.chains for m in chain)
        if left <= view.servers:  # when servers return, a survivor must keep every shard that only it holds
            assert max(held.values()) - min(held[m] for m in left) <= 1 + (replicas >= len(left))
        assert made.view.is_valid_for(members, n)
        view = made.view


@few_examples
@given(SERVERS, st.data())
def test_a_pending_update_is_kept_only_if_all_survivors_have_it(n: int, data: st.DataObject) -> None:
    """A kept update may have been applied somewhere.

    A discarded one was applied nowhere, because some replica lacked it.
    """
    members = list(range(n))
    view = first_view(members, 2)
    left = data.draw(st.sets(st.sampled_from(members), min_size=1))
    if any(not set(chain) & left for chain in view.chains):
        return
    copies = [(s, m) for s, chain in enumerate(view.chains) for m in chain]
    lacking = data.draw(st.sets(st.sampled_from(copies)))
    told = {}
    for m in left:
        pending = {s for s, who in copies if who == m} - {s for s, who in lacking if who == m}
        told[m] = status_of(view, m, 3, pending)
    applied = not lacking and data.draw(st.booleans())
    if applied:  # one server has already applied it
        some = data.draw(st.sampled_from(sorted(left)))
        copies_of = [CopyState(c.shard, 4, -1, 1.0) for c in told[some].copies]
        told[some] = ServerStatus(0, 4, copies_of, 4, []) if copies_of else told[some]
    made = decide(1, min(left), view, told, 2)
    assert made.version == (3 if any(m in left for _, m in lacking) else 4)
    done = made.lowest + len(made.closed)
    assert applied or made.version == 3 or done == 4, "the batch of the update that is kept is not open any more"


def test_stale_replicas_of_a_rejoining_server_are_ignored() -> None:
    first = first_view([0, 1, 2], 2)
    without = decide(1, 1, first, {m: status_of(first, m, 5, set()) for m in (1, 2)}, 2).view
    again = decide(
        2,
        1,
        without,
        {1: status_of(without, 1, 9, set()), 2: status_of(without, 2, 9, set()), 0: status_of(first, 0, 5, set())},
        2,
    )
    assert again.version == 9
    assert {shard for shard, member in again.fresh if member == 0} == set(again.view.held_by(0))
    told = {m: status_of(again.view, m, 9, set()) for m in (1, 2)} | {0: status_of(first, 0, 5, set())}
    assert decide(3, 1, again.view, told, 2).version == 9, "it is in the view, and was not given its copies yet"


def test_a_partly_installed_view_does_not_block_the_next() -> None:
    """Server 1 has installed the second view and server 2 has not. Both hold the update that this view commits."""
    first = first_view([0, 1, 2], 2)
    second = decide(1, 1, first, {m: status_of(first, m, 5, {0, 1, 2}) for m in (1, 2)}, 2)
    assert second.version == 6
    one = ServerStatus(1, 6, [CopyState(s, 6) for s in second.view.held_by(1) if (s, 1) not in second.fresh], 6, [])
    third = decide(2, 2, second.view, {1: one, 2: status_of(first, 2, 5, {0, 1, 2})}, 2)
    assert third.version == 6


def test_no_two_majorities_grant_one_epoch() -> None:
    view = first_view([3, 4, 5], 2)
    voters = [Voter(view) for _ in range(6)]
    granted = Counter[int]()
    for k, voter in enumerate(voters):
        for candidate in (4, 5) if k % 2 else (5, 4):
            granted[candidate] += voter.grants(1, candidate, view, lambda _: False)
    assert sum(granted.values()) == 6
    assert sum(count >= majority(6) for count in granted.values()) <= 1


def test_a_voter_rejects_candidates_while_its_leader_is_alive() -> None:
    view = first_view([3, 4], 2)
    voter = Voter(view)
    assert not voter.grants(1, 4, view, lambda _: True)
    assert voter.grants(1, 4, view, lambda member: member != 3)
    assert not voter.is_free
    assert not voter.grants(1, 3, view, lambda _: True), "once an epoch"
    newer = View(2, 4, view.chains, view.added_in)
    assert voter.grants(3, 4, newer, lambda _: True), "it leads what this one has not heard of"
    assert not voter.adopts(newer), "an earlier one than was promised"
    assert voter.adopts(View(3, 4, view.chains, view.added_in))
    assert voter.is_free


def test_a_replaced_leader_no_longer_blocks_an_election() -> None:
    view = first_view([3, 4], 2)
    voter = Voter(view)
    voter.replaced.add(3)
    assert voter.grants(1, 4, view, lambda _: True)
    assert voter.adopts(View(1, 3, view.chains, view.added_in))
    assert not voter.grants(2, 4, voter.view, lambda _: True), "the new one leads"


def test_a_replacement_voter_inherits_the_promises() -> None:
    view = first_view([3, 4], 2)
    before, after, fresh = Voter(view), Voter(view), Voter(view)
    before.adopts(View(2, 4, [[4], [4]], [[0], [0]]))
    before.grants(5, 4, before.view, lambda _: False)
    after.restore_from(bytes(before))
    assert (after.promised, after.view) == (5, before.view)
    fresh.restore_from(b"")
    assert (fresh.promised, fresh.view) == (0, view)


def test_a_voter_rejects_a_candidate_with_an_older_view() -> None:
    """Otherwise the updates of the newer view would be undone."""
    view = first_view([3, 4], 2)
    newer = View(2, 4, [[4], [4]], [[0], [0]])
    voter = Voter(view)
    assert voter.adopts(newer)
    assert not voter.grants(3, 3, view, lambda _: False)
    assert voter.grants(3, 4, newer, lambda _: False)


def test_the_gradient_norm_belongs_to_the_committed_update() -> None:
    """One server has applied update 7 and aggregated its part of update 8. The others have only aggregated update 7."""
    view = first_view([1, 2], 2)
    ahead = ServerStatus(0, 7, [CopyState(0, 7, 8, 100.0, 7), CopyState(1, 7, 8, 100.0, 7)], 7, [], norm=5.0)
    behind = ServerStatus(0, 6, [CopyState(0, 6, 7, 9.0, 6), CopyState(1, 6, 7, 16.0, 6)], 6, [])
    decision = decide(1, 1, view, {1: ahead, 2: behind}, 2)
    assert (decision.version, decision.norm) == (7, 5.0)
    both = ServerStatus(0, 6, [CopyState(0, 6, 7, 9.0, 6), CopyState(1, 6, 7, 16.0, 6)], 6, [])
    decision = decide(1, 1, view, {1: both, 2: behind}, 2)
    assert (decision.version, decision.norm) == (7, 5.0)
