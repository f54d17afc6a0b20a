"""Reduce-scatters send only the necessary bytes, and queued collectives give the bits of blocking ones."""

from contextlib import closing

import pytest
import torch
from tests.support.comm.links import TRANSPORTS

from weft.comm.background_collectives import BackgroundCollectives
from weft.comm.link import Link
from weft.errors import Mismatch

pytestmark = pytest.mark.multiprocess

WORLD = 3
WIDTHS = (1, 5, 3001, 70_001, 700_003)  # within a slot, and with two and more of Gloo's segments per rank


def rows_of(rank, width):
    return torch.randn(WORLD, width, generator=torch.Generator().manual_seed(rank))


def all_reduced(link):
    """Return this rank's row of each sum, as a link computes it that has only an all-reduce."""
    sums = [torch.empty(width) for width in WIDTHS]
    for mine in sums:
        Link.reduce_scatter(link, mine, rows_of(link.rank, len(mine)))
    return [mine.numpy().tobytes() for mine in sums]


def scattered(link):
    sums = [torch.empty(width) for width in WIDTHS]
    for mine in sums:
        link.reduce_scatter(mine, rows_of(link.rank, len(mine)))
    return [mine.numpy().tobytes() for mine in sums], link.traffic.bytes_sent


def queued(link):
    with closing(BackgroundCollectives(link, sums_like="gloo")) as collectives:
        sums = [torch.empty(width) for width in WIDTHS]
        gathered = [rows_of(link.rank, width) for width in WIDTHS]
        futures = []
        for mine, whole in zip(sums, gathered, strict=True):
            futures.append(collectives.reduce_scatter(mine, rows_of(link.rank, len(mine))))
            futures.append(collectives.all_gather(whole, whole[link.rank]))
        for future in [*futures, collectives.barrier()]:
            future.result()
        link.barrier()
    for whole in gathered:
        assert all(torch.equal(row, rows_of(rank, len(row))[rank]) for rank, row in enumerate(whole))
    return [mine.numpy().tobytes() for mine in sums]


def outcomes(transport, body):
    return [outcome.get() for outcome in TRANSPORTS[transport](WORLD)(body)]


def test_a_reduce_scatter_has_the_bits_of_gloos_all_reduce_with_half_of_its_bytes():
    expected = outcomes("gloo", all_reduced)
    for row, (sums, nbytes) in zip(expected, outcomes("gloo", scattered), strict=True):
        assert sums == row
        assert nbytes == pytest.approx((WORLD - 1) * 4 * sum(WIDTHS), rel=0.01)
    assert outcomes("tcp", queued) == expected
    assert outcomes("gloo", queued) == expected


def one_more_on_rank_0(link):
    with closing(BackgroundCollectives(link, sums_like="tcp")) as collectives:
        whole = rows_of(0, 5)
        if link.rank == 0:
            collectives.all_gather(whole, whole[0])
        collectives.barrier().result()


def test_a_rank_that_queues_more_is_a_mismatch_instead_of_a_timeout():
    for outcome in TRANSPORTS["tcp"](WORLD)(one_more_on_rank_0):
        with pytest.raises(Mismatch):
            outcome.get()
