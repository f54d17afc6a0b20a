# src/weft/patterns/averaging/worker.py
from typing import Any

import torch

from weft.comm.link import SoloLink
from weft.config import part_of
from weft.patterns.averaging.pattern import Averaging
from weft.patterns.context import Context, Resume
from weft.patterns.training.gradient_all_reduce import GradientAllReduce, zero_weight_error
from weft.patterns.training.exchange import Exchange
from weft.patterns.training.replica import Replica
from weft.patterns.training.optimizers.optimizer_state import load_optimizer_state_by_name
from weft.patterns.update import Update


def make_replica(ctx: Context, pattern: Averaging) -> Replica:
    return Replica(ctx)


def make_exchange(replica: Replica, pattern: Averaging) -> Exchange:
    return Average(replica, pattern.every)


class Average(Exchange):
    def __init__(self, replica: Replica, every: int) -> None:
        self.replica, self.link, self.every = replica, replica.link, every
        self.local = GradientAllReduce(replica, SoloLink(), [replica.ctx.rank])  # validates this worker's loss
        replica.averaged_over = 1  # gradients are the mean over the local batch
        replica.why_buffers_fixed = "the workers have already agreed on the buffers to average"
        self.writers = range(self.link.world)
        self.steps, self.examples = 0, 0.0  # since the last average

    def gradients(self, update: Update) -> Update:
        self.examples += update.weight
        return self.local.gradients(update)

    def after_step(self, step: int) -> None:
        self.steps += 1
        if self.steps == self.every:
            self.flush()

    def flush(self) -> None:
        if self.steps == 0:
            return
        ctx = self.replica.ctx
        totals = torch.tensor([self.examples, ctx.stop_requested()], dtype=torch.float64, device=ctx.device)
        self.link.all_reduce([totals])  # sums in place
        total, stop = totals.tolist()
        if total <= 0:
            raise zero_weight_error(total, f"in {self.steps} steps")
        buffers = [b for b in self.replica.running.values() if b.is_floating_point()]  # BatchNorm statistics
        tensors = [*(p.data for p in self.replica.params.values()), *buffers]
        torch._foreach_mul_(tensors, self.examples / total)
        self.link.all_reduce(tensors)
        self.stop = bool(stop)  # so that Ctrl-C stops all workers at the same step
        self.steps, self.examples = 0, 0.0

    def own_state(self) -> dict[str, Any]:
        return {"optimizer": self.replica.optimizer_state()}

    def load(self, resume: Resume) -> None:
        own = resume.parts.get(part_of(self.link.rank), {})  # empty if another pattern saved it
        if "optimizer" in own:
            load_optimizer_state_by_name(self.replica.optimizer, self.replica.params, own["optimizer"])
