"""Derives the facts of each mesh axis from a trace, in place of that axis's preflight."""

from __future__ import annotations

from msgspec.structs import replace

from weft.config import Config
from weft.engine.facts import Facts
from weft.engine.shapes import MicroBatches, Shapes
from weft.errors import Incompatible
from weft.patterns.model_parallel.layout import SHARDED, MeshLayout
from weft.patterns.model_parallel.planning.facts import (
    REST,
    ExpertCall,
    ExpertFacts,
    ItemFact,
    PipelineFacts,
    ShardingFacts,
    expert_parameters,
    fills_all_workers,
    group_by_module,
)
from weft.utils.manual_pages import with_page


def with_shapes(
    facts: Facts, shapes: Shapes, config: Config, layout: MeshLayout, autocast: str, traced: MicroBatches | None
) -> Facts:
    """Add the facts of the axes in ``layout``. Raise Incompatible if the shapes already rule one of them out."""
    if shapes.why_not_split and layout.splits_model:
        raise Incompatible(shapes.why_not_split)
    if layout.experts > 1:
        facts = facts.with_family(expert_facts(facts, layout.experts, traced))
    if layout.uses(SHARDED):
        facts = facts.with_family(sharding_facts(facts, shapes, config, layout, autocast))
    if layout.pipeline > 1:
        facts = with_stages(facts, shapes, layout.pipeline, traced)
    return facts


def expert_facts(facts: Facts, workers: int, traced: MicroBatches | None) -> ExpertFacts:
    counts = {name: count for name, count in facts.model.experts.items() if fills_all_workers(count, workers)}
    calls = []
    if traced:
        divided = [call for call in traced.each.experts if call.module in counts]
        calls = [ExpertCall.of(call, counts[call.module], scale=traced.num, repeats=1) for call in divided]
    if not counts or (traced and not calls):
        text = f"experts={workers} finds no stacked experts to divide among that many workers. Remove the option."
        raise Incompatible(with_page(text, "experts"))
    excluded = {name: "it has too few experts" for name in facts.model.experts if name not in counts}
    return ExpertFacts(excluded=excluded, calls=calls)


def sharding_facts(facts: Facts, shapes: Shapes, config: Config, layout: MeshLayout, autocast: str) -> ShardingFacts:
    sharding = ShardingFacts()
    if autocast:
        sharding = ShardingFacts(gathered_in_half=shapes.use.only_cast, gather_dtype=autocast)
    if facts.model.param_bytes < config.grain_bytes:
        return replace(sharding, is_small=True)

    experts = expert_parameters(facts) if layout.experts > 1 else set()
    params = [p for p in facts.model.params if p.shape and not p.sparse and p.name not in experts]
    blocks = group_by_module(params, set(shapes.blocks))
    return replace(sharding, block_bytes={name: sum(p.nbytes for p in own) for name, own in blocks.items()})


def with_stages(facts: Facts, shapes: Shapes, workers: int, traced: MicroBatches | None) -> Facts:
    """Let a stage end after each block that runs exactly once."""
    if traced is None:
        raise Incompatible("The stages of a pipeline cannot be planned, because the loss cannot be traced.")
    if len(traced.each.items) < workers:
        raise Incompatible(
            f"The loss calls {len(shapes.use.stage_ends)} of the model's {len(shapes.blocks)} blocks exactly once, "
            f"which is too few for {workers} stages. Use --pattern sharded."
        )
    share = facts.profile.passes_s / (traced.num * traced.each.seconds)
    items = [
        ItemFact(
            name=name,
            forward_s=share * item.forward_s,
            input_gradient_s=share * item.backward_s / 2,
            weight_gradient_s=share * item.backward_s / 2,
            output_bytes=round(item.output_bytes),
            activation_bytes=round(item.saved_bytes),
        )
        for name, item in zip([*shapes.use.stage_ends, REST], traced.each.items, strict=True)
    ]
    pipeline = PipelineFacts(
        items=items,
        uses=shapes.use.items,
        examples=round(traced.each.examples),
        microbatches=traced.num,
        unsplit="that needs a check with real values",
    )

    # A stage holds only its own activations, so the temporaries are relative to those.
    *blocks, last = (round(traced.num * item.temporary_bytes) for item in traced.each.items)
    return facts.with_profile(recomputed_bytes=max(blocks, default=0), loss_bytes=last).with_family(pipeline)
