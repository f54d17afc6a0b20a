"""Parameter server baseline on torch.distributed.rpc, following the PyTorch tutorials.

    python ps_rpc.py NUMEL WORKERS REPEATS

A worker sends its gradient, and the server updates the parameters in place and returns them. The script prints a JSON
list with the seconds of each push-pull of worker 0 after a warmup.

TensorPipe uses the fastest settings found on a two-core host: sockets for calls and cross-memory attach for tensors.
Its default of shared memory for calls took twice as long for 25 MB.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time

import torch
import torch.distributed.rpc as rpc
import torch.multiprocessing as mp

WARM_UP = 5


class Server:
    """The server. One thread runs all calls, so it needs no lock. The parameters are returned without a copy."""

    def __init__(self, numel: int) -> None:
        self.parameters = torch.zeros(numel)

    def step(self, gradient: torch.Tensor) -> torch.Tensor:
        self.parameters.add_(gradient, alpha=-0.01)
        return self.parameters


SERVER: Server | None = None


def push_pull(gradient: torch.Tensor) -> torch.Tensor:
    assert SERVER is not None
    return SERVER.step(gradient)


def member(rank: int, numel: int, workers: int, repeats: int, port: int) -> None:
    global SERVER
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    torch.set_num_threads(1)
    SERVER = Server(numel) if rank == 0 else None
    options = rpc.TensorPipeRpcBackendOptions(
        num_worker_threads=1 if rank == 0 else 4, rpc_timeout=120, _transports=["uv"], _channels=["cma", "basic"]
    )
    rpc.init_rpc(f"member{rank}", rank=rank, world_size=workers + 1, rpc_backend_options=options)
    if rank:
        gradient, seconds = torch.ones(numel), []
        for _ in range(WARM_UP + repeats):
            begun = time.perf_counter()
            rpc.rpc_sync("member0", push_pull, (gradient,))
            seconds.append(time.perf_counter() - begun)
        if rank == 1:
            print(json.dumps(seconds[WARM_UP:]), flush=True)
    rpc.shutdown()


def free_port() -> int:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return int(sock.getsockname()[1])


if __name__ == "__main__":
    numel, workers, repeats = map(int, sys.argv[1:])
    mp.spawn(member, (numel, workers, repeats, free_port()), nprocs=workers + 1)
