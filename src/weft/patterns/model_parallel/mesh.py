"""Data, pipeline, sharded and tensor parallelism combined on a device mesh.

Each axis applies the pattern of the same name. ``data`` averages gradients once per step, ``pipeline`` splits the model
into stages, ``sharded`` shards every parameter (Zhao et al. 2023), and ``tensor`` splits weight matrices (Shoeybi et
al. 2019).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, Literal

from weft.codecs.spec import NONE
from weft.engine.aspects import Trials
from weft.errors import Incompatible
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.device_mesh import AXES, DATA, SEQUENCE, Layout
from weft.patterns.model_parallel.forecast.replica_compression import COMPRESS, check_codec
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

OUTERMOST = (
    "The axis that spans the hosts. With pipeline, the replicas of a stage have adjacent ranks, so the network carries "
    "activations instead of gradients."
)


@dataclass(frozen=True)
class Mesh(SplitPattern):
    """Data, pipeline, sharded and tensor parallelism combined on a device mesh.

    The product of the four degrees must equal the number of workers. The result matches a single process training on
    the global batch. ``accumulate``, ``clip_norm`` and ``autocast`` work as in ``AllReduce``.

    Args:
        data: Number of data-parallel replicas.
        tensor: Tensor-parallel degree.
        pipeline: Number of workers in each pipeline. It cannot be combined with ``sharded``.
        sharded: Number of workers that each parameter is sharded across.
        outermost: The axis that spans the hosts. With ``"pipeline"``, the replicas of a stage have adjacent ranks, so
            the network carries activations instead of gradients.
        reshard: See ``Sharded``.
        sequence: See ``Tensor``.
        schedule: See ``Pipeline``.
        microbatches: See ``Pipeline``.
        stages_per_worker: See ``Pipeline``.
        chunks: See ``Pipeline``.
        trial: See ``Pipeline``.
        compress: Codec for the gradients that replicas exchange. It requires ``data`` of 2 or more.

    Raises:
        ConfigError: If an option is invalid, or applies to an axis that is not in use.

    Example:
        >>> weft.run(task, weft.Mesh(data=2, tensor=2), workers=4)
    """

    name: ClassVar[str] = "mesh"
    summary: ClassVar[str] = (
        "data, sharded, tensor and pipeline parallelism combined: same result as a single process; for models too "
        "large for any one of them"
    )
    answers: ClassVar[dict[str, str]] = {
        "where do parameters live": "split along the tensor, sharded and pipeline axes; replicated along the data axis",
        "who talks to whom": "workers along the same mesh axis",
        "when": "tensor: within blocks; sharded: at each block; data: once per step",
        "what travels": "activations (tensor), parameters and gradients (sharded), gradients (data)",
        "how combined": "mean weighted by examples",
    }

    data: int = option_field(1, "Number of data-parallel replicas.")
    tensor: int = option_field(1, "Tensor-parallel degree. These workers have adjacent ranks and should share a host.")
    pipeline: int = option_field(1, "Number of workers in each pipeline.")
    sharded: int = option_field(1, "Number of workers that each parameter is sharded across.")
    outermost: Literal["data", "pipeline"] = field(default="data", kw_only=True, metadata={"doc": OUTERMOST})
    reshard: bool = option_field(
        True,
        "With sharded, free a block's parameters between forward and backward. This uses less memory and more traffic.",
    )
    sequence: bool = field(default=False, metadata=SEQUENCE)

    schedule: str = field(default="auto", metadata=SCHEDULE)
    microbatches: int = field(default=0, metadata=MICROBATCHES)
    stages_per_worker: int = field(default=0, metadata=PER_WORKER)
    chunks: int = field(default=1, metadata=CHUNKS)
    trial: Trials = field(default="auto", metadata=TRIAL)

    compress: str = field(default=NONE, metadata=COMPRESS)

    def __post_init__(self) -> None:
        super().__post_init__()
        for axis in AXES:
            self._at_least_one(axis, "no parallelism on this axis")
        check_codec(self.compress, "data", self.data)
        if self.sequence and self.tensor == 1:
            raise Incompatible(
                "sequence=true requires tensor parallelism, but tensor=1. Add -o tensor=2, or remove the option."
            )
        if self.pipeline > 1:
            check_pipeline_options(self.pipelined, self.accumulate)
        elif self.pipelined._replace(tensor=1) != PipelineOptions() or self.trial != "auto":
            raise Incompatible(
                "The options schedule, microbatches, stages_per_worker, chunks and trial require a pipeline, but "
                "pipeline=1. Add -o pipeline=2, or remove these options."
            )
        # A single replica is accepted, because a run that shrinks to one must keep its order for when it grows again.
        if self.outermost != DATA and self.pipeline == 1:
            raise Incompatible(
                "outermost=pipeline requires a pipeline, but pipeline=1. Add -o pipeline=2, or use -o outermost=data."
            )
        if self.pipeline > 1 and self.sharded > 1:
            raise Incompatible(
                f"pipeline={self.pipeline} is not supported with sharded={self.sharded}, because each stage would "
                "have to all-gather its parameters for every micro-batch. Combine pipeline with the data axis, or "
                "sharded with the tensor axis."
            )

    @property
    def codec(self) -> str:
        return self.compress

    @property
    def trial_mode(self) -> Trials:
        return self.trial

    @property
    def pipelined(self) -> PipelineOptions:
        return PipelineOptions(self.schedule, self.microbatches, self.stages_per_worker, self.chunks, self.tensor)

    def options_for(self, workers: int) -> dict[str, int]:
        return {"data": max(1, workers // (self.pipeline * self.sharded * self.tensor))}

    def layout(self, workers: int) -> Layout:
        layout = Layout(self.data, self.pipeline, self.sharded, self.tensor, self.outermost)
        layout.check(workers)
        return layout

    @property
    def reshard_after_forward(self) -> bool:
        return self.reshard

    @property
    def sequence_parallel(self) -> bool:
        return self.sequence
