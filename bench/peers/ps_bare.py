"""A minimal two-process parameter server, as a lower bound on push-pull time in Python.

    python ps_bare.py NUMEL WORKERS REPEATS

The worker copies its gradient to shared memory and notifies the server over a socket. The server checks the step, the
version and that the gradient is finite, applies torch.optim.SGD to the shared parameters, and replies. There is one
worker and one tensor, with no timeouts or recovery. Each process may use all cores while the other waits.

The script prints a JSON list with the seconds of each push-pull after a warmup.
"""

from __future__ import annotations

import json
import math
import mmap
import os
import socket
import struct
import sys
import time

# Must be set before importing torch. It makes idle threads yield their cores to the other process.
os.environ.setdefault("GOMP_SPINCOUNT", "1000")

import torch

WARM_UP = 5
MESSAGE = struct.Struct("!QQd")  # step, version, weight


def serve(sock: socket.socket, values: torch.Tensor, gradient: torch.Tensor) -> None:
    parameter = torch.nn.Parameter(values)
    optimizer = torch.optim.SGD([parameter], lr=0.01)
    version = 0
    while said := sock.recv(MESSAGE.size):
        step, read, weight = MESSAGE.unpack(said)
        if (step, read) != (version, version) or not weight > 0:
            raise SystemExit(f"step {step} at version {read}, where {version} was next")
        if not math.isfinite(gradient.sum().item()):
            raise SystemExit(f"the gradient of step {step} is not finite")
        parameter.grad = gradient
        optimizer.step()
        version += 1
        sock.send(MESSAGE.pack(step, version, weight))


def work(sock: socket.socket, values: torch.Tensor, gradient: torch.Tensor, repeats: int) -> list[float]:
    own, version, seconds = torch.ones(len(values)), 0, []
    for step in range(WARM_UP + repeats):
        begun = time.perf_counter()
        gradient.copy_(own)
        sock.send(MESSAGE.pack(step, version, 1.0))
        _, version, _ = MESSAGE.unpack(sock.recv(MESSAGE.size))
        seconds.append(time.perf_counter() - begun)
    assert math.isclose(values[0].item(), -0.01 * version, rel_tol=1e-3)
    return seconds[WARM_UP:]


if __name__ == "__main__":
    numel, _, repeats = map(int, sys.argv[1:])
    memory = torch.frombuffer(mmap.mmap(-1, 2 * 4 * numel), dtype=torch.float32)  # zero-initialized
    torch.set_num_threads(len(os.sched_getaffinity(0)))
    ours, theirs = socket.socketpair()
    if os.fork():
        theirs.close()
        print(json.dumps(work(ours, memory[:numel], memory[numel:], repeats)), flush=True)
        ours.close()
        os.wait()
    else:
        ours.close()
        serve(theirs, memory[:numel], memory[numel:])
