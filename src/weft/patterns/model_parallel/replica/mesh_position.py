"""Where one worker stands on the mesh, whom it can reach along each axis, and where in the pipeline a parameter lives."""

from __future__ import annotations

from weft.comm.link import Link, SoloLink
from weft.patterns.context import Context
from weft.patterns.model_parallel.device_mesh import PIPELINE, TENSOR, Layout
from weft.patterns.model_parallel.pipeline.schedule_choice import Chosen


class MeshPosition:
    """``chosen``: the pipeline, if the layout has one."""

    def __init__(self, ctx: Context, layout: Layout, chosen: Chosen | None) -> None:
        self.rank, self.layout, self.chosen = ctx.rank, layout, chosen
        self.place = layout.place(ctx.rank)  # by axis
        self.stage_worker = self.place[PIPELINE]
        self.link, self.groups = ctx.link, ctx.groups
        self._uses = ctx.facts.pipeline.uses if ctx.facts.pipeline is not None else {}

    @property
    def reports(self) -> bool:
        """Whether this worker, of all that compute one local batch together, reports its loss and metrics: where the last stage is."""
        return self.place[TENSOR] == 0 and (
            self.chosen is None or self.stage_worker == self.chosen.program.placement[-1]
        )

    def link_on(self, axis: str) -> Link:
        """The link of the workers that differ from this one only in their place on ``axis``."""
        size = getattr(self.layout, axis)
        return SoloLink() if size == 1 else self.link if size == self.layout.world else self.groups[axis]

    def holders(self, name: str) -> list[int]:
        """Places in the pipeline at which a parameter or buffer lives: several, where stages of different workers share it."""
        return [0] if self.chosen is None else sorted(self.chosen.workers_of(self._uses[name]))
