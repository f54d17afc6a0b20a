"""Connects the processes of a script to each other, and chooses the transport between them."""

from __future__ import annotations

import itertools
import os
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

import torch

from weft.clusters import under_torchrun
from weft.clusters.base import LinkSpec
from weft.clusters.forked_process import ForkedProcessHandle
from weft.clusters.launchers import torchrun_variables
from weft.clusters.links import open_link
from weft.clusters.torchrun_env import TorchrunEnv
from weft.comm.flight_recorder import recorder
from weft.comm.hierarchical import Store
from weft.comm.link import Link, SoloLink, timeout_error
from weft.comm.shm import supported
from weft.comm.torch_distributed import connect_store, prefixed_store
from weft.errors import ConfigError
from weft.scripts.process import Process
from weft.scripts.spec import ScriptSpec

POLL_S = 0.01
_links = itertools.count()


@dataclass(frozen=True)
class Prefixed:
    """The part of a store whose keys begin with ``prefix``."""

    store: Store
    prefix: str

    def set(self, key: str, value: str, /) -> None:
        self.store.set(f"{self.prefix}/{key}", value)

    def get(self, key: str, /) -> bytes:
        return self.store.get(f"{self.prefix}/{key}")

    def multi_get(self, keys: list[str], /) -> list[bytes]:
        return self.store.multi_get([f"{self.prefix}/{key}" for key in keys])

    def check(self, keys: list[str], /) -> bool:
        return self.store.check([f"{self.prefix}/{key}" for key in keys])


