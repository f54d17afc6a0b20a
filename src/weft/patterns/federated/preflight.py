"""The federated preflight, which finds the personal parameters, calibrates noise, and chooses how to train clients."""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from weft.config import Config
from weft.engine.attributes.attribute_state import AttributeState
from weft.engine.checks.trial_pass import trial_pass
from weft.engine.facts import Facts
from weft.engine.feed.batches import count_examples
from weft.engine.feed.host_counts import has_own_count
from weft.engine.feed.validation_sets import first_set
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.parameter_replacement import optimizer_parameters
from weft.engine.preflight.data import Data
from weft.engine.preflight.probes.private_data import mixes_examples
from weft.engine.preflight.tried_task import TriedTask
from weft.errors import Incompatible
from weft.patterns.federated.client.clipped_gradients import PROBE_EXAMPLES, ClippedGradients, fastest_method
from weft.patterns.federated.client.personalization import personal_parameter_names
from weft.patterns.federated.client_data import clients_of, small_clients_warning, validation_indices
from weft.patterns.federated.facts import FederatedFacts
from weft.patterns.federated.pattern import MIN_VECTORIZED_CLIENTS, Federated
from weft.patterns.federated.privacy_plan import plan_noise
from weft.task import Task
from weft.task_support.progress import read_fields
from weft.utils.manual_pages import with_page
from weft.verification import check_warning

UNEQUAL_WEIGHTS = (
    "The task's loss is not a plain mean over the examples of a batch. Run the task without privacy on public data to "
    "see the details."
)
IGNORED_WEIGHTS = (
    "Under privacy=example, every example counts equally, whatever num_examples returns. A loss that divides by the "
    "sum of its class weights loses those weights. To keep them, use reduction='sum' and divide by the batch size."
)


def assign_examples(data: Data, task: Task, pattern: Federated, config: Config, min_batch: int) -> Data:
    """Add the number of examples of each client. Clients with fewer than ``min_batch`` are excluded with a warning."""
    warning = small_clients_warning(data.train, task, config, pattern.clients, min_batch) if min_batch > 1 else ""
    if warning and pattern.privacy:  # do not name them
        warning = "Clients with a single example are excluded, because BatchNorm cannot normalize it. Use GroupNorm."
    if warning:
        data = data._replace(warnings=[*data.warnings, with_page(warning, "federated")])

    clients = clients_of(data.train, task, config, pattern.clients, min_batch)
    validation = validation_indices(data.train, first_set(data.test), task, config, pattern.clients, clients)
    counted = FederatedFacts(
        client_examples=[len(indices) for indices in clients],
        evaluated_clients=sum(len(indices) > 0 for indices in validation),
        why_not_vectorized="it was not checked",
    )
    return data._replace(family=(counted,), has_lone_examples=1 in counted.client_examples)


def learn(pattern: Federated, tried: TriedTask, facts: Facts) -> Facts:
    """Check the task against the options, and return ``facts`` with the federated ones filled in."""
    task = tried.task
    model = tried.model
    if pattern.normalise:
        check_same_momentum(tried)
    is_tensor_dataset = tried.batches.train.tensors is not None
    learned = replace(FederatedFacts.of(facts), is_tensor_dataset=is_tensor_dataset, why_not_vectorized="")
    facts = facts.with_family(learned)
    if pattern.personal.parts:
        learned = replace(learned, personal_params=personal_parameter_names(model, pattern.personal.rule))
    if pattern.secure and not pattern.privacy:
        weight = count_examples(task, tried.batches.of_size(tried.config.batch)) / tried.config.batch
        learned = replace(learned, weight_per_example=weight or 1.0)
    if pattern.privacy:
        pattern.check(facts, tried.config)  # before the slow calibration
        check_for_privacy(pattern, tried, facts)
        learned = replace(learned, evaluated_clients=0, noise=plan_noise(pattern, facts, tried.config))
        facts = redacted(pattern, task, facts)
    # Code that draws random numbers for a whole batch could mix its examples only now and then.
    if pattern.privacy.level == "example" and not tried.loader.is_random():
        method = fastest_method(task, model, tried.load, facts.data.train_examples or 0)
        learned = replace(learned, per_example_method=method)
    played = pattern.rounds * pattern.clients_per_round(pattern.clients)
    wanted = pattern.stack == "on" or (pattern.stack == "auto" and not 0 < played < MIN_VECTORIZED_CLIENTS)
    if "after_update" in facts.task.hooks or read_fields(task):
        learned = replace(
            learned, why_not_vectorized="the loss is traced only once, but may change with the task's progress or state"
        )
    elif facts.findings.weighting.is_uneven:
        learned = replace(learned, why_not_vectorized="the task's loss is not the mean of per-example losses")
    elif wanted and not pattern.memory_option and not pattern.secure and pattern.privacy.level != "example":
        # Imported lazily, because it takes a second.
        from weft.patterns.federated.client.vectorized import why_not_vectorizable

        learned = replace(learned, why_not_vectorized=why_not_vectorizable(task, model, tried.batches.of_size))
    return facts.with_family(learned)


