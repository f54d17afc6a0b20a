"""Behavior specific to the torch.distributed transport. test_links.py checks its Link conformance."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from tests.support.comm.links import TRANSPORTS

from weft.comm.link import Link
from weft.comm.torch_distributed import TorchDistLink
from weft.comm.torch_distributed.process_groups import poll_gpu
from weft.cost import SLOT_BYTES, SLOT_HEAD_BYTES
from weft.errors import CommError, ConfigError, DeadlineExceeded, PeerLost
from weft.testing.conformance import assert_reduced, contribution


@pytest.mark.multiprocess
def test_the_users_own_group_is_left_alone(tmp_path: Path) -> None:
    def fn(link: Link) -> bool:
        link.barrier()
        assert not dist.is_initialized()
        dist.init_process_group("gloo", store=dist.FileStore(str(tmp_path / "own"), 2), rank=link.rank, world_size=2)
        value = torch.ones(1)
        dist.all_reduce(value)
        link.barrier()
        link.close()
        dist.all_reduce(value)
        dist.destroy_process_group()
        return value.item() == 4

    assert all(outcome.get() for outcome in TRANSPORTS["gloo"](2)(fn))


@pytest.mark.multiprocess
def test_dtypes_that_gloo_does_not_know() -> None:
    def fn(link: Link) -> None:
        for dtype in (torch.int16, torch.bool):
            for nbytes in (SLOT_BYTES - SLOT_HEAD_BYTES, SLOT_BYTES):
                shape = (nbytes // dtype.itemsize,)
                buffer = contribution(shape, dtype, link.rank)
                link.all_reduce([buffer], "max")
                assert_reduced(buffer, shape, dtype, link.world, "max")

    for outcome in TRANSPORTS["gloo"](2)(fn):
        outcome.get()


@pytest.mark.multiprocess
def test_uneven_all_gather_sends_no_padding() -> None:
    def fn(link: Link) -> int:
        lengths = [0, 100_000, 30_000]
        gathered = link.all_gather(torch.full((lengths[link.rank],), float(link.rank)))
        assert [part.tolist() for part in gathered] == [[float(k)] * n for k, n in enumerate(lengths)]
        return link.traffic.bytes_sent

    sent = [outcome.get() for outcome in TRANSPORTS["gloo"](3)(fn)]
    assert sent == [2 * SLOT_BYTES + 2 * 4 * n for n in (0, 100_000, 30_000)]


@pytest.mark.full
def test_many_ranks_use_smaller_slots():
    world = 19
    store = dist.HashStore()

    def work(rank):
        with closing(TorchDistLink(rank, world, store=store)) as link:
            for numel in (1, 500):  # the second would fit into a slot of 16 ranks
                before = link.traffic.bytes_sent
                values = torch.full((numel,), 2**rank)
                link.all_reduce([values])
                assert values.tolist() == [2**world - 1] * numel
                assert link.traffic.bytes_sent - before == link.all_reduce_bytes(values.nbytes)
            assert link.all_reduce_bytes(8) < 16 * SLOT_BYTES
            assert [len(part) for part in link.all_gather(torch.zeros(rank))] == list(range(world))
            link.barrier()

    with ThreadPoolExecutor(world) as pool:
        list(pool.map(work, range(world)))


@pytest.mark.full
def test_rendezvous_timeout_names_the_missing_rank(tmp_path: Path) -> None:
    with pytest.raises(DeadlineExceeded, match="rank 1 is missing") as caught:
        TorchDistLink(0, 2, store=tmp_path / "store", deadline_s=0.5)
    assert caught.value.ranks == (1,)


def test_bad_backends_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="Use one of: gloo, nccl"):
        TorchDistLink(0, 1, "mpi", store=tmp_path / "store")  # type: ignore[arg-type]
    if not dist.is_nccl_available():
        with pytest.raises(ConfigError, match="no NCCL"):
            TorchDistLink(0, 1, "nccl", store=tmp_path / "store")


@pytest.mark.multiprocess
def test_unsupported_reduction_is_not_blamed_on_a_rank() -> None:
    def fn(link: Link) -> str:
        with pytest.raises(RuntimeError, match="complex"):
            link.all_reduce([torch.ones(3, dtype=torch.complex64)], "max")
        with pytest.raises(CommError) as caught:
            link.barrier()
        return str(caught.value)

    for outcome in TRANSPORTS["gloo"](2)(fn):
        assert "was aborted" in outcome.get()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """A fake clock that advances only while the code sleeps, by at least a microsecond."""

    def sleep(seconds: float) -> None:
        clock.now += max(seconds, 1e-6)

    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, sleep=sleep)
    monkeypatch.setattr("weft.comm.torch_distributed.process_groups.time", clock)
    return clock


@pytest.mark.parametrize("seconds", [0.0, 20e-6, 300e-6, 2e-3, 0.05, 3.0])
def test_waiting_for_a_gpu_costs_hardly_more_than_its_work(clock: SimpleNamespace, seconds: float) -> None:
    poll_gpu(lambda: clock.now >= seconds, lambda: False, 10.0, lambda: None)
    assert 0 <= clock.now - seconds <= 1e-6 + 0.011 * seconds


def test_waiting_for_nccl_has_a_timeout(clock: SimpleNamespace) -> None:
    with pytest.raises(RuntimeError, match="timed out"):
        poll_gpu(lambda: False, lambda: False, 0.5, lambda: None)
    assert 0.5 <= clock.now < 0.55


def test_waiting_for_nccl_ends_when_a_rank_is_lost(clock: SimpleNamespace) -> None:
    with pytest.raises(PeerLost):
        poll_gpu(lambda: False, lambda: False, 60.0, lambda: PeerLost("gone", (1,)) if clock.now > 1 else None)
    assert 1 < clock.now < 1.1


def test_computing_on_a_gpu_may_outlast_the_timeout_and_the_other_ranks(clock: SimpleNamespace) -> None:
    poll_gpu(lambda: clock.now >= 2, lambda: True, 0.5, lambda: PeerLost("gone", (1,)))
    assert clock.now >= 2
