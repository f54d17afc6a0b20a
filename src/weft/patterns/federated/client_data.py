"""Assignment of training and validation examples to federated clients."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import numpy as np

from weft.config import Config
from weft.data.partition import Indices, Random, alike, members
from weft.data.partition import parse as parse_partitioner
from weft.engine.feed.batches import groups_of, keys_of, labels_of, targets_of
from weft.errors import DataError, TaskError
from weft.task import Task

SHOWN = 5  # the most clients listed in a message


def clients_of(train: Any, task: Task, config: Config, number: int, least: int = 1) -> list[Indices]:
    """Return the sorted example indices of each client that has at least ``least`` examples.

    The examples are partitioned among ``number`` clients. If ``number`` is 0, the task's ``client_of`` assigns them,
    and the clients are ordered by key.
    """
    return [indices for indices in all_clients_of(train, task, config, number) if len(indices) >= least]


def all_clients_of(train: Any, task: Task, config: Config, number: int) -> list[Indices]:
    partitioner = parse_partitioner(config.partition)
    if number > len(train):
        raise DataError(
            f"The training set is too small for {number} clients, because each client needs at least one example. Use "
            f"-o clients={len(train)} or fewer, or more data."
        )
    if number:
        rule = partitioner if partitioner.fixed else Random()
        return rule.split(len(train), number, config.seed, *groups_of(train, task, rule))
    owner = np.unique(keys_of(train, task), return_inverse=True)[1]
    return members(np.arange(len(owner)), owner)


def small_clients_warning(train: Any, task: Task, config: Config, number: int, least: int) -> str:
    """Return a warning if some clients have fewer than ``least`` examples, or "".

    Raise TaskError if every client has too few examples.
    """
    sizes = [len(indices) for indices in all_clients_of(train, task, config, number)]
    small = [client for client, size in enumerate(sizes) if size < least]
    if not small:
        return ""
    names = [str(client) for client in small] if number else np.unique(keys_of(train, task))[small].tolist()
    listed = ", ".join(map(str, names[:SHOWN]))
    if len(small) > SHOWN:
        listed += ", ..."
    subject = f"{len(small)} of {len(sizes)} clients ({listed})"
    why = f"fewer than {least} examples, but the model's BatchNorm cannot normalize a single example"
    remedy = "Use GroupNorm or LayerNorm to include them"
    if len(small) == len(sizes):
        raise TaskError(f"{subject} have {why}. {remedy}.")
    return (
        f"{subject} {'has' if len(small) == 1 else 'have'} {why}. Such clients are excluded from all rounds. {remedy}."
    )


def validation_indices(
    train: Any, test: Any, task: Task, config: Config, number: int, owned: Sequence[Indices]
) -> list[Indices]:
    """Return the sorted validation indices of each client, or an empty list if they cannot be determined.

    If Weft assigned the training examples to clients at random or by label, it distributes the validation examples in
    the same way. If the task defines the clients, its ``held_out_client_of`` assigns the validation examples. ``owned``
    holds each client's training indices.
    """
    if not len(test):
        return []
    owner = np.full(len(train), -1)  # -1 marks the examples of excluded clients
    for client, indices in enumerate(owned):
        owner[indices] = client
    takes_part = owner >= 0
    rule = parse_partitioner(config.partition)
    client_of_example = getattr(task, "held_out_client_of", None)
    if number and not rule.needs_keys:
        if not rule.needs_labels:
            test_owner = alike(owner[takes_part], config.seed, np.zeros(takes_part.sum()), np.zeros(len(test)))
        elif targets_of(test) is None:
            return []
        else:
            test_owner = alike(owner[takes_part], config.seed, labels_of(train)[takes_part], labels_of(test))
    elif client_of_example is None:
        return []
    else:
        client_of = dict(zip(keys_of(train, task).tolist(), owner.tolist(), strict=True))
        keys = np.asarray([client_of_example(k) for k in range(len(test))]).tolist()
        test_owner = np.asarray([client_of.get(key, -1) for key in keys])  # -1 marks a client that does not train
        for key, client in client_of.items():
            if client >= 0 and client not in test_owner:
                raise TaskError(
                    f"{type(task).__name__}.held_out_client_of assigns no validation example to client {key!r}, so "
                    "that client cannot be evaluated. Give every client some validation examples, or remove the "
                    "method."
                )
    order = np.argsort(test_owner, kind="stable")
    cuts = np.searchsorted(test_owner[order], np.arange(len(owned) + 1))
    return [order[begin:end] for begin, end in itertools.pairwise(cuts)]
