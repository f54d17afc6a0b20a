"""What the preflight finds out about a task for `federated`: which parameters clients keep, and whether they can be trained side by side."""

from __future__ import annotations

from typing import Any

from weft.errors import Incompatible
from weft.patterns.federated.client.personalization import own_parts
from weft.patterns.federated.pattern import FEW, Federated
from weft.patterns.preflight.tried_task import TriedTask
from weft.patterns.training.exchanged_parameters import trained


def learn(pattern: Federated, tried: TriedTask) -> dict[str, Any]:
    task, model = tried.task, tried.model
    if pattern.normalise:
        groups = task.optimizer(trained(model)).param_groups
        if any(
            group.get(name) != groups[0].get(name) for group in groups for name in ("momentum", "dampening", "nesterov")
        ):
            raise Incompatible(
                "normalise=True divides by what a client's steps add up to, and the task's optimizer has groups of different momentum: leave it out, or "
                "give them the same."
            )
    found: dict[str, Any] = {}
    if pattern.personal.parts:
        found["own"] = own_parts(model, pattern.personal.rule)
    played = pattern.rounds * pattern.drawn(pattern.clients)
    if pattern.stack == "off" or (pattern.stack == "auto" and 0 < played < FEW):
        return found  # nobody will ask
    from weft.patterns.federated.client.vectorized import why_not  # torch's tracing takes a second to import

    return found | {"unstacked": why_not(task, model, tried.batch)}
