"""The model of recovery.py, and its baselines: DDP with checkpoints, and torchft. torchrun starts both.

This module does not import Weft, so that a restarted baseline pays only for its own imports.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import time
from collections.abc import Iterable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LambdaLR

WORKERS, BATCH, EXAMPLES = 2, 256, 32768
SAVE_EVERY = 50  # about half a second, which suits a 10 ms save and a kill every 20 s (Young 1974)
TIMEOUT = timedelta(seconds=1)  # after which the baselines give up on a frozen worker
HEARTBEAT_TIMEOUT_MS = 300  # three of torchft's heartbeats


def make_model() -> nn.Module:
    return nn.Sequential(nn.Linear(256, 512), nn.Tanh(), nn.Linear(512, 512), nn.Tanh(), nn.Linear(512, 10))


def make_data() -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(0)
    return torch.randn(EXAMPLES, 256, generator=generator), torch.randint(10, (EXAMPLES,), generator=generator)


def make_optimizer(params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.Adam(params, lr=1e-4, fused=True)


def make_schedule(optimizer: torch.optim.Optimizer, log: str) -> LambdaLR:
    """Return a constant schedule that appends "time pid step" to ``log`` after each update.

    Every system steps and restores a scheduler, so this observes all of them in the same way.
    """
    fd = os.open(log, os.O_WRONLY | os.O_APPEND)

    def factor(step: int) -> float:
        if step:
            os.write(fd, f"{time.monotonic()} {os.getpid()} {step}\n".encode())
        return 1.0

    return LambdaLR(optimizer, factor)


class Trainer:
    """One worker's training state."""

    def __init__(self, log: str) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(0)
        self.model, (self.x, self.y) = make_model(), make_data()
        self.optimizer = make_optimizer(self.model.parameters())
        self.schedule = make_schedule(self.optimizer, log)
        self.parts: list[Any] = [self.model, self.optimizer, self.schedule]

    def state_dict(self) -> list[Any]:
        return [part.state_dict() for part in self.parts]

    def load_state_dict(self, states: list[Any]) -> None:
        for part, state in zip(self.parts, states, strict=True):
            part.load_state_dict(state)

    def backward(self, wrapped: nn.Module, rank: int) -> None:
        first = self.schedule.last_epoch * BATCH % EXAMPLES
        index = torch.arange(first + rank, first + BATCH, WORKERS)
        F.cross_entropy(wrapped(self.x[index]), self.y[index]).backward()

    def update(self) -> None:
        self.optimizer.step()
        self.schedule.step()


def train_ddp(trainer: Trainer, checkpoint: Path) -> None:
    # torchrun keeps its store across restarts. Without a prefix, a worker can read the address of a dead peer.
    store, rank, world = next(dist.rendezvous("env://"))
    store = dist.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], store)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=world)
    if checkpoint.exists():
        trainer.load_state_dict(torch.load(checkpoint))
    store.set(f"pid{rank}", str(os.getpid()))
    other = int(store.get(f"pid{1 - rank}"))
    group = dist.new_group(timeout=TIMEOUT)
    wrapped = DistributedDataParallel(
        trainer.model, process_group=group, gradient_as_bucket_view=True, static_graph=True
    )
    try:
        while True:
            trainer.optimizer.zero_grad()
            trainer.backward(wrapped, rank)
            trainer.update()
            if rank == 0 and trainer.schedule.last_epoch % SAVE_EVERY == 0:
                torch.save(trainer.state_dict(), checkpoint.with_suffix(".part"))
                checkpoint.with_suffix(".part").replace(checkpoint)
    except RuntimeError:
        # Before a restart, torchrun would wait a fixed 30 s for a frozen worker to react to SIGTERM.
        with contextlib.suppress(ProcessLookupError):
            os.kill(other, signal.SIGKILL)
        raise


def train_torchft(trainer: Trainer, replica: int, port: int) -> None:
    import torchft
    from torchft.checkpointing.pg_transport import PGTransport

    group = torchft.ProcessGroupGloo(timeout=TIMEOUT)
    manager = torchft.Manager(
        group,
        trainer.load_state_dict,
        trainer.state_dict,
        min_replica_size=1,
        replica_id=f"replica{replica}",
        lighthouse_addr=f"http://127.0.0.1:{port}",
        hostname="127.0.0.1",
        checkpoint_transport=PGTransport(group, TIMEOUT, torch.device("cpu")),
        init_sync=False,
    )
    # torchft 0.2.0's DDP wrapper fails an assertion when a Gloo peer dies, so reduce one flat gradient directly.
    params = list(trainer.model.parameters())
    flat = torch.zeros(sum(p.numel() for p in params))
    for p, view in zip(params, flat.split([p.numel() for p in params])):
        p.grad = view.view_as(p)
    while True:
        manager.start_quorum()
        flat.zero_()
        trainer.backward(trainer.model, replica)
        manager.allreduce(flat).wait()
        if manager.should_commit():
            trainer.update()


def serve_lighthouse(port: int) -> None:
    from torchft.coordination import LighthouseServer

    _server = LighthouseServer(
        f"127.0.0.1:{port}", 1, join_timeout_ms=100, quorum_tick_ms=10, heartbeat_timeout_ms=HEARTBEAT_TIMEOUT_MS
    )
    time.sleep(3600)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("role", choices=["torchrun", "torchft", "lighthouse"])
    parser.add_argument("log", help="the file of completed steps; checkpoints are written next to it")
    parser.add_argument("--port", type=int, help="port of torchft's lighthouse")
    parser.add_argument("--replica", type=int, help="torchft's replica number")
    args = parser.parse_args()
    if args.role == "lighthouse":
        serve_lighthouse(args.port)
    elif args.role == "torchft":
        train_torchft(Trainer(args.log), args.replica, args.port)
    else:
        train_ddp(Trainer(args.log), Path(args.log).with_name("checkpoint.pt"))


if __name__ == "__main__":
    main()
