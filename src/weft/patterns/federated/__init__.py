"""Federated learning: clients train on their own data, and a server aggregates their updates."""

from weft.patterns.federated.pattern import Federated as Federated
