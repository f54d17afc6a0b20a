"""The plan of the ``pipeline`` axis, whose workers pass activations and their gradients from stage to stage."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from weft.config import Config
from weft.cost import BytesFor, stage_transport
from weft.engine.facts import ParamFact
from weft.engine.option_checks import USE_SCHEDULE
from weft.engine.pattern import CommGroup
from weft.errors import Incompatible
from weft.patterns.model_parallel.layout import PIPELINE
from weft.patterns.model_parallel.planning.axis_plan import AxisPlan, Traffic
from weft.patterns.model_parallel.planning.facts import PipelineFacts
from weft.patterns.model_parallel.planning.model_split import trainable
from weft.patterns.model_parallel.planning.schedule.channels import channel_order
from weft.patterns.model_parallel.planning.schedule_choice import (
    ACCUMULATION_COPIES,
    ChosenPipeline,
    channel_name,
    min_step_s,
)
from weft.plan import LinkPlan
from weft.utils.formatting import format_seconds
from weft.utils.name_lists import counted


class PipelinePlan(AxisPlan):
    name = PIPELINE

    @property
    def pipeline(self) -> PipelineFacts:
        return PipelineFacts.of(self.facts)

    @property
    def chosen(self) -> ChosenPipeline:
        assert self.split.chosen is not None
        return self.split.chosen

    def check(self) -> None:
        side_effects = self.facts.side_effects
        why = "but each pipeline stage calls loss several times per step"
        if side_effects.sets_optimizer_option:
            raise Incompatible(f"{side_effects.sets_optimizer_option}, {why}: {USE_SCHEDULE}")
        if side_effects.freezes_parameter:
            raise Incompatible(
                f"{side_effects.freezes_parameter}, {why}. Freeze it in model() for the whole run, or use --pattern "
                "allreduce."
            )

    def memory(self, params: Sequence[ParamFact], transport: str) -> dict[str, int]:
        """Estimate the bytes that are needed to accumulate gradients over the micro-batches."""
        if self.pipeline.microbatches <= 1:
            return {}
        largest = max((self.split.held_bytes([p]) for p in trainable(params)), default=0)
        return {"temporaries": ACCUMULATION_COPIES * largest}

    def traffic(self, params: Sequence[ParamFact], bytes_for: BytesFor, transport: str) -> Traffic:
        """Return the traffic for the gradients of tied parameters. The schedule sends the activations."""
        tied = trainable(self.split.tied_params)
        return Traffic(bytes_for(self.split.held_bytes(tied), self.size), len(tied)) if tied else Traffic()

    def payload_bytes(self) -> int:
        return super().payload_bytes() + max(self._activation_traffic())

    def _activation_traffic(self) -> list[int]:
        """Return the bytes that each pipeline rank sends to other stages per step."""
        program = self.chosen.program
        result = [0.0] * program.ranks
        shares = self.pipeline.shares
        for (sender, _), actions in channel_order(program).items():
            for action in actions:
                earlier_stage = action.stage if action.kind == "F" else action.stage - 1
                item = self.chosen.stages[earlier_stage].stop - 1
                share = shares[item][action.microbatch % program.chunks] if shares else 1.0
                result[sender] += self.pipeline.items[item].output_bytes * share
        return [round(nbytes) for nbytes in result]

    def background_groups(self) -> Iterator[CommGroup]:
        """Yield a two-worker group for each channel between pipeline workers. Each direction has its own group."""
        nbytes = max(item.output_bytes for item in self.pipeline.items)
        for sender, receiver in channel_order(self.chosen.program):
            for row in self.split.layout.groups(PIPELINE):
                pair = tuple(sorted((row[sender], row[receiver])))  # a link lists its members in rank order
                yield CommGroup(channel_name(sender, receiver), pair, nbytes, is_background=True)

    def links(self, config: Config, bytes_for: BytesFor, transport: str) -> Iterator[LinkPlan]:
        for rank, nbytes in enumerate(self._activation_traffic()):
            yield LinkPlan(
                members=f"pipeline worker {rank} of {self.size}",
                transport=stage_transport(transport, config.link),
                bytes_per_step=nbytes,
                what="activations to the next stage, gradients to the previous one",
                group=PIPELINE,
            )
        tied = self.most_traffic(bytes_for, transport)
        if tied.exchanges:
            what = "gradients of the parameters that stages share"
            yield self.link_plan(f"{self.size} pipeline workers", what, tied.nbytes, transport)

    def notes(self) -> Iterator[str]:
        pipeline = self.pipeline
        for stage, items in enumerate(self.chosen.stages):
            first = pipeline.items[items.start].name
            last = pipeline.items[items.stop - 1].name
            between = first if first == last else f"{first} to {last}"
            yield f"Stage {stage} runs on pipeline worker {self.chosen.program.placement[stage]}: {between}."
        yield from self.split.why_uneven
        for why in dict.fromkeys(pipeline.invalid.values()):
            blocks = [name for name, reason in pipeline.invalid.items() if reason == why]
            yield f"No stage can end after {', '.join(blocks)}, because {why}."
        if pipeline.why_not_staged:
            yield (
                f"Validation cannot pass through the stages, because {pipeline.why_not_staged}. Every worker computes "
                "all of it, and each forward pass broadcasts the parameters one at a time."
            )
        num = pipeline.microbatches
        flow = "micro-batches of {} flow" if num > 1 else "micro-batch of {} flows"
        examples = counted(pipeline.examples, "example")
        yield f"{num} {flow.format(examples)} through the stages{_describe_time_chunks(pipeline.chunks)}."
        if limit_s := min_step_s(pipeline):
            yield _describe_speedup_limit(limit_s, self.facts.profile.passes_s, len(pipeline.chunks) or 1)


def _describe_time_chunks(steps: Sequence[int]) -> str:
    if not steps:
        return ""
    each = str(steps[0]) if steps[0] == steps[-1] else f"{steps[0]} or {steps[-1]}"
    return f", each in {len(steps)} time chunks of {each} steps (a wavefront)"


def _describe_speedup_limit(limit_s: float, alone_s: float, chunks: int) -> str:
    text = (
        f"Time steps are sequential, so with chunks={chunks} a step computes for at least {format_seconds(limit_s)} on "
        "any number of workers."
    )
    if alone_s > 0:
        text += (
            f" The speedup is at most {alone_s / limit_s:.2g}x over one worker, which computes for "
            f"{format_seconds(alone_s)} on the same examples."
        )
    return text
