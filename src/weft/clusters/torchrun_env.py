"""This process's place in a job that an external launcher has started."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime

import psutil

from weft.clusters import network_interfaces
from weft.clusters.launchers import MARK, NAMES, PER_POD, PLAIN, WHO
from weft.errors import ConfigError
from weft.machine.resource_limits import usable_cores

NUMBERS = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_PORT", "TORCHELASTIC_RESTART_COUNT")
NEEDED = (*NUMBERS, "MASTER_ADDR", MARK)
RESOLVE_TIMEOUT_S = 600  # as in torchrun's rendezvous


def count_gpus() -> int:
    """Count the usable GPUs in a separate process, so that the launcher neither imports torch nor starts CUDA."""
    code = "import torch; print(torch.cuda.device_count() if torch.cuda.is_available() else 0)"
    probe = subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, check=False)
    if probe.returncode:
        raise ConfigError("torch failed to count the GPUs for PET_NPROC_PER_NODE. Pass --workers instead.")
    return int(probe.stdout.split()[-1])


def wait_for_name(host: str) -> None:
    """Wait until ``host`` resolves or the timeout passes. Kubernetes publishes a pod's name after its start."""
    until = time.monotonic() + RESOLVE_TIMEOUT_S
    is_announced = False
    while time.monotonic() < until:
        try:
            socket.getaddrinfo(host, None)
            return
        except socket.gaierror:
            if not is_announced:
                print(f"Waiting up to {RESOLVE_TIMEOUT_S} s for PET_MASTER_ADDR={host!r} to resolve.", file=sys.stderr)
            is_announced = True
            time.sleep(1)


@dataclass(frozen=True)
class TorchrunEnv:
    """This process's rank and rendezvous settings, read from torchrun's environment variables.

    ``job`` identifies the job and stays the same across restarts. ``group`` identifies the host. It cannot be derived
    from ``local_rank``, which is always 0 under --virtual-local-rank.
    """

    rank: int
    world: int
    local_rank: int
    local_world: int
    master_addr: str
    master_port: int
    restart: int
    agent_store: bool  # whether torchrun's agent hosts a store on the master port
    job: str
    group: int = 0
    launcher: str = "torchrun"  # or srun, mpirun, or PLAIN
    host_names: tuple[str, ...] = ()  # by rank, if the launcher provides them
    per_pod: str = ""  # PET_NPROC_PER_NODE, if this process takes the place of a pod's torchrun

    @classmethod
    def read(cls, environ: Mapping[str, str]) -> TorchrunEnv:
        """Parse torchrun's variables. Raise ConfigError if they are missing or inconsistent."""
        if MARK not in environ:
            raise ConfigError(
                f"--cluster torchrun was requested, but torchrun did not start this process ({MARK} is not set). "
                "Launch with `torchrun --nproc-per-node 2 -m weft run TASK`, or use --cluster local."
            )
        if missing := [name for name in NEEDED if not environ.get(name)]:
            raise ConfigError(
                f"Incomplete torchrun environment: {MARK} is set but {', '.join(missing)} "
                f"{'is' if len(missing) == 1 else 'are'} not. Launch with torchrun, or unset {MARK} and use --cluster "
                "local."
            )
        numbers = {}
        for name in NUMBERS:
            if not environ[name].isdecimal():
                raise ConfigError(
                    f"The environment variable {name}={environ[name]!r} must be a non-negative integer. Let torchrun "
                    "set it."
                )
            numbers[name] = int(environ[name])
        rank, world, local_rank, local_world, port, restart = numbers.values()
        for name, value, limit_name, limit, fits in (
            ("RANK", rank, "less than WORLD_SIZE", world, rank < world),
            ("LOCAL_RANK", local_rank, "less than LOCAL_WORLD_SIZE", local_world, local_rank < local_world),
            ("LOCAL_WORLD_SIZE", local_world, "at most WORLD_SIZE", world, local_world <= world),
        ):
            if not fits:
                raise ConfigError(
                    f"Inconsistent torchrun environment: {name}={value} must be {limit_name}={limit}. Let torchrun "
                    "set these variables."
                )
        run_id = environ[MARK]
        if run_id == "none":  # without --rdzv-id, use the torchrun process, which outlives restarts
            parent = psutil.Process(os.getppid())
            run_id = f"{datetime.fromtimestamp(parent.create_time()):%Y%m%d-%H%M%S}-{parent.pid}"
        job = "".join(c if c.isalnum() or c in "-_." else "_" for c in run_id)
        agent_store = environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
        group = environ.get("GROUP_RANK", "")
        host = int(group) if group.isdecimal() else rank - local_rank
        known = (rank, world, local_rank, local_world, environ["MASTER_ADDR"], port, restart, agent_store, job, host)
        return cls(
            *known,
            launcher=environ.get(WHO, "torchrun"),
            host_names=tuple(environ.get(NAMES, "").split()),
            per_pod=environ.get(PER_POD, ""),
        )

    def workers_per_process(self) -> int:
        """Return the number of workers that each process runs by default."""
        if not self.per_pod or self.per_pod.isdecimal():
            return int(self.per_pod or 1)
        gpus = 0 if self.per_pod == "cpu" else count_gpus()
        if self.per_pod == "gpu" and not gpus:
            raise ConfigError(
                "PET_NPROC_PER_NODE=gpu asks for one worker per GPU, but torch finds no GPU. Give the pod GPUs, or "
                "pass --workers."
            )
        return gpus or max(1, int(usable_cores()))

    @property
    def process_count_hint(self) -> str:
        """A hint for error messages that names the launcher options that set the process count."""
        options = {"torchrun": "--nnodes times --nproc-per-node", PLAIN: "PET_NNODES" if self.per_pod else "WORLD_SIZE"}
        return f" ({options.get(self.launcher, f'{self.launcher} -n')})"

    @property
    def on_one_host(self) -> bool:
        return self.local_world == self.world

    def address(self, environ: Mapping[str, str]) -> str:
        """Return the address at which the other hosts can reach this one."""
        if self.on_one_host:
            return "127.0.0.1"
        if self.per_pod:
            wait_for_name(self.master_addr)
        try:
            known = "" if environ.get("GLOO_SOCKET_IFNAME") else network_interfaces.route_to(self.master_addr)
        except OSError as error:
            remedy = (
                "Set torchrun's --rdzv-endpoint to an address that all hosts can reach. On the first host, also pass "
                "that address as --local-addr."
                if self.launcher == "torchrun"
                else "Set it to an address of the first host that all hosts can reach."
            )
            name = "PET_MASTER_ADDR" if self.per_pod else "MASTER_ADDR"
            raise ConfigError(f"This host cannot reach {name}={self.master_addr!r} ({error}). {remedy}") from error
        return network_interfaces.own_address(known, environ)
