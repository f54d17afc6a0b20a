"""The entry point that measures a task whose preflight has run out of memory."""

from __future__ import annotations

import msgspec
import torch
from msgspec.structs import replace

from weft.clusters.base import ProcessHandle
from weft.engine.preflight.model import ModelBuilder
from weft.engine.preflight.phases.sizing import measure_sizes
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.sampling import adopt_sampling
from weft.engine.preflight.trial import builder_for, run_phases
from weft.errors import Incompatible
from weft.job.spec import Job
from weft.job.task_defaults import apply_task_defaults
from weft.patterns import registry
from weft.runtime.main import pattern_of, task_of, use_gpu_of, with_gpu_memory


def measure_memory(handle: ProcessHandle) -> None:
    job = msgspec.convert(handle.spec.payload, Job, strict=False)
    torch.set_num_threads(job.config.threads)
    use_gpu_of(job)
    task = task_of(job.config)
    config, _ = apply_task_defaults(job.config, task)
    request = PreflightRequest(task, pattern_of(config), config, per_host=job.per_host, shares_gpus=job.shares_gpus)

    # The builder of a sharded run skips repeated blocks, so it can measure a model that no process could hold.
    try:
        facts = run_phases(
            measure_sizes, request, builder_for(registry.build("sharded", {}), replace(config, workers=2))
        )
    except Incompatible:  # a quantized model, for example
        facts = run_phases(measure_sizes, request, ModelBuilder())
    config = adopt_sampling(config, facts.data, job.config.batch)
    handle.send({"facts": msgspec.to_builtins(with_gpu_memory(facts, job)), "config": msgspec.to_builtins(config)})
