"""Calls the hooks of a custom pattern, and does the bookkeeping that every exchange needs."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from weft.comm.link import SoloLink
from weft.config import part_of
from weft.engine.aspects import PERSONAL_STATE
from weft.engine.context import Context, Resume
from weft.engine.gradients.collected_gradients import collect_gradients
from weft.engine.inspection.rng_state import preserve_host_rng
from weft.engine.model.saved_tensors import place_like
from weft.engine.optimizers.optimizer_state import load_optimizer_state_by_name
from weft.engine.step.exchange import Exchange
from weft.engine.training.gradient_all_reduce import GradientAllReduce, RunningBuffers
from weft.engine.training.replica import Replica
from weft.engine.update import Update
from weft.errors import ConfigError
from weft.patterns.custom.aliasing import pack, unpack
from weft.patterns.custom.pattern import CustomPattern
from weft.patterns.custom.worker import Worker
from weft.resilience.checkpoint import materialize


class CustomReplica(Replica):
    why_buffers_fixed = "the buffers to average for an evaluation were determined before training"


def make_replica(ctx: Context, pattern: CustomPattern) -> Replica:
    return CustomReplica(ctx, averaged_over=1)


def make_exchange(replica: Replica, pattern: CustomPattern) -> Exchange:
    return CustomExchange(replica, pattern)


class CustomExchange(Exchange):
    """An exchange that calls a pattern's hooks, and swaps in the workers' mean model for an evaluation or a save."""

    def __init__(self, replica: Replica, pattern: CustomPattern) -> None:
        self.replica = replica
        self.pattern = pattern
        self.writers = range(replica.link.world)
        self._local_mean = GradientAllReduce(replica, SoloLink(), [replica.ctx.rank])  # also validates the loss
        self._running = RunningBuffers(replica, replica.link)
        self._set_aside: dict[str, Tensor] | None = None  # the local model, while the mean is in its place
        self._attributes = dict(vars(pattern))

        self.worker = Worker(replica.link, dict(replica.params), replica.optimizer, replica.seed)
        self.worker.step = replica.step
        replica.hooks.lost_state.add_pattern(pattern, self.worker)
        with torch.no_grad(), preserve_host_rng():  # a resume must not draw more numbers than the first start
            pattern.setup(self.worker)
        replica.hooks.lost_state.begin_pattern()
        self._check_attributes()

    def _check_attributes(self) -> None:
        """Reject state that a hook keeps on the pattern, because no checkpoint would hold it."""
        pattern = self.pattern
        for name, value in vars(pattern).items():
            is_unchanged = name in self._attributes and self._attributes[name] is value
            if not is_unchanged and not isinstance(getattr(type(pattern), name, None), cached_property):
                raise ConfigError(
                    f"A hook of {pattern.name} sets self.{name}, which a restart would lose. Keep it in "
                    f"worker.state[{name!r}] instead."
                )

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
        self._check_attributes()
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

        # Sum in at least float32, so that the mean of equal half-precision models is that model.
        link = self.replica.link
        sums = []
        for name, parameter in params.items():
            dtype = torch.promote_types(parameter.dtype, torch.float32)
            sums.append(evaluated[name].to(parameter.device, dtype, copy=True))
        link.all_reduce(sums)
        for parameter, total in zip(params.values(), sums, strict=True):
            parameter.copy_(total.div_(link.world))
        self._running.all_reduce(scale=1 / link.world, correction=1.0)

    def _check(self, evaluated: Any) -> None:
        for name, parameter in self.replica.params.items():
            tensor = evaluated.get(name) if isinstance(evaluated, Mapping) else None
            if not isinstance(tensor, Tensor) or tensor.shape != parameter.shape:
                raise ConfigError(
                    f"{self.pattern.name}.evaluated_parameters returned no tensor of shape {tuple(parameter.shape)} "
                    f"for {name!r}. Return a dict with one for each entry of worker.params."
                )

    def own_state(self) -> dict[str, Any]:
        worker_state = {"model": self._set_aside, "state": pack(self.worker.state, self.replica.params)}
        return self.replica.own_state() | {PERSONAL_STATE: worker_state}

    def load(self, resume: Resume) -> None:
        replica = self.replica
        part = resume.parts.get(part_of(replica.ctx.rank), {})
        if "optimizer" in part:
            load_optimizer_state_by_name(replica.optimizer, replica.params, part["optimizer"])
        if PERSONAL_STATE not in part:  # another pattern or number of workers has saved the checkpoint
            return
        saved = materialize(part[PERSONAL_STATE])
        self._set_aside = saved["model"]
        fresh = pack(self.worker.state, replica.params)
        placed = place_like(saved["state"], fresh, replica.ctx.device)
        self.worker.state = unpack(placed, replica.params)
