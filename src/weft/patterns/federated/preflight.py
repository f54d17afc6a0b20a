"""The federated preflight, which finds the personal parameters, calibrates noise, and chooses how to train clients."""

from __future__ import annotations

from msgspec.structs import replace
from torch import nn

from weft.errors import Incompatible
from weft.patterns.facts import Facts
from weft.patterns.federated.client.clipped_gradients import fastest_method
from weft.patterns.federated.client.personalization import personal_parameter_names
from weft.patterns.federated.pattern import MIN_VECTORIZED_CLIENTS, Federated
from weft.patterns.federated.privacy_plan import plan_noise
from weft.patterns.preflight.tried_task import TriedTask
from weft.patterns.training.attributes.attribute_state import AttributeState
from weft.patterns.training.parameter_replacement import optimizer_parameters
from weft.task import count_examples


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
    if pattern.secure and not pattern.privacy:
        weight = count_examples(task, tried.batch(tried.config.batch)) / tried.config.batch
        found = replace(found, weight_per_example=weight or 1.0)
    if pattern.privacy:
        pattern.check(facts, tried.config)  # before the slow calibration
        check_for_privacy(pattern, tried)
        found = replace(found, evaluated_clients=0, noise=plan_noise(pattern, facts, tried.config))
        facts = replace(facts, notes={})  # they are computed from the data
    if pattern.privacy.level == "example":
        method = fastest_method(task, model, tried.load, facts.train_examples or 0)
        found = replace(found, per_example_method=method)
    played = pattern.rounds * pattern.drawn(pattern.clients)
    wanted = pattern.stack == "on" or (pattern.stack == "auto" and not 0 < played < MIN_VECTORIZED_CLIENTS)
    if wanted and not pattern.secure and pattern.privacy.level != "example":
        from weft.patterns.federated.client.vectorized import (
            why_not_vectorizable,  # imported lazily because it takes a second
        )

        found = replace(found, why_not_vectorized=why_not_vectorizable(task, model, tried.batch))
    return replace(facts, federated=found)


def check_for_privacy(pattern: Federated, tried: TriedTask) -> None:
    """Raise Incompatible if data could influence training other than through the clipped gradients or updates."""
    task, model = tried.task, tried.model
    for name, module in model.named_modules():
        is_batch_norm = isinstance(module, nn.modules.batchnorm._BatchNorm)
        if pattern.privacy.level == "example" and is_batch_norm and (module.training or module.running_mean is None):
            raise Incompatible(
                f"privacy=example is not supported for a model with BatchNorm ({name!r}), because it mixes the "
                "examples of a batch. Use GroupNorm or LayerNorm."
            )
    before = AttributeState(task, model)
    task.loss(model, tried.batch(max(2, tried.config.batch - 1)))
    if changed := before.changed():
        raise Incompatible(
            f"privacy={pattern.privacy} is not supported, because {type(task).__name__}.loss changes {changed[0]}, "
            "which could carry data from one call to the next without noise. Make the loss free of side effects."
        )
