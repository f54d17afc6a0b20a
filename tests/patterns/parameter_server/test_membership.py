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
        CopyState(
            shard=s,
            version=version,
            pending=version + 1 if s in pending else -1,
            squared_norm=1.0,
            batch=batch if s in pending else -1,
        )
        for s in view.held_by(member)
    ]
    return ServerStatus(view_epoch=view.epoch, version=version, copies=copies, lowest=version, closed=[])


@few_examples
@given(SERVERS, st.data())
def test_shards_are_re_replicated_across_the_survivors(n: int, data: st.DataObject) -> None:
    replicas = data.draw(st.integers(2, n))
    members = list(range(10, 10 + n))
    view = first_view(members, replicas)
    for epoch in range(1, 5):
        left = data.draw(st.sets(st.sampled_from(members), min_size=1))
        statuses = {m: status_of(view, m, version=3, pending=set()) for m in left}
        if any(not set(chain) & left for chain in view.chains):
            with pytest.raises(PeerLost, match="No replica of parameter shard"):
                decide(epoch=epoch, lead=min(left), base=view, statuses=statuses, replicas=replicas)
            return
        outcome = decide(epoch=epoch, lead=min(left), base=view, statuses=statuses, replicas=replicas)
        assert outcome.version == 3
        assert all(len(chain) == len(set(chain)) == min(replicas, len(left)) for chain in outcome.view.chains)
        assert outcome.view.servers <= left
        assert all((shard, chain[0]) not in outcome.fresh for shard, chain in enumerate(outcome.view.chains))
        assert all(chain[0] in view.chains[shard] for shard, chain in enumerate(outcome.view.chains))
        held = Counter(m for chain in outcome.view.chains for m in chain)
        if left <= view.servers:  # when servers return, a survivor must keep every shard that only it holds
            assert max(held.values()) - min(held[m] for m in left) <= 1 + (replicas >= len(left))
        assert outcome.view.is_valid_for(members, n)
        view = outcome.view


@few_examples
@given(SERVERS, st.data())
def test_a_pending_update_is_kept_only_if_all_survivors_have_it(n: int, data: st.DataObject) -> None:
    """A kept update may have been applied somewhere.

    A discarded one was applied nowhere, because some replica lacked it.
    """
    members = list(range(n))
    view = first_view(members, replicas=2)
    left = data.draw(st.sets(st.sampled_from(members), min_size=1))
    if any(not set(chain) & left for chain in view.chains):
        return
    copies = [(s, m) for s, chain in enumerate(view.chains) for m in chain]
    lacking = data.draw(st.sets(st.sampled_from(copies)))
    statuses = {}
    for m in left:
        pending = {s for s, holder in copies if holder == m} - {s for s, holder in lacking if holder == m}
        statuses[m] = status_of(view, m, version=3, pending=pending)
    applied = not lacking and data.draw(st.booleans())
    if applied:  # one server has already applied it
        some = data.draw(st.sampled_from(sorted(left)))
        copies_of = [CopyState(shard=c.shard, version=4, pending=-1, squared_norm=1.0) for c in statuses[some].copies]
        if copies_of:
            statuses[some] = ServerStatus(view_epoch=0, version=4, copies=copies_of, lowest=4, closed=[])
    outcome = decide(epoch=1, lead=min(left), base=view, statuses=statuses, replicas=2)
    assert outcome.version == (3 if any(m in left for _, m in lacking) else 4)
    done = outcome.lowest + len(outcome.closed)
    assert applied or outcome.version == 3 or done == 4, "the batch of the update that is kept is not open any more"


def test_stale_replicas_of_a_rejoining_server_are_ignored() -> None:
    first = first_view(members=[0, 1, 2], replicas=2)
    without = decide(
        epoch=1,
        lead=1,
        base=first,
        statuses={m: status_of(first, m, version=5, pending=set()) for m in (1, 2)},
        replicas=2,
    ).view
    again = decide(
        epoch=2,
        lead=1,
        base=without,
        statuses={
            1: status_of(without, member=1, version=9, pending=set()),
            2: status_of(without, member=2, version=9, pending=set()),
            0: status_of(first, member=0, version=5, pending=set()),
        },
        replicas=2,
    )
    assert again.version == 9
    assert {shard for shard, member in again.fresh if member == 0} == set(again.view.held_by(0))
    statuses = {m: status_of(again.view, m, version=9, pending=set()) for m in (1, 2)}
    statuses[0] = status_of(first, member=0, version=5, pending=set())
    assert decide(epoch=3, lead=1, base=again.view, statuses=statuses, replicas=2).version == 9, (
        "it is in the view, and was not given its copies yet"
    )


def test_a_partly_installed_view_does_not_block_the_next() -> None:
    """Server 1 has installed the second view and server 2 has not. Both hold the update that this view commits."""
    first = first_view(members=[0, 1, 2], replicas=2)
    second = decide(
        epoch=1,
        lead=1,
        base=first,
        statuses={m: status_of(first, m, version=5, pending={0, 1, 2}) for m in (1, 2)},
        replicas=2,
    )
    assert second.version == 6
    one = ServerStatus(
        view_epoch=1,
        version=6,
        copies=[CopyState(shard=s, version=6) for s in second.view.held_by(1) if (s, 1) not in second.fresh],
        lowest=6,
        closed=[],
    )
    third = decide(
        epoch=2,
        lead=2,
        base=second.view,
        statuses={1: one, 2: status_of(first, member=2, version=5, pending={0, 1, 2})},
        replicas=2,
    )
    assert third.version == 6


