"""In any order of work and worker failures, each local batch counts once, staleness is bounded, and all batches
complete.
"""

from __future__ import annotations

import math
import random

from hypothesis import given
from hypothesis import strategies as st

from weft.patterns.parameter_server.work_queue import Patience, Share, WorkQueue


@given(
    shares=st.integers(1, 4),
    staleness=st.one_of(st.none(), st.integers(0, 3)),
    backups=st.integers(0, 2),
    begin=st.integers(0, 5),
    start=st.integers(0, 8),
    seed=st.integers(0, 2**32),
)
def test_invariants_hold_for_random_event_sequences(
    shares: int, staleness: int | None, backups: int, begin: int, start: int, seed: int
) -> None:
    rng = random.Random(seed)  # drawing each event from Hypothesis is much slower
    backups = min(backups, shares - 1)
    queue = WorkQueue(shares, begin, staleness, backups, start)
    end = begin + 6
    queue.pause(end)
    at_work: dict[int, Share] = {}  # what each worker believes it is working on
    lost: set[int] = set()  # dropped by the queue, but may still deliver a result
    closed: dict[int, list[int]] = {}
    begun: set[int] = set()
    for _ in range(400):
        worker = rng.randint(0, shares)
        what = rng.choice(["work", "work", "work", "lost"])
        if what == "lost" and worker in at_work and len(lost) < 3:
            queue.lost(worker)
            lost.add(worker)
            continue
        if worker in at_work:
            share = at_work.pop(worker)
            was_open = queue.is_open(share.batch)
            joined = queue.done(share)
            assert queue.done(share) == []  # a duplicate report
            if joined:
                assert was_open
                assert share.batch not in closed
                closed[share.batch] = joined
        ahead = rng.choice([False, True])
        taken = queue.take(worker, ahead)
        if taken is None:
            continue
        assert ahead or all(batch in closed for batch in range(begin, taken.batch)) or taken.batch in begun
        begun.add(taken.batch)
        assert begin <= taken.batch < end
        assert taken.batch not in closed
        lowest = min(set(range(begin, end + 1)) - closed.keys())
        assert staleness is None or taken.batch <= lowest + staleness
        assert lowest >= start or taken.batch == lowest
        holders = [w for w, share in at_work.items() if share == taken and w not in lost]
        assert not holders
        at_work[worker] = taken
        lost.discard(worker)
        if len(closed) == end - begin:
            break
    for worker in list(range(shares + 1)) * 200:  # nobody is lost any more
        if worker in at_work and (joined := queue.done(share := at_work.pop(worker))):
            closed[share.batch] = joined
        if (taken := queue.take(worker, ahead=False)) is not None:
            at_work[worker] = taken
    assert sorted(closed) == list(range(begin, end))
    assert all(shares - backups <= len(joined) <= shares for joined in closed.values())
    assert (queue.closed, queue.lowest) == (end, end)


def test_a_worker_takes_its_own_local_batch_first() -> None:
    queue = WorkQueue(2, 0, staleness=1)
    queue.pause(10)
    assert [queue.take(1), queue.take(1), queue.take(1), queue.take(0)] == [
        Share(0, 1),
        Share(0, 0),
        Share(1, 1),
        Share(1, 0),
    ]
    assert queue.take(0) is None  # batch 2 waits for batch 0


def test_synchronous_mode_reserves_local_batches_for_reachable_workers() -> None:
    queue = WorkQueue(3, 0, staleness=0, start=0)
    queue.pause(10)
    assert queue.take(0, reachable={0, 1}) == Share(0, 0)
    assert queue.take(0, reachable={0, 1}) == Share(0, 2), "whose worker is gone"
    assert queue.take(0, reachable={0, 1}) is None
    assert queue.take(1, reachable={0, 1}) == Share(0, 1)
    queue.lost(1)
    assert queue.take(0, reachable={0}) == Share(0, 1)


def test_a_pause_does_not_revoke_started_batches() -> None:
    queue = WorkQueue(1, 0, staleness=None)
    queue.pause(10)
    assert [queue.take(0), queue.take(0), queue.take(0)] == [Share(0, 0), Share(1, 0), Share(2, 0)]
    queue.pause(2)
    assert queue.limit == 3
    assert queue.take(0) is None


def test_without_ahead_no_batch_starts_while_one_is_open() -> None:
    queue = WorkQueue(2, 0, None)
    queue.pause(5)
    assert [queue.take(0, ahead=False), queue.take(1, ahead=False)] == [Share(0, 0), Share(0, 1)]
    assert queue.done(Share(0, 0)) == []
    assert queue.take(0, ahead=False) is None
    assert queue.take(0) == Share(1, 0)
    queue.lost(1)
    assert queue.take(0, ahead=False) == Share(0, 1)
    assert queue.take(0, ahead=False) == Share(1, 1)


def test_patience_is_a_fraction_of_the_median_compute_time() -> None:
    patience = Patience(0.5)
    patience.record_finish(0, 100.0)
    assert patience.remaining_s(0, 100.0) == math.inf, "nobody knows how long a share takes"
    for took in (2.0, 4.0, 100.0):
        patience.record_start(0, 0.0)
        patience.record_finish(0, took)
    patience.record_finish(1, 10.0)
    assert patience.remaining_s(1, 10.5) == 1.5
    assert patience.remaining_s(1, 13.0) == 0.0
    assert Patience(0.0).remaining_s(1, 0.0) == 0.0
