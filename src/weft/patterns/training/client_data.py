"""Whose examples are whose, for a pattern that has clients."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import numpy as np

from weft.config import Config
from weft.data.partition import Indices, Random, alike, members
from weft.data.partition import parse as parse_partitioner
from weft.errors import DataError, TaskError
from weft.patterns.training.batches import groups_of, keys_of, labels_of, targets_of
from weft.task import Task

SHOWN = 5  # clients that a message names


def clients_of(train: Any, task: Task, config: Config, number: int, least: int = 1) -> list[Indices]:
    """The examples of each client that has ``least`` or more, ascending: dealt to ``number``, or, of 0, as the task's ``client_of`` tells, in the order
    of its keys."""
    return [own for own in all_clients_of(train, task, config, number) if len(own) >= least]


def all_clients_of(train: Any, task: Task, config: Config, number: int) -> list[Indices]:
    partitioner = parse_partitioner(config.partition)
    if number > len(train):
        raise DataError(
            f"{len(train)} examples cannot be cut into {number} clients: give -o clients={len(train)} or fewer, or more data."
        )
    if number:
        rule = partitioner if partitioner.fixed else Random()
        return rule.split(len(train), number, config.seed, *groups_of(train, task, rule))
    owner = np.unique(keys_of(train, task), return_inverse=True)[1]
    return members(np.arange(len(owner)), owner)


def left_out(train: Any, task: Task, config: Config, number: int, least: int) -> str:
    """What to say of clients that have fewer than ``least`` examples; empty if none has. Raises TaskError if all have."""
    sizes = [len(own) for own in all_clients_of(train, task, config, number)]
    small = [client for client, size in enumerate(sizes) if size < least]
    if not small:
        return ""
    names = [str(client) for client in small] if number else np.unique(keys_of(train, task))[small].tolist()
    who = f"{len(small)} of {len(sizes)} clients ({', '.join(map(str, names[:SHOWN]))}{', ...' * (len(small) > SHOWN)})"
    why = f"fewer than {least} examples, and the model's BatchNorm cannot normalise by one"
    cure = "Use GroupNorm or LayerNorm to train with them, too"
    if len(small) == len(sizes):
        raise TaskError(f"{who} have {why}. {cure}.")
    return f"{who} {'has' if len(small) == 1 else 'have'} {why}: left out of all rounds. {cure}"


def held_out_of(
    train: Any, test: Any, task: Task, config: Config, number: int, owned: Sequence[Indices]
) -> list[Indices]:
    """The held-out examples of each client, ascending: where its own were dealt, these are dealt alike; else as the task's ``held_out_client_of`` tells.
    Empty: nobody tells."""
    owner = np.full(len(train), -1)  # of one that is left out
    for client, own in enumerate(owned):
        owner[own] = client
    takes_part = owner >= 0
    rule, tells = parse_partitioner(config.partition), getattr(task, "held_out_client_of", None)
    if number and not rule.needs_keys:
        if not rule.needs_labels:
            found = alike(owner[takes_part], config.seed, np.zeros(takes_part.sum()), np.zeros(len(test)))
        elif targets_of(test) is None:
            return []
        else:
            found = alike(owner[takes_part], config.seed, labels_of(train)[takes_part], labels_of(test))
    elif tells is None:
        return []
    else:
        client_of = dict(zip(keys_of(train, task).tolist(), owner.tolist(), strict=True))
        keys = np.asarray([tells(k) for k in range(len(test))]).tolist()
        found = np.asarray([client_of.get(key, -1) for key in keys])  # -1: of one who does not train
        for key, client in client_of.items():
            if client >= 0 and client not in found:
                raise TaskError(
                    f"{type(task).__name__}.held_out_client_of gives client {key!r} no held-out example, and its results could not be told: hold out some of "
                    "each client's, or leave the method out."
                )
    order = np.argsort(found, kind="stable")
    cuts = np.searchsorted(found[order], np.arange(len(owned) + 1))
    return [order[begin:end] for begin, end in itertools.pairwise(cuts)]
