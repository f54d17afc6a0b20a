"""The choice of a group, and the weights of its models."""

from __future__ import annotations

import pytest

from weft.patterns.gossip.group_training import PeerStatus, mean_weights
from weft.patterns.gossip.grouping import NO_MODEL, Standing, choose_grouping, rank_order

TRAINED = Standing(5)
NEW = Standing(NO_MODEL)
DONE = Standing(9, has_last_model=True, is_done=True)


@pytest.mark.parametrize(
    ("standings", "broken", "members", "source"),
    [
        ([TRAINED] * 4, [], {0, 1, 2, 3}, None),
        ([TRAINED] * 4, [{1, 2}], {0, 1, 3}, None),
        ([TRAINED] * 4, [{0, 1}, {0, 2}], {1, 2, 3}, None),  # the first peer has no privilege
        ([TRAINED, NEW, NEW, NEW], [{0, 1}, {0, 2}], {0, 3}, None),
        ([NEW, NEW], [], set(), None),
        ([DONE, DONE, TRAINED], [{0, 2}], {1, 2}, 1),
        ([DONE, Standing(12), Standing(12)], [], {1, 2}, None),  # newer training is not overwritten
    ],
)
def test_the_group_has_a_model_and_no_broken_link(standings, broken, members, source):
    peers = range(len(standings))
    links = {a: frozenset(b for b in peers if a != b and {a, b} not in broken) for a in peers}
    grouping = choose_grouping(1, 2, dict(enumerate(standings)), links)
    assert (set(grouping.members), grouping.source) == (members, source)


def test_merged_partitions_rank_the_larger_one_first():
    assert rank_order({0: (0, 1), 1: (0, 1), 2: (4, 2, 3), 3: (4, 2, 3), 4: (4, 2, 3), 5: ()}) == (4, 2, 3, 0, 1, 5)


@pytest.mark.parametrize(
    ("statuses", "weights"),
    [
        ([PeerStatus(1000, since=0), PeerStatus(1098, since=1090, parted_at={0: 1000})], [0.01, 0.99]),
        ([PeerStatus(109, 100, {1: 100}), PeerStatus(129, 100, {0: 100})], [0.25, 0.75]),
        ([PeerStatus(7, since=0), PeerStatus(7, since=0), PeerStatus()], [0.5, 0.5, 0]),
        ([PeerStatus(0), PeerStatus(0)], [1, 0]),
    ],
)
def test_models_are_weighted_by_their_steps_apart(statuses, weights):
    assert mean_weights(statuses, range(len(statuses)), source=0) == pytest.approx(weights)