def check_same_momentum(tried: TriedTask) -> None:
    """Raise Incompatible if the parameter groups differ in momentum, which FedNova cannot normalize."""
    groups = build_optimizer(tried.task, optimizer_parameters(tried.model)).param_groups
    if any(
        group.get(name) != groups[0].get(name) for group in groups for name in ("momentum", "dampening", "nesterov")
    ):
        raise Incompatible(
            "normalise=True needs the same momentum in all parameter groups, but the groups of the task's "
            "optimizer differ in momentum, dampening or nesterov. Use the same settings in every group, or "
            "remove normalise."
        )


def redacted(pattern: Federated, task: Task, facts: Facts) -> Facts:
    """Return ``facts`` without the details that would reveal private data, and with the warnings for privacy."""
    about_loss = check_warning(facts.findings.about_loss)  # it quotes data
    warnings = [
        with_page(UNEQUAL_WEIGHTS, "privacy") if text == about_loss else text for text in facts.findings.warnings
    ]
    if pattern.privacy.level == "example" and has_own_count(task):
        warnings.append(with_page(IGNORED_WEIGHTS, "privacy"))
    facts = facts.with_findings(warnings=warnings).with_task(notes={})  # the notes are computed from the data
    # The exact sizes would reveal the length of the longest example in the trial batch.
    return facts.with_profile(
        activation_bytes=2 ** facts.profile.activation_bytes.bit_length() // 2,
        logits_bytes=2 ** facts.profile.logits_bytes.bit_length() // 2,
    )


def check_for_privacy(pattern: Federated, tried: TriedTask, facts: Facts) -> None:
    """Raise Incompatible if data could influence training other than through the clipped gradients or updates."""
    task = tried.task
    model = tried.model
    name = type(tried.task).__name__
    load = tried.loader
    generators = set(map(id, load.generators))  # training reseeds them for every batch
    before = AttributeState(task, model)
    trial_pass(task, model, tried.batches.of_size(max(2, tried.config.batch - 1)), undo=False)
    changed = (each.path for each in before.places() if id(each.value) not in generators)
    if path := facts.side_effects.carries_data or next(changed, ""):
        raise Incompatible(
            f"privacy={pattern.privacy} is not supported, because {name}.loss changes {path}, which could carry data "
            "from one call to the next without noise. Make the loss free of side effects."
        )
    if pattern.privacy.level != "example":
        return
    examples = facts.data.train_examples or 0
    if mixes_examples(task, model, load, examples):
        raise Incompatible(
            f"privacy=example computes a gradient for each example separately, but {name}.loss or collate mixes the "
            "examples of a batch, as BatchNorm, mixup and in-batch negatives do. Make the loss a mean of per-example "
            "losses, or use privacy=client. If it is a mean over tokens or pixels, return their count from "
            "num_examples."
        )
    try:
        ClippedGradients(task, model, tried.load, 1.0)(np.arange(min(examples, PROBE_EXAMPLES)))
    except Exception as error:
        raise Incompatible(
            f"privacy=example passes one example at a time to {name}.loss, which failed with {type(error).__name__}: "
            f"{error}. A common cause is squeeze() without a dimension. Use squeeze(-1) instead."
        ) from error
