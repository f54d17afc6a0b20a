"""Hivemind baseline that times the averaging of tensors among peers on this host.

    python gossip_hivemind.py PEERS NUMEL MEANS

It prints a JSON object with the median seconds and the error of the last result. It contacts no other host.
"""

from __future__ import annotations

import json
import sys
import time

import hivemind
import torch

peers, numel, means = (int(word) for word in sys.argv[1:])


def main() -> None:
    torch.set_num_threads(1)
    local = {"host_maddrs": ["/ip4/127.0.0.1/tcp/0"], "use_ipfs": False, "use_relay": False, "use_auto_relay": False}
    nodes = [hivemind.DHT(start=True, **local)]
    known = nodes[0].get_visible_maddrs()
    nodes += [hivemind.DHT(start=True, initial_peers=known, **local) for _ in range(peers - 1)]
    averagers = [
        hivemind.averaging.DecentralizedAverager(
            [torch.full((numel,), float(rank))],
            node,
            prefix="bench",
            target_group_size=peers,
            min_group_size=peers,
            min_matchmaking_time=0.3,
            request_timeout=0.25,
            start=True,
        )
        for rank, node in enumerate(nodes)
    ]
    seconds = []
    for _ in range(means + 1):
        for rank, averager in enumerate(averagers):
            with averager.get_tensors() as (tensor,):
                tensor.fill_(float(rank))
        begin = time.perf_counter()
        steps = [averager.step(wait=False, timeout=60) for averager in averagers]
        for step in steps:
            step.result()
        seconds.append(time.perf_counter() - begin)
    with averagers[0].get_tensors() as (tensor,):
        error = abs(float(tensor.mean()) - (peers - 1) / 2)
    print(json.dumps({"seconds": sorted(seconds[1:])[means // 2], "error": error}), flush=True)
    for each in (*averagers, *nodes):
        each.shutdown()


if __name__ == "__main__":
    main()
