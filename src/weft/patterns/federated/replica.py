"""A round of federated learning, step by step, as every worker goes through it.

Workers simulate the clients: each trains a part of them, on one model. A round goes through

  client_selection   which clients take part, as ``rounds`` has drawn them
  global_model       what they receive from the server
  local_training     what a client trains (sequential, vectorized: one client after the other, or many at once)
  upload             what it sends back
  aggregation        how updates are combined, here over the clients of one worker
  exchange           the same over all workers; then the server's optimizer steps

To the training loop, this is a replica whose gradient is the sum of its clients' updates, and whose optimizer is the server's.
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
from weft.patterns.training.client_data import clients_of, held_out_of
from weft.patterns.training.optimizers.elementwise_optimizers import plain_step
from weft.patterns.training.replica import Replica
from weft.patterns.update import Dense, Update


class FederatedReplica(Replica):
    """The server's model on one worker, which also simulates a part of the clients."""

    why_buffers_fixed = "what clients give back was settled before training"

    def __init__(self, ctx: Context) -> None:
        self.pattern = pattern = cast(Federated, ctx.pattern)
        super().__init__(ctx)
        self.share, self.shares = ctx.rank, ctx.world  # of the held-out examples
        examples = clients_of(self.train, self.task, ctx.config, pattern.clients, ctx.facts.least_examples)
        held_out = held_out_of(self.train, self.test_batches.dataset, self.task, ctx.config, pattern.clients, examples)
        self.selection = ClientSelection(ctx, pattern, [len(own) for own in examples], self.step)
        self.global_model = GlobalModel(self, pattern)
        self.local_training = LocalTraining(self, self.global_model, self.selection, examples)
        self.corrections = make_corrections(pattern, self.params, ctx.link)
        self.personal = PersonalModels(self, pattern, self.local_training) if pattern.personal.stays else None
        personal_parts = self.personal if pattern.personal.parts else None
        self.upload = Upload(self, pattern, personal_parts)
        self.liars = ByzantineWorkers(ctx.config.attack, ctx.config.attackers, len(examples))
        rows = pattern.drawn(len(examples)) if pattern.combine.robust or self.liars else 0
        self.update_sum = UpdateSum(pattern, self.global_model, rows, self.corrections)
        self.evaluation = ClientEvaluation(self, pattern, held_out, self.local_training, self.personal)
        self.optimizer = make_server(pattern.server, self.params.values())  # the clients' is that of local_training
        self.step_server = plain_step(self.optimizer)
        self.train_clients: Callable[[Sequence[int]], Iterator[ClientUpdates]]
        if pattern.unstacked(ctx.facts, ctx.total_steps):
            one_by_one = SequentialClients(pattern, self.local_training, personal_parts, self.corrections)
            self.train_clients = one_by_one.train
        else:
            from weft.patterns.federated.client.vectorized import (
                VectorizedClients,  # torch's tracing takes a second to import
            )

            side_by_side = VectorizedClients(pattern, self.local_training, personal_parts, self.corrections)
            self.train_clients = side_by_side.train

    def _taught(self, train: Any) -> Any:
        config = self.ctx.config
        if config.attack != LABEL_FLIP:
            return train
        examples = clients_of(train, self.task, config, self.pattern.clients, self.ctx.facts.least_examples)
        return ByzantineWorkers(config.attack, config.attackers, len(examples)).taught_clients(train, examples)

    @torch.no_grad()
    def gradients(self) -> Update:
        """Go through one round, up to the exchange."""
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
                self.personal.train_whole(client)
        self.global_model.end_round(selected)
        self.update_sum.buffers.load_into_model(self.update_sum.weight)

        if not_finite:
            who = ", ".join(map(str, sorted(not_finite)))
            self.ctx.tell("warning", text=f"round {self.step + 1}: left out what is not finite, of client {who}")
        return self._reported(begun)

    def _reported(self, begun: float) -> Update:
        """Report the round's figures, and return the sum of updates as a gradient."""
        total, report = self.update_sum, self.report
        self.joined, self.drawn = 1.0, total.weight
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
            self.ctx.tell("rounds", **self.selection.summary())
        return metrics
