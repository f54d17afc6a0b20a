"""The plan of the ``tensor`` axis, whose workers exchange activations within each block."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from weft.config import Config
from weft.cost import BytesFor, all_gather_bytes, reduce_scatter_bytes
from weft.engine.facts import ParamFact
from weft.patterns.model_parallel.layout import TENSOR
from weft.patterns.model_parallel.planning.axis_plan import AxisPlan, Traffic, bypassing_link
from weft.patterns.model_parallel.planning.facts import TensorFacts
from weft.plan import LinkPlan


class TensorPlan(AxisPlan):
    name = TENSOR

    def traffic(self, params: Sequence[ParamFact], bytes_for: BytesFor, transport: str) -> Traffic:
        """Return the traffic of the whole model, which the dry run has measured. A stage sends less."""
        bytes_for, transport = bypassing_link(bytes_for, transport)
        tensor = TensorFacts.of(self.facts)
        nbytes = 0
        if tensor.all_reduce_bytes:
            nbytes += bytes_for(tensor.all_reduce_bytes, self.size)
        if shard_bytes := tensor.gathered * tensor.degree // self.size:
            nbytes += all_gather_bytes(transport, shard_bytes, self.size)
        if tensor.scattered:
            nbytes += reduce_scatter_bytes(transport, tensor.scattered, self.size, bytes_for)
        return Traffic(nbytes, tensor.exchanges)

    def links(self, config: Config, bytes_for: BytesFor, transport: str) -> Iterator[LinkPlan]:
        sent = self.most_traffic(bytes_for, transport)
        what = f"activations, forward and backward, in {sent.exchanges} collectives"
        yield self.link_plan(f"{self.size} tensor-parallel workers", what, sent.nbytes, transport)

    def notes(self) -> Iterator[str]:
        yield from TensorFacts.of(self.facts).describe()
        if across := self.split.layout.crossing(TENSOR, self.facts.machines.local_groups):
            workers = " and ".join(str(rank) for rank in across[0])
            yield (
                f"tensor={self.size} spans hosts (workers {workers}), so every block waits for the network. Use a "
                "degree that divides the number of workers on each host."
            )
