"""Failure detection latency after a kill during a collective: ``python -m tests.support.comm.link_kills``.

A trial's key determines the transport, world size, tensor size, victim and time. All ranks all-reduce in a loop until
the victim receives SIGKILL.
"""

from __future__ import annotations

import gc
import json
import os
import random
import select
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from tests.support.comm.links import connect_gloo, connect_tcp

from weft.comm.link import Link
from weft.comm.shm import Region, ShmLink
from weft.comm.tcp import listen
from weft.errors import CommError

DEADLINE_S = 60.0  # far above every tested bound, so that no error is due to a timeout
SIZES = (10, 20_000, 1_000_000)  # float32 elements: one message or slot; short ring frames; many blocks and rounds
CALLS_BEFORE = 3
MOMENT_S = 0.05  # maximum delay of the kill after all ranks have started
READ_TIMEOUT_S = 30.0
LINGER_S = 2.0

#: How each transport is prepared before the fork, joined after it, and cleaned up.
TRANSPORTS: dict[str, tuple[Callable[[int], Any], Callable[[int, int, Any, float], Link], Callable[[Any], None]]] = {
    "shm": (
        lambda world: Region.create(world, 1 << 20),
        lambda rank, world, region, deadline_s: ShmLink(region, rank, deadline_s),
        lambda region: region.close(),
    ),
    "tcp": (
        lambda world: [listen() for _ in range(world)],
        connect_tcp,
        lambda listeners: [sock.close() for sock in listeners] and None,
    ),
    "gloo": (lambda world: tempfile.TemporaryDirectory(), connect_gloo, lambda folder: folder.cleanup()),
}


@dataclass(frozen=True)
class Trial:
    transport: str
    world: int
    numel: int
    victim: int
    moment_s: float
    has_child: bool  # the victim has forked a process that outlives it for a while, as a DataLoader does

    @classmethod
    def draw(cls, key: int, transport: str = "", world: int = 0) -> Trial:
        rng = random.Random(f"kill {key}")
        transport = transport or rng.choice(list(TRANSPORTS))
        world = world or rng.randint(2, 4)
        numel, victim, moment_s = rng.choice(SIZES), rng.randrange(world), rng.uniform(0, MOMENT_S)
        return cls(transport, world, numel, victim, moment_s, rng.randrange(2) == 0)


@dataclass(frozen=True)
class Survivor:
    """A surviving rank's error. ``seconds`` is the time from the kill to the error, or inf if there was none."""

    rank: int
    seconds: float
    error: str = ""
    ranks: tuple[int, ...] = ()


def run_trial(trial: Trial) -> list[Survivor]:
    """Run the trial and return each survivor's outcome. No process is left running."""
    prepare, connect, clean_up = TRANSPORTS[trial.transport]
    shared = prepare(trial.world)
    children: dict[int, tuple[int, int]] = {}  # rank -> (pid, read end of its pipe)
    try:
        for rank in range(trial.world):
            forks = trial.has_child and rank == trial.victim
            children[rank] = _fork(partial(connect, rank, trial.world, shared, DEADLINE_S), trial.numel, forks)
        output = dict.fromkeys(children, b"")
        _read_output(children, output, lambda: all(text.startswith(b"!") for text in output.values()))
        assert all(text.startswith(b"!") for text in output.values()), f"{trial}: the ranks did not begin: {output}"
        time.sleep(trial.moment_s)
        killed = time.monotonic()
        os.kill(children[trial.victim][0], signal.SIGKILL)
        survivors = [rank for rank in children if rank != trial.victim]
        _read_output(children, output, lambda: all(output[rank].endswith(b"\n") for rank in survivors))
        return [_survivor(rank, children[rank][0], output[rank], killed) for rank in survivors]
    finally:
        for pid, pipe in children.values():
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            os.close(pipe)
        clean_up(shared)


