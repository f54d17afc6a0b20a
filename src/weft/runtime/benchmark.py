"""Entry points of temporary workers that time links, codecs and candidate pipeline schedules."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import msgspec
import torch
from msgspec.structs import replace

from weft.clusters.base import ProcessHandle
from weft.codecs import benchmark
from weft.codecs.momentum import Momentum
from weft.codecs.selection import ExchangeOption, LinkRow, hidden_share
from weft.codecs.spec import NONE, delays_updates
from weft.comm import link_benchmark
from weft.comm.link import WORLD, Link, all_gather_object
from weft.config import Config, Measurements
from weft.cost import LinkSpeed, all_reduce_bytes
from weft.engine.context import SafePoint
from weft.engine.facts import Facts, ModelFacts, OptimizerFacts, ParamFact
from weft.engine.gradients.compression_plan import CompressionPlan
from weft.engine.machines import Machines
from weft.engine.model.devices import choose_device, gpu_uuid, worker_device
from weft.job.measurements import (
    MIN_TURNS,
    MeasureRequest,
    ScheduleRequest,
    pair_name,
    remaining_candidates,
    trial_group_name,
)
from weft.job.task_loading import load_task
from weft.machine.linux import run_queue_time_s
from weft.machine.resource_limits import memory_left
from weft.patterns import registry
from weft.runtime.cuda_start import when_cuda_starts
from weft.runtime.first_steps import first_steps, groups_of_rank, open_links

SMALL_BYTES = 64 << 10  # up to this size, all ranks send to each other at once
MAX_NUMEL = {False: 1 << 20, True: 4 << 20}  # elements on which a codec is timed, by ``thorough``
GPU_NUMEL = 6 << 20  # about a bucket, because a GPU's time for fewer is mostly that of launching the kernels
MEMORY_HEADROOM = 2.0  # another candidate starts only if this multiple of one's memory is free
BUDGET_S = {False: 0.01, True: 0.3}  # per codec, by ``thorough``


def measure(handle: ProcessHandle) -> None:
    """Time the link of each pair of workers in turn, then all links at once, then each codec on all workers."""
    request = msgspec.convert(handle.spec.payload, MeasureRequest, strict=False)
    config = request.config
    rank = handle.spec.member
    torch.set_num_threads(config.threads)
    device = worker_device(request.machines, rank)
    effort = link_benchmark.THOROUGH if request.thorough else link_benchmark.QUICK
    with contextlib.ExitStack() as at_end:
        world = at_end.enter_context(open_links(handle, config, [WORLD]))[WORLD]
        world.check_nccl()

        def say(what: str) -> None:
            if rank == 0:
                handle.send({"doing": what})

        begun_s = time.perf_counter()
        queued_s = run_queue_time_s()
        for pair in request.pairs:
            say(f"worker {pair[0]} and worker {pair[1]}")
            if rank in pair:
                with open_links(handle, config, [pair_name(pair)]) as links:
                    measurement = link_benchmark.measure(links[pair_name(pair)], effort, device)
                if rank == pair[0]:
                    handle.send({"link": row(pair, measurement)})
            world.barrier()
        say(f"all {config.workers} workers at once")
        wall_s = time.perf_counter()
        cpu_s = time.process_time()
        measurement = link_benchmark.measure(world, effort, device)
        cores = (time.process_time() - cpu_s) / (time.perf_counter() - wall_s)
        handle.send({"delay": (run_queue_time_s() - queued_s) / (time.perf_counter() - begun_s)})
        hidden = hidden_share(cores, config.threads) if device.type == "cpu" else 1.0
        # The size of the buckets depends on the link's speed.
        measured = Measurements(
            world=config.workers,
            transport=request.transport,
            latency_s=measurement.latency_s,
            bytes_per_s=measurement.bytes_per_s,
        )
        request = replace(request, config=replace(config, measured=measured))
        ways = []
        for compress in request.codecs:
            say(compress)
            ways.append(measure_codec(compress, request, world, device, hidden))
        if rank == 0:
            handle.send({"link": row(range(config.workers), measurement), "ways": msgspec.to_builtins(ways)})


def time_candidates(handle: ProcessHandle) -> None:
    """Time the training steps of several candidate pipeline configurations.

    As many candidates as fit in memory are loaded at once. They run in turns, so that changes in the machine's speed
    affect them equally. After each turn, rank 0 decides which candidates to keep timing.
    """
    request = msgspec.convert(handle.spec.payload, ScheduleRequest, strict=False)
    begun = time.monotonic()
    config = request.config
    rank = handle.spec.member
    among = request.configs
    names = [
        {
            group.name: trial_group_name(k, group.name, group.is_background)
            for group in groups_of_rank(variant, request.facts, rank)
        }
        for k, variant in enumerate(among)
    ]
    with contextlib.ExitStack() as at_end:
        links = at_end.enter_context(
            open_links(handle, config, dict.fromkeys(at for link_names in names for at in link_names.values()))
        )
        if request.facts.machines.device == "cuda":  # import the task before CUDA starts, as a worker does
            when_cuda_starts(lambda: worker_device(request.facts.machines, rank))
            load_task(config.task)
        device = worker_device(request.facts.machines, rank)

        def room() -> int:
            return memory_left() if device.type == "cpu" else torch.cuda.mem_get_info(device)[0]

        left = room()
        runs = list[Iterator[SafePoint]]()
        timings = list[list[float]]()

        def say(what: dict[str, Any]) -> None:
            if rank == 0:
                handle.send(what)

        def has_time_for(seconds: float) -> bool:
            return time.monotonic() - begun + seconds <= request.seconds

        for k, (variant, link_names) in enumerate(zip(among, names, strict=True)):
            say({"first": k})
            loading_start = time.monotonic()
            own_links = {name: links[at] for name, at in link_names.items()}
            runs.append(
                at_end.enter_context(first_steps(handle, own_links, variant, request.facts, request.total_steps))
            )
            timings.append([])
            next(runs[-1])  # a warm-up step
            each = (left - room()) / len(runs)
            another_s = time.monotonic() - loading_start + (len(runs) + 1) * MIN_TURNS * request.turn_s
            if not all(all_gather_object(links[WORLD], has_time_for(another_s) and room() > MEMORY_HEADROOM * each)):
                break
        remaining = list(range(len(runs)))
        while remaining:
            say({"remaining": remaining, "turn": len(timings[remaining[0]]) + 1})
            is_even_turn = len(timings[remaining[0]]) % 2 == 0
            order = remaining if is_even_turn else remaining[::-1]
            for k in order:
                turn_start = time.perf_counter()
                for _ in range(request.steps):
                    next(runs[k])
                timings[k].append((time.perf_counter() - turn_start) / request.steps)
            remaining = remaining_candidates(timings, request.turns)
            round_s = request.steps * sum(timings[k][-1] for k in remaining)
            remaining = all_gather_object(links[WORLD], remaining if has_time_for(round_s) else [])[0]
        say({"seconds": timings})


def report_gpus(handle: ProcessHandle) -> None:
    """Report the UUID of the GPU that each worker would use, by rank."""
    config = msgspec.convert(handle.spec.payload["config"], Config, strict=False)
    rank = handle.spec.member
    with open_links(handle, config, [WORLD]) as links:
        uuids = all_gather_object(links[WORLD], gpu_uuid(rank, handle.spec.payload["hosts"]))
    if rank == 0:
        handle.send({"gpus": uuids})


def report_default_facts(handle: ProcessHandle) -> None:
    """Send the driver the description of a default model, for a benchmark that was started without a task.

    The model consists of 25 MB of weight matrices and is trained with AdamW.
    """
    config = msgspec.convert(handle.spec.payload["config"], Config, strict=False)
    payload = handle.spec.payload
    device, why = choose_device(config, None, payload["per_host"], payload["shares_gpus"])
    params = [ParamFact(f"matrix {k}", (1024, 1024), "float32", 4 << 20, True, False) for k in range(6)]
    gpus = torch.cuda.device_count() if device.type == "cuda" else 0
    facts = Facts(
        model=ModelFacts(params=params),
        machines=Machines(device=device.type, why_device=why, gpus=gpus),
        optimizer=OptimizerFacts(name="AdamW", momentum=(0.9, True)),
    )
    handle.send({"config": msgspec.to_builtins(config), "facts": msgspec.to_builtins(facts)})


def row(members: Sequence[int], found: LinkSpeed) -> dict[str, object]:
    return msgspec.to_builtins(  # type: ignore[no-any-return]
        LinkRow(members=list(members), latency_s=found.latency_s, bytes_per_s=found.bytes_per_s)
    )


def measure_codec(
    compress: str, request: MeasureRequest, link: Link, device: torch.device, hidden: float
) -> ExchangeOption:
    """Measure the encoding time, decoding time and traffic of one exchange with the codec ``compress``.

    All are averages over the run, which includes any warm-up steps. ``hidden`` is the fraction of a transfer's time
    that simultaneous compute can hide.
    """
    config = request.config
    facts = request.facts
    assert facts is not None
    world = request.config.workers
    pattern = registry.build(config.pattern, {**config.pattern_options, "compress": compress})

    def bytes_for(nbytes: int, world: int) -> int:
        return all_reduce_bytes(request.transport, nbytes, world, config.collective, None, request.hosts)

    planned = pattern.costs.traffic(facts, config, bytes_for, request.transport)[-1]
    bytes_sent = planned.bytes_per_step / pattern.costs.exchanges_per_step(facts, config)
    overlap_share, overlap_s = (each * hidden for each in pattern.costs.overlap(facts, config, request.transport))
    option = partial(
        ExchangeOption, compress=compress, bytes_sent=bytes_sent, overlap_share=overlap_share, overlap_s=overlap_s
    )
    buckets = pattern.costs.buckets(facts, config, request.transport)
    if compress == NONE or not (plan := CompressionPlan.of_gradients(compress, facts)).large:
        count = max(1, len(buckets))
        return option(rounds=rounds(request, [sum(facts.model.gradient_bytes.values()) // count] * count))
    large = [(p.name, p.shape) for p in plan.large]
    segments = benchmark.sample_segments(large, MAX_NUMEL[request.thorough] if device.type == "cpu" else GPU_NUMEL)
    share = sum(math.prod(shape) for _, shape in large) / sum(shape.numel() for _, shape in segments)

    def agree(seconds: float) -> float:
        elapsed = torch.tensor([seconds], dtype=torch.float64, device=device)
        link.all_reduce([elapsed], op="max")
        return float(elapsed)

    sums, gathered, scattered = plan.collectives(world, buckets=buckets)
    timings = benchmark.measure(
        compress,
        segments,
        world,
        dtype=getattr(torch, facts.model.casting.dtype),
        device=device,
        momentum=Momentum(*facts.optimizer.momentum) if facts.optimizer.momentum else None,
        steps=config.total_steps(facts.data.train_examples),
        reduces_chunks=bool(scattered),
        budget_s=BUDGET_S[request.thorough],
        agree=agree,
    )
    arrivals = world if timings.gathers else 1
    return option(
        rounds=rounds(request, sums, len(gathered) + len(scattered)),
        encode_s=agree(timings.encode_s) * share,
        decode_s=agree(timings.decode_s) * share * arrivals,
        arrivals=arrivals,
        delays_updates=delays_updates(compress),
    )


def rounds(request: MeasureRequest, sums: Sequence[int], gathers: int = 0) -> int:
    """Count the sequential message rounds in an exchange, which determine its latency.

    A ring all-reduce over p workers takes 2(p-1) rounds, and a small all-reduce or an all-gather takes one. With Gloo,
    each call takes one extra round. NCCL's latency is measured for a whole collective.

    Args:
        sums: The size of each all-reduce, in bytes.
        gathers: The number of all-gathers and all-to-alls.
    """
    if request.transport == "nccl":
        return len(sums) + gathers
    slots = len(sums) + gathers if request.transport == "gloo" else 0
    return slots + gathers + sum(1 if n <= SMALL_BYTES else 2 * (request.config.workers - 1) for n in sums)
