"""Local training: the steps of the task's optimizer that a client takes on its own examples."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from weft.data.partition import Indices
from weft.data.seeding import key_int, shuffled
from weft.patterns.federated.client.control_variates import DriftCorrection
from weft.patterns.federated.client_selection import ClientSelection
from weft.patterns.federated.global_model import GlobalModel
from weft.patterns.federated.server_optimizer import set_options
from weft.patterns.training.batches import check_loss
from weft.patterns.training.optimizers.elementwise_optimizers import ELEMENTWISE, has_hooks
from weft.patterns.training.optimizers.optimizer_state import options_of
from weft.patterns.training.replica import Replica
from weft.patterns.training.rng_state import seed_everything
from weft.task import Parameters, count_examples

ROUND_BITS = 32  # the round number is shifted by this much, so that it shares one key with the client number


class LocalResult(NamedTuple):
    loss: float  # the mean over all examples that the client trained on
    weight: float  # the mean weight per example according to num_examples, or 0 if no example counts


class LocalTraining:
    """A trainer that runs the worker's model on one client's examples, with a fresh optimizer state per client."""

    def __init__(
        self, replica: Replica, global_model: GlobalModel, selection: ClientSelection, examples: Sequence[Indices]
    ) -> None:
        self.replica, self.global_model, self.selection = replica, global_model, selection
        self.examples = examples  # by client
        self.optimizer = replica.optimizer  # the task's, whose learning rate follows its schedule
        # PyTorch warns if a scheduler steps before its optimizer, which happens if this worker has no client in a
        # round.
        self.optimizer._opt_called = True  # type: ignore[attr-defined]
        #: The optimizer of the current client. It is recreated for each client if it may hold data outside of its
        #: ``state``, because it has hooks or its class is unknown.
        self.client_optimizer = self.optimizer
        self.recreates_optimizer = type(self.optimizer) not in ELEMENTWISE or has_hooks(self.optimizer)
        self.start_round()
        self.reset_optimizer()

    def start_round(self) -> None:
        """Record the optimizer's current hyperparameters, so that all clients of the round use the same ones."""
        self.options = options_of(self.optimizer)

    @torch.enable_grad()
    def train(
        self, client: int, pull: float = 0.0, corrections: DriftCorrection | None = None, epochs: int | None = None
    ) -> LocalResult:
        """Train the worker's model in place on one client's examples.

        Args:
            client: The client to train.
            pull: The strength of the proximal term, which penalizes the distance to the global model (FedProx).
            corrections: The drift correction to apply to each step's gradients, if any.
            epochs: The number of epochs. If None, the client takes the steps assigned to it for this round.
        """
        replica, task, params = self.replica, self.replica.task, self.replica.params
        seed_everything(key_int(replica.seed, "client", replica.step, client))
        loss_sum, weight, examples = 0.0, 0.0, 0
        for indices in self._batches(client, epochs):
            batch = self.fetch(indices)
            examples += len(indices)
            if not (n := count_examples(task, batch)):
                continue
            for p in params.values():
                p.grad = None
            loss = task.loss(replica.model, batch)
            check_loss(loss, task)
            loss.backward()
            if pull or corrections is not None:
                self._correct_gradients(pull, corrections)
            self.client_optimizer.step()
            loss_sum, weight = loss_sum + loss.item() * n, weight + n
        replica.check_task_writes()
        self.reset_optimizer()
        return LocalResult(loss_sum / weight if weight else 0.0, weight / examples)

    def reset_optimizer(self) -> None:
        """Reset the optimizer's state and hyperparameters, so that nothing carries over from one client to the next."""
        set_options(self.optimizer, self.options)  # the scheduler continues from these values
        if self.recreates_optimizer:
            self.client_optimizer = self.replica.task.optimizer(Parameters(self.replica.params))
        self.client_optimizer.state.clear()
        set_options(self.client_optimizer, self.options)

    def fetch(self, indices: Indices) -> Any:
        """Load the batch with these indices, and count the time as data loading."""
        begun = time.perf_counter()
        batch = self.replica.feed.batch(indices)
        self.replica.report.data_s += time.perf_counter() - begun
        return batch

    @torch.no_grad()
    def _correct_gradients(self, pull: float, corrections: DriftCorrection | None) -> None:
        """Add the proximal term and the drift correction to all gradients, even those of unused parameters."""
        params = self.replica.params.values()
        for p in params:
            p.grad = torch.zeros_like(p) if p.grad is None else p.grad
        gradients = [cast(Tensor, p.grad) for p in params]
        if pull:
            moved = torch._foreach_sub(self.global_model.params, self.global_model.start)
            torch._foreach_add_(gradients, moved, alpha=pull)
        if corrections is not None:
            corrections.correct([gradient[None] for gradient in gradients])

    def _batches(self, client: int, epochs: int | None) -> Iterator[Indices]:
        """Yield the indices of the client's batches, reshuffling its examples for each epoch."""
        replica, own, size = self.replica, self.examples[client], self.replica.ctx.config.batch
        left = self.selection.steps[client] if epochs is None else epochs * -(-len(own) // size)
        for number in itertools.count():
            if left <= 0:
                return
            keys = np.full(len(own), (replica.step << ROUND_BITS) + client)
            order = shuffled(own, keys, replica.seed, "order", number)
            cuts = [*range(0, len(own), size), len(own)]
            if replica.running and size > 2 and len(own) % size == 1 and len(own) > 1:
                cuts[-2] -= 1  # BatchNorm needs at least two examples per batch
            batches = list(itertools.pairwise(cuts))[:left]
            # a batch of one example also gets the previous example
            least = min(replica.ctx.facts.least_examples, len(own))
            yield from (order[min(low, high - least) : high] for low, high in batches)
            left -= len(batches)