def _fork(connect: Callable[[], Link], numel: int, forks: bool) -> tuple[int, int]:
    read_end, write_end = os.pipe()
    if pid := os.fork():
        os.close(write_end)
        return pid, read_end
    try:
        gc.freeze()  # finalizers of the parent's garbage may wait for threads that the fork lacks
        torch.set_num_threads(1)
        link = connect()
        if forks:
            _fork_lingering_child()
        buffer = torch.ones(numel)
        for k in range(10**9):
            if k == CALLS_BEFORE:
                os.write(write_end, b"!")
            try:
                link.all_reduce([buffer])
            except CommError as error:
                now = time.monotonic()
                os.write(write_end, json.dumps([now, type(error).__name__, error.ranks, str(error)]).encode() + b"\n")
                break
            buffer.fill_(1.0)
        signal.pause()  # stay alive, so that the others detect the victim's exit and not this one
    except BaseException as error:
        os.write(write_end, json.dumps([time.monotonic(), type(error).__name__, [], repr(error)]).encode() + b"\n")
    finally:
        os._exit(0)


def _fork_lingering_child() -> None:
    """Fork a child that keeps the inherited file descriptors open after this process dies."""
    parent = os.getpid()
    if os.fork() == 0:
        while os.getppid() == parent:
            time.sleep(0.01)
        time.sleep(LINGER_S)
        os._exit(0)


def _read_output(children: dict[int, tuple[int, int]], output: dict[int, bytes], enough: Callable[[], bool]) -> None:
    until = time.monotonic() + READ_TIMEOUT_S
    pipes = {pipe: rank for rank, (_, pipe) in children.items()}
    while pipes and not enough() and time.monotonic() < until:
        for pipe in select.select(list(pipes), [], [], 0.1)[0]:
            if part := os.read(pipe, 1 << 16):
                output[pipes[pipe]] += part
            else:
                del pipes[pipe]


def _survivor(rank: int, pid: int, text: bytes, killed: float) -> Survivor:
    if not text.endswith(b"\n"):
        state = "it has ended itself" if _has_ended(pid) else "it hangs"
        return Survivor(rank, float("inf"), f"nothing heard: {state}")
    when, kind, ranks, message = json.loads(text.removeprefix(b"!"))
    return Survivor(rank, when - killed, f"{kind}: {message}", tuple(ranks))


def _has_ended(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"


def open_resources() -> dict[str, set[str]]:
    """Return the resources that trials could leak: children, file descriptors, listeners and shared memory.

    Shared memory counts only if no process has mapped it, because unrelated processes also create some.
    """
    me = os.getpid()
    mine = {link for fd in os.listdir("/proc/self/fd") if (link := _link_of(fd))}
    listening = set()
    for table in ("tcp", "tcp6"):
        for line in Path(f"/proc/net/{table}").read_text().splitlines()[1:]:
            fields = line.split()
            if fields[3] == "0A" and f"socket:[{fields[9]}]" in mine:
                listening.add(fields[1])
    return {
        "children": {pid for pid in os.listdir("/proc") if pid.isdigit() and _parent(pid) == me},
        "open": {link for link in mine if link.startswith(("socket:", "pipe:", "anon_inode:"))},
        "listening": listening,
        "shared memory": {name for name in os.listdir("/dev/shm") if not _is_used(f"/dev/shm/{name}")},
    }


def _link_of(fd: str) -> str:
    try:
        return os.readlink(f"/proc/self/fd/{fd}")
    except OSError:
        return ""


def _is_used(path: str) -> bool:
    for pid in os.listdir("/proc"):
        try:
            if pid.isdigit() and path in Path(f"/proc/{pid}/maps").read_text():
                return True
        except OSError:
            continue
    return False


def _parent(pid: str) -> int:
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    except OSError:
        return -1


def main() -> None:
    """Print the median and worst latency per transport in milliseconds, by default over 20 kills."""
    number, *chosen = [int(sys.argv[1]) if len(sys.argv) > 1 else 20, *sys.argv[2:]]
    for transport in chosen or TRANSPORTS:
        seconds: list[float] = []
        wrong = 0
        for key in range(number):
            trial = Trial.draw(key, transport)
            outcomes = run_trial(trial)
            seconds += [s.seconds for s in outcomes]
            for s in outcomes:
                if s.ranks != (trial.victim,) or not s.error.startswith("PeerLost"):
                    wrong += 1
                    print(trial, s, file=sys.stderr)
        seconds.sort()
        print(
            json.dumps(
                {
                    "transport": transport,
                    "kills": number,
                    "survivors": len(seconds),
                    "median_ms": round(1e3 * seconds[len(seconds) // 2], 1),
                    "worst_ms": round(1e3 * seconds[-1], 1),
                    "not_named": wrong,
                }
            )
        )


if __name__ == "__main__":
    main()
