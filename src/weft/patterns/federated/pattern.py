"""Simulated federated learning (McMahan et al. 2017).

Each client of a round starts from the server's parameters and takes a few steps of the task's optimizer on its own
examples. The server optimizer uses the mean of the client updates as a negative gradient. The options select the
algorithm, and most of them can be combined:

    FedAvg                                   local_epochs=E    arXiv 1602.05629
    FedProx                                  prox=mu           Li et al. 2020, arXiv 1812.06127
    SCAFFOLD                                 control=True      Karimireddy et al. 2020, arXiv 1910.06378
    FedDyn                                   dynamic=alpha     Acar et al. 2021, arXiv 2111.04263
    FedNova                                  normalise=True    Wang et al. 2020, arXiv 2007.07481
    FedAvgM, FedAdam, FedYogi, FedAdagrad    server=...        Reddi et al. 2021, arXiv 2003.00295
    FedBuff                                  buffer=K          Nguyen et al. 2022, arXiv 2106.06639
    Fine-tuning                              personal=tune
    FedBN                                    personal=norms    Li et al. 2021, arXiv 2102.07623
    FedPer                                   personal=head     Arivazhagan et al. 2019, arXiv 1912.00818
    Ditto                                    personal=ditto    Li et al. 2021, arXiv 2012.04221

``combine`` replaces the mean with a Byzantine-robust rule (aggregate/robust.py). Each worker process simulates a fixed
subset of the clients, and the results do not depend on the number of workers.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np

from weft.codecs.spec import NONE, is_compressed, parse
from weft.data.partition import parse as parse_partitioner
from weft.engine.aspects import (
    CLIENTS,
    MODEL_VERSIONS,
    PERSONAL_STATE,
    SERVED,
    UNSENT,
    Capabilities,
    CostModel,
    ExtraState,
    OptionResolver,
    Recovery,
    Workload,
    tail_numel,
)
from weft.engine.facts import Facts
from weft.engine.gradients.compression_plan import TOO_SMALL, CompressionPlan
from weft.engine.metric_goals import by_set, of_first_set
from weft.engine.option_checks import USE_SCHEDULE, check_autocast
from weft.engine.pattern import CommGroup, Role
from weft.engine.report_sections import Section
from weft.errors import ConfigError, Incompatible, TaskError
from weft.patterns.federated import privacy_plan
from weft.patterns.federated.facts import FederatedFacts, num_clients
from weft.patterns.federated.forecast import first_rounds, forecast
from weft.patterns.federated.report import sections
from weft.patterns.federated.rounds import client_traffic, mean_stragglers
from weft.patterns.federated.settings import DEFAULT_CLIENTS, PRIVATE_EPOCHS, ROUNDS, FederatedOptions
from weft.patterns.federated.worst_clients import describe_worst, ranking_metric
from weft.plan import LinkPlan
from weft.utils.arithmetic import ceil_div
from weft.utils.name_lists import counted

if TYPE_CHECKING:
    from weft.config import Config
    from weft.events import Event
    from weft.task import Task

WANTED_ROUNDS = 75  # what the suggested options aim for
MIN_SAMPLE = 2  # the fewest clients per round in the suggested options
MIN_VECTORIZED_CLIENTS = 2000  # tracing the loss takes about as long as training this many clients sequentially
STACK_BYTES = 256 << 20  # the memory budget for the parameters and activations of vectorized clients
IN_MEMORY_BYTES = 1 << 30  # client state beyond this size per worker is stored in a file


@dataclass(frozen=True)
class Federated(FederatedOptions):
    """Simulated federated learning: clients train on their own data, and a server aggregates their updates.

    Args:
        clients: The number of clients. 0 uses the task's ``client_of``, or 10 clients if it has none.
        sample: The number of clients sampled per round, or 0 for all.
        buffer: If positive, the server steps after this many reports, without waiting for a round (FedBuff).
        rounds: The number of rounds. 0 derives it from the run's epochs or steps.
        local_epochs: The epochs that each client trains per round.
        local_steps: If positive, the steps that each client takes per round, in place of ``local_epochs``.
        stragglers: The fraction of a round's clients that complete only a random part of their steps.
        partial: Whether stragglers send their partial updates. Otherwise they are dropped.
        weights: How clients are weighted: "examples", "uniform" or "auto".
        prox: The strength of the proximal term (FedProx).
        control: Whether to correct client drift with control variates (SCAFFOLD).
        dynamic: The strength of the dynamic regularizer (FedDyn).
        normalise: Whether to normalize updates by the number of local steps (FedNova).
        stack: Whether to vectorize training across clients: "auto", "on" or "off".
        compress: The codec for client updates.
        compress_values: The codec for the parameters that clients download.
        server: The server optimizer, as a ``Server`` or a preset name.
        combine: The aggregation rule, as a ``Combine`` or a preset name.
        devices: The simulated devices, as a ``Devices`` or a preset name.
        personal: The personalization method, as a ``Personal`` or a preset name.
        privacy: Differential privacy, as a ``Privacy``, "example" or "client".
        secure: Secure aggregation, as a ``Secure`` or a bool.
        accumulate: The number of micro-batches per step of a client. More micro-batches use less memory.
        recompute: Whether to apply activation checkpointing to each block, which uses less memory and more time.
        autocast: "bf16" for mixed precision, or "none".

    Raises:
        ConfigError: If an option is invalid or conflicts with another one.

    Example:
        >>> weft.run("digits", weft.Federated(clients=100, sample=10, rounds=200), batch=16)
    """

    name: ClassVar[str] = "federated"
    worker: ClassVar[str] = "weft.patterns.federated.worker"
    preflight: ClassVar[str] = "weft.patterns.federated.preflight"
    tier: ClassVar[Literal["beta"]] = "beta"
    capabilities: ClassVar[Capabilities] = Capabilities(
        compresses="messages", step_may_read=("calls", "loss"), supports_robust_aggregation=True
    )
    summary: ClassVar[str] = (
        "simulated federated learning: clients train locally, a server aggregates; for data that cannot be shared"
    )
    answers: ClassVar[dict[str, str]] = {
        "where do parameters live": "on the server; each round's clients get a copy",
        "who talks to whom": "each round's clients with the server",
        "when": "after local training (`local_epochs`, `local_steps`)",
        "what travels": "parameters to the clients, updates to the server",
        "how combined": "mean weighted by examples, then a server optimizer step",
    }

    def roles(self, workers: int) -> tuple[Role, ...]:
        does = "simulates a subset of the clients and holds a copy of the server"
        return (self.worker_role(workers, does),)

    def metric_goals(self, facts: Facts) -> dict[str, str]:
        prefixes = ["worst_"] if FederatedFacts.of(facts).evaluated_clients else []
        if FederatedFacts.of(facts).evaluated_clients and self.personal.rule != "none" and not self.personal.parts:
            prefixes += ["personal_", "personal_worst_"]
        of_clients = of_first_set(facts.task.metric_goals, facts.task.sums)
        if not ranking_metric(of_clients):
            prefixes = [prefix for prefix in prefixes if "worst" not in prefix]
        return super().metric_goals(facts) | {
            prefix + name: goal for prefix in prefixes for name, goal in of_clients.items()
        }

    def check(self, facts: Facts, config: Config) -> None:
        num = num_clients(facts)
        if facts.side_effects.sets_optimizer_option:
            raise Incompatible(
                f"{facts.side_effects.sets_optimizer_option}, but each client starts its round with a fresh "
                f"optimizer: {USE_SCHEDULE}"
            )
        self._check_step_options(config)
        self._check_round_size(facts, config)
        self._check_attackers(config, num)
        if sparse := [p.name for p in facts.model.params if p.sparse]:
            raise Incompatible(
                f"Parameter {sparse[0]!r} has sparse gradients, but federated training supports only dense gradients. "
                "Create its layer with sparse=False."
            )
        self._check_personal_evaluation(facts)
        if self.normalise and facts.optimizer.name != "SGD":
            raise Incompatible(
                f"normalise=True requires SGD, but the task's optimizer is {facts.optimizer.name}. Remove the option, "
                "or use SGD."
            )
        per_round = self.clients_per_round(num)
        if config.workers > per_round:
            raise ConfigError(
                f"There are {config.workers} workers but only {counted(per_round, 'client')} "
                f"per round, so some workers would be idle. Lower --workers to {per_round} or fewer."
            )
        privacy_plan.check_task(self, facts, config)

    def _check_step_options(self, config: Config) -> None:
        options = self.step_options
        check_autocast(options.autocast, config.dtype)
        if options.accumulate > config.batch:
            raise ConfigError(
                f"accumulate={options.accumulate} is larger than a client's batch size of {config.batch}. Use a larger "
                f"--batch, or set accumulate to at most {config.batch}."
            )

    def _check_round_size(self, facts: Facts, config: Config) -> None:
        """Check that the task has enough clients for a round, and that enough of them report."""
        num = num_clients(facts)
        if self.sample > num:
            raise ConfigError(f"sample={self.sample} exceeds the task's {counted(num, 'client')}. Use at most {num}.")
        if self.buffer > num:
            raise ConfigError(f"buffer={self.buffer} exceeds the task's {counted(num, 'client')}. Use at most {num}.")
        per_round = self.clients_per_round(num)
        least = per_round - (0 if self.partial else math.ceil(mean_stragglers(self, num)))
        if least < 1:
            raise ConfigError(
                f"stragglers={self.stragglers} could drop all the clients of a round ({per_round} sampled). "
                "Lower the fraction of stragglers, or accept their partial updates with partial=true."
            )
        if self.devices and self.combine.robust:
            least = min(len(each.clients) for each in first_rounds(self, facts, config))
        if least < self.combine.least:
            raise ConfigError(
                f"combine={self.combine} needs at least {self.combine.least} clients per round, but some rounds will "
                f"have only {least}. Sample more clients, or choose a rule that needs fewer."
            )

    def _check_attackers(self, config: Config, clients: int) -> None:
        if config.attackers >= clients:
            raise ConfigError(
                f"attackers={config.attackers} leaves no honest client. Use fewer attackers than the number of "
                f"clients ({clients})."
            )
        if config.attackers and (other := next((n for n in ("buffer", "control", "dynamic") if getattr(self, n)), "")):
            raise Incompatible(
                f"attack={config.attack} is not supported with {other}={getattr(self, other)}, which would use the "
                "clients' updates from before the attack is applied. Remove one of the two options."
            )

    def _check_personal_evaluation(self, facts: Facts) -> None:
        """Check that personalized models can be evaluated on their clients' validation examples."""
        num_sets = len(by_set(facts.task.sums))
        if (self.personal.rule != "none" and not facts.data.test_examples) or (self.personal.parts and num_sets > 1):
            raise Incompatible(
                f"personal={self.personal.rule} is evaluated on each client's part of one validation set, but the "
                f"task has {num_sets} such sets. Return one from data(), or remove the option."
            )
        if self.personal.rule != "none" and not FederatedFacts.of(facts).evaluated_clients:
            raise TaskError(
                f"personal={self.personal.rule} is evaluated on each client's validation examples, but the task does "
                "not assign them to clients. Add this method:\n"
                "    def held_out_client_of(self, index):\n"
                "        return self.held_out_owners[index]  # like client_of, for validation examples"
            )

    def why_not_equivalent(self, facts: Facts, steps: int) -> str:
        return (
            "clients take local steps, so the algorithm differs from single-process training (check --pattern "
            "allreduce instead)"
        )

    def groups(self, facts: Facts, workers: int) -> list[CommGroup]:
        (group,) = super().groups(facts, workers)
        nbytes = group.nbytes * (1 + self.corrects_drift)
        return [CommGroup(group.name, group.members, nbytes)]

    def why_sequential(self, facts: Facts, rounds: int) -> str:
        """Return the reason why a run of ``rounds`` rounds trains clients sequentially, or "" if it vectorizes them."""
        if self.stack == "off":
            return "as requested"
        if self.memory_option:
            return f"{self.memory_option} trains one client at a time to save memory"
        if self.secure:
            return "secure aggregation runs its protocol with each client"
        if self.privacy.level == "example":
            return "DP-SGD computes per-example gradients on one client at a time"
        if not facts.optimizer.is_elementwise:
            return f"{facts.optimizer.name} is not known to be an elementwise optimizer"
        if facts.model.running:
            return "the model has running buffers that each client updates"
        if not FederatedFacts.of(facts).is_tensor_dataset:
            return "the training set is not a TensorDataset, so its examples may change between reads"
        if FederatedFacts.of(facts).why_not_vectorized:
            return FederatedFacts.of(facts).why_not_vectorized
        few = rounds * self.clients_per_round(num_clients(facts)) < MIN_VECTORIZED_CLIENTS
        return "too few clients to benefit" if self.stack == "auto" and few else ""

    def max_stacked_clients(self, facts: Facts) -> int:
        """Return the maximum number of clients that are trained in one vectorized group."""
        each = facts.model.trainable_bytes + facts.profile.activation_bytes
        return max(1, min(self.clients_per_round(num_clients(facts)), STACK_BYTES // max(1, each)))

    def notes(self, facts: Facts, config: Config) -> list[str]:
        received, sent = client_traffic(self, facts)
        result = [f"In a deployment, each client would receive {received:,} bytes and send {sent:,} bytes per round."]
        for name, by in (("compress", self.compress), ("compress_values", self.compress_values)):
            if by != NONE and not CompressionPlan(by, facts.model.params).large:
                result.append(f"{name}={by}: {TOO_SMALL}.")
        result[:0] = privacy_plan.notes(self, FederatedFacts.of(facts).noise, num_clients(facts))
        if facts.data.test_examples and not FederatedFacts.of(facts).evaluated_clients and not self.privacy:
            result.append("Per-client metrics are not reported, because the task has no held_out_client_of.")
        if FederatedFacts.of(facts).evaluated_clients and (
            worst := describe_worst(of_first_set(facts.task.metric_goals, facts.task.sums))
        ):
            result.append(worst)
        if facts.has_local_batch_norm:
            result.append("BatchNorm normalizes each client's batches separately.")
        if facts.model.running and self.personal.rule != "norms":
            rounding = ", which rounds the mean of integer buffers" if self.secure else ""
            result.append(f"Running buffers are averaged by the server{rounding}.")
        if frozen := sum(not p.trainable for p in facts.model.params):
            result.append(f"{frozen} frozen parameter tensor(s) are neither sent nor trained.")
        return result

    def report_sections(self, events: Iterable[Event]) -> Sequence[Section]:
        return sections(self, events)

    @property
    def costs(self) -> FederatedCosts:
        return FederatedCosts(self)

    @property
    def workload(self) -> FederatedWorkload:
        return FederatedWorkload(self)

    @property
    def recovery(self) -> FederatedRecovery:
        return FederatedRecovery(self)

    @property
    def resolver(self) -> FederatedResolver:
        return FederatedResolver(self)


class FederatedCosts(CostModel[Federated]):
    def traffic(
        self, facts: Facts, config: Config, bytes_for: Callable[[int, int], int], transport: str
    ) -> list[LinkPlan]:
        pattern = self.pattern
        if config.workers == 1:
            return []
        trained = sum(facts.model.gradient_bytes.values())
        tail = 8 * tail_numel(config.workers, sum(p.trainable for p in facts.model.params))
        each = trained * pattern.clients_per_round(num_clients(facts)) * pattern.combine.robust
        nbytes = bytes_for(
            trained * (1 + pattern.corrects_drift) + facts.model.running_bytes + tail + each, config.workers
        )
        what = "the sum of each worker's client updates" + " and corrections" * pattern.corrects_drift
        return [LinkPlan(members=f"{config.workers} workers", transport=transport, bytes_per_step=nbytes, what=what)]

    def worker_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        pattern = self.pattern
        trained = facts.model.trainable_bytes
        kept = 2 if pattern.server.rule != "sgd" else int(pattern.server.momentum > 0)
        stacked = (
            1
            if pattern.why_sequential(facts, pattern.rounds or MIN_VECTORIZED_CLIENTS)
            else ceil_div(pattern.max_stacked_clients(facts), workers)
        )
        client_bytes = 2 * trained if stacked > 1 else trained
        activations = facts.profile.peak_activation_bytes // pattern.step_options.accumulate
        result = {
            "parameters": facts.model.param_bytes + trained,  # the model and the starting point
            "gradients": 2 * trained if workers > 1 else trained,  # this worker's sum and the all-reduced sum
            "optimizer": kept * trained,
            "clients": stacked * (client_bytes + facts.optimizer.state_bytes),
            "activations": stacked * activations,
            "buffers": 2 * facts.model.buffer_bytes,
        }
        if pattern.combine.robust:
            result["client updates"] = 3 * trained * pattern.clients_per_round(num_clients(facts))
        clients_per_worker = ceil_div(num_clients(facts), workers)
        if pattern.buffer:  # model versions that stale clients still need
            concurrency = pattern.concurrency(num_clients(facts))
            result["versions"] = trained * min(concurrency, 3 * ceil_div(concurrency, pattern.buffer))
        if pattern.corrects_drift:
            result["corrections"] = trained * (3 + 2 * stacked) + min(trained * clients_per_worker, IN_MEMORY_BYTES)
        if pattern.uses_error_feedback:
            large = sum(p.nbytes for p in facts.model.params if p.trainable and is_compressed(p.shape))
            result["unsent"] = min(large * clients_per_worker, IN_MEMORY_BYTES)
        if pattern.personal.has_personal_params:
            personal_bytes = (
                sum(p.nbytes for p in facts.model.params if p.name in FederatedFacts.of(facts).personal_params)
                if pattern.personal.parts
                else trained
            )
            result["clients' own"] = min(
                (personal_bytes + facts.model.running_bytes) * clients_per_worker, IN_MEMORY_BYTES
            )
        return result


class ClientWorkload(Workload[Federated]):
    """What simulated clients and real sites have in common."""

    has_rounds = True
    forms_own_batches = True
    assignment = "weft.patterns.federated.preflight:assign_examples"
    trains_copies = True
    why_no_loaders = "federated clients load their own batches"

    @property
    def fixed_updates(self) -> int | None:
        return self.pattern.rounds or None


class FederatedWorkload(ClientWorkload):
    def num_local_batches(self, workers: int) -> int:
        """Return 1, because a client's batch is never split across workers."""
        return 1

    def local_batch_of(self, rank: int, workers: int) -> int:
        return 0

    @property
    def has_private_data(self) -> bool:
        return bool(self.pattern.privacy)

    def default_length(self, of_task: Mapping[str, float | None]) -> Mapping[str, float | None]:
        is_long = self.pattern.privacy and (of_task.get("epochs") or 0) > PRIVATE_EPOCHS
        return {"epochs": PRIVATE_EPOCHS} if is_long else of_task

    def examples_per_update(self, facts: Facts, config: Config) -> float:
        each = [self.pattern.examples_of(n, config.batch) for n in FederatedFacts.of(facts).client_examples]
        return self.pattern.clients_per_round(len(each)) * sum(each) / len(each)

    def epochs_in(self, updates: int, examples: int, facts: Facts, config: Config) -> float:
        """Convert a number of rounds (``updates``) to epochs, based on the mean number of examples per round."""
        return updates * self.examples_per_update(facts, config) / examples


class FederatedRecovery(Recovery[Federated]):
    takes_snapshots = True

    @property
    def is_reproducible(self) -> bool:
        return not self.pattern.privacy  # its noise is not seeded

    @property
    def why_model_incomplete(self) -> str:
        if self.pattern.personal.parts:
            return (
                f"personal={self.pattern.personal.rule} keeps some layers on each client, so the server never trained "
                "them (use personal=tune or ditto instead)"
            )
        return ""

    def longest_save_interval(self, total_steps: int) -> int:
        """Return 1% of a private run, because repeated rounds spend the privacy budget again."""
        return max(1, total_steps // 100) if self.pattern.privacy else total_steps

    def prepare_folder(self, folder: Path, facts: Facts, config: Config, saved: object) -> None:
        before = None
        if saved is not None:
            before = saved if isinstance(saved, Federated) else Federated()
        privacy_plan.open_ledger(self.pattern, folder, FederatedFacts.of(facts).client_examples, before)

    def writer_for(self, rank: int) -> int:
        return rank if self.pattern.has_client_state else 0

    def extra_state(self, workers: int) -> list[ExtraState]:
        pattern = self.pattern
        result = []
        if pattern.server.is_stateful:
            result.append(ExtraState(SERVED, pattern.server.rule, "the server optimizer's state is dropped"))
        if pattern.buffer:
            what = f"{pattern.buffer} of {pattern.sample} of {pattern.clients}, {pattern.devices!r}"
            result.append(
                ExtraState(MODEL_VERSIONS, what, "earlier model versions are dropped, so clients in progress restart")
            )
        if pattern.corrects_drift:
            what = f"{'SCAFFOLD' if pattern.control else 'FedDyn'} of {pattern.clients}"
            result.append(ExtraState(CLIENTS, what, f"the per-client state of {pattern.correction_name} is dropped"))
        if pattern.personal.has_personal_params:
            what = f"{pattern.personal.rule} of {pattern.clients}"
            result.append(
                ExtraState(PERSONAL_STATE, what, f"the personalized parameters of {pattern.personal} are dropped")
            )
        if pattern.uses_error_feedback:
            what = f"{pattern.compress} of {pattern.clients}"
            result.append(ExtraState(UNSENT, what, parse(pattern.compress).dropped("client updates")))
        return result


class FederatedResolver(OptionResolver[Federated]):
    def task_defaults(self, task: Task, partition: str) -> tuple[dict[str, Any], str]:
        """Choose the number of clients if neither the user nor the task specifies it."""
        pattern = self.pattern
        is_partitioned = parse_partitioner(partition).fixed
        if pattern.clients or (getattr(task, "client_of", None) is not None and not is_partitioned):
            return {}, ""
        clients = max(DEFAULT_CLIENTS, pattern.sample, pattern.buffer)
        how = f"by --partition {partition}" if is_partitioned else "at random"
        return {"clients": clients}, (
            f"clients: no client assignment was given, so the examples are split among {clients} clients {how}. Use "
            "-o clients=N to change the number."
        )

    def choices(self, facts: Facts, config: Config, transport: str) -> dict[str, str]:
        pattern = self.pattern
        sizes = sorted(FederatedFacts.of(facts).client_examples)
        of = f"examples: {sizes[0]} to {sizes[-1]}, median {sizes[len(sizes) // 2]}"
        why_sequential = pattern.why_sequential(facts, pattern.workload.total_updates(facts, config))
        if why_sequential and pattern.stack == "on":
            raise Incompatible(
                f"stack=on (vectorized training of clients) is not supported because {why_sequential}. Remove the "
                "option to train the clients sequentially."
            )
        optional_rows = {}
        if pattern.personal.parts:
            optional_rows["personal"] = f"{pattern.personal}: {', '.join(FederatedFacts.of(facts).personal_params)}"
        if pattern.devices:
            optional_rows["devices"] = forecast(pattern, facts, config)
        name = (
            "round"
            if not pattern.buffer
            else f"server step, with {pattern.concurrency(len(sizes))} training concurrently"
        )
        return optional_rows | {
            "algorithm": pattern.algorithm,
            "clients": f"{pattern.clients_per_round(len(sizes))} of {len(sizes)} per {name} ({of})",
            "stack": f"off ({why_sequential})"
            if why_sequential
            else f"on (up to {pattern.max_stacked_clients(facts)} clients are vectorized)",
        }

    def warnings(self, facts: Facts, config: Config) -> list[str]:
        return privacy_plan.warnings(self.pattern, facts, config, num_clients(facts)) if self.pattern.privacy else []

    def suggested_options(self, facts: Facts, config: Config) -> dict[str, Any]:
        """Sample fewer clients if the run has few rounds, because progress depends mostly on the number of rounds."""
        pattern = self.pattern
        clients = num_clients(facts)
        if (rounds := pattern.workload.total_updates(facts, config)) >= WANTED_ROUNDS:
            return {}
        batches = config.total_steps(facts.data.train_examples)
        most = pattern.clients_per_round(clients)
        sample = min(most, max(MIN_SAMPLE, config.workers, most * rounds // WANTED_ROUNDS))
        drawn: dict[str, Any] = {"sample": sample} if sample < clients else {}
        shorter = replace(pattern, **drawn)
        if shorter.workload.total_updates(facts, config) >= ROUNDS:
            return drawn
        return drawn | {"local_steps": max(1, batches // (ROUNDS * sample))}


def update_weights(
    sizes: Sequence[int], weights: str, lengths: Sequence[float] | None = None
) -> np.ndarray[tuple[int], np.dtype[np.float64]]:
    """Return the aggregation weight of each client's update, with shape (clients,).

    Args:
        sizes: The number of examples of each client.
        weights: "examples" to weight clients by their size, or "uniform".
        lengths: Each client's effective number of local steps, for FedNova. If given, each weight is multiplied by the
            weighted mean of ``lengths`` and divided by the client's own value. Otherwise the weights sum to 1.
    """
    share = np.asarray(sizes, np.float64) if weights == "examples" else np.ones(len(sizes))
    share /= share.sum()
    if lengths is not None:
        share *= (share * lengths).sum() / np.asarray(lengths)
    return share
