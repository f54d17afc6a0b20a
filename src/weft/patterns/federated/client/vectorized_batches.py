"""Batches for vectorized clients, which are sampled and loaded ahead of time in bulk to reduce overhead."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten

from weft.data.partition import Indices
from weft.data.seeding import shuffled
from weft.patterns.federated.client.local_training import ROUND_BITS, ClientTrainer
from weft.patterns.federated.client_selection import ClientSelection
from weft.utils.arithmetic import ceil_div

PREFETCH_EXAMPLES = 4096  # examples loaded at once, unless a single step needs more
SAMPLE_AHEAD_FACTOR = 4  # indices are cheap, so they are sampled this many times further ahead than examples are loaded


class ClientGroup(NamedTuple):
    """A group of clients that are trained together, sorted by decreasing number of local steps.

    ``begin`` is the step index to pass to ``GroupBatches.batch`` for the group's first batch.
    """

    clients: list[int]
    steps: list[int]
    begin: int


class GroupBatches:
    """A source of client groups and their stacked batches, which have shape (clients, examples, ...).

    Short batches are padded with an example of the same client, which gets the weight 0.
    """

    def __init__(
        self, training: ClientTrainer, selection: ClientSelection, client_examples: Sequence[Indices], rows: int
    ) -> None:
        self.training = training
        self.selection = selection
        self.client_examples = client_examples
        self.rows = rows
        self.batch_size = training.batch
        self.examples = min(self.batch_size, max(map(len, client_examples)))  # the padded batch size
        self.ahead = max(1, PREFETCH_EXAMPLES // (rows * self.examples))  # steps that are loaded at once
        self.left = deque[ClientGroup]()
        self.indices: Indices = np.empty((0, 0, 0), np.int64)  # (steps, rows, examples)
        self.counts = np.empty((0, 0))  # batch sizes without padding, (steps, rows)
        self.weights: Sequence[Tensor] = ()  # the example weights of each step
        self.fetched = -1  # identifies the loaded chunk of ``ahead`` steps
        self.leaves = list[Sequence[Tensor]]()  # the tensors of that chunk
        self.spec: Any = None

    def next(self) -> ClientGroup:
        if not self.left:
            self._sample_batches()
        return self.left.popleft()

    def batch(self, step: int, rows: int) -> tuple[list[Tensor], Any, Tensor]:
        """Return the flattened batch, its pytree structure and the example weights for the first ``rows`` clients."""
        piece, place = divmod(step, self.ahead)
        if piece != self.fetched:
            indices = self.indices[piece * self.ahead : (piece + 1) * self.ahead]
            leaves, self.spec = tree_flatten(self.training.load(indices.reshape(-1)))
            self.leaves = [leaf.view(*indices.shape, *leaf.shape[1:]).unbind() for leaf in leaves]
            self.fetched = piece
        if rows == self.rows:
            return [leaf[place] for leaf in self.leaves], self.spec, self.weights[step]
        return [leaf[place][:rows] for leaf in self.leaves], self.spec, self.weights[step][:rows]

    def _sample_batches(self) -> None:
        """Group this worker's clients for the next few rounds, and sample the indices of their batches."""
        training = self.training
        size = self.batch_size
        seed = self.training.seed
        keys = list[int]()
        clients = list[int]()
        steps = list[int]()
        groups = list[int]()
        number = 0
        total = 0
        for step, steps_by_client in self.selection.steps_ahead():  # played maps each client to its number of steps
            round_clients = list(steps_by_client)
            for first in range(0, len(round_clients), self.rows):
                part = round_clients[first : first + self.rows]
                keys += [(step << ROUND_BITS) + client for client in part]
                clients += part
                steps += [steps_by_client[client] for client in part]
                groups += [number] * len(part)
                number = number + 1
                total = total + max(steps[-len(part) :])
            if total >= SAMPLE_AHEAD_FACTOR * self.ahead:
                break
        own_items = [self.client_examples[client] for client in clients]
        sizes = np.asarray([len(each) for each in own_items])
        num_steps = np.asarray(steps)
        group_of = np.asarray(groups)
        order = np.lexsort((-num_steps, group_of))
        starts = np.searchsorted(group_of, np.arange(number + 1))
        row = np.empty(len(order), np.int64)
        row[order] = np.arange(len(order)) - starts[group_of]  # order keeps each group contiguous
        longest = num_steps[order[starts[:-1]]]
        begins = np.cumsum(longest) - longest

        items = np.concatenate(own_items)
        which = np.repeat(np.arange(len(sizes)), sizes)
        firsts = np.cumsum(sizes) - sizes
        place = np.arange(len(items)) - firsts[which]
        owner = np.asarray(keys)[which]
        steps_per_epoch = ceil_div(sizes, size)
        padding = np.full((number, self.rows), items[0])
        padding[group_of, row] = items[firsts]
        self.indices = np.repeat(np.repeat(padding, longest, 0)[:, :, None], self.examples, 2)
        weights = np.zeros(self.indices.shape)
        batch = place // size
        at = place % size
        weight = 1 / np.minimum(size, sizes[which] - place // size * size)
        for epoch in range(int(ceil_div(num_steps, steps_per_epoch).max())):
            drawn = shuffled(items, owner, seed, "order", epoch)
            later = batch + epoch * steps_per_epoch[which]
            is_used = later < num_steps[which]
            where = (begins[group_of[which]] + later)[is_used], row[which[is_used]], at[is_used]
            self.indices[where] = drawn[is_used]
            weights[where] = weight[is_used]
        self.counts = (weights > 0).sum(2)
        self.weights = torch.from_numpy(weights).to(training.global_model.start[0]).unbind()
        self.fetched = -1
        for k in range(number):
            members = order[starts[k] : starts[k + 1]].tolist()
            self.left.append(ClientGroup([clients[m] for m in members], [steps[m] for m in members], int(begins[k])))
