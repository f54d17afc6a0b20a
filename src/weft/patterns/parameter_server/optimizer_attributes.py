"""The plain attributes of a server's optimizer and of its hooks, such as a counter or slow weights."""

from __future__ import annotations

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any, cast

from torch import nn
from torch.optim import Optimizer

from weft.engine.attributes.attribute_state import AttributeState
from weft.engine.attributes.worker_attributes import INITIAL, Attributes, attributes_of, bound, changes_in, unbound
from weft.engine.optimizers.epoch_schedule import scheduler_of
from weft.resilience.checkpoint import materialize
from weft.task import Task
from weft.verification import Verifier


class OptimizerAttributes:
    """A tracker of the attributes of a server's optimizer. Create it before the first step.

    Args:
        params: The optimizer's parameters by name.
        shard: Names this server's part of the parameters, or is "" if it has all of them.
    """

    def __init__(self, optimizer: Optimizer, schedule: Any, params: Mapping[str, nn.Parameter], shard: str) -> None:
        holder = nn.Module()
        holder._parameters.update(params)
        self.tracker = AttributeState(cast(Task, SimpleNamespace()), holder, optimizer, scheduler_of(schedule))
        self.shard = shard

    def state(self) -> Attributes:
        changes, _ = self.tracker.state()
        changes.pop(INITIAL, None)
        return attributes_of(bound(changes, self.shard, self.tracker.optimizer_roots))

    def load(self, saved: Attributes, verifier: Verifier) -> None:
        own, _ = unbound(saved, self.shard, self.tracker.optimizer_roots, verifier)
        roots = self.tracker.roots.keys() - {"self", "model"}  # the workers restore those
        self.tracker.load(materialize({root: each for root, each in changes_in(own).items() if root in roots}))
