"""Local training: the steps of the task's optimizer that a client takes on its own examples."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn

from weft.data.partition import Indices
from weft.data.seeding import key_int, shuffled
from weft.engine.feed.batches import check_loss, count_examples, differentiable_loss
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.local_batches import MIN_BATCH_WITH_STATISTICS
from weft.engine.model.precision import initial_gradient
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE, has_hooks
from weft.engine.step.forward_backward import LocalLoss, PendingLoss, Precision
from weft.engine.step.loss_weigher import Correction, LossWeigher
from weft.engine.step.training_data import split_microbatches
from weft.engine.update import multiply
from weft.patterns.federated.client.control_variates import DriftCorrection
from weft.patterns.federated.global_model import GlobalModel
from weft.patterns.federated.rounds import RoundRequest
from weft.patterns.federated.server_optimizer import set_options
from weft.task import Parameters, Task
from weft.task_support.logged_values import LoggedSums, TaskLog
from weft.utils.arithmetic import ceil_div

ROUND_BITS = 32  # the round number is shifted by this much, so that it shares one key with the client number


class LocalResult(NamedTuple):
    loss: float  # the mean over all examples that the client trained on
    weight: float  # the mean weight per example according to num_examples, or 0 if no example counts
    logged: LoggedSums = {}  # a name that every step has logged has the weight 1


def count_microbatches(examples: int, batch: int, accumulate: int) -> int:
    """Return the number of micro-batches for ``examples`` examples, if a full ``batch`` has ``accumulate`` of them."""
    return min(examples, accumulate, ceil_div(accumulate * examples, batch))


@dataclass(kw_only=True)
class ClientTrainer:
    """A trainer that runs a model on one client's examples, with a fresh optimizer state per client.

    A real site has a trainer of its own. In a simulation, the clients of a worker share one.

    Attributes:
        optimizer: The task's optimizer for ``model``. Its hyperparameters are restored after each client.
        load: Loads the batch with the given example indices.
        batch: The batch size.
        accumulate: The number of micro-batches in a full batch.
        precision: Returns the context for a forward pass, such as autocast.
        weigher: Corrects the weights of a batch's micro-batches. They never change how much the client counts.
        least_examples: The smallest batch that the model accepts.
        check_writes: Raises an error if the task has replaced a parameter or written to a new buffer.
    """

    task: Task
    model: nn.Module
    global_model: GlobalModel
    optimizer: torch.optim.Optimizer
    load: Callable[[Indices], Any]
    batch: int
    accumulate: int
    precision: Precision
    seed: int
    weigher: LossWeigher
    least_examples: int
    check_writes: Callable[[], None]

    @torch.enable_grad()
    def train(
        self, client: int, examples: Indices, request: RoundRequest, corrections: DriftCorrection | None = None
    ) -> LocalResult:
        """Train the model in place on ``examples``, and apply the drift ``corrections`` to each step's gradients."""
        optimizer = self._fresh_optimizer(request)
        result = self._take_steps(client, examples, request, lambda: self._step(optimizer, request.pull, corrections))
        self.check_writes()
        self.reset_optimizer(request)
        return result

    def reset_optimizer(self, request: RoundRequest) -> None:
        """Reset the optimizer's state and hyperparameters, so that nothing carries over from one client to the next."""
        set_options(self.optimizer, request.options)  # the scheduler continues from these values
        self.optimizer.state.clear()

    def _fresh_optimizer(self, request: RoundRequest) -> torch.optim.Optimizer:
        """Return an optimizer without state. One with hooks or of an unknown class may hide state, so it is rebuilt."""
        optimizer = self.optimizer
        if type(optimizer) not in ELEMENTWISE or has_hooks(optimizer):
            optimizer = build_optimizer(self.task, Parameters(self.global_model.named))
        optimizer.state.clear()
        set_options(optimizer, request.options)
        return optimizer

    def _take_steps(
        self, client: int, examples: Indices, request: RoundRequest, step: Callable[[], None]
    ) -> LocalResult:
        """Compute the gradients of each batch, and call ``step`` to apply them."""
        seed_everything(key_int(self.seed, "client", request.round, client))
        loss_sum = 0.0
        weight = 0.0
        seen = 0
        log = TaskLog()
        for indices in self._batches(client, examples, request):
            seen += len(indices)
            local = self._compute_gradients(indices, log)
            if not local.weight:
                continue
            step()
            loss_sum += local.total
            weight += local.weight
        return LocalResult(loss_sum / weight if weight else 0.0, weight / seen, log.sums(weight))

    def _compute_gradients(self, indices: Indices, log: TaskLog) -> LocalLoss:
        """Set the gradients to those of the batch's mean loss, with the activations of one micro-batch at a time."""
        for p in self.global_model.params:
            p.grad = None

        # Load first, because augmentations share their generators with the model's dropout.
        batches = [self.load(microbatch) for microbatch in self._split(indices)]
        weights = [count_examples(self.task, batch) for batch in batches]
        total_weight = sum(weights)
        first_logged = len(log.entries)
        loss_sum = 0.0
        found_weight = 0.0
        for batch, weight in zip(batches, weights, strict=True):
            if not weight:
                continue
            logged = len(log.entries)
            forward = partial(self._forward, batch, weight, log)
            if len(batches) > 1:
                loss, correction = self.weigher.run(forward, batch, len(indices))
            else:
                loss, correction = forward(), Correction()
            loss.backward(initial_gradient(loss, correction.weight * (correction.loss * weight / total_weight)))
            value, corrected = PendingLoss(loss, weight, correction, range(logged, len(log.entries))).read(log)
            loss_sum += value * corrected
            found_weight += corrected

        # Only now is the total known. Scale everything back, so that the weights that Weft has found stay here.
        factor = total_weight / found_weight if found_weight else 1.0
        multiply([p.grad for p in self.global_model.params if p.grad is not None], factor)
        log.reweigh(range(first_logged, len(log.entries)), factor)
        return LocalLoss(loss_sum * factor, total_weight)

    def _forward(self, batch: Any, weight: float, log: TaskLog) -> Tensor:
        with self.precision(), log.recording(weight):
            loss = differentiable_loss(self.task.loss(self.model, batch), self.model)
        check_loss(loss, self.task)
        return loss

    def _split(self, indices: Indices) -> list[Indices]:
        count = count_microbatches(len(indices), self.batch, self.accumulate)
        min_size = MIN_BATCH_WITH_STATISTICS if self.global_model.buffers else self.least_examples
        return [each for each in split_microbatches(indices, count, min_size) if len(each)]

    def _step(self, optimizer: torch.optim.Optimizer, pull: float, corrections: DriftCorrection | None) -> None:
        if pull or corrections is not None:
            self._correct_gradients(pull, corrections)
        optimizer.step()

    @torch.no_grad()
    def _correct_gradients(self, pull: float, corrections: DriftCorrection | None) -> None:
        """Add the proximal term and the drift correction to all gradients, even those of unused parameters."""
        params = self.global_model.params
        for p in params:
            p.grad = torch.zeros_like(p) if p.grad is None else p.grad
        gradients = [cast(Tensor, p.grad) for p in params]
        if pull:
            torch._foreach_add_(gradients, torch._foreach_sub(params, self.global_model.start), alpha=pull)
        if corrections is not None:
            corrections.correct([gradient[None] for gradient in gradients])

    def _batches(self, client: int, own: Indices, request: RoundRequest) -> Iterator[Indices]:
        """Yield the indices of the client's batches, reshuffling its examples for each epoch."""
        size = self.batch
        left = request.steps
        for number in itertools.count():
            if left <= 0:
                return
            keys = np.full(len(own), (request.round << ROUND_BITS) + client)
            order = shuffled(own, keys, self.seed, "order", number)
            cuts = [*range(0, len(own), size), len(own)]
            if self.global_model.buffers and size > 2 and len(own) % size == 1 and len(own) > 1:
                cuts[-2] -= 1  # BatchNorm needs at least two examples per batch
            batches = list(itertools.pairwise(cuts))[:left]
            # a batch of one example also gets the previous example
            least = min(self.least_examples, len(own))
            yield from (order[min(low, high - least) : high] for low, high in batches)
            left -= len(batches)
