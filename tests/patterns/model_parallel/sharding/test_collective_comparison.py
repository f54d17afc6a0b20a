"""``CollectiveOrder`` on hosts that do not wait for their collectives, as on real GPUs."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import torch

from weft.comm.torch_distributed import TorchDistLink
from weft.errors import Mismatch
from weft.patterns.model_parallel.sharding.collective_order import CollectiveOrder


@pytest.mark.ci
def test_the_same_block_at_different_positions_is_a_mismatch():
    store = torch.distributed.HashStore()

    def work(rank, second_pass):
        link = TorchDistLink(rank, 2, store=store)
        with closing(link), closing(CollectiveOrder(link, link)) as order, order.training():
            order.check(0)
            order.check(1)
            order.end_microbatch()
            for block in second_pass:
                order.check(block)

    with ThreadPoolExecutor(2) as pool:
        futures = [pool.submit(work, 0, (0, 2)), pool.submit(work, 1, (0, 1, 2))]
    assert any(isinstance(future.exception(), Mismatch) for future in futures)
