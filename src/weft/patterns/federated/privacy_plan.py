"""Planning for differential privacy and secure aggregation: checks, noise calibration and notes for the plan."""

from __future__ import annotations

import math
from collections import Counter
from itertools import islice
from pathlib import Path
from typing import Any

from weft.config import Config
from weft.engine.facts import Facts
from weft.errors import ConfigError, Incompatible
from weft.patterns.federated.facts import FederatedFacts, NoisePlan
from weft.patterns.federated.rounds import iter_rounds, mean_stragglers, steps_in
from weft.patterns.federated.settings import FederatedOptions
from weft.privacy.ledger import Ledger
from weft.storage.run_folder import LEDGER
from weft.utils.arithmetic import ceil_div
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import counted

NOT_COVERED = (
    "Not covered by epsilon: the clients' numbers of examples, the validation metrics, preprocessing in the task's "
    "data(), the timings and warnings in the run's logs, and any choice between runs or checkpoints. Training losses, "
    "per-client metrics and pictures are withheld."
)


def check_task(options: FederatedOptions, facts: Facts, config: Config) -> None:
    """Raise ConfigError if this task cannot be trained with the requested privacy or secure aggregation."""
    sizes = FederatedFacts.of(facts).client_examples
    if config.attackers and (options.privacy or options.secure):
        raise Incompatible(
            f"attack={config.attack} is not supported with {options.protection}, because attacks are simulated on "
            "individual updates at the server. Remove one of the two options."
        )
    if options.privacy:
        check_model(options, facts)
        if options.privacy.level == "example":
            options.privacy.budget.check_records(sum(sizes), "training examples")
        else:
            options.privacy.budget.check_records(len(sizes), "clients")
    if options.secure:
        invited = options.invited(len(sizes))
        options.secure.check_clients(invited)
        most = options.clients_per_round(len(sizes)) - (
            0 if options.partial else math.floor(mean_stragglers(options, len(sizes)))
        )
        if options.privacy.level != "client" and most < (threshold := options.secure.threshold_for(invited)):
            raise ConfigError(
                f"At most {most} of a round's {invited} clients send an update, but secure aggregation needs "
                f"{threshold}, so every round would be abandoned. Lower secure.threshold, stragglers or devices.over."
            )


def check_model(options: FederatedOptions, facts: Facts) -> None:
    """Raise Incompatible if training the model would release information that the noise does not cover."""
    privacy = f"privacy={options.privacy}"
    if running := facts.model.running:
        raise Incompatible(
            f"{privacy} is not supported for a model with running buffers, such as those of BatchNorm, because "
            f"{running[0].name!r} would be computed from the data without noise. Use GroupNorm or LayerNorm."
        )
    if narrow := next((p for p in facts.model.params if p.trainable and p.dtype not in ("float32", "float64")), None):
        raise Incompatible(
            f"{privacy} needs float32 or float64 parameters, because rounding could exceed the clipping norm, but "
            f"{narrow.name!r} is {narrow.dtype}. Use --dtype float32."
        )
    if writes := facts.side_effects.writes_parameter:
        raise Incompatible(f"{writes}, which bypasses the clipping of {privacy}. Let only the optimizer change it.")
    if freezes := facts.side_effects.freezes_parameter:
        raise Incompatible(f"{freezes}, but {privacy} would still add noise to it. Freeze it in model() instead.")
    if options.privacy.level == "example" and facts.findings.about_loss:
        raise Incompatible(
            f"{privacy} computes a gradient for each example separately, but the task's loss mixes the examples of a "
            "batch, so it would train something else. Make the loss a mean of per-example losses, or use "
            f"privacy=client. The preflight found: {facts.findings.about_loss}"
        )


def plan_noise(options: FederatedOptions, facts: Facts, config: Config) -> list[NoisePlan]:
    """Calibrate the noise for each sampling rate in the run, so that the busiest client stays within the budget."""
    sizes = FederatedFacts.of(facts).client_examples
    rounds = options.workload.total_updates(facts, config)
    planned = {options.client_rate(len(sizes)): rounds}
    if options.privacy.level == "example":
        steps = Counter[int]()
        full_steps = [options.steps_of(size, config.batch) for size in sizes]
        for each in islice(iter_rounds(options, facts, config), rounds):
            steps.update(steps_in(each, full_steps))
        planned = {}
        for client, size in enumerate(sizes):
            rate = example_rate(size, config.batch)
            planned[rate] = max(planned.get(rate, 1), steps[client])
    return [NoisePlan(*options.privacy.budget.calibrate(rate, count), count) for rate, count in sorted(planned.items())]


