"""The preflight of the ``tensor`` axis, which finds the layers to split and measures the result."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from weft.engine.facts import Facts
from weft.errors import Incompatible
from weft.patterns.model_parallel.planning.facts import TensorFacts
from weft.patterns.model_parallel.preflight.expert_probe import probe_experts
from weft.patterns.model_parallel.preflight.split_trial import SplitTrial
from weft.patterns.model_parallel.tensor.dry_run import dry_run
from weft.patterns.model_parallel.tensor.partition_plan import SequenceParallelRequest
from weft.patterns.model_parallel.tensor.partition_plan import learn as learn_tensor


def learn(trial: SplitTrial, facts: Facts) -> Facts:
    by_sequence = None
    if trial.pattern.sequence_parallel:
        blocks = list(trial.blocks)
        if not blocks:
            raise Incompatible(
                "sequence=true needs a model that is divided into blocks, such as transformer layers, but "
                f"{trial.tried.name}'s model has none. Define blocks(model) on the task, or remove sequence=true."
            )
        ends = blocks if trial.layout.pipeline > 1 else blocks[-1:]  # a stage sends unsharded activations
        by_sequence = SequenceParallelRequest(blocks, ends)
    return facts.with_family(plan_tensor_parallelism(trial, by_sequence, expert_obstacles(trial, facts)))


def expert_obstacles(trial: SplitTrial, facts: Facts) -> dict[str, str]:
    """Return why each module of experts cannot be split by expert, or "" if it can."""
    found = probe_experts(trial, facts, trial.layout.tensor)
    random = dict.fromkeys(found.random, "it draws random numbers, and the workers' generators must stay in step")
    return dict.fromkeys(facts.model.experts, "") | random | found.obstacles


def plan_tensor_parallelism(
    trial: SplitTrial, by_sequence: SequenceParallelRequest | None, experts: Mapping[str, str]
) -> TensorFacts:
    """Find the tensor-parallel plan on a micro-batch, and scale its costs to a local batch."""
    tried = trial.tried
    local_batch = tried.local_batch
    examples = min(local_batch, max(2, tried.microbatch))  # DTensor treats a dimension of size 1 specially
    batch = tried.batches.of_size(examples)
    small_batch = tried.batches.of_size(trial.few) if 1 < trial.few < examples else None
    plan = learn_tensor(
        tried.task, tried.model, batch, trial.layout.tensor, by_sequence, tried.evaluation.batches, small_batch, experts
    )
    if examples == local_batch:
        return plan
    ratio = local_batch / examples
    # The plan includes the collectives on gradients, which further micro-batches do not repeat.
    repeated = dry_run(tried.task, tried.model, batch, plan)
    return replace(
        plan,
        all_reduce_bytes=plan.all_reduce_bytes + round((ratio - 1) * repeated.all_reduce_bytes),
        gathered=plan.gathered + round((ratio - 1) * repeated.gathered),
        scattered=plan.scattered + round((ratio - 1) * repeated.scattered),
        compute_s=ratio * plan.compute_s,
        activation_bytes=round(ratio * plan.activation_bytes),
    )
