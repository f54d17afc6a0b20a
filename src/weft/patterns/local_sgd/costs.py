"""The forecast of local SGD's traffic and memory."""

from __future__ import annotations

from msgspec.structs import replace

from weft.codecs.spec import NONE
from weft.comm.link import WORLD
from weft.config import Config
from weft.cost import BytesFor, background_transport
from weft.engine.aspects import CostModel, round_header_numel
from weft.engine.facts import Facts
from weft.engine.gradients.compression_plan import CompressionPlan
from weft.patterns.local_sgd.settings import LocalSGDOptions
from weft.patterns.model_parallel.layout import DATA, SHARDED
from weft.patterns.model_parallel.planning.sharding_axis import without_unknown_gathers
from weft.plan import LinkPlan

ISLAND = "island"
ROUNDS = "rounds"  # the group in which overlapped rounds communicate


class LocalSGDCosts(CostModel[LocalSGDOptions]):
    def exchanges_per_step(self, facts: Facts, config: Config) -> float:
        return self.pattern.rounds(facts, config) / config.total_steps(facts.data.train_examples)

    def traffic(self, facts: Facts, config: Config, bytes_for: BytesFor, transport: str) -> list[LinkPlan]:
        pattern = self.pattern
        result: list[LinkPlan] = []
        workers = config.workers
        total = config.total_steps(facts.data.train_examples)
        members = f"all {workers} workers"
        group = WORLD
        if pattern.is_sharded:
            tail, shards = pattern.within.costs.traffic(
                facts, replace(config, workers=pattern.island), bytes_for, transport
            )
            per_step = tail.bytes_per_step + shards.bytes_per_step
            inside_group = SHARDED if shards.group == WORLD else shards.group
            result.append(replace(shards, group=inside_group, bytes_per_step=per_step))
            facts, workers = pattern.averaged_part(facts, workers)
            members = f"{workers} workers that hold the same shard"
            group = DATA
        elif pattern.island > 1 and (
            inside := pattern.inner.group_traffic(facts, config, pattern.island, bytes_for, transport)
        ):
            islands = [f"{first}-{first + pattern.island - 1}" for first in range(0, workers, pattern.island)]
            label = f"within each of {len(islands)} islands (workers {', '.join(islands)})"
            per_step = round(inside.bytes_per_step * (total - pattern.local_start_step(facts)) / total)
            result.append(replace(inside, members=label, group=ISLAND, bytes_per_step=per_step))
        if workers == 1:
            return result
        extra_bytes = facts.model.running_bytes + 8 * round_header_numel(workers)
        round_bytes = bytes_for(facts.model.trainable_bytes + extra_bytes, workers)
        rounds = pattern.rounds(facts, config)
        if pattern.compress != NONE:
            round_bytes = CompressionPlan.of_deltas(pattern.compress, facts).bytes_sent(
                extra_bytes, workers, bytes_for, transport
            )
        dtypes = ", ".join(dict.fromkeys(p.dtype for p in facts.model.params if p.trainable))
        how = f", compressed by {pattern.compress} except for small tensors" if pattern.compress != NONE else ""
        what = f"parameter deltas ({dtypes}){how}, {round_bytes:,} bytes in each of {rounds} averaging rounds"
        sent = round_bytes * rounds
        if pattern.is_streaming:
            group = ROUNDS
            what += f", as {pattern.fragments} fragment(s) that have {pattern.delay_steps} steps to arrive"
        if (start := pattern.local_start_step(facts)) and (
            warmup := pattern.inner.group_traffic(facts, config, workers, bytes_for, transport)
        ):
            if pattern.is_streaming:  # these steps use another group than the rounds
                per_step = round(warmup.bytes_per_step * start / total)
                result.append(
                    replace(warmup, what=f"{warmup.what} in the first {start} steps", bytes_per_step=per_step)
                )
            else:
                what += f"; in the first {start} steps {warmup.what} instead, {warmup.bytes_per_step:,} bytes per step"
                sent += warmup.bytes_per_step * start
        if pattern.is_streaming:
            transport = background_transport(transport, config.link)
            if facts.machines.device == "cuda":
                what += ", through main memory"
        return [
            *result,
            LinkPlan(members=members, transport=transport, bytes_per_step=round(sent / total), what=what, group=group),
        ]

    def worker_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        pattern = self.pattern
        within = pattern.within if pattern.is_sharded else pattern.inner.alone()
        result = within.costs.worker_memory(facts, pattern.island, transport)
        facts, workers = pattern.averaged_part(facts, workers)
        trained = facts.model.trainable_bytes
        if pattern.compress != NONE and workers > 1:
            result["error feedback"] = CompressionPlan(pattern.compress, facts.model.params).kept_bytes()
        if pattern.start and workers > 1:
            result["gradients"] += trained  # flat buffers for the global all-reduce, in addition to the island's
        if pattern.is_streaming:  # during an evaluation or a save
            result["local model"] = trained
        return result | {"last average": trained * (3 if pattern.outer.momentum else 2)}  # anchor, delta, momentum

    def state_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        return without_unknown_gathers(super().state_memory(facts, workers, transport), facts)
