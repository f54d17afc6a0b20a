"""Calls the hooks of a custom pattern, and does the bookkeeping that every exchange needs."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from weft.comm.link import SoloLink
from weft.config import part_of
from weft.engine.aspects import OWN
from weft.engine.context import Context, Resume
from weft.engine.training.collected_gradients import collect_gradients
from weft.engine.training.exchange import Exchange
from weft.engine.training.gradient_all_reduce import GradientAllReduce, RunningBuffers
from weft.engine.training.optimizers.optimizer_state import load_optimizer_state_by_name
from weft.engine.training.replica import Replica
from weft.engine.training.saved_tensors import place_like
from weft.engine.update import Update
from weft.errors import ConfigError
from weft.patterns.custom.pattern import CustomPattern
from weft.patterns.custom.worker import Worker
from weft.resilience.checkpoint import materialize


class CustomReplica(Replica):
    why_buffers_fixed = "the buffers to average for an evaluation were determined before training"

    def __init__(self, ctx: Context) -> None:
        super().__init__(ctx)
        self.averaged_over = 1


def make_replica(ctx: Context, pattern: CustomPattern) -> Replica:
    return CustomReplica(ctx)


def make_exchange(replica: Replica, pattern: CustomPattern) -> Exchange:
    return CustomExchange(replica, pattern)


class CustomExchange(Exchange):
    """For an evaluation or a save, the mean of all workers' models temporarily takes the place of the local one."""

    def __init__(self, replica: Replica, pattern: CustomPattern) -> None:
        self.replica = replica
        self.pattern = pattern
        self.writers = range(replica.link.world)
        self._local_mean = GradientAllReduce(replica, SoloLink(), [replica.ctx.rank])  # also validates the loss
        self._running = RunningBuffers(replica, replica.link)
        self._set_aside: dict[str, Tensor] | None = None  # the local model, while the mean is in its place

        self.worker = Worker(replica.link, dict(replica.params), replica.optimizer)
        self.worker.step = replica.step
        with torch.no_grad():
            pattern.setup(self.worker)

    def _tensors(self) -> dict[str, Tensor]:
        return {**self.replica.params, **self.replica.running}

    @torch.no_grad()
    def before_step(self) -> None:
        if self._set_aside is None:
            return
        for name, tensor in self._tensors().items():
            tensor.copy_(self._set_aside.get(name, tensor))
        self._set_aside = None

    @torch.no_grad()
    def gradients(self, update: Update) -> Update:
        params = self.replica.params
        self._local_mean.gradients(update)
        unused = [p for p in params.values() if p.grad is None]
        for parameter in unused:
            parameter.grad = torch.zeros_like(parameter)

        self.worker.step = self.replica.step + 1
        self.worker.num_examples = update.weight
        self.pattern.before_optimizer_step(self.worker)

        for parameter in unused:
            if parameter.grad is not None and not parameter.grad.any():
                parameter.grad = None
        return collect_gradients(params, (), Update({}, update.weight, update.version))

    @torch.no_grad()
    def after_step(self, step: int) -> None:
        self.pattern.after_optimizer_step(self.worker)
        if step % self.pattern.period:
            return
        ctx = self.replica.ctx
        requests = torch.tensor([ctx.stop_requested(), ctx.snapshot_due()], dtype=torch.float64, device=ctx.device)
        ctx.link.all_reduce([requests])
        self.stop, self.snapshot = requests.bool().tolist()

    @torch.no_grad()
    def flush(self) -> None:
        if self._set_aside is not None:
            return
        params = self.replica.params
        evaluated = self.pattern.evaluated_parameters(self.worker)
        self._check(evaluated)
        self._set_aside = {name: tensor.clone() for name, tensor in self._tensors().items()}

        link = self.replica.link
        for name, parameter in params.items():
            parameter.copy_(evaluated[name] / link.world)
        link.all_reduce([parameter.detach() for parameter in params.values()])
        self._running.all_reduce(scale=1 / link.world, correction=1.0)

    def _check(self, evaluated: Any) -> None:
        for name, parameter in self.replica.params.items():
            if name not in evaluated or evaluated[name].shape != parameter.shape:
                raise ConfigError(
                    f"{self.pattern.name}.evaluated_parameters returned no tensor of shape {tuple(parameter.shape)} "
                    f"for {name!r}. Return one for each entry of worker.params."
                )

    def own_state(self) -> dict[str, Any]:
        return self.replica.own_state() | {OWN: {"model": self._set_aside, "state": self.worker.state}}

    def load(self, resume: Resume) -> None:
        replica = self.replica
        own = resume.parts.get(part_of(replica.ctx.rank), {})
        if "optimizer" in own:
            load_optimizer_state_by_name(replica.optimizer, replica.params, own["optimizer"])
        if OWN not in own:  # another pattern or number of workers has saved the checkpoint
            return
        saved = materialize(own[OWN])
        self._set_aside = saved["model"]
        self.worker.state.update(place_like(saved["state"], self.worker.state, replica.ctx.device))
