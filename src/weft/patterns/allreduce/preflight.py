"""The preflight for ``allreduce``: whether workers can share the optimizer step, and the gradients' order."""

from __future__ import annotations

from weft.engine.facts import Facts
from weft.engine.preflight.tried_task import TriedTask
from weft.patterns.allreduce.buckets import encode_order
from weft.patterns.allreduce.facts import AllReduceFacts
from weft.patterns.allreduce.pattern import AllReduce
from weft.patterns.allreduce.shared_optimizer import why_not_shared_step


def learn(pattern: AllReduce, tried: TriedTask, facts: Facts) -> Facts:
    reason = tried.parameter_write or why_not_shared_step(
        tried.model, tried.optimizer, tried.schedule, bool(tried.step.sparse)
    )
    if "after_update" in facts.task.hooks:
        reason = "after_update may write to the parameters"
    order = encode_order(tried.step.gradient_order, facts.model)
    return facts.with_family(AllReduceFacts(why_not_shared_step=reason, gradient_order=order))
