"""The plan of the ``data`` axis, whose workers hold the same part of the model and average its gradients.

If several workers of a replica hold the same parameter, its gradient is sent uncompressed. A codec selects elements
across all of a worker's tensors, so these workers would select different elements and their copies would diverge.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from weft.codecs.spec import AUTO, NONE, is_compressed, parse, usages
from weft.config import Config
from weft.cost import BACKWARD_SHARE, BytesFor, ring_all_reduce_bytes
from weft.engine.facts import ParamFact
from weft.engine.gradients.compression_plan import CompressionPlan
from weft.errors import Incompatible
from weft.patterns.model_parallel.layout import DATA, SHARDED
from weft.patterns.model_parallel.planning.axis_plan import AxisPlan, Traffic
from weft.patterns.model_parallel.planning.facts import ShardingFacts
from weft.patterns.model_parallel.planning.model_split import dense, trainable
from weft.plan import LinkPlan
from weft.utils.name_lists import summarize_names

COMPRESS: dict[str, Any] = {
    "doc": f"Compression of the gradients that replicas exchange: none, {', '.join(usages(of_gradients=False))}."
}


def check_codec(compress: str, copies: str, number: int) -> None:
    """Raise Incompatible if the codec cannot be used with a split model.

    Args:
        compress: The value of the ``compress`` option.
        copies: The name of the option that sets the number of replicas, for the error message.
        number: The number of replicas.
    """
    if compress == NONE:
        return
    if compress == AUTO:
        raise Incompatible(
            "compress=auto is not supported when the model is split across workers. Choose a codec explicitly "
            f"({', '.join(usages(of_gradients=False))}), or remove the option."
        )
    if parse(compress).choice.needs_momentum:
        raise Incompatible(
            f"compress={compress} needs to take over the optimizer's momentum, but here each worker's optimizer keeps "
            "the momentum of its own shard. Use topk:RATIO, which leaves the momentum in the optimizer."
        )
    if number == 1:
        raise Incompatible(
            f"compress={compress} applies to traffic between replicas of the model, but there is only one. Use "
            f"{copies}=2 or more, or compress=none."
        )


class ReplicaPlan(AxisPlan):
    name = DATA
    part = "part"  # the plan's word for the replicated parameters

    def summed(self, params: Sequence[ParamFact]) -> list[ParamFact]:
        """Return the parameters whose gradients are summed along this axis."""
        return [p for p in trainable(params) if self.split.replica_axis(p.name) == self.name]

    @property
    def buffer_bytes(self) -> int:
        return max(self.split.held_bytes(self.summed(params)) for params in self.split.params_by_pipeline_rank)

    def compression(self, params: Sequence[ParamFact]) -> CompressionPlan:
        """Return the compression plan for one worker's shards of ``params``."""
        split = self.split
        parts = [split.held_part(p) for p in self.summed(params) if p.name not in split.duplicated_params]
        why = "each worker's optimizer keeps the momentum of its own shard"
        optimizer = replace(self.facts.optimizer, momentum=None, why_no_momentum=why)
        return CompressionPlan(split.codec, parts, optimizer, split.hosts_along(self.name))

    def memory(self, params: Sequence[ParamFact], transport: str) -> dict[str, int]:
        memory = {}
        if self.split.codec != NONE:
            memory["error feedback"] = self.compression(params).kept_bytes()
        if not (self.split.sums_in_place(transport) or self.split.layout.offloads):
            memory["gradients"] = self.split.held_bytes(self.summed(params))  # the flat buffers
        return memory

    def traffic(self, params: Sequence[ParamFact], bytes_for: BytesFor, transport: str, steps: int = 0) -> Traffic:
        """Return the traffic after a codec's warm-up, or its mean over the first ``steps`` steps."""
        split = self.split
        trained = dense(self.summed(params))
        if split.sums_in_place(transport):
            bytes_for = ring_all_reduce_bytes
        if split.codec == NONE:
            is_per_pass = split.layout.offloads and split.sums_in_place(transport)
            sums = self.facts.passes_per_step(split.accumulate) if is_per_pass else 1
            return Traffic(sums * bytes_for(split.held_bytes(trained), self.size), sums)
        uncompressed = split.held_bytes([p for p in trained if p.name in split.duplicated_params])
        return Traffic(self.compression(params).bytes_sent(uncompressed, self.size, bytes_for, transport, steps), 1)

    @property
    def overlaps_backward(self) -> bool:
        """Whether FSDP sums each block's gradients over the replicas during the backward pass (HSDP on GPUs)."""
        split = self.split
        return self.facts.machines.device == "cuda" and split.layout.uses(SHARDED) and split.codec == NONE

    def exposed_s(self, sent: Traffic, computing_s: float) -> float:
        sending_s = super().exposed_s(sent, computing_s)
        if not self.overlaps_backward:
            return sending_s
        # The parameters outside the blocks, and the experts, are summed after the backward pass.
        summed = dense(self.summed(self.facts.model.params))
        gathered = [p for p in summed if p.name not in self.split.expert_params]
        early = self.split.held_bytes(ShardingFacts.of(self.facts).in_blocks(gathered))
        early_s = sending_s * early / max(1, self.split.held_bytes(summed))
        pass_s = computing_s / self.facts.passes_per_step(self.split.accumulate)
        return sending_s - min(early_s, sent.exchanges * BACKWARD_SHARE * pass_s)

    def links(self, config: Config, bytes_for: BytesFor, transport: str) -> Iterator[LinkPlan]:
        what = f"gradients ({', '.join(self.facts.model.gradient_bytes)}) of that {self.part}"
        if self.split.codec != NONE:
            what += f", compressed by {self.split.codec} except for small tensors"
        steps = config.total_steps(self.facts.data.train_examples)
        for params in self.split.params_by_pipeline_rank:
            nbytes = self.traffic(params, bytes_for, transport, steps).nbytes
            yield self.link_plan(f"{self.size} workers that hold the same {self.part}", what, nbytes, transport)

    def notes(self) -> Iterator[str]:
        split = self.split
        if split.codec == NONE:
            return
        params = self.facts.model.params
        yield from self.compression(params).notes(self.size)
        large = {p.name for p in params if is_compressed(split.held_part(p).shape)}
        if duplicated := sorted(large & split.duplicated_params):
            yield (
                f"compress={split.codec} does not apply to parameters that are duplicated within a replica: "
                f"{summarize_names(duplicated)}."
            )
