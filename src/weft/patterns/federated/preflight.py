"""The federated preflight, which finds the personal parameters and checks whether clients can be vectorized."""

from __future__ import annotations

from msgspec.structs import replace

from weft.errors import Incompatible
from weft.patterns.facts import Facts
from weft.patterns.federated.client.personalization import personal_parameter_names
from weft.patterns.federated.pattern import MIN_VECTORIZED_CLIENTS, Federated
from weft.patterns.preflight.tried_task import TriedTask
from weft.patterns.training.parameter_replacement import optimizer_parameters


def learn(pattern: Federated, tried: TriedTask, facts: Facts) -> Facts:
    task, model = tried.task, tried.model
    if pattern.normalise:
        groups = task.optimizer(optimizer_parameters(model)).param_groups
        if any(
            group.get(name) != groups[0].get(name) for group in groups for name in ("momentum", "dampening", "nesterov")
        ):
            raise Incompatible(
                "normalise=True needs the same momentum in all parameter groups, but the groups of the task's "
                "optimizer differ in momentum, dampening or nesterov. Use the same settings in every group, or "
                "remove normalise."
            )
    found = facts.federated
    if pattern.personal.parts:
        found = replace(found, personal_params=personal_parameter_names(model, pattern.personal.rule))
    played = pattern.rounds * pattern.drawn(pattern.clients)
    if pattern.stack == "on" or (pattern.stack == "auto" and not 0 < played < MIN_VECTORIZED_CLIENTS):
        from weft.patterns.federated.client.vectorized import (
            why_not_vectorizable,  # imported lazily because it takes a second
        )

        found = replace(found, why_not_vectorized=why_not_vectorizable(task, model, tried.batch))
    return replace(facts, federated=found)