class Rendezvous:
    """Connects the processes that `weft launch`, torchrun, srun or mpirun started together.

    Without a launcher, the world size is 1.
    """

    def __init__(self, process: Process) -> None:
        self.process = process
        handle = process.handle
        spec = process.spec
        self.place = process.place
        if handle is None and under_torchrun():
            self.place = TorchrunEnv.read(torchrun_variables(os.environ))
        self.rank = 0
        self.world = 1
        self.local_rank = 0
        if handle is not None and spec is not None:
            self.rank = handle.spec.member
            self.world = spec.workers
            self.local_rank = next(ranks.index(self.rank) for ranks in spec.hosts if self.rank in ranks)
        elif self.place is not None:
            self.rank = self.place.rank
            self.world = self.place.world
            self.local_rank = self.place.local_rank
        self.hosts = [list(range(self.world))]
        self.uses_only_torch = False  # whether Weft may not open its own ports between hosts
        self._torch_store: Any = None
        self.address = "127.0.0.1"
        self.key = ""
        self.step: Callable[[], int] = lambda: 0  # for the report on a hang

    def connect(self, deadline_s: float, insecure: bool, call: str) -> None:
        """Find the other workers. ``call`` names the function that the script has called, for error messages."""
        self.deadline_s = deadline_s
        place = self.place
        handle = self.process.handle
        spec = self.process.spec
        self.insecure = insecure or (spec is not None and spec.insecure)
        if spec is not None and place is not None:
            self._connect_nodes(spec, place)
            return
        if handle is not None and spec is not None:
            shared, link = cast(ForkedProcessHandle, handle).rendezvous()
            self._store: Store = shared
            shared.deadline_s = deadline_s
            self.address = link.host
            self.key = link.key
            self.hosts = [[rank] for rank in range(self.world)] if spec.is_virtual_network else spec.hosts
        if place is None or self.world == 1:
            return
        self.address = place.address(os.environ)
        if not insecure and not self.address.startswith("127."):
            raise ConfigError(
                f"The {self.world} processes run on several hosts (this one is {self.address}), and their traffic is "
                f"neither encrypted nor authenticated. If you trust the network, write {call}(insecure=True)."
            )
        serve = self.rank == 0 and not place.agent_store
        store = connect_store(place.master_addr, place.master_port, prefix="weft", deadline_s=deadline_s, serve=serve)
        self._store = Prefixed(store, self._name_attempt(store, place.group, call))
        host_of = self._store.multi_get([f"host/{rank}" for rank in range(self.world)])
        by_host = itertools.groupby(range(self.world), key=lambda rank: host_of[rank])
        self.hosts = [list(ranks) for _, ranks in by_host]

    def _connect_nodes(self, spec: ScriptSpec, place: TorchrunEnv) -> None:
        """Connect to the store of torch's elastic agent. As under torchrun, the traffic is not encrypted."""
        self.hosts = spec.hosts
        self.insecure = True
        self.uses_only_torch = len(spec.hosts) > 1
        if self.world == 1:
            return
        if place.master_addr not in ("127.0.0.1", "localhost"):
            self.address = place.address(os.environ)
        serve = self.rank == 0 and not place.agent_store
        self._store = self._torch_store = connect_store(
            place.master_addr, place.master_port, prefix=f"weft/{spec.attempt}", deadline_s=self.deadline_s, serve=serve
        )

    def _name_attempt(self, store: Any, host: int, call: str) -> str:
        """Agree on a unique key prefix for this attempt, because torchrun's store may keep keys across restarts.

        Each rank posts a fresh random token, and rank 0 replies with its own token, which becomes the prefix.
        """
        word = secrets.token_hex(8)
        name = ""
        store.set(f"asks/{self.rank}", word)
        until = time.monotonic() + self.deadline_s
        missing = list(range(self.world))
        while time.monotonic() < until:
            if self.rank == 0:  # only one rank polls the keys of all
                missing = [rank for rank in missing if not store.check([f"{word}/host/{rank}"])]
                for rank in missing:
                    if store.check([f"asks/{rank}"]):
                        store.set(f"answer/{store.get(f'asks/{rank}').decode()}", word)
                if not missing:
                    store.set(f"{word}/complete", "1")
            if not name and store.check([f"answer/{word}"]):
                name = str(store.get(f"answer/{word}").decode())
                store.set(f"{name}/host/{self.rank}", str(host))
            if name and store.check([f"{name}/complete"]):
                return name
            time.sleep(POLL_S)
        absent = [rank for rank in missing if name and not store.check([f"{name}/host/{rank}"])]
        raise timeout_error(absent or [0], self.deadline_s, f"{call}()")

    def link(self, device: torch.device, nbytes: int = 0, messages: bool = False) -> Link:
        """Open a new link between all workers.

        Args:
            device: The device of the tensors that will be exchanged.
            nbytes: The size of the largest exchange, which determines how much shared memory is reserved.
            messages: Whether to use sockets instead of shared memory, as point-to-point messages and overlap require.
        """
        if self.world == 1:
            return SoloLink()
        number = next(_links)
        spec = LinkSpec(
            self._choose_transport(device, messages),
            world=self.world,
            deadline_s=self.deadline_s,
            nbytes=nbytes,
            host=self.address,
            hosts=tuple(map(tuple, self.hosts)),
            key=self.key,
        )
        shared = None
        if self._torch_store is not None and spec.transport in ("gloo", "nccl"):
            shared = prefixed_store(str(number), self._torch_store)
        link = open_link(spec, self.rank, Prefixed(self._store, str(number)), shared)
        if self.process.spec is not None and self.process.spec.bytes_per_s:
            link.pace(self.process.spec.bytes_per_s)
        if self.process.handle is not None:
            link.traffic.on_call = recorder(f"link {number}", self.process.handle.record_call, lambda: self.step() + 1)
        return link

    def _choose_transport(self, device: torch.device, messages: bool) -> str:
        if device.type == "cuda":
            if len(self.hosts) > 1 and not self.insecure:
                raise ConfigError(
                    "NCCL's traffic between hosts is not encrypted. If you trust the network, add --insecure."
                )
            return "nccl"
        if self.uses_only_torch:
            return "gloo"
        if messages or supported() is not None or len(self.hosts) == self.world:
            return "tcp"
        return "shm" if len(self.hosts) == 1 else "hierarchical"

    def own_device(self) -> torch.device:
        """Return this worker's GPU and make it the current device, or return the CPU if there are too few GPUs."""
        num = torch.cuda.device_count() if torch.cuda.is_available() else 0
        has_own = num == 1 and self.place is not None  # a launcher may expose only one GPU to each process
        if num < max(map(len, self.process.spec.hosts if self.process.spec else self.hosts)) and not has_own:
            return torch.device("cpu")
        device = torch.device("cuda", self.local_rank % num)
        torch.cuda.set_device(device)
        return device
