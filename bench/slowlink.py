"""Slow-network benchmark: time to the same validation loss for Weft with compression and PyTorch DDP with its hooks.

    python bench/slowlink.py [--quick | --steps-only] [--hosts 2 4] [--only PART ...] [--fresh] [--save]

Hosts are network namespaces limited to 100 Mbit/s (weft.testing.hosts, which needs Linux and root). Each runs one
single-threaded worker under torchrun. The task is `codelm -t size=wire`, with 25 MB of gradients and one 16-byte
sequence per worker. All contenders use the same model, initial weights, data order, optimizer, 300-step schedule and
validation set.

Parts:
    time: Seconds from starting torchrun until the validation loss reaches that of fp32 DDP at step 150. Before that
        step, the model is on the unigram plateau. Evaluation runs every 10 steps and is included. --quick (2 hosts,
        about a minute) and --steps-only instead time a few steps, without startup, evaluation or sparsifier warmup.
    losses: The loss after 300 steps with three seeds, on one host because the network does not affect it.
    overlap: Step times with gradients sent during the backward pass or after it, in alternating turns.
    gigabit: Like `time`, for `--compress auto` on `codelm -t size=medium --batch 2` with two hosts at 1 Gbit/s.
    ring: Weft's uncompressed TCP ring against 2(p-1)a + 2(p-1)/p n b, with a and b measured between two hosts.
    streaming: Weft's local SGD against PowerSGD and torchft at 10 Mbit/s. Its setup and options are described below.

The full benchmark takes over an hour. Finished measurements are cached in runs/slowlink, and --fresh discards them.

The last line is a JSON object:
    vs_*: baseline seconds / Weft's seconds with the codec in OURS.
    auto_vs_*: the same for `gigabit`. With _after_startup, both clocks start at the end of step 1.
    bytes_ratio: DDP's bytes / Weft's bytes to reach the target, as counted by the kernel (minimum over host counts).
    loss_gap: final validation loss / that of DDP - 1, averaged over seeds.
    formula_error: the error of the ring formula (maximum over host counts).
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
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import slowlink_streaming
from harness import PEERS, Sample, machine, peer_python, ratio, run, save
from slowlink_runner import (
    ENV,
    PORT,
    RATE,
    SOURCE,
    Say,
    Setup,
    Timed,
    environment,
    follow,
    peer_command,
    read_peer,
    read_weft,
    start_torchrun,
    start_weft,
    weft_command,
)
from turns import Program, in_turns

from weft.events import read_events
from weft.testing.hosts import Host, hosts, why_not

STEPS, TARGET_STEP, EVAL_EVERY = 300, 150, 10
WORLDS = (2, 4)
SEEDS = (0, 1, 2)
OURS = "weft powersgd:4:0"  # no warmup, which would dominate the bytes sent
DDP, FP16 = "ddp", "ddp fp16"
SIDES = (DDP, FP16, "ddp powersgd:4", OURS, "weft topk:0.01")
MAY_FAIL = ("ddp powersgd:4",)  # torch's hook crashes in some setups
PARTS = ("ring", "time", "losses", "overlap", "gigabit", "streaming")
AUTO = "weft auto"
TURNS, TURN_S = 10, 2.0
PARTIAL = Path(__file__).parent.parent / "runs" / "slowlink"
OVERLAP = (("1gbit", "small", 8, "none"), ("100mbit", "small", 8, "int8"), ("1gbit", "medium", 1, "int8"))
RING_NUMEL = 6_250_000  # 25 MB
GIGABIT = Setup(2, "1gbit", "medium", test_windows=8)  # evaluation must not dominate the time


# -- running one contender


def on_hosts(
    side: str, setup: Setup, steps: int, until_step: int, until_loss: float = float("-inf"), eval_every: int = 0
) -> Timed:
    """Run one contender until it reaches ``until_loss`` or ``until_step``. ``steps`` is the length of its schedule."""
    world, eval_every = setup.world, eval_every or until_step
    with ExitStack() as at_end:
        folder = Path(at_end.enter_context(tempfile.TemporaryDirectory(prefix="weft-bench-")))
        members = at_end.enter_context(hosts(world, rate=setup.rate))
        launch = start(side, setup, members, folder, steps, until_step, until_loss, eval_every)
        timed = follow(side, members, launch, folder, until_step, until_loss)
        if side == AUTO and not timed.failed:
            timed.codec = json.loads((folder / "run" / "plan.json").read_text())["choices"]["compress"].split()[0]
    if timed.failed and side not in MAY_FAIL:
        raise SystemExit(f"{side} on {world} hosts failed: {timed.failed}")
    return timed


def start(
    side: str,
    setup: Setup,
    members: Sequence[Host],
    folder: Path,
    steps: int,
    until_step: int,
    until_loss: float,
    eval_every: int,
) -> Iterator[subprocess.Popen[bytes]]:
    compress = side.partition(" ")[2] or "none"
    if side.startswith("weft"):
        return start_weft(weft_command(compress, setup, steps, eval_every), members, folder)
    command = [*peer_command(compress, setup, steps, until_step, eval_every), f"--until-loss={until_loss}"]
    return start_torchrun(peer_python(), command, members, folder)


# -- losses at equal steps


def final_loss(side: str, world: int, seed: int) -> float:
    """Train for all steps on this host, and return the final validation loss."""
    compress = side.partition(" ")[2] or "none"
    if side.startswith("weft"):
        with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
            place = Path(folder) / "run"
            command = [sys.executable, "-m", "weft", *weft_command(compress, Setup(world), STEPS, STEPS, seed)]
            run([*command, "--workers", str(world), "--run-dir", str(place), "--json"], env={"PYTHONPATH": SOURCE})
            return float(next(e.values["loss"] for e in read_events(place / "events.jsonl") if e.kind == "eval"))
    launcher = [peer_python(), "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(world)]
    env = {key: value for key, value in ENV.items() if key != "GLOO_SOCKET_IFNAME"}
    said = run([*launcher, *peer_command(compress, Setup(world), STEPS, STEPS, STEPS, seed)], env=env)
    return float(json.loads(said.splitlines()[-1])["loss"])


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
    parser.add_argument("--quick", action="store_true", help="step times only, on 2 hosts, uncached (about a minute)")
    parser.add_argument("--steps-only", action="store_true", help="time steps, not full runs (noted in the output)")
    parser.add_argument("--hosts", type=int, nargs="+", choices=WORLDS, default=WORLDS)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=SIDES, help="contenders to time now (cached)")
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
        figures = steps_only([2], (DDP, FP16, OURS), (4, 20), lambda name, measure: measure(), say)
    else:
        kept = Kept(say)
        if "ring" in args.only:
            figures |= report_ring(args.hosts, kept, say)
        if "time" in args.only and args.steps_only:
            figures |= steps_only(args.hosts, args.sides, (8, 40), kept, say)
        elif "time" in args.only:
            figures |= end_to_end(args.hosts, args.sides, kept, say)
        if "overlap" in args.only:
            figures |= report_overlap(kept, say)
        if "gigabit" in args.only:
            figures |= report_gigabit(kept, say)
        if "losses" in args.only:
            figures |= report_losses(args.hosts, args.sides, kept, say)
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


def race(
    setup: Setup, sides: Sequence[str], name: str, kept: Callable[..., Any], say: Say
) -> tuple[dict[str, Timed], float]:
    """Run DDP for TARGET_STEP steps, and the others until they reach its loss. Return the runs and that loss."""
    found: dict[str, Timed] = {}
    target = float("-inf")

    def measure(side: str) -> dict[str, Any]:
        return asdict(on_hosts(side, setup, STEPS, TARGET_STEP if side == DDP else STEPS, target, EVAL_EVERY))

    for side in dict.fromkeys([DDP, *sides]):
        found[side] = timed = Timed(**kept(f"{name} {side}", partial(measure, side)))
        if side == DDP:
            target = next(loss for step, _, loss in timed.marks if step == TARGET_STEP and loss is not None)
        say(describe(timed, target))
    return found, target


def end_to_end(worlds: Sequence[int], sides: Sequence[str], kept: Callable[..., Any], say: Say) -> dict[str, float]:
    figures: dict[str, float] = {}
    ratios = []
    for world in worlds:
        found, target = race(Setup(world), sides, f"time {world}", kept, say)
        base = found[DDP].seconds_to(target)  # validation loss is noisy, so DDP may reach the target earlier
        assert base is not None
        for side, timed in found.items():
            seconds = timed.seconds_to(target)
            if not side.startswith("weft") or timed.failed or seconds is None:
                continue
            name = "" if side == OURS else f"_{side.split(' ', 1)[1].partition(':')[0]}"
            figures[f"vs_ddp_{world}hosts{name}"] = round(base / seconds, 2)
            if FP16 in found and (fp16 := found[FP16].seconds_to(target)) is not None:
                figures[f"vs_fp16_{world}hosts{name}"] = round(fp16 / seconds, 2)
            if side == OURS:
                ratios.append(found[DDP].bytes_to(target) / timed.bytes_to(target))
    if ratios:
        figures["bytes_ratio"] = round(min(ratios), 1)
    return figures


def describe(timed: Timed, target: float) -> str:
    head = f"{timed.world} hosts, {timed.side}{f' ({timed.codec})' * bool(timed.codec)}: "
    if timed.failed:
        return head + "failed, " + timed.failed.strip().splitlines()[-1][:200]
    seconds = timed.seconds_to(target)
    step, _, loss = timed.marks[-1]
    reached = (
        f"{seconds:.1f} s to {target:.4f}, step {step}" if seconds is not None else f"not at {target:.4f} ({loss})"
    )
    return (
        f"{head}{reached}; first step after {timed.marks[0][1]:.1f} s, {timed.step_s(1):.3f} s a step (median), "
        f"{timed.bytes_per_step / 1e6:.2f} MB a step from each host"
    )


def steps_only(
    worlds: Sequence[int], sides: Sequence[str], steps: tuple[int, int], kept: Callable[..., Any], say: Say
) -> dict[str, float]:
    """Time steps only, using the second half. ``steps`` is the count for (baselines, Weft), as Weft's are shorter."""
    say("steps only: no start-up, no evaluation, no warm-up; not the time to a loss")
    figures: dict[str, float] = {}
    for world in worlds:
        found: dict[str, float] = {}
        for side in sides:
            num = steps[side.startswith("weft")]
            timed = Timed(
                **kept(
                    f"steps {world} {side}",
                    lambda side=side, num=num, world=world: asdict(on_hosts(side, Setup(world), num, num)),
                )
            )
            if timed.failed:
                say(describe(timed, 0.0))
                continue
            found[side] = timed.step_s(num // 2)
            say(
                f"{world} hosts, {side}: {found[side]:.3f} s a step, {timed.bytes_per_step / 1e6:.2f} MB from each host"
            )
        for side in (s for s in found if s.startswith("weft")):
            name = "" if side == OURS else f"_{side.split(' ', 1)[1].partition(':')[0]}"
            for peer, short in ((DDP, "ddp"), (FP16, "fp16")):
                if peer in found:
                    figures[f"steps_vs_{short}_{world}hosts{name}"] = round(found[peer] / found[side], 2)
    return figures


def steps_in_turns(contenders: Sequence[tuple[str, Setup]], warmup: int = 3) -> list[list[float]]:
    """Return each contender's step time in each turn. Every contender has its own hosts."""
    with ExitStack() as at_end:

        def program(side: str, setup: Setup) -> Program:
            folder = Path(at_end.enter_context(tempfile.TemporaryDirectory(prefix="weft-bench-")))
            members = at_end.enter_context(hosts(setup.world, rate=setup.rate))
            setup = setup._replace(options=(*setup.options, "--deadline", "900"))  # it is frozen between turns
            read = read_weft if side.startswith("weft") else read_peer
            return Program(
                lambda: list(start(side, setup, members, folder, 10_000, 10_000, float("-inf"), 10_000)),
                lambda: [(at, step) for step, at, _ in read(folder)],
            )

        return in_turns([program(*each) for each in contenders], warmup, TURNS, TURN_S)


def report_overlap(kept: Callable[..., Any], say: Say) -> dict[str, float]:
    """Compare Weft with and without overlapping communication and the backward pass."""
    figures: dict[str, float] = {}
    for rate, size, share, codec in OVERLAP:
        pair = [(f"weft {codec}", Setup(2, rate, size, share, ("-o", f"overlap={each}"))) for each in ("off", "on")]
        off, on = map(Sample, kept(f"overlap {rate} {size} {codec}", partial(steps_in_turns, pair)))
        figures[f"overlap_{size}_{rate}_{codec}"] = round(ratio(off, on).median, 3)
        say(
            f"2 hosts at {rate}, {size}, {share} sequences each, compress={codec}: {off.text(1, ' s', 3)} per step, "
            f"with overlap {on.text(1, ' s', 3)}, speedup {ratio(off, on).text()}"
        )
    return figures


def report_gigabit(kept: Callable[..., Any], say: Say) -> dict[str, float]:
    """Compare the time to a loss of `--compress auto` with that of DDP and its hooks."""
    say(f"2 hosts at {GIGABIT.rate}, {GIGABIT.size}, {GIGABIT.share} sequence each")
    found, target = race(GIGABIT, (AUTO, FP16, "ddp powersgd:4"), "gigabit", kept, say)
    ours, figures = found.pop(AUTO), {}
    for side, timed in found.items():
        if (seconds := ours.seconds_to(target)) and (theirs := timed.seconds_to(target)):
            name = f"auto_vs_{side.split()[-1].partition(':')[0]}"
            figures[name] = round(theirs / seconds, 2)
            figures[f"{name}_after_startup"] = round((theirs - timed.marks[0][1]) / (seconds - ours.marks[0][1]), 2)
    return figures


def report_losses(worlds: Sequence[int], sides: Sequence[str], kept: Callable[..., Any], say: Say) -> dict[str, float]:
    figures: dict[str, float] = {}
    for side in (s for s in sides if s.startswith("weft")):
        gaps = []
        for world in worlds:
            ends = {
                who: [
                    kept(f"loss {world} {who} {seed}", lambda w=who, n=world, s=seed: final_loss(w, n, s))
                    for seed in SEEDS
                ]
                for who in (DDP, side)
            }
            means = {who: statistics.mean(losses) for who, losses in ends.items()}
            gaps.append(means[side] / means[DDP] - 1)
            say(
                f"after {STEPS} steps, {world} workers, {len(SEEDS)} seeds: {side} {means[side]:.4f}, DDP {means[DDP]:.4f}: "
                f"{gaps[-1]:+.2%}"
            )
        name = "" if side == OURS else f"_{side.split(' ', 1)[1].partition(':')[0]}"
        figures[f"loss_gap{name}"] = round(max(gaps), 4)
    return figures


if __name__ == "__main__":
    main()