def example_rate(examples: int, batch: int) -> float:
    """Return the probability with which an example is in a DP-SGD batch: one over the batches per epoch."""
    return 1 / ceil_div(examples, batch)


def guarantee(options: FederatedOptions) -> str:
    """State in one sentence what differential privacy protects, and from whom."""
    privacy = options.privacy
    what, from_whom = {
        "example": ("training example", "the server, the other clients and anyone who sees the model"),
        "client": ("client's whole dataset", "the other clients and anyone who sees the model, but not the server"),
    }[privacy.level]
    return (
        f"Each {what} is protected from {from_whom}, with differential privacy (epsilon {privacy.epsilon:g}, delta "
        f"{privacy.delta:g})."
    )


def notes(options: FederatedOptions, noise: list[NoisePlan], clients: int) -> list[str]:
    """Describe the guarantees for the plan of a run with this many ``clients``."""
    result = []
    if options.privacy:
        result += [guarantee(options), NOT_COVERED]
    if noise:
        rates = _span([each.rate for each in noise])
        multipliers = _span([each.noise_multiplier for each in noise])
        result.append(f"Noise multiplier {multipliers}, Poisson sampling rate {rates}, clip {options.privacy.clip:g}.")
    if options.secure:
        invited = options.invited(clients)
        result.append(
            "Secure aggregation hides each client's update from the server, which learns only the sum. A round needs "
            f"{options.secure.threshold_for(invited)} of its {invited} clients."
        )
    return result


def _span(values: list[float]) -> str:
    return " to ".join(dict.fromkeys(f"{value:.3g}" for value in (min(values), max(values))))


def warnings(options: FederatedOptions, facts: Facts, config: Config, clients: int) -> list[str]:
    """Return warnings about settings that weaken the guarantee, or that are unlikely to give a useful model."""
    result = []
    chosen = {
        "--keep-best": config.keep_best,
        "--stop-early": config.stop_early,
        "the scheduler": facts.task.schedule_metric,
    }
    if users := [name for name, metric in chosen.items() if metric]:
        result.append(
            f"Validation metrics are computed without noise and used by {' and '.join(users)}. The reported epsilon "
            "does not cover that, so the validation examples are not protected."
        )
    if options.privacy.level == "client" and FederatedFacts.of(facts).noise:
        clients = options.clients_per_round(clients)
        if (multiplier := FederatedFacts.of(facts).noise[0].noise_multiplier) > clients:
            result.append(
                f"With only {counted(clients, 'client')} per round, the noise in each parameter "
                f"(multiplier {multiplier:.3g}) "
                "exceeds the norm of all updates together. privacy=example suits a few clients better."
            )
    return [with_page(text, "privacy") for text in result]


def open_ledger(options: FederatedOptions, folder: Path, who: Any, saved: FederatedOptions | None) -> None:
    """Create the ledger of a new private run, or check that a run with the ``saved`` options may be resumed.

    ``who`` identifies how the data is divided among the clients, which must not change either.
    """
    now = options.privacy
    if saved is not None and (saved.privacy.level, saved.privacy.budget) != (now.level, now.budget):
        raise Incompatible(
            "The privacy level, epsilon and delta cannot change when a run is resumed, because the guarantee covers "
            "all its rounds. Remove the privacy options, or start a new run."
        )
    if not now:
        return
    if saved is None:
        Ledger.create(folder / LEDGER, {"level": now.level, "epsilon": now.epsilon, "delta": now.delta, "clients": who})
    elif Ledger.open(folder / LEDGER).terms["clients"] != who:
        raise Incompatible(
            "The clients of a private run cannot change when it is resumed, because the budget is tracked per client. "
            "Resume with the same data and the same `clients` option, or start a new run."
        )
