"""Connects the processes of a script to each other, and chooses the transport between them."""

from __future__ import annotations

import itertools
import os
import secrets
import time
from typing import Any

import torch

from weft.clusters import under_torchrun
from weft.clusters.launchers import torchrun_variables
from weft.clusters.torchrun_env import TorchrunEnv
from weft.comm.hierarchical import join_by_store, join_hosts, meet_in_memory
from weft.comm.link import Link, SoloLink, timeout_error
from weft.comm.shm import supported
from weft.comm.torch_distributed import TorchDistLink, connect_store, file_store, part_of_store
from weft.errors import ConfigError
from weft.scripts.request import Launched

POLL_S = 0.01


class Rendezvous:
    """Connects the processes that `weft launch`, torchrun, srun or mpirun started together.

    Without a launcher, the world size is 1.
    """

    def __init__(self, launched: Launched | None) -> None:
        self.launched = launched
        self.place = TorchrunEnv.read(torchrun_variables(os.environ)) if launched is None and under_torchrun() else None
        known = launched or self.place
        self.rank, self.world = (known.rank, known.world) if known else (0, 1)
        self.local_rank = self.place.local_rank if self.place else self.rank
        self.hosts = [list(range(self.world))]
        self.address = "127.0.0.1"
        self._links = itertools.count()

    def meet(self, deadline_s: float, insecure: bool) -> None:
        self.deadline_s, place = deadline_s, self.place
        if self.launched is not None:
            self._store = file_store(self.launched.store, deadline_s)
        if place is None or self.world == 1:
            return
        self.address = place.address(os.environ)
        if not insecure and not self.address.startswith("127."):
            raise ConfigError(
                f"The {self.world} processes run on several hosts (this one is {self.address}), and their traffic is "
                "neither encrypted nor authenticated. If you trust the network, write weft.attach(insecure=True)."
            )
        serve = self.rank == 0 and not place.agent_store
        store = connect_store(place.master_addr, place.master_port, prefix="weft", deadline_s=deadline_s, serve=serve)
        self._store = part_of_store(store, self._name_attempt(store, place.group))
        by_host = itertools.groupby(range(self.world), key=lambda rank: self._store.get(f"host/{rank}"))
        self.hosts = [list(ranks) for _, ranks in by_host]

    def _name_attempt(self, store: Any, host: int) -> str:
        """Agree on a unique key prefix for this attempt, because torchrun's store may keep keys across restarts.

        Each rank posts a fresh random token, and rank 0 replies with its own token, which becomes the prefix.
        """
        word, name = secrets.token_hex(8), ""
        store.set(f"asks/{self.rank}", word)
        until, missing = time.monotonic() + self.deadline_s, [0]
        while time.monotonic() < until:
            for rank in missing if self.rank == 0 else ():
                if store.check([f"asks/{rank}"]):
                    store.set(f"answer/{store.get(f'asks/{rank}').decode()}", word)
            if not name and store.check([f"answer/{word}"]):
                name = str(store.get(f"answer/{word}").decode())
                store.set(f"{name}/host/{self.rank}", str(host))
                missing = list(range(self.world))
            if name and not (missing := [rank for rank in missing if not store.check([f"{name}/host/{rank}"])]):
                return name
            time.sleep(POLL_S)
        raise timeout_error(missing, self.deadline_s, "weft.attach()")

    def link(self, device: torch.device, nbytes: int = 0, messages: bool = False) -> Link:
        """Open a new link between all workers.

        Args:
            device: The device of the tensors that will be exchanged.
            nbytes: The size of the largest exchange, which determines how much shared memory is reserved.
            messages: Whether to use sockets instead of shared memory, as point-to-point messages and overlap require.
        """
        if self.world == 1:
            return SoloLink()
        store, ranks, deadline_s = (
            part_of_store(self._store, str(next(self._links))),
            range(self.world),
            self.deadline_s,
        )
        if device.type == "cuda":
            return TorchDistLink(self.rank, self.world, "nccl", store=store, deadline_s=deadline_s, host=self.address)
        if messages or supported() is not None or len(self.hosts) == self.world:
            return join_by_store(self.rank, ranks, store, address=self.address, deadline_s=deadline_s)
        if len(self.hosts) == 1:
            return meet_in_memory(self.rank, ranks, store, nbytes, deadline_s, ranks)
        return join_hosts(self.rank, self.hosts, store, address=self.address, nbytes=nbytes, deadline_s=deadline_s)

    def own_device(self) -> torch.device:
        """Return this worker's GPU and make it the current device, or return the CPU if there are too few GPUs."""
        num = torch.cuda.device_count() if torch.cuda.is_available() else 0
        has_own = num == 1 and self.place is not None  # a launcher may expose only one GPU to each process
        if num < max(map(len, self.hosts)) and not has_own:
            return torch.device("cpu")
        device = torch.device("cuda", self.local_rank % num)
        torch.cuda.set_device(device)
        return device
