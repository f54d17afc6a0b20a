"""Byzantine-robust gradient aggregation: every worker gathers all gradients and combines them with a robust rule.

The gradient of a small local batch is noisy, and noise hides attacks. Momentum is therefore applied on each worker
before the exchange instead of in the optimizer, which reduces the noise (Karimireddy et al. 2021, arXiv 2012.10333). If
all workers are honest and the rule is the mean, this gives the same update.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from weft.aggregate.combine import Combine
from weft.codecs.momentum import Momentum, RunningMomentum
from weft.comm.link import Link
from weft.config import COMMON_PART, part_of
from weft.engine.context import Resume
from weft.engine.gradients.byzantine import ByzantineWorkers, flattened, unflatten_into
from weft.engine.gradients.flat_buffers import FlatBuffers
from weft.engine.training.compressed_buffers import STATE, extract_velocity, take_momentum
from weft.engine.training.gradient_all_reduce import GradientAllReduce, StepChecks
from weft.engine.training.replica import Replica
from weft.errors import TaskError


class RobustMean(GradientAllReduce):
    """Gradient exchange with a robust aggregation rule.

    All workers have equal weight, because a Byzantine worker could overstate its number of examples.
    """

    def __init__(self, replica: Replica, link: Link, combine: Combine, checks: StepChecks) -> None:
        self.combine = combine
        self.attackers = ByzantineWorkers.among_workers(replica.ctx.config)
        super().__init__(replica, link, checks=checks)
        if combine.robust:
            self.writers = range(link.world)

    def _make_buffers(self) -> FlatBuffers:
        momentum = take_momentum(self.replica) if self.combine.robust else None
        if momentum is None:
            return FlatBuffers(self.replica.params, self.link)
        self.took_momentum = True
        return LocalMomentumBuffers(self.replica.params, self.link, momentum)

    def _exchange(self, beside: list[Tensor]) -> None:
        assert self.flat is not None
        self.link.all_reduce(beside)
        weights = self.rows[:, 0].tolist()
        joined = self.replica.divisor
        if local_weight := weights[self.link.rank]:
            # rescale from a term of the global mean to the local mean
            torch._foreach_mul_(self.flat.buffers, joined / local_weight)
            if isinstance(self.flat, LocalMomentumBuffers):
                self.flat.follow()
        given = self.link.all_gather(flattened(self.flat.buffers))
        sent = {rank: tensor for rank, tensor in enumerate(given) if weights[rank]}
        if len(sent) < self.combine.least:
            # At the end of an epoch, too few workers have examples to identify Byzantine ones.
            torch._foreach_zero_(self.flat.buffers)
            return
        believed = self.attackers.apply_attack(sent)
        known = len(sent) - len(believed)
        if len(believed) < self.combine.least_without(known):
            raise TaskError(
                f"Only {len(believed)} of {len(sent)} workers sent finite gradients at step {self.replica.step + 1}. "
                f"combine={self.combine} needs at least {self.combine.least_without(known)}. Lower the learning rate, "
                "or increase --workers."
            )
        combined = self.combine(torch.stack(list(believed.values())), known)
        # cancels the correction that the base class applies
        unflatten_into(self.flat.buffers, combined * (sum(weights) / joined))

    def load(self, resume: Resume) -> None:
        super().load(resume)
        if isinstance(self.flat, LocalMomentumBuffers) and STATE not in resume.parts[COMMON_PART]["exchange"]:
            self.flat.begin_with(*extract_velocity(self.replica, self.flat.momentum))


class LocalMomentumBuffers(FlatBuffers):
    """Gradient buffers that apply momentum on each worker, before the gradients are aggregated.

    Checkpoints store each rank's momentum divided by the world size, in the same format as with gradient compression.
    """

    def __init__(self, params: Mapping[str, nn.Parameter], link: Link, momentum: Momentum) -> None:
        super().__init__(params, link)
        self.momentum = momentum
        self.world = link.world
        self.rank = link.rank
        self.moments = [RunningMomentum(momentum, flat) for flat in self.buffers]

    def follow(self) -> None:
        for moment, flat in zip(self.moments, self.buffers, strict=True):
            moment(flat)

    @property
    def velocity(self) -> dict[str, Tensor]:
        return self.by_name([moment.velocity for moment in self.moments])

    def state(self) -> dict[str, Any]:
        return {"momentum": [self.momentum.factor, self.momentum.is_mean], "velocity": {}}

    def own_state(self) -> dict[str, Any]:
        velocity = {name: value / self.world for name, value in self.velocity.items()}
        return {"0": {"velocity": velocity, "steps": self.moments[0].steps}}

    def load(self, resume: Resume) -> None:
        if STATE in resume.parts[COMMON_PART]["exchange"]:
            local_state = resume.parts[part_of(self.rank)][STATE]["0"]
            self.begin_with(
                {name: value * self.world for name, value in local_state["velocity"].items()}, local_state["steps"]
            )

    def begin_with(self, velocity: Mapping[str, Tensor], steps: int) -> None:
        """Restore the momentum from ``velocity``, which comes from the optimizer or from this worker's checkpoint."""
        buffers = self.velocity
        for moment in self.moments:
            moment.steps = steps
        for name, value in velocity.items():
            buffers[name].copy_(value)
