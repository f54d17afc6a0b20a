"""One round of federated learning on a worker.

Each worker simulates a subset of the clients, and holds a copy of the server. A round passes through these modules:

    client_selection   selects the clients, as sampled by the ``rounds`` module
    server             publishes the global model
    client             trains on its own examples, one client at a time (sequential) or many at once (vectorized)
    upload             turns the result into the update that the client sends
    aggregation        sums the updates of this worker's clients
    exchange           sums over all workers, after which the server optimizer steps

The training loop sees a replica whose gradient is the negated sum of its client updates, and whose optimizer is the
server optimizer.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from weft.data.partition import Indices
from weft.engine.context import Context
from weft.engine.evaluation.validation import Validation
from weft.engine.feed.data_feed import IndexedFeed
from weft.engine.gradients.byzantine import LABEL_FLIP, ByzantineWorkers
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.optimizers.optimizer_state import options_of
from weft.engine.step.forward_backward import Precision
from weft.engine.step.step_timer import StepTimer
from weft.engine.training.hook_access import guarding_state, warn_of_gradient
from weft.engine.training.replica import Replica
from weft.engine.update import Dense, Update
from weft.patterns.federated.aggregation import ClientWeights, client_weights
from weft.patterns.federated.client.client import Client
from weft.patterns.federated.client.client_evaluation import ClientEvaluation
from weft.patterns.federated.client.control_variates import make_corrections
from weft.patterns.federated.client.dp_sgd import with_dp_sgd
from weft.patterns.federated.client.local_training import ClientTrainer
from weft.patterns.federated.client.personalization import PersonalModels
from weft.patterns.federated.client.sequential import SequentialClients
from weft.patterns.federated.client.upload import UploadChain
from weft.patterns.federated.client_data import clients_of, validation_indices
from weft.patterns.federated.client_selection import ClientSelection
from weft.patterns.federated.compression import make_compression
from weft.patterns.federated.device_simulation import HOUR_S, Round
from weft.patterns.federated.facts import FederatedFacts
from weft.patterns.federated.global_model import GlobalModel
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.privacy_budget import RunBudget, mechanism_of
from weft.patterns.federated.secure_simulation import SecureSimulation
from weft.patterns.federated.secure_updates import SecureUpdates
from weft.patterns.federated.server import FederatedServer
from weft.privacy.secure_sum.server import RoundAbandoned
from weft.utils.manual_pages import with_page


def client_examples(ctx: Context, train: Any) -> Sequence[Indices]:
    clients = cast(Federated, ctx.pattern).clients
    return clients_of(train, ctx.task, ctx.config, clients, ctx.facts.findings.least_examples)


def flip_attackers_labels(ctx: Context, train: Any) -> Any:
    config = ctx.config
    if config.attack != LABEL_FLIP:
        return train
    examples = client_examples(ctx, train)
    attackers = ByzantineWorkers(config.attack, config.attackers, len(examples))
    return attackers.clients_training_set(train, examples)


class GlobalValidation(Validation):
    """Evaluates the global model, and passes its metrics through ``extend``. Every worker takes one part."""

    def __init__(self, extend: Callable[[dict[str, float]], dict[str, float]], *args: Any) -> None:
        super().__init__(*args)
        self.extend = extend

    def own_part(self) -> tuple[int, int]:
        return self.ctx.rank, self.ctx.world

    def run(self) -> dict[str, float]:
        return self.extend(super().run())

    def draw(self) -> None:
        if not cast(Federated, self.ctx.pattern).privacy:  # a picture may show training examples
            super().draw()


class FederatedReplica(Replica):
    """A worker's copy of the server model, together with the clients that the worker simulates."""

    why_buffers_fixed = "the buffers that clients send were determined before training"
    why_state_hidden = "each client starts each round with a fresh optimizer. Use --pattern localsgd to keep its state"

    def __init__(self, ctx: Context) -> None:
        self.pattern = pattern = cast(Federated, ctx.pattern)
        options = pattern.step_options
        super().__init__(
            ctx,
            accumulate=options.accumulate,
            autocast=options.autocast,
            relabel=partial(flip_attackers_labels, ctx),
        )
        self.timer = StepTimer(ctx.spans)  # a round has no phases that a GPU could time
        facts = ctx.facts
        if self.step:
            cast(IndexedFeed, self.data.feed).begin_epoch(self.step - 1)

        # Assign the examples to clients, and schedule the clients' rounds.
        examples = client_examples(ctx, self.data.dataset)
        num_clients = len(examples)
        validation = validation_indices(
            self.data.dataset,
            self.validation.batches.dataset,
            self.task,
            ctx.config,
            pattern.clients,
            examples,
        )
        self.selection = ClientSelection(
            ctx,
            pattern,
            num_examples=[len(indices) for indices in examples],
            first_round=self.step,
        )

        # Set up what clients download, keep between rounds, and upload.
        compression = partial(
            make_compression,
            params=self.params,
            excluded=FederatedFacts.of(facts).personal_params,
            seed=self.seed,
        )
        download = compression(pattern.compress_values)
        global_model = GlobalModel(
            self.params,
            self.running,
            self.optimizer,
            download,
        )
        self.corrections = make_corrections(pattern, self.params, ctx.link)
        self.personal = None
        if pattern.personal.has_personal_params:
            self.personal = PersonalModels(self, pattern, global_model)
        personal_layers = self.personal if pattern.personal.parts else None
        self.upload = UploadChain(
            pattern.privacy,
            compression(pattern.compress, rounds=ctx.total_steps),
            keep_personal=personal_layers.keep_layers if personal_layers else None,
        )

        # Create the clients, which all train on this worker's model.
        self.budget = RunBudget(ctx, pattern) if pattern.privacy else None
        self.training = self._make_training(global_model)
        self.clients = [Client(number, indices, self.training, self.upload) for number, indices in enumerate(examples)]
        self.evaluation = ClientEvaluation(
            self,
            pattern,
            validation,
            self.clients,
            self.personal,
        )
        self.attackers = ByzantineWorkers(ctx.config.attack, ctx.config.attackers, num_clients)

        # Create the server. Robust aggregation and attacks need the individual updates as well as their sum.
        num_kept = 0
        if pattern.combine.robust or self.attackers:
            num_kept = pattern.clients_per_round(num_clients)
        self.server = FederatedServer(pattern, global_model, num_kept, self.corrections)
        self.optimizer = self.server.optimizer  # self.training keeps the task's optimizer

        # Choose how the clients of a round are run.
        sequential = SequentialClients(
            self.clients,
            self.selection,
            personal_layers,
            self.corrections,
        )
        self.secure = None
        if pattern.secure:
            updates = SecureUpdates(
                pattern,
                global_model,
                num_clients,
                unit=FederatedFacts.of(facts).weight_per_example,
            )
            self.secure = SecureSimulation(updates, ctx.link, sequential)
        self.is_abandoned = False  # the current round of secure aggregation failed
        self._check_budget(self.step)
        self.replies = sequential.replies
        if not pattern.why_sequential(facts, ctx.total_steps):
            from weft.patterns.federated.client.vectorized import VectorizedClients  # the import takes a second

            self.replies = VectorizedClients(
                self.clients,
                self.selection,
                personal_layers,
                self.corrections,
            ).replies

    def _make_validation(self, dataset: Any, precision: Precision) -> Validation:
        return GlobalValidation(self._add_round_metrics, self, dataset, precision, self.data.num_microbatches)

    def _make_training(self, global_model: GlobalModel) -> ClientTrainer:
        # PyTorch warns if a scheduler steps before its optimizer, as it does if this worker has no client in a round.
        self.optimizer._opt_called = True  # type: ignore[attr-defined]
        training = ClientTrainer(
            task=self.task,
            model=self.model,
            global_model=global_model,
            optimizer=self.optimizer,
            load=self._load,
            batch=self.ctx.config.batch,
            accumulate=self.pattern.step_options.accumulate,
            precision=self.passes.precision,
            seed=self.seed,
            weigher=self.passes.weigher,
            least_examples=self.ctx.facts.findings.least_examples,
            check_writes=self.check_task_writes,
        )
        budget = self.budget
        if budget is None or self.pattern.privacy.level != "example":
            return training
        return with_dp_sgd(
            training,
            clip=self.pattern.privacy.clip,
            method=FederatedFacts.of(self.ctx.facts).per_example_method,
            mechanism_of=lambda client: mechanism_of(budget.plan_of(client)),
        )

    def _applied_gradient(self, name: str) -> Tensor | None:
        warn_of_gradient(self.ctx, "a federated round combines the clients' weights, and has no gradient")
        return self.params[name].grad

    def _showing_optimizer(self) -> AbstractContextManager[Any]:
        return guarding_state(self.ctx, self.training.optimizer, self.why_state_hidden)

    def _load(self, indices: Indices) -> Any:
        """Load the batch with these indices, and count the time as data loading."""
        started_at = time.perf_counter()
        batch = self.data.feed.batch(indices)
        self.data.count_work(batch, indices)
        self.report.data_s += time.perf_counter() - started_at
        return batch

    @torch.no_grad()
    def gradients(self) -> Update:
        """Train this worker's clients for one round, and return the negated sum of their updates as a gradient."""
        started_at = time.perf_counter()
        selection = self.selection
        self.report.record_rates(self.training.optimizer)  # the clients' rate, which the task's scheduler controls

        cast(IndexedFeed, self.data.feed).begin_epoch(self.step)  # clients have no common epoch, so the round serves

        # Sample the clients, and charge the privacy budget before they train.
        selected = selection.start_round(self.step, options_of(self.training.optimizer))
        clients = [client for client in selected.clients if client in selection.simulated_here]
        if self.budget is not None:
            self.budget.charge(selection.steps)
        if clients:
            first_batch = self.clients[clients[0]].examples[: self.ctx.config.batch]
            self.division_check.before_step(first_batch, self.memory)

        # Train the clients, and sum their updates.
        self.server.start_round(self.step, selected, self._weights(selected))
        if self.secure is not None:
            self._sum_securely(self.secure, selected)
        else:
            for reply in self.replies(clients):
                self.server.receive(reply)

        # Add the noise for client-level privacy.
        if self.budget is not None and self.pattern.privacy.level == "client":
            self.server.sum.weight = 0.0
            seed_everything(self.data.seed_for(self.step))  # a saved generator would identify the last sampled client
            if self.ctx.rank == 0:  # the exchange adds up the workers' sums, so only one may contain noise
                mechanism = mechanism_of(self.budget.plan_of(0))
                self.server.add_noise(mechanism, len(self.clients))

        # Ditto also trains a personal model on each client.
        if self.personal is not None and self.pattern.personal.rule == "ditto":
            for client in clients:
                self.personal.train_personal_model(self.clients[client], selection.request(client))
        self.server.end_round()

        self._warn_of_dropped_updates()
        self._check_budget(self.step + 1)
        return self._finish_round(started_at)

    def _weights(self, selected: Round) -> ClientWeights:
        if self.selection.is_secret:
            equal = dict.fromkeys(selected.clients, 1 / len(self.clients))
            return ClientWeights(loss=equal, update=equal)
        if self.secure is not None:  # clients weight their own updates, before anyone knows who will drop out
            selected = Round(sorted([*selected.clients, *selected.missing]))
        examples = [self.selection.num_examples[client] for client in selected.clients]
        return client_weights(self.pattern, selected, examples, self.selection.request)

    def _sum_securely(self, secure: SecureSimulation, selected: Round) -> None:
        """Run secure aggregation. Every worker learns the sum, and rank 0 passes it on to the exchange."""
        self.is_abandoned = False
        try:
            total = secure.run(self.step, selected, self.server.sum.weights.update)
        except RoundAbandoned as error:
            self.is_abandoned = True
            if self.ctx.rank == 0:
                text = f"Round {self.step + 1} was abandoned: {error.message}."
                self.ctx.emit("warning", text=with_page(text, "federated"))
        else:
            if self.ctx.rank == 0:
                secure.updates.decode(total, self.server.sum)

    def _check_budget(self, completed: int) -> None:
        """Report the epsilon spent, and end the run if the next round would exceed the budget."""
        if self.budget is not None:
            self.budget.report()
            if completed < self.ctx.total_steps:
                self.why_ended = self.budget.why_exhausted(self.selection.next_steps())

    def _warn_of_dropped_updates(self) -> None:
        dropped = sorted(self.upload.non_finite)
        if dropped and not self.pattern.privacy:
            what = "update of client" if len(dropped) == 1 else "updates of clients"
            text = f"Round {self.step + 1}: dropped the non-finite {what} {', '.join(map(str, dropped))}."
            self.ctx.emit("warning", text=with_page(text, "federated"))
        self.upload.non_finite.clear()

    def _finish_round(self, started_at: float) -> Update:
        """Record the round's statistics, and return the sum of updates as a gradient."""
        total = self.server.sum
        report = self.report
        if self.is_abandoned:
            total.weight = 1.0  # the exchange needs a positive weight, but the server will not step
        self.total_examples = 1.0
        if total.has_float16:
            self.agree_on_weight(total.weight)
            total.set_divisor(self.divisor)
        self.local_weight = total.weight
        report.losses = [total.loss]
        report.weights = [total.weight]
        report.examples = self.selection.examples_in_round()
        report.compute_s = time.perf_counter() - started_at - report.data_s
        if self.selection.is_secret:  # the time spent loading would reveal which clients were sampled
            report.compute_s += report.data_s
            report.data_s = 0.0
        gradients = zip(self.params, total.sums, strict=True)
        return Update(
            {name: Dense(t) for name, t in gradients},
            total.weight,
            self.step,
            self.ctx.rank,
        )

    def step_optimizer(self) -> None:
        if not self.is_abandoned:
            self.server.step()

    def _add_round_metrics(self, metrics: dict[str, float]) -> dict[str, float]:
        if self.budget is not None:
            self.budget.report(precise=True)
        if FederatedFacts.of(self.ctx.facts).evaluated_clients:
            metrics |= self.evaluation.evaluate(list(metrics))
        stats = self.selection.stats
        if self.pattern.devices:
            metrics["hours"] = stats.seconds / HOUR_S
        if self.ctx.rank == 0 and stats.rounds:
            self.ctx.emit("rounds", **self.selection.summary())
        return metrics
