"""Weft's mechanisms for slow networks. time_to_accuracy.py compares whole jobs with DDP.

    python bench/slowlink.py [--quick] [--hosts 2 4] [--only PART ...] [--fresh] [--save]

Hosts are rate-limited network namespaces (weft.testing.hosts, which needs Linux and root). Each runs one
single-threaded worker of `codelm` under torchrun.

Parts:
    ring: Weft's uncompressed TCP ring against 2(p-1)a + 2(p-1)/p n b, with a and b measured between two hosts.
    overlap: Step times with gradients sent during the backward pass or after it, in alternating turns.
    streaming: Weft's local SGD against PowerSGD and torchft at 10 Mbit/s. Its setup and options are described below.

Finished measurements are cached in runs/slowlink, and --fresh discards them.

The last line is a JSON object:
    formula_error: the error of the ring formula (maximum over host counts).
    overlap_*: the step time without overlap / that with it.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import slowlink_streaming
from harness import PEERS, Sample, machine, ratio, save
from slowlink_runner import (
    PORT,
    RATE,
    Say,
    Setup,
    environment,
    read_weft,
    start_weft,
    weft_command,
)
from turns import Program, in_turns

from weft.testing.hosts import hosts, why_not

WORLDS = (2, 4)
PARTS = ("ring", "overlap", "streaming")
TURNS, TURN_S = 10, 2.0
PARTIAL = Path(__file__).parent.parent / "runs" / "slowlink"
OVERLAP = (("1gbit", "small", 8, "none"), ("100mbit", "small", 8, "int8"), ("1gbit", "medium", 1, "int8"))
RING_NUMEL = 6_250_000  # 25 MB


# -- ring


def ring_member(rank: int, addresses: Sequence[str]) -> None:
    """Time a small and a large frame between ranks 0 and 1, and then the ring. Rank 0 prints the results."""
    import torch

    from weft.comm.collectives import RingLink
    from weft.comm.framing import Meta
    from weft.comm.tcp import TcpEndpoint, listen

    world = len(addresses)
    payload = torch.zeros(RING_NUMEL)
    data, meta = memoryview(payload.numpy()).cast("B"), Meta("measure")

    def join(members: Sequence[str], port: int) -> TcpEndpoint:
        listener = listen(addresses[rank], port, insecure=True)
        return TcpEndpoint(rank, listener, {k: (a, port) for k, a in enumerate(members)}, deadline_s=60.0)

    def one_way(endpoint: TcpEndpoint, num_bytes: int, repeats: int) -> float:
        """Return the seconds to send a frame of ``num_bytes`` and receive an empty reply."""
        took = []
        for number in range(repeats):
            begin = time.perf_counter()
            if rank == 0:
                endpoint.send(1, number, meta, [data[:num_bytes]])
            endpoint.recv_any(place=lambda head: [data[: head.payload_bytes]])
            if rank == 1:
                endpoint.send(0, number, meta)
            took.append(time.perf_counter() - begin)
        return statistics.median(took)

    alpha = beta = 0.0
    if rank < 2:
        pair = join(addresses[:2], PORT + 1)
        both_ways, large = one_way(pair, 0, 50), one_way(pair, payload.nbytes, 3)
        alpha, beta = both_ways / 2, (large - both_ways) / payload.nbytes
        pair.close()
    endpoint = join(addresses, PORT)
    link = RingLink(endpoint, rank, world)
    took = []
    for _ in range(4):
        link.barrier()
        begin = time.perf_counter()
        link.all_reduce([payload])
        took.append(time.perf_counter() - begin)
    if rank == 0:
        formula = 2 * (world - 1) * alpha + 2 * (world - 1) / world * payload.nbytes * beta
        print(
            json.dumps({"alpha_s": alpha, "bytes_per_s": 1 / beta, "formula_s": formula, "took_s": min(took[1:])}),
            flush=True,
        )
    link.barrier()
    link.close()


def ring(world: int) -> dict[str, float]:
    with hosts(world, rate=RATE) as members:
        addresses = ",".join(host.address for host in members)
        processes = [
            host.popen(
                [sys.executable, __file__, "--ring-member", str(rank), addresses],
                env=environment(),
                stdout=subprocess.PIPE,
            )
            for rank, host in enumerate(members)
        ]
        out = [p.communicate(timeout=240)[0] for p in processes]
        if any(p.returncode for p in processes):
            raise SystemExit(f"the ring of {world} hosts failed")
    found: dict[str, float] = json.loads(out[0])
    return found


# -- benchmark


class Kept:
    """An on-disk cache of measurements, with one file per name."""

    def __init__(self, say: Say) -> None:
        self.say = say
        self.commit = subprocess.run(
            ["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, cwd=PEERS
        ).stdout.strip()

    def __call__(self, name: str, measure: Callable[[], Any]) -> Any:
        path = PARTIAL / f"{name.replace(' ', '_').replace(':', '')}.json"
        if not path.exists():
            print(f"  measuring {name}", flush=True)
            PARTIAL.mkdir(parents=True, exist_ok=True)
            text = json.dumps({"commit": self.commit, "value": measure()})
            path.with_suffix(".part").write_text(text)
            path.with_suffix(".part").rename(path)
            return json.loads(text)["value"]
        kept = json.loads(path.read_text())
        age = (time.time() - path.stat().st_mtime) / 60
        self.say(f"  kept {name}: {age:.0f} min old, commit {kept['commit'] or 'unknown'}")
        return kept["value"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test of ring, or of --only streaming")
    parser.add_argument("--hosts", type=int, nargs="+", choices=WORLDS, default=WORLDS)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--fresh", action="store_true", help="discard the measurements cached in runs/slowlink")
    parser.add_argument("--save", action="store_true", help="write bench/results")
    parser.add_argument("--ring-member", nargs=2, metavar=("RANK", "ADDRESSES"), help=argparse.SUPPRESS)
    slowlink_streaming.add_arguments(parser)
    args = parser.parse_args()
    slowlink_streaming.check_arguments(parser, args)
    if args.ring_member:
        ring_member(int(args.ring_member[0]), args.ring_member[1].split(","))
        return
    if reason := why_not():
        raise SystemExit(f"slowlink cannot run here: {reason}.")
    if args.fresh:
        shutil.rmtree(PARTIAL, ignore_errors=True)
    where = machine()
    lines: list[str] = []

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"{where['cpu']}, {where['cores']} cores for all hosts, torch {where['torch']}, {RATE} unless noted")
    figures: dict[str, float] = {}
    if args.quick and args.only == ["streaming"]:
        figures = slowlink_streaming.report(args, lambda name, measure: measure(), say)
    elif args.quick:
        figures = report_ring([2], lambda name, measure: measure(), say)
    else:
        kept = Kept(say)
        if "ring" in args.only:
            figures |= report_ring(args.hosts, kept, say)
        if "overlap" in args.only:
            figures |= report_overlap(kept, say)
        if "streaming" in args.only:
            figures |= slowlink_streaming.report(args, kept, say)
    if args.save:
        parts = () if args.only is PARTS else args.only
        for path in save("slowlink", where, lines, {"ratios": figures}, " ".join(["python", *sys.argv]), parts):
            print(f"wrote {path}")
    print(json.dumps(figures))


def report_ring(worlds: Sequence[int], kept: Callable[..., Any], say: Say) -> dict[str, float]:
    errors = []
    for world in worlds:
        r = kept(f"ring {world}", lambda world=world: ring(world))
        errors.append(abs(r["took_s"] / r["formula_s"] - 1))
        say(
            f"ring of {world}, {4 * RING_NUMEL / 1e6:.0f} MB: {r['took_s']:.3f} s, by formula {r['formula_s']:.3f} s "
            f"(a {1e6 * r['alpha_s']:.0f} us, {8e-6 * r['bytes_per_s']:.1f} Mbit/s measured): off by {errors[-1]:.1%}"
        )
    return {"formula_error": round(max(errors), 4)}


def steps_in_turns(contenders: Sequence[tuple[str, Setup]], warmup: int = 3) -> list[list[float]]:
    """Return each contender's step time in each turn. Every contender has its own hosts."""
    with ExitStack() as at_end:

        def program(codec: str, setup: Setup) -> Program:
            folder = Path(at_end.enter_context(tempfile.TemporaryDirectory(prefix="weft-bench-")))
            members = at_end.enter_context(hosts(setup.world, rate=setup.rate))
            setup = setup._replace(options=(*setup.options, "--deadline", "900"))  # it is frozen between turns
            command = weft_command(codec, setup, steps=10_000, eval_every=10_000)
            return Program(
                lambda: list(start_weft(command, members, folder)),
                lambda: [(at, step) for step, at, _ in read_weft(folder)],
            )

        return in_turns([program(*each) for each in contenders], warmup, TURNS, TURN_S)


def report_overlap(kept: Callable[..., Any], say: Say) -> dict[str, float]:
    """Compare Weft with and without overlapping communication and the backward pass."""
    figures: dict[str, float] = {}
    for rate, size, share, codec in OVERLAP:
        pair = [(codec, Setup(2, rate, size, share, ("-o", f"overlap={each}"))) for each in ("off", "on")]
        off, on = map(Sample, kept(f"overlap {rate} {size} {codec}", partial(steps_in_turns, pair)))
        figures[f"overlap_{size}_{rate}_{codec}"] = round(ratio(off, on).median, 3)
        say(
            f"2 hosts at {rate}, {size}, {share} sequences each, compress={codec}: {off.text(1, ' s', 3)} per step, "
            f"with overlap {on.text(1, ' s', 3)}, speedup {ratio(off, on).text()}"
        )
    return figures


if __name__ == "__main__":
    main()
