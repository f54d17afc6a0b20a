"""Hierarchical links: host layouts, rendezvous through a store, and errors across hosts. See also test_links.py."""

from __future__ import annotations

import os
import signal
import tempfile
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed
from tests.support.comm.links import HEAP, Hosts, hierarchical
from tests.support.tiers import rest_full

from weft.comm.hierarchical import HierarchicalLink, join_hosts
from weft.comm.link import Link, SoloLink
from weft.comm.shm import supported
from weft.errors import CommError, Incompatible, Mismatch, PeerLost
from weft.testing import conformance
from weft.testing.conformance import Make, in_processes

pytestmark = [
    pytest.mark.skipif(supported() is not None, reason=f"{supported()}"),
]


@pytest.mark.parametrize(
    "hosts", rest_full([[(0, 2), (1, 3)], [(0, 1, 2)], [(0, 1), (2,), (3, 4)]]), ids=["interleaved", "one", "three"]
)
@pytest.mark.parametrize(
    "law",
    rest_full(
        [
            conformance.all_gather_keeps_rank_order,
            conformance.broadcast_comes_from_the_root,
            conformance.bytes_sent_are_as_predicted,
            conformance.all_reduce_equals_one_process,
            conformance.a_mismatch_names_the_ranks,
        ],
        keep=3,
    ),
    ids=lambda law: law.__name__,
)
def test_host_layout_conforms(hosts: Hosts, law: Callable[[Make, int], None]) -> None:
    law(hierarchical(hosts), sum(map(len, hosts)))


# -- ranks without a common parent process, which rendezvous through a store


def joined(hosts: Hosts, members: tuple[int, ...] = ()) -> Make:
    def connect(rank: int, world: int, folder: Any, deadline_s: float) -> Link:
        store = torch.distributed.FileStore(f"{folder.name}/store", world)
        store.set_timeout(timedelta(seconds=deadline_s))
        return join_hosts(rank, hosts, store, address="127.0.0.1", nbytes=HEAP, deadline_s=deadline_s, members=members)

    return in_processes(connect, lambda world: tempfile.TemporaryDirectory(), lambda folder: folder.cleanup())


@pytest.mark.multiprocess
@pytest.mark.parametrize("hosts", [[(0, 2), (1, 3)], [(0,), (1, 2)]], ids=str)
def test_store_rendezvous_uses_anonymous_shared_memory(hosts: Hosts) -> None:
    def fn(link: Link) -> tuple[torch.Tensor, int]:
        held = link.allocate(1000, torch.float32)
        held.fill_(link.rank)
        link.all_reduce([held])
        with open("/proc/self/maps") as maps:
            return held, sum("memfd:weft" in line for line in maps)

    outcomes = [outcome.get() for outcome in joined(hosts)(sum(map(len, hosts)))(fn)]
    for rank, (held, mapped) in enumerate(outcomes):
        assert (held == sum(range(len(outcomes)))).all()
        assert bool(mapped) == (len(next(ranks for ranks in hosts if rank in ranks)) > 1)
    assert not [name for name in os.listdir("/dev/shm") if "weft" in name]


@pytest.mark.multiprocess
def test_errors_name_global_ranks_across_hosts() -> None:
    """The group has the global ranks 10, 11 and 12. A rank that is killed on one host is named on the other too."""

    def fn(link: Link) -> CommError:
        link.barrier()
        if link.rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        with pytest.raises(PeerLost) as caught:
            link.all_reduce([torch.ones(10)])
        return caught.value

    outcomes = joined([(0, 1), (2,)], (10, 11, 12))(3)(fn)
    assert outcomes.pop(1).died
    for outcome in outcomes:
        assert outcome.get().ranks == (11,)
        assert "rank 11" in str(outcome.get()).lower()


def test_broadcast_root_mismatch_is_detected_within_and_between_hosts() -> None:
    for odd in (1, 3):

        def fn(link: Link, odd: int = odd) -> str:
            with pytest.raises(Mismatch) as caught:
                link.broadcast([torch.ones(3)], root=0 if link.rank == odd else 2)
            return str(caught.value)

        for outcome in hierarchical([(0, 1), (2, 3)])(4)(fn):
            assert "broadcast from 0" in outcome.get()
            assert "broadcast from 2" in outcome.get()


def test_rank_without_a_socket_cannot_be_throttled() -> None:
    link = HierarchicalLink(SoloLink(), None, [(0, 1)], 1)
    with pytest.raises(Incompatible, match="Limit rank 0 instead"):
        link.pace(1e6)
