"""One round of federated learning on a worker.

Each worker simulates a subset of the clients. A round passes through these modules:

    client_selection   selects the clients, as sampled by the ``rounds`` module
    global_model       provides the model that they receive
    local_training     trains them, one at a time (sequential) or many at once (vectorized)
    upload             sends their updates
    aggregation        sums the updates of this worker's clients
    exchange           sums over all workers, after which the server optimizer steps

The training loop sees a replica whose gradient is the negated sum of its client updates, and whose optimizer is the
server optimizer.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

import torch

from weft.patterns.context import Context
from weft.patterns.federated.aggregation import UpdateSum, client_weights
from weft.patterns.federated.client.client_evaluation import ClientEvaluation
from weft.patterns.federated.client.control_variates import make_corrections
from weft.patterns.federated.client.local_training import LocalTraining
from weft.patterns.federated.client.personalization import PersonalModels
from weft.patterns.federated.client.sequential import SequentialClients
from weft.patterns.federated.client.upload import Upload
from weft.patterns.federated.client_selection import ClientSelection
from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.device_simulation import HOUR_S
from weft.patterns.federated.global_model import GlobalModel
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.server_optimizer import make_server
from weft.patterns.training.byzantine import LABEL_FLIP, ByzantineWorkers
from weft.patterns.training.client_data import clients_of, validation_indices
from weft.patterns.training.optimizers.elementwise_optimizers import unwrapped_step
from weft.patterns.training.replica import Replica
from weft.patterns.update import Dense, Update


class FederatedReplica(Replica):
    """A worker's copy of the server model, together with the clients that the worker simulates."""

    why_buffers_fixed = "the buffers that clients send were determined before training"

    def __init__(self, ctx: Context) -> None:
        self.pattern = pattern = cast(Federated, ctx.pattern)
        super().__init__(ctx)
        self.share, self.shares = ctx.rank, ctx.world  # for splitting the validation set
        examples = clients_of(self.train, self.task, ctx.config, pattern.clients, ctx.facts.least_examples)
        held_out = validation_indices(
            self.train, self.test_batches.dataset, self.task, ctx.config, pattern.clients, examples
        )
        self.selection = ClientSelection(ctx, pattern, [len(own) for own in examples], self.step)
        self.global_model = GlobalModel(self, pattern)
        self.local_training = LocalTraining(self, self.global_model, self.selection, examples)
        self.corrections = make_corrections(pattern, self.params, ctx.link)
        self.personal = (
            PersonalModels(self, pattern, self.local_training) if pattern.personal.has_personal_params else None
        )
        personal_parts = self.personal if pattern.personal.parts else None
        self.upload = Upload(self, pattern, personal_parts)
        self.liars = ByzantineWorkers(ctx.config.attack, ctx.config.attackers, len(examples))
        rows = pattern.drawn(len(examples)) if pattern.combine.robust or self.liars else 0
        self.update_sum = UpdateSum(pattern, self.global_model, rows, self.corrections)
        self.evaluation = ClientEvaluation(self, pattern, held_out, self.local_training, self.personal)
        # local_training holds the clients' optimizer
        self.optimizer = make_server(pattern.server, self.params.values())
        self.step_server = unwrapped_step(self.optimizer)
        self.train_clients: Callable[[Sequence[int]], Iterator[ClientUpdates]]
        if pattern.why_sequential(ctx.facts, ctx.total_steps):
            one_by_one = SequentialClients(pattern, self.local_training, personal_parts, self.corrections)
            self.train_clients = one_by_one.train
        else:
            from weft.patterns.federated.client.vectorized import (
                VectorizedClients,  # imported lazily because it takes a second
            )

            side_by_side = VectorizedClients(pattern, self.local_training, personal_parts, self.corrections)
            self.train_clients = side_by_side.train

    def _training_set(self, train: Any) -> Any:
        config = self.ctx.config
        if config.attack != LABEL_FLIP:
            return train
        examples = clients_of(train, self.task, config, self.pattern.clients, self.ctx.facts.least_examples)
        return ByzantineWorkers(config.attack, config.attackers, len(examples)).clients_training_set(train, examples)

    @torch.no_grad()
    def gradients(self) -> Update:
        """Train this worker's clients for one round, and return the negated sum of their updates as a gradient."""
        begun = time.perf_counter()
        selected = self.selection.start_round(self.step)
        clients = [client for client in selected.clients if client in self.selection.simulated_here]

        self.global_model.send(self.step, selected)
        self.local_training.start_round()
        self.update_sum.start_round(selected, client_weights(self.selection, selected, self.local_training.optimizer))
        not_finite = set[int]()
        for trained in self.train_clients(clients):
            sent = self.upload.send(trained)
            self.update_sum.add(sent)
            not_finite |= {*trained.clients} - {*sent.clients}
        if self.personal is not None and self.pattern.personal.rule == "ditto":
            for client in clients:
                self.personal.train_personal_model(client)
        self.global_model.end_round(selected)
        self.update_sum.buffers.load_into_model(self.update_sum.weight)

        if not_finite:
            who = ", ".join(map(str, sorted(not_finite)))
            if len(not_finite) == 1:
                text = f"Round {self.step + 1}: dropped the non-finite update of client {who}."
            else:
                text = f"Round {self.step + 1}: dropped the non-finite updates of clients {who}."
            self.ctx.emit("warning", text=text)
        return self._reported(begun)

    def _reported(self, begun: float) -> Update:
        """Record the round's statistics, and return the sum of updates as a gradient."""
        total, report = self.update_sum, self.report
        self.total_examples, self.drawn = 1.0, total.weight
        report.losses, report.weights = [total.loss], [total.weight]
        report.examples = self.selection.examples_drawn()
        report.compute_s = time.perf_counter() - begun - report.data_s
        gradients = zip(self.params, total.sums, strict=True)
        return Update({name: Dense(t) for name, t in gradients}, total.weight, self.step, self.ctx.rank)

    @torch.no_grad()
    def step_optimizer(self) -> None:
        self.step_server()

    def evaluate(self) -> dict[str, float]:
        metrics = super().evaluate()
        if self.ctx.facts.federated.evaluated_clients:
            metrics |= self.evaluation.evaluate(list(metrics))
        tally = self.selection.tally
        if self.pattern.devices:
            metrics["hours"] = tally.seconds / HOUR_S
        if self.ctx.rank == 0 and tally.rounds:
            self.ctx.emit("rounds", **self.selection.summary())
        return metrics
