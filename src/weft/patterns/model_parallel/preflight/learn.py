"""The preflight of the model-parallel patterns: checks that the task's model can be split, and determines how."""

from __future__ import annotations

from functools import partial

from weft.engine.facts import Facts
from weft.engine.model.blocks import find_blocks
from weft.engine.optimizers.parameter_replacement import check_optimizer_uses_params
from weft.engine.preflight.few_examples import few_examples
from weft.engine.preflight.tried_task import TriedTask
from weft.errors import Incompatible
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.layout import EXPERTS, PIPELINE, SHARDED, TENSOR, MeshLayout
from weft.patterns.model_parallel.pipeline.random_skips import check_fixed_blocks
from weft.patterns.model_parallel.planning.facts import expert_parameters
from weft.patterns.model_parallel.preflight import expert_axis, pipeline_axis, sharding_axis, tensor_axis
from weft.patterns.model_parallel.preflight.optimizer_scope import check_independent_updates
from weft.patterns.model_parallel.preflight.parameter_checks import (
    check_frozen,
    check_hooks,
    check_sharded_optimizer,
)
from weft.patterns.model_parallel.preflight.split_trial import SplitTrial
from weft.patterns.model_parallel.preflight.trial_model import SplitModelBuilder
from weft.patterns.model_parallel.tensor.external_kernels import guard_addresses

#: In this order, because FSDP's blocks omit the divided experts, and the stages depend on the tensor-parallel plan.
AXIS_PREFLIGHTS = {
    EXPERTS: expert_axis.learn,
    SHARDED: sharding_axis.learn,
    TENSOR: tensor_axis.learn,
    PIPELINE: pipeline_axis.learn,
}

model_builder = SplitModelBuilder


def learn(pattern: SplitPattern, tried: TriedTask, facts: Facts) -> Facts:
    """Check that the model can be split along each axis of the layout, and add the plans for that to ``facts``."""
    layout = pattern.layout(tried.config.workers)
    blocks = find_blocks(tried.task, tried.model, disjoint=layout.uses(SHARDED) or layout.uses(PIPELINE))
    check_optimizer(tried, facts, layout)
    trial = SplitTrial(pattern, layout, tried, blocks, few_examples(tried))
    if layout.pipeline > 1:
        trial.probe_loss(partial(check_fixed_blocks, tried.name, tried.model, blocks), trial.few)

    # BatchNorm maps any two examples to -1 and 1, which would hide an error from the comparison of the split loss.
    facts = facts.with_findings(few_examples=0 if facts.model.has_batch_norm else trial.few)
    for axis, learn_axis in AXIS_PREFLIGHTS.items():
        if layout.uses(axis):
            facts = learn_axis(trial, facts)
    return facts


def check_optimizer(tried: TriedTask, facts: Facts, layout: MeshLayout) -> None:
    """Check that the task's optimizer and hooks work when each worker holds only a part of the model."""
    task = tried.task
    model = tried.model
    if facts.optimizer.copied_model and (layout.uses(SHARDED) or layout.uses(PIPELINE)):
        raise Incompatible(
            f"{type(task).__name__}.optimizer copies the model into self.{facts.optimizer.copied_model}, but with "
            "this pattern each worker has only some of its weights by then. Create the copy in model(), where it does "
            "not get the weights of --init-from, or use --pattern allreduce or tensor."
        )
    if layout.splits_model:
        check_optimizer_uses_params(task, model)
        check_hooks(task, model, in_parts=layout.shards_parameters)
    if layout.tensor > 1:
        guard_addresses()  # the optimizer may have kernels too
    if layout.shards_parameters:
        degree = max(layout.tensor, layout.sharded)
        check_sharded_optimizer(task, model, degree, tried.step.sparse, layout.offloads)
        if layout.experts > 1:
            check_sharded_optimizer(task, model, degree, tried.step.sparse, experts=expert_parameters(facts))
    if layout.pipeline > 1:
        check_frozen(task, model)
        check_independent_updates(task, model)
