"""The plan of the ``sharded`` axis, whose workers gather each block's parameters and scatter its gradients."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from weft.config import Config
from weft.cost import BytesFor, all_gather_bytes, pipelined_transport, reduce_scatter_bytes, ring_all_reduce_bytes
from weft.engine.facts import Facts, ParamFact
from weft.engine.pattern import CommGroup
from weft.patterns.model_parallel.layout import SHARDED
from weft.patterns.model_parallel.planning.axis_plan import AxisPlan, Traffic, bypassing_link
from weft.patterns.model_parallel.planning.facts import ShardingFacts
from weft.patterns.model_parallel.planning.model_split import IN_FLIGHT_BYTES, dense, trainable
from weft.plan import LinkPlan
from weft.utils.formatting import format_bytes
from weft.utils.name_lists import summarize_names

BLOCKS = "blocks"  # the group on which FSDP's collectives overlap with computing
COLLECTIVE_S = 0.5e-3  # CPU time of FSDP's hooks and copies per collective, regardless of its size


class ShardingPlan(AxisPlan):
    name = SHARDED

    @property
    def sharding(self) -> ShardingFacts:
        return ShardingFacts.of(self.facts)

    def _gathered(self, params: Sequence[ParamFact]) -> list[ParamFact]:
        return [p for p in dense(params) if p.name not in self.split.expert_params]

    def _sizes(self, params: Sequence[ParamFact]) -> tuple[int, int, int]:
        """Return the bytes of ``params`` in all blocks, in the largest block, and outside any block."""
        blocks = [sum(p.nbytes for p in block) for block in self.sharding.by_block(params)]
        return sum(blocks), max(blocks, default=0), sum(p.nbytes for p in params) - sum(blocks)

    def memory(self, params: Sequence[ParamFact], transport: str) -> dict[str, int]:
        """Estimate the peak of gathered parameters and their gradients during the backward pass.

        The estimate covers the largest block, the parameters outside any block, and the communication buffer. Without
        resharding, it includes the parameters of all blocks, because they stay gathered. On GPUs, the next block's
        all-gather and the previous block's reduce-scatter are in flight at the same time. Between hosts, CPUs have the
        next all-gather in flight, and several small blocks in each direction.
        """
        split = self.split
        params = self._gathered(params)
        in_blocks, largest, rest = self._sizes(self.sharding.as_gathered(params))
        all_gradients, block_gradients, rest_gradients = self._sizes(trainable(params))
        gathered = largest if split.reshard_after_forward else in_blocks
        if self.facts.machines.device != "cpu":
            gathered += largest + block_gradients
        buffer = max(rest, largest, rest_gradients, block_gradients)
        if split.layout.offloads:  # a shard on its way to or from the host
            buffer += buffer // self.size
        nbytes = (rest + gathered + rest_gradients + block_gradients + buffer) // split.layout.tensor
        if split.overlaps_on_cpu:
            nbytes += max(largest // split.layout.tensor, min(IN_FLIGHT_BYTES, in_blocks))
            nbytes += min(IN_FLIGHT_BYTES, all_gradients + rest_gradients)
        return {"gathered": nbytes}

    def peak_on_gpu(self, memory: dict[str, int]) -> dict[str, int]:
        """Return the entries of ``memory`` that change if only the bytes that exist at the same time are added up.

        That needs a trace, which sees all temporaries. The entry for the activations is what they need beyond the
        shards of the gradients, because with a single micro-batch, those appear only as the activations are freed.
        """
        split = self.split
        profile = self.facts.profile
        params = self._gathered(self.facts.model.params)
        in_blocks, largest, rest = self._sizes(self.sharding.as_gathered(params))
        _, block_gradients, rest_gradients = self._sizes(self.sharding.as_gathered(trainable(params)))
        _, block_buffer, rest_buffer = self._sizes(trainable(params))  # gradients are reduced in their own dtype
        gathered = rest + largest + (largest if split.reshard_after_forward else in_blocks)
        reducing = rest_gradients + block_gradients + 2 * block_buffer  # the previous block's is still in flight

        # Compare the loss, the backward passes of the last and the first block, and the reduction of the rest.
        parts = self.facts.memory_parts(split.accumulate)
        absent = memory["gradients"] if parts == 1 else 0
        of_loss, of_block = (nbytes // parts for nbytes in (profile.loss_bytes, profile.recomputed_bytes))
        saved = memory["activations"] - max(of_loss, of_block)
        in_passes = gathered + max(saved + max(of_loss, of_block + reducing) - absent, of_block + reducing)
        at_end = rest + max(rest, rest_gradients + rest_buffer + block_buffer)
        activations = min(memory["activations"], in_passes - gathered)
        others = max(in_passes, at_end) - gathered - activations
        return {"gathered": gathered, "activations": activations, "temporaries": memory["temporaries"] + others}

    def traffic(self, params: Sequence[ParamFact], bytes_for: BytesFor, transport: str) -> Traffic:
        bytes_for, transport = bypassing_link(bytes_for, transport)
        split = self.split
        params = self._gathered(params)
        gathered = self.sharding.as_gathered(params)
        passes = self.facts.passes_per_step(split.accumulate)
        gathers = 2 if split.reshard_after_forward else 1

        # The parameters outside any block stay gathered until the last backward pass ends.
        in_blocks = split.held_bytes(self.sharding.in_blocks(gathered))
        shard_bytes = split.held_bytes(gathered) + (passes * gathers - 1) * in_blocks
        gradient_bytes = split.held_bytes(trainable(params)) * self.size
        nbytes = all_gather_bytes(transport, shard_bytes, self.size)
        nbytes += passes * reduce_scatter_bytes(transport, gradient_bytes, self.size, bytes_for)

        num_blocks = len(self.sharding.block_bytes)
        votes = 1 if num_blocks else 0
        return Traffic(nbytes, passes * ((gathers + 1) * num_blocks + votes + 1) + 1)

    def exposed_s(self, sent: Traffic, computing_s: float) -> float:
        machines = self.facts.machines
        sending_s = self.speed.seconds(*sent)
        hooks_s = sent.exchanges * COLLECTIVE_S * machines.slowdown(self.split.layout.world)
        hidden_s = 0.0
        if machines.device != "cpu":
            hidden_s = min(sending_s - self._root_s(), computing_s)
        elif self.sharding.block_bytes and self.split.overlaps_on_cpu:
            hidden_s = max(0.0, min(sending_s, computing_s) - machines.socket_s(sent.nbytes))
        return sending_s + hooks_s - hidden_s

    def _root_s(self) -> float:
        """Return the time to gather and reduce the parameters outside the blocks, before and after all computing."""
        params = self.facts.model.params
        inside = {p.name for p in self.sharding.in_blocks(params)}
        nbytes = self.traffic([p for p in params if p.name not in inside], ring_all_reduce_bytes, "nccl").nbytes
        return self.speed.seconds(nbytes, messages=2)

    def background_groups(self) -> Iterator[CommGroup]:
        if self.split.overlaps_on_cpu:
            for ranks in self.split.layout.groups(SHARDED):
                yield CommGroup(BLOCKS, ranks, self.buffer_bytes, is_pipelined=True)

    def links(self, config: Config, bytes_for: BytesFor, transport: str) -> Iterator[LinkPlan]:
        if self.split.overlaps_on_cpu:
            transport = pipelined_transport(transport, config.link)
        is_twice = self.split.reshard_after_forward and self.sharding.block_bytes
        when = "before forward and again before backward" if is_twice else "once"
        gathered = self.sharding.as_gathered(self._gathered(self.facts.model.params))
        dtypes = ", ".join(sorted({p.dtype for p in gathered}))
        link = self.link_plan(
            members=f"{self.size} workers that shard one replica",
            what=f"parameters ({dtypes}), gathered {when}; gradients",
            nbytes=self.most_traffic(bytes_for, transport).nbytes,
            transport=transport,
        )
        yield replace(link, group=BLOCKS) if self.split.overlaps_on_cpu else link

    def notes(self) -> Iterator[str]:
        names = list(self.sharding.block_bytes)
        if self.sharding.is_small:
            yield (
                "The model is small, so it is gathered at once and stays gathered until its backward pass, regardless "
                "of reshard. To gather it block by block, define blocks(model) on the task."
            )
        elif names:
            shown = ", ".join(names[:3]) + (f", ... {names[-1]}" if len(names) > 3 else "")
            yield (
                f"Parameters are gathered block by block: {len(names)} blocks ({shown}). Parameters outside them are "
                "gathered once per step."
            )
        elif not self.sharding.used_outside:
            yield "The model has no blocks, so it is gathered in full at every step. Define blocks(model) on the task."
        if outside := set(self.sharding.used_outside):
            nbytes = sum(p.nbytes for p in self.sharding.as_gathered(self.facts.model.params) if p.name in outside)
            yield (
                f"{format_bytes(nbytes)} of the blocks' parameters stay gathered during each pass, because the loss "
                f"needs them outside their block: {summarize_names(self.sharding.used_outside)}."
            )
        if tables := [p.name for p in self.facts.model.params if p.sparse]:
            yield (
                f"Each worker keeps all of {summarize_names(tables)}, and sends only the rows of the sparse gradients. "
                "To divide the tables, use --pattern ps."
            )


def without_unknown_gathers(memory: dict[str, int], facts: Facts) -> dict[str, int]:
    """Omit the gathered parameters if no blocks are known, as after a preflight that has run out of memory."""
    sharding = ShardingFacts.of(facts)
    if sharding.block_bytes or sharding.used_outside:
        return memory
    return {purpose: nbytes for purpose, nbytes in memory.items() if purpose != "gathered"}
