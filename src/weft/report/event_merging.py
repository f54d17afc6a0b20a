"""Merges a process's frequent events, so that the log of a long run stays small."""

from __future__ import annotations

import math
from collections import Counter

import msgspec

from weft.events import Event, losses_of
from weft.report.totals import TRAIN_LOSS_STEPS

FREQUENT = ("ticks", "loss", "usage", "log", "logged", "saved", "privacy", "sites", "mixed", "agreed")
#: The events between two attempts or memberships.
BOUNDARIES = ("plan", "restarted", "resumed", "resized", "switched", "view", "failed", "stopped", "finished")
#: Readers rely on the order of these events relative to the frequent ones.
ORDERED = (*BOUNDARIES, "started", "totals")


def merge(earlier: Event, later: Event) -> Event:
    """Return one event in place of two that have the same kind and sender.

    Amounts are summed, and other values are the later ones. Losses are never averaged, because a resume compares them.
    """
    # Learning rates belong to an event's last steps.
    before = {key: value for key, value in earlier.values.items() if key not in ("lr", "group_lrs")}
    # The "loss" events already combine the local losses.
    values = {key: value for key, value in (before | later.values).items() if key not in ("own_loss", "own_weight")}
    if later.kind in ("ticks", "loss"):
        for key, value in later.values.items():
            if isinstance(value, dict):
                values[key] = Counter(before.get(key)) + Counter(value)
            elif key != "last" and not isinstance(value, list):
                values[key] += before.get(key, 0)
        values["first"] = before["first"]
    if later.kind == "logged" and later.role == "driver":
        series = values["series"] = dict(before["series"])
        for name, points in later.values["series"].items():
            series[name] = [*series.get(name, ()), *points][-TRAIN_LOSS_STEPS:]
    if later.kind == "mixed":
        taken = {row[0]: row for row in before["taken"]}
        for peer, exchanges, weight in values["taken"]:
            _, earlier_exchanges, earlier_weight = taken.get(peer, (peer, 0, 0))
            taken[peer] = peer, earlier_exchanges + exchanges, earlier_weight + weight
        values["taken"] = list(taken.values())

    # Keep the latest losses, and the worst one before them, so that a spike stays visible.
    losses = [*losses_of(earlier), *losses_of(later)]
    if losses:
        older = sorted(losses[:-TRAIN_LOSS_STEPS], key=lambda pair: (math.isnan(pair[1]), pair[1]))
        values["loss_steps"], values["loss"] = zip(*older[-1:], *losses[-TRAIN_LOSS_STEPS:])
    return msgspec.structs.replace(later, values=values)
