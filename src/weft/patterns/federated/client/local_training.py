"""What a client of a federated round does: some steps of the task's optimizer on its own examples."""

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
from weft.patterns.federated.client.control_variates import Corrections
from weft.patterns.federated.client_selection import ClientSelection
from weft.patterns.federated.global_model import GlobalModel
from weft.patterns.federated.server_optimizer import set_options
from weft.patterns.training.batches import check_loss
from weft.patterns.training.optimizers.elementwise_optimizers import ELEMENTWISE, has_hooks
from weft.patterns.training.optimizers.optimizer_state import options_of
from weft.patterns.training.replica import Replica
from weft.patterns.training.rng_state import seed_everything
from weft.task import Parameters, count_examples

ROUND_BITS = 32  # by which a round's number is shifted, to stand beside a client's in one key


class Trained(NamedTuple):
    loss: float  # the mean over all examples it was trained on
    weight: float  # of one of these examples, as num_examples counts them; 0: none counts


class LocalTraining:
    """Trains the worker's model on the examples of one client. Each client begins with a new state of the optimizer."""

    def __init__(
        self, replica: Replica, global_model: GlobalModel, selection: ClientSelection, examples: Sequence[Indices]
    ) -> None:
        self.replica, self.global_model, self.selection = replica, global_model, selection
        self.examples = examples  # of each client
        self.optimizer = replica.optimizer  # the task's, whose learning rate follows its schedule
        # torch warns where a schedule goes on before any step, as where no client of a round is trained here
        self.optimizer._opt_called = True  # type: ignore[attr-defined]
        #: Steps for the current client. An optimizer that may keep more than its state (hooks, unknown classes) is made anew for each.
        self.client_optimizer = self.optimizer
        self.is_renewed = type(self.optimizer) not in ELEMENTWISE or has_hooks(self.optimizer)
        self.start_round()
        self.reset_optimizer()

    def start_round(self) -> None:
        """Let all clients of a round train with the learning rate that the schedule now gives."""
        self.options = options_of(self.optimizer)

    @torch.enable_grad()
    def train(
        self, client: int, pull: float = 0.0, corrections: Corrections | None = None, epochs: int | None = None
    ) -> Trained:
        """Train the model, as it is, for a client's steps of this round, or for ``epochs``.

        ``pull``: strength of the penalty on the squared distance to the global model (FedProx).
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
        replica.follow_task()
        self.reset_optimizer()
        return Trained(loss_sum / weight if weight else 0.0, weight / examples)

    def reset_optimizer(self) -> None:
        """Forget what the optimizer keeps of the last client. Some keep numbers in their groups, too."""
        set_options(self.optimizer, self.options)  # the schedule goes on from these
        if self.is_renewed:
            self.client_optimizer = self.replica.task.optimizer(Parameters(self.replica.params))
        self.client_optimizer.state.clear()
        set_options(self.client_optimizer, self.options)

    def fetch(self, indices: Indices) -> Any:
        """Return the batch of these examples. The time is reported as loading."""
        begun = time.perf_counter()
        batch = self.replica.feed.batch(indices)
        self.replica.report.data_s += time.perf_counter() - begun
        return batch

    @torch.no_grad()
    def _correct_gradients(self, pull: float, corrections: Corrections | None) -> None:
        """Correct the gradients, also of parameters that no example used: they are pulled, too."""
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
        """Yield the batches of pass after pass over the client's examples, each in a new order."""
        replica, own, size = self.replica, self.examples[client], self.replica.ctx.config.batch
        left = self.selection.steps[client] if epochs is None else epochs * -(-len(own) // size)
        for number in itertools.count():
            if left <= 0:
                return
            keys = np.full(len(own), (replica.step << ROUND_BITS) + client)
            order = shuffled(own, keys, replica.seed, "order", number)
            cuts = [*range(0, len(own), size), len(own)]
            if replica.running and size > 2 and len(own) % size == 1 and len(own) > 1:
                cuts[-2] -= 1  # BatchNorm needs two examples to normalise by
            batches = list(itertools.pairwise(cuts))[:left]
            least = min(replica.ctx.facts.least_examples, len(own))  # a single example reuses the one before it
            yield from (order[min(low, high - least) : high] for low, high in batches)
            left -= len(batches)
