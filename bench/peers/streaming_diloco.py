"""torchft's Streaming DiLoCo for slow_link.py. Each rank is one replica group, and rank 0 also serves the lighthouse."""

from __future__ import annotations

import copy
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

import torch
import torch.distributed as dist
import torchft
from torch import nn
from torchft.checkpointing.pg_transport import PGTransport
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

TIMEOUT = timedelta(seconds=60)
LIGHTHOUSE_PORT = 29510


class StreamingDiLoCo:
    """Hooks torchft into ``optimizer.step``. torchft requires ``delay < sync_every / fragments``."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        sync_every: int,
        fragments: int = 1,
        delay: int = 0,
        alpha: float = 0.0,
        lr: float = 0.7,
        momentum: float = 0.9,
    ) -> None:
        self.model = model
        self.fragments = split(model, fragments)
        outer = [torch.optim.SGD(part.parameters(), lr, momentum, nesterov=momentum > 0) for part in self.fragments]
        self.diloco = DiLoCo(
            self._connect(),
            self.fragments,
            optimizer,
            outer,
            sync_every,
            use_bucketization=True,
            fragment_sync_delay=delay,
            fragment_update_alpha=alpha,
        )
        self.diloco.__enter__()

    def _connect(self) -> torchft.Manager:
        world = dist.get_world_size()
        lighthouse = f"{os.environ['MASTER_ADDR']}:{LIGHTHOUSE_PORT}"
        if dist.get_rank() == 0:
            self.lighthouse = LighthouseServer(lighthouse, world, join_timeout_ms=100, quorum_tick_ms=10)
        dist.barrier()
        address = own_address()
        self.store = dist.TCPStore(address, 0, is_master=True, wait_for_workers=False)
        group = torchft.ProcessGroupGloo(timeout=TIMEOUT)
        return torchft.Manager(
            group,
            self.model.load_state_dict,
            self.model.state_dict,
            min_replica_size=world,
            use_async_quorum=False,
            rank=0,
            world_size=1,
            store_addr=address,
            store_port=self.store.port,
            replica_id=f"replica{dist.get_rank()}",
            lighthouse_addr=f"http://{lighthouse}",
            hostname=address,
            checkpoint_transport=PGTransport(group, TIMEOUT, torch.device("cpu")),
            init_sync=False,  # the ranks have the same seed
            max_retries=0,  # fail instead of silently dropping a round
        )

    @contextmanager
    def global_parameters(self) -> Iterator[None]:
        """Temporarily load each fragment's latest outer step. The paper and Weft also evaluate this model."""
        local = copy.deepcopy(self.model.state_dict())
        self.diloco._restore_parameters()
        yield
        self.model.load_state_dict(local)


def split(model: nn.Module, count: int) -> list[nn.ParameterList]:
    """Split the parameters into fragments of similar size, because the models have too few blocks to split by block."""
    fragments = [nn.ParameterList() for _ in range(count)]
    for param in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(fragments, key=lambda fragment: sum(map(torch.numel, fragment))).append(param)
    return fragments


def own_address() -> str:
    """Return the address from which this host reaches rank 0. No packet is sent."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((os.environ["MASTER_ADDR"], LIGHTHOUSE_PORT))
        return str(probe.getsockname()[0])
