"""The logic shared by `allreduce` and `sharded` scripts, in which all workers take the same steps.

If one worker skips a step (`if not loss.isfinite(): continue`), a single process would have skipped it too. The other
workers therefore skip it as well, and copy that worker's scheduler, scaler and gradient state.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from weft.comm.link import name_ranks
from weft.engine.training.divergence_check import numeric_options
from weft.engine.training.optimizers.optimizer_state import options_of
from weft.errors import Mismatch
from weft.resilience.state_broadcast import broadcast_state
from weft.scripts.attached.lockstep import Call, Position
from weft.scripts.attached.training import Training
from weft.scripts.checksums import are_close
from weft.scripts.script_model import parameters_of


class Synchronous(Training):
    def start(self) -> None:
        self._skipper: int | None = None

    def reconcile(self, positions: Sequence[Position]) -> bool:
        calls = {each.call for each in positions}
        if not any(calls == {Call.BATCH, call} for call in (Call.BACKWARD, Call.PARTS, Call.STEP)):
            return self.lockstep.require_same_call(positions)
        skippers = [rank for rank, each in enumerate(positions) if each.call is Call.BATCH]
        self._skipper = skippers[0]
        self.recorder.warn(
            f"Step {self.lockstep.steps + 1} was skipped by {name_ranks(skippers)}, so all workers skip it. Variables "
            "that the script updates in the loop, such as a step counter, may now differ between workers. To keep "
            "them equal, write `if run.any(condition): continue`.",
            about="skipping",
        )
        self.lockstep.skipping = self.link.rank not in skippers
        return self.lockstep.skipping

    def end_batch(self) -> None:
        self.lockstep.skipping = False
        self.lockstep.agree(Call.BATCH)
        if self._skipper is not None:
            self._follow(self._skipper)
            self._skipper = None
        super().end_batch()

    def _follow(self, skipper: int) -> None:
        stateful = {name: found[0] for name, found in self.schedulers_and_scalers().items() if len(found) == 1}
        own = {
            "options": [options_of(optimizer) for optimizer in self.stepping],
            "others": {name: each.state_dict() for name, each in stateful.items()},
        }
        state = broadcast_state(self.link, skipper, own if self.link.rank == skipper else None)
        for optimizer, options in zip(self.stepping, state["options"], strict=True):
            for group, values in zip(optimizer.param_groups, options, strict=True):
                group.update(values)
        for name, each in stateful.items():
            each.load_state_dict(state["others"][name])
        self.take_gradients_of(skipper)

    def take_gradients_of(self, skipper: int) -> None:
        """Keep or clear the accumulated gradients, as rank ``skipper`` did when it skipped the step."""
        raise NotImplementedError

    def before_step(self, optimizer: Optimizer) -> None:
        steps = self.lockstep.steps
        options = [x for each in options_of(optimizer) for x in numeric_options(each)]
        # the fourth root keeps small values significant
        rates = self.lockstep.agree(Call.STEP, sum(abs(x) ** 0.25 for x in options))
        if self.lockstep.skipping:
            for p in parameters_of(optimizer):
                p.grad = None
        elif not are_close(rates):
            raise Mismatch(
                f"At step {steps + 1}, the workers' learning rates or other optimizer options differ. Derive them "
                "from values that are equal on all workers, as in scheduler.step(run.mean(loss)), and not from a "
                "worker's local loss. For a total over a prepared loader, use run.sum."
            )

    def loss_of_closure(self, loss: Any) -> Any:
        """Combine the losses that the workers' optimizer closures returned into the loss of the global batch.

        Optimizers such as L-BFGS use the loss to decide how often to call the closure, so all workers must see the same
        value.
        """
        if loss is None:
            return None
        loss = torch.as_tensor(loss).detach()
        losses = self.lockstep.agree(Call.MEAN, float(loss) * self.factor if self.factor else 0.0)
        return loss.new_tensor(sum(losses) / len(losses))
