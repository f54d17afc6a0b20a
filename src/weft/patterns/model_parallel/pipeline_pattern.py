"""Pipeline parallelism (Huang et al. 2019, arXiv 1811.06965; Narayanan et al. 2021, arXiv 2104.04473).

Adjacent stages exchange activations and their gradients, so this pattern usually has the least traffic of the
model-parallel patterns. All workers of a pipeline load the same examples.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from weft.engine.aspects import Trials
from weft.errors import ConfigError
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.device_mesh import Layout
from weft.patterns.model_parallel.pipeline.schedule_choice import (
    CHUNKS,
    MICROBATCHES,
    PER_WORKER,
    SCHEDULE,
    TRIAL,
    PipelineOptions,
    check_pipeline_options,
)
from weft.utils.fields import option_field


@dataclass(frozen=True)
class Pipeline(SplitPattern):
    """Pipeline parallelism.

    The model is split between its blocks into stages, and micro-batches flow through them. The result matches a single
    process training on the global batch. ``clip_norm`` and ``autocast`` work as in ``AllReduce``.

    Args:
        stages: Number of workers in the pipeline. If given, it must equal the number of workers in the run.
        schedule: Name of the schedule, such as ``"1f1b"``. ``"auto"`` picks the one predicted to be fastest.
        microbatches: Number of micro-batches per step. 0 selects up to four per worker, by size.
        stages_per_worker: Number of stages on each worker. 0 selects it automatically.
        chunks: Number of time chunks per sequence, which lets the layers of a recurrent model run concurrently.
        trial: Whether to time the most promising schedules before training. ``"auto"`` does so if it takes less than 5%
            of the run.
        accumulate: Must be 1. Use ``microbatches`` instead.

    Raises:
        ConfigError: If an option is invalid or not supported by the schedule.

    Example:
        >>> weft.run(task, weft.Pipeline(schedule="1f1b", microbatches=8), workers=2)
    """

    name: ClassVar[str] = "pipeline"
    summary: ClassVar[str] = (
        "pipeline parallelism: same result as a single process; for models too large for one worker, even over slow "
        "links"
    )
    answers: ClassVar[dict[str, str]] = {
        "where do parameters live": "each on the worker whose stage uses it",
        "who talks to whom": "adjacent pipeline stages",
        "when": "within the step: after each stage of each micro-batch, forward and backward",
        "what travels": "activations and their gradients",
        "how combined": "not combined: micro-batch gradients accumulate on the worker that holds the parameter",
    }

    stages: int | None = option_field(None, "Number of workers in the pipeline. Defaults to all workers.")
    schedule: str = field(default="auto", metadata=SCHEDULE)
    microbatches: int = field(default=0, metadata=MICROBATCHES)
    stages_per_worker: int = field(default=0, metadata=PER_WORKER)
    chunks: int = field(default=1, metadata=CHUNKS)
    trial: Trials = field(default="auto", metadata=TRIAL)
    accumulate: int = field(
        default=1, kw_only=True, metadata={"doc": "Must be 1. A pipeline uses microbatches instead."}
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.stages is not None:
            self._at_least_one("stages", "no pipeline")
        check_pipeline_options(self.pipelined, self.accumulate)

    @property
    def trial_mode(self) -> Trials:
        return self.trial

    @property
    def pipelined(self) -> PipelineOptions:
        return PipelineOptions(self.schedule, self.microbatches, self.stages_per_worker, self.chunks)

    def layout(self, workers: int) -> Layout:
        if self.stages not in (None, workers):
            raise ConfigError(
                f"stages={self.stages} needs {self.stages} workers, but the run has {workers}. Use --workers "
                f"{self.stages}. To run several stages on each worker, use -o stages_per_worker=N instead. To run N "
                f"replicas of the pipeline, use --pattern mesh -o pipeline={self.stages} -o data=N."
            )
        return Layout(pipeline=workers)
