"""A worker's coordinates on the mesh and its links along each axis."""

from __future__ import annotations

from weft.comm.link import Link, SoloLink
from weft.engine.context import Context
from weft.patterns.model_parallel.layout import DATA, EXPERT_COPIES, PIPELINE, TENSOR, MeshLayout
from weft.patterns.model_parallel.planning.facts import PipelineFacts, expert_parameters
from weft.patterns.model_parallel.planning.schedule_choice import ChosenPipeline


class MeshPosition:
    """One worker's coordinates on the device mesh, and its communication link along each axis.

    Args:
        chosen: The pipeline's schedule and stages, or None if the run has no pipeline.
        is_hybrid: Whether FSDP also sums the gradients along the ``data`` axis, during the backward pass (HSDP).
    """

    def __init__(
        self, ctx: Context, layout: MeshLayout, chosen: ChosenPipeline | None, is_hybrid: bool = False
    ) -> None:
        self.is_hybrid = is_hybrid
        self.rank = ctx.rank
        self.layout = layout
        self.chosen = chosen
        self.place = layout.place(ctx.rank)  # by axis
        self.pipeline_rank = self.place[PIPELINE]
        self.link = ctx.link
        self.groups = ctx.groups
        self._solo = SoloLink()
        self.device = ctx.device
        self.uses = PipelineFacts.of(ctx.facts).uses if chosen is not None else {}
        self.expert_params = expert_parameters(ctx.facts) if layout.experts > 1 else set()

    @property
    def reports(self) -> bool:
        """Whether this worker reports the loss and metrics of its local batch.

        Several workers can share a local batch, so only tensor-parallel rank 0 of the last pipeline stage reports.
        """
        return self.place[TENSOR] == 0 and (
            self.chosen is None or self.pipeline_rank == self.chosen.program.placement[-1]
        )

    def link_on(self, axis: str) -> Link:
        """Return this worker's link along ``axis``."""
        size = self.layout.size_of(axis)
        if size == 1:
            return self._solo
        if size == self.layout.world:
            return self.link
        return self.groups[self.layout.carrier_of(axis)]

    def replicas_of(self, name: str) -> Link:
        """Return the link to the other replicas of this worker's shard of the parameter or buffer ``name``.

        A parameter's gradient is summed over this link. Tensors with the same replicas must get the same object.
        """
        return self.link_on(EXPERT_COPIES if name in self.expert_params else DATA)

    def is_summed_in_backward(self, name: str) -> bool:
        """Return True if the backward pass already sums the gradient of ``name`` over its replicas."""
        return self.is_hybrid and name not in self.expert_params

    def holders(self, name: str) -> list[int]:
        """Return the pipeline ranks that hold the parameter or buffer ``name``, in ascending order."""
        return [0] if self.chosen is None else sorted(self.chosen.workers_of(self.uses[name]))