def test_no_two_majorities_grant_one_epoch() -> None:
    view = first_view(members=[3, 4, 5], replicas=2)
    voters = [Voter(view) for _ in range(6)]
    granted = Counter[int]()
    for k, voter in enumerate(voters):
        for candidate in (4, 5) if k % 2 else (5, 4):
            granted[candidate] += voter.grants(epoch=1, candidate=candidate, view=view, is_reachable=lambda _: False)
    assert sum(granted.values()) == 6
    assert sum(count >= majority(6) for count in granted.values()) <= 1


def test_a_voter_rejects_candidates_while_its_leader_is_alive() -> None:
    view = first_view(members=[3, 4], replicas=2)
    voter = Voter(view)
    assert not voter.grants(epoch=1, candidate=4, view=view, is_reachable=lambda _: True)
    assert voter.grants(epoch=1, candidate=4, view=view, is_reachable=lambda member: member != 3)
    assert not voter.is_free
    assert not voter.grants(epoch=1, candidate=3, view=view, is_reachable=lambda _: True), "once an epoch"
    newer = View(epoch=2, lead=4, chains=view.chains, added_in=view.added_in)
    assert voter.grants(epoch=3, candidate=4, view=newer, is_reachable=lambda _: True), (
        "it leads what this one has not heard of"
    )
    assert not voter.adopts(newer), "an earlier one than was promised"
    assert voter.adopts(View(epoch=3, lead=4, chains=view.chains, added_in=view.added_in))
    assert voter.is_free


def test_a_replaced_leader_no_longer_blocks_an_election() -> None:
    view = first_view(members=[3, 4], replicas=2)
    voter = Voter(view)
    voter.replaced.add(3)
    assert voter.grants(epoch=1, candidate=4, view=view, is_reachable=lambda _: True)
    assert voter.adopts(View(epoch=1, lead=3, chains=view.chains, added_in=view.added_in))
    assert not voter.grants(epoch=2, candidate=4, view=voter.view, is_reachable=lambda _: True), "the new one leads"


def test_a_replacement_voter_inherits_the_promises() -> None:
    view = first_view(members=[3, 4], replicas=2)
    before, after, fresh = Voter(view), Voter(view), Voter(view)
    before.adopts(View(epoch=2, lead=4, chains=[[4], [4]], added_in=[[0], [0]]))
    before.grants(epoch=5, candidate=4, view=before.view, is_reachable=lambda _: False)
    after.restore_from(bytes(before))
    assert (after.promised, after.view) == (5, before.view)
    fresh.restore_from(b"")
    assert (fresh.promised, fresh.view) == (0, view)


def test_a_voter_rejects_a_candidate_with_an_older_view() -> None:
    """Otherwise the updates of the newer view would be undone."""
    view = first_view(members=[3, 4], replicas=2)
    newer = View(epoch=2, lead=4, chains=[[4], [4]], added_in=[[0], [0]])
    voter = Voter(view)
    assert voter.adopts(newer)
    assert not voter.grants(epoch=3, candidate=3, view=view, is_reachable=lambda _: False)
    assert voter.grants(epoch=3, candidate=4, view=newer, is_reachable=lambda _: False)


def test_the_gradient_norm_belongs_to_the_committed_update() -> None:
    """One server has applied update 7 and aggregated its part of update 8. The others have only aggregated update 7."""
    view = first_view(members=[1, 2], replicas=2)
    ahead = ServerStatus(
        view_epoch=0,
        version=7,
        copies=[
            CopyState(shard=0, version=7, pending=8, squared_norm=100.0, batch=7),
            CopyState(shard=1, version=7, pending=8, squared_norm=100.0, batch=7),
        ],
        lowest=7,
        closed=[],
        norm=5.0,
    )
    behind = ServerStatus(
        view_epoch=0,
        version=6,
        copies=[
            CopyState(shard=0, version=6, pending=7, squared_norm=9.0, batch=6),
            CopyState(shard=1, version=6, pending=7, squared_norm=16.0, batch=6),
        ],
        lowest=6,
        closed=[],
    )
    decision = decide(epoch=1, lead=1, base=view, statuses={1: ahead, 2: behind}, replicas=2)
    assert (decision.version, decision.norm) == (7, 5.0)
    both = ServerStatus(
        view_epoch=0,
        version=6,
        copies=[
            CopyState(shard=0, version=6, pending=7, squared_norm=9.0, batch=6),
            CopyState(shard=1, version=6, pending=7, squared_norm=16.0, batch=6),
        ],
        lowest=6,
        closed=[],
    )
    decision = decide(epoch=1, lead=1, base=view, statuses={1: both, 2: behind}, replicas=2)
    assert (decision.version, decision.norm) == (7, 5.0)
