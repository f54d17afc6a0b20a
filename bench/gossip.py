"""Decentralized averaging benchmark against Hivemind, with 4 peers on one host.

    python bench/gossip.py [--quick] [--rounds N] [--save]

Weft mixes over the base:1 graph until all peers are equal, using TCP and one single-threaded process per peer. Hivemind
runs one DecentralizedAverager step per average. Both are connected before timing starts, and their runs are
interleaved. --quick uses only 1M parameters.

The last line is a JSON object with Weft's speedups, vs_hivemind_1M and vs_hivemind_25M.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import time
from typing import Any

import torch
from harness import PEERS, Sample, machine, own_python, ratio, run, save

from weft.comm.group_link import GroupLink, PeerGroup
from weft.comm.tcp import TcpEndpoint, listen
from weft.patterns.gossip.graph import make_graph

WORLD, MEANS = 4, {"1M": 30, "25M": 5}
SIZES = {"1M": 1_000_000, "25M": 25_000_000}


def peer(rank: int, listeners: Any, numel: int, means: int, answers: Any) -> None:
    """Run one peer, and report the time per average and the error of the result."""
    torch.set_num_threads(1)
    addresses = {member: listener.getsockname() for member, listener in enumerate(listeners)}
    endpoint = TcpEndpoint(rank, listeners[rank], addresses)
    link, graph = GroupLink(endpoint, PeerGroup(0, tuple(range(WORLD)))), make_graph("base:1", WORLD)
    number, seconds = 0, []
    for _ in range(means + 1):
        model = torch.full((numel,), float(rank))
        link.barrier()
        begin = time.perf_counter()
        for _ in range(len(graph.rounds)):
            link.mix([model], graph.in_weights(rank, number), graph.receivers(rank, number))
            number += 1
        link.barrier()
        seconds.append(time.perf_counter() - begin)
    answers.put((sorted(seconds[1:])[means // 2], abs(float(model.mean()) - (WORLD - 1) / 2)))
    endpoint.close()


def weft_seconds(size: str) -> float:
    context = multiprocessing.get_context("fork")
    listeners, answers = [listen() for _ in range(WORLD)], context.Queue()
    peers = [
        context.Process(target=peer, args=(rank, listeners, SIZES[size], MEANS[size], answers), daemon=True)
        for rank in range(WORLD)
    ]
    for process in peers:
        process.start()
    told = [answers.get(timeout=300) for _ in peers]
    for process in peers:
        process.join()
    assert all(error < 1e-5 for _, error in told), told
    return max(seconds for seconds, _ in told)


def hivemind_seconds(python: str, size: str) -> float:
    program = [python, str(PEERS / "gossip_hivemind.py"), str(WORLD), str(SIZES[size]), str(MEANS[size])]
    told = json.loads(run(program, timeout_s=600).splitlines()[-1])
    assert told["error"] < 1e-3, told
    return float(told["seconds"])


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--save", action="store_true")
    args = parser.parse_args()
    where, lines, figures = machine(), [], {}
    python = own_python("hivemind")
    for size in ("1M",) if args.quick else SIZES:
        ours, theirs = [], []
        for _ in range(1 if args.quick else args.rounds):
            ours.append(weft_seconds(size))
            theirs.append(hivemind_seconds(python, size))
        times = ratio(Sample(theirs), Sample(ours))
        lines.append(
            f"{size} parameters, {WORLD} peers: Weft {Sample(ours).text(1000, ' ms')}, Hivemind {Sample(theirs).text(1000, ' ms')}: {times.text(1, 'x', 1)}"
        )
        print(lines[-1], flush=True)
        figures[f"vs_hivemind_{size}"] = round(times.median, 2)
    if args.save:
        save("gossip", where, lines, figures, "python bench/gossip.py --save")
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
