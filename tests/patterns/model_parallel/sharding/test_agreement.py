"""Workers with any requests and any common plan issue the same collectives, and each gets its own in order."""

import random
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest
import torch

from weft.errors import Mismatch
from weft.patterns.model_parallel.sharding.agreement import BARRIER, Agreement, Request
from weft.patterns.model_parallel.sharding.blocks import in_call_order

REQUESTS = [Request(group) for group in range(4)]


class Ballot:
    """A link for one thread, which records each vote among the collectives."""

    def __init__(self, rank, votes, barrier, issued):
        self.rank = rank
        self.votes = votes
        self.barrier = barrier
        self.issued = issued

    def all_reduce(self, tensors, op):
        self.issued.append("vote")
        self.votes[self.rank] = tensors[0].clone()
        self.barrier.wait()
        tensors[0].copy_(torch.stack(self.votes).amax(0))
        self.barrier.wait()


def issue(passes, plan):
    """Return the collectives of each worker, and whether it has found the passes to be equal."""
    votes = [None] * len(passes)
    barrier = Barrier(len(passes), timeout=30)

    def work(rank):
        issued = []
        agreement = Agreement(Ballot(rank, votes, barrier, issued), REQUESTS, issued.append, plan)
        for request in passes[rank]:
            agreement.barrier() if request == BARRIER else agreement.request(request)
            issued.append(request)
        return issued, agreement.finish(hash(tuple(passes[rank])))

    with ThreadPoolExecutor(len(passes)) as pool:
        return list(pool.map(work, range(len(passes))))


def random_pass(rng, num_barriers):
    requests = rng.choices(REQUESTS, k=rng.randrange(7)) + [BARRIER] * num_barriers
    return rng.sample(requests, len(requests))


def test_all_workers_issue_the_same_collectives():
    rng = random.Random(0)
    for _ in range(60):
        num_barriers = rng.randrange(3)
        passes = [random_pass(rng, num_barriers) for _ in range(rng.choice([2, 3]))]
        results = issue(passes, plan=random_pass(rng, rng.randrange(3)))
        assert all(result == results[0] for result in results), passes
        assert results[0][1] == all(each == passes[0] for each in passes)


def test_a_right_plan_needs_only_the_last_vote():
    assert issue([REQUESTS, REQUESTS], plan=REQUESTS)[0] == ([*REQUESTS, "vote"], True)


def test_a_worker_that_skips_blocks_waits_for_the_other_one():
    issued, _ = issue([REQUESTS, REQUESTS[2:]], plan=[])[0]
    assert [each for each in issued if each != "vote"] == REQUESTS


def test_a_barrier_that_a_worker_misses_is_an_error():
    with pytest.raises(Mismatch):
        issue([[BARRIER], []], plan=[BARRIER])


@pytest.mark.parametrize(
    ("calls", "expected"),
    [
        ("b.0 b.1 a.0 a.1 a.2 b.0", "b.0 b.1 a.0 a.1 a.2"),
        ("a.0 a.1 a.2", "b.0 b.1 a.0 a.1 a.2"),
        ("b.1 a.0 a.2", "b.0 b.1 a.0 a.1 a.2"),
        ("", "a.0 a.1 a.2 b.0 b.1"),
    ],
)
def test_blocks_that_were_not_called_stay_with_their_siblings_or_go_first(calls, expected):
    assert in_call_order(["a.0", "a.1", "a.2", "b.0", "b.1"], calls.split()) == expected.split()
