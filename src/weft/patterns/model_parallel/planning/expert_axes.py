"""The plans of the experts' mesh, along which workers exchange tokens and sum the gradients of equal experts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from weft.config import Config
from weft.cost import BytesFor, all_to_all_bytes
from weft.engine.facts import ParamFact
from weft.patterns.model_parallel.layout import EXPERT_COPIES, EXPERTS
from weft.patterns.model_parallel.planning.axis_plan import AxisPlan, Traffic
from weft.patterns.model_parallel.planning.data_axis import ReplicaPlan
from weft.patterns.model_parallel.planning.facts import ExpertFacts, ShardingFacts, expert_modules, group_by_module
from weft.patterns.model_parallel.planning.model_split import trainable
from weft.plan import LinkPlan
from weft.utils.arithmetic import ceil_div
from weft.utils.name_lists import summarize_names

#: The copies of a layer's messages that exist at once: the selected, packed, received and unpacked rows.
MESSAGE_COPIES = 4


class ExpertPlan(AxisPlan):
    """The costs of expert parallelism, assuming that all experts receive the same number of tokens."""

    name = EXPERTS

    @property
    def experts(self) -> ExpertFacts:
        return ExpertFacts.of(self.facts)

    def memory(self, params: Sequence[ParamFact], transport: str) -> dict[str, int]:
        split = self.split
        layers = group_by_module(params, set(expert_modules(self.facts))).values()
        messages = [call.tokens * call.receivers(self.size) * call.token_bytes for call in self.experts.calls]
        message_bytes = max(messages, default=0) / self.facts.memory_parts(split.accumulate)
        new_gradients = max((split.held_bytes(trainable(layer)) for layer in layers), default=0)

        # The measured activations lack autocast's copies of these parameters, as if FSDP gathered them in 16 bits.
        is_cast = split.expert_params.intersection(ShardingFacts.of(self.facts).gathered_in_half)
        copies = [split.held_bytes([p for p in layer if p.name in is_cast]) // 2 for layer in layers]
        num_recomputed = sum(call.repeats for call in self.experts.calls if call.is_recomputation)
        cast_bytes = sum(sorted(copies, reverse=True)[: max(1, len(copies) - num_recomputed)])
        return {"temporaries": int(MESSAGE_COPIES * message_bytes) + new_gradients, "activations": cast_bytes}

    def traffic(self, params: Sequence[ParamFact], bytes_for: BytesFor, transport: str) -> Traffic:
        calls = self.experts.calls
        rows = [call.repeats * call.tokens * call.receivers(self.size) / self.size for call in calls]  # per receiver
        row_bytes = sum(count * call.round_trip_bytes for count, call in zip(rows, calls, strict=True))
        hosts = list(map(len, self.split.hosts_along(EXPERTS)))
        passes = self.facts.passes_per_step(self.split.accumulate)
        collectives = passes * sum(call.repeats * call.collectives for call in calls)
        header_bytes = max(0, collectives - 1) * all_to_all_bytes(transport, 0, self.size, hosts)
        return Traffic(all_to_all_bytes(transport, round(row_bytes), self.size, hosts) + header_bytes, collectives)

    def interface_users(self) -> float:
        """Count every worker of a host, weighted by the fraction of its all-to-all that goes to other hosts."""
        local = max(map(len, self.split.hosts_along(EXPERTS)))
        workers = max(map(len, self.facts.machines.local_groups))
        return workers * (self.size - local) / (self.size - 1)

    def links(self, config: Config, bytes_for: BytesFor, transport: str) -> Iterator[LinkPlan]:
        nbytes = self.most_traffic(bytes_for, transport).nbytes
        what = "tokens to their experts and back, and their gradients"
        yield self.link_plan(f"{self.size} workers that divide the experts", what, nbytes, transport)

    def notes(self) -> Iterator[str]:
        modules = expert_modules(self.facts)
        counts = sorted({self.facts.model.experts[name] for name in modules})
        held = " or ".join(f"{ceil_div(count, self.size)} of the {count}" for count in counts)
        yield f"Each worker keeps {held} experts of {summarize_names(modules)}, and receives their tokens."
        by_reason: dict[str, list[str]] = {}
        for name, why in self.experts.excluded.items():
            by_reason.setdefault(why, []).append(name)
        for why, names in by_reason.items():
            yield f"Gathered like other layers: {summarize_names(names)}, because {why}."


class ExpertCopiesPlan(ReplicaPlan):
    name = EXPERT_COPIES
    part = "set of experts"

    @property
    def overlaps_backward(self) -> bool:
        return False  # FSDP ignores the experts

    def notes(self) -> Iterator[str]:
        yield f"{self.size} groups of workers each hold a copy of the experts."
