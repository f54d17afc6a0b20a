"""The entry point that traces a task on tensors without values."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec
import torch
from msgspec.structs import replace

from weft.clusters.base import ProcessHandle
from weft.engine.model.devices import choose_device
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.sampling import adopt_sampling
from weft.engine.preflight.shapes.stand_in_weights import without_weights
from weft.engine.preflight.shapes.trace import trace_task
from weft.job.spec import Job, TraceJob
from weft.job.task_defaults import apply_task_defaults
from weft.machine.gpu_table import Gpu, find_gpu
from weft.runtime.main import pattern_of, task_of, use_gpu_of, with_gpu_memory
from weft.utils.status import status_to


def trace_shapes(handle: ProcessHandle) -> None:
    job, gpu, recompute = msgspec.convert(handle.spec.payload["trace"], TraceJob, strict=False)
    trace = partial(_trace, handle, job, gpu, recompute)
    if gpu is None:  # the plan is for this machine, which has the weights
        trace()
    else:
        without_weights(trace)


def _trace(handle: ProcessHandle, job: Job, gpu: Gpu | None, recompute: Sequence[float]) -> None:
    is_planned = gpu is not None
    torch.set_num_threads(job.config.threads)
    use_gpu_of(job)
    task = task_of(job.config)
    config, _ = apply_task_defaults(job.config, task)
    request = PreflightRequest(task, pattern_of(config), config, per_host=job.per_host)
    of_task = float(request.pattern.step_options.recompute)  # which the launcher did not know
    recompute = list(dict.fromkeys([*recompute, of_task]))

    device, why, name = torch.device("cuda"), "planned", ""
    if not is_planned:
        device, why = choose_device(config, request.pattern, job.per_host, job.shares_gpus)
        name = torch.cuda.get_device_name() if device.type == "cuda" else ""
    with status_to(lambda text: handle.send({"status": text})):
        shapes = trace_task(request, device, gpu or find_gpu(name), recompute)

    facts = shapes.facts
    facts = replace(facts, machines=replace(facts.machines, why_device=why, processor=name))
    shapes = replace(shapes, facts=facts if is_planned else with_gpu_memory(facts, job))
    config = adopt_sampling(config, facts.data, job.config.batch)
    handle.send({"shapes": msgspec.to_builtins(shapes), "config": msgspec.to_builtins(config)})
