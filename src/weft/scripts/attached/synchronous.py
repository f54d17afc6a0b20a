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
from weft.engine.checks.divergence import numeric_options
from weft.engine.optimizers.optimizer_state import options_of
from weft.errors import Mismatch
from weft.resilience.state_broadcast import broadcast_state
from weft.scripts.attached.lockstep import Call, Position
from weft.scripts.attached.strategy import Strategy
from weft.scripts.checksums import are_close
from weft.scripts.script_model import parameters_of

#: The calls that workers may be making when the others have skipped ahead to the next batch.
SKIPS = (
    {Call.BATCH, Call.BACKWARD},
    {Call.BATCH, Call.PARTS},
    {Call.BATCH, Call.ROWS},
    {Call.BATCH, Call.STEP},
)


class SynchronousStrategy(Strategy):
    """A strategy that keeps the optimizers of all workers in the same state."""

    skipper: int | None = None  # the first rank that has skipped the current batch

    def reconcile(self, positions: Sequence[Position]) -> bool:
        lockstep = self.lockstep
        calls = {each.call for each in positions}
        if calls not in SKIPS:
            return lockstep.require_same_call(positions)

        # The workers that are still in the batch finish it without communicating.
        skippers = [rank for rank, each in enumerate(positions) if each.call is Call.BATCH]
        self.skipper = skippers[0]
        self.recorder.warn(
            f"Step {lockstep.steps + 1} was skipped by {name_ranks(skippers)}, so all workers skip it. Variables "
            "that the script updates in the loop, such as a step counter, may now differ between workers. To keep "
            "them equal, write `if run.any(condition): continue`.",
            about="skipping",
        )
        lockstep.skipping = lockstep.link.rank not in skippers
        return lockstep.skipping

    def end_batch(self) -> None:
        self.lockstep.skipping = False
        self.lockstep.agree(Call.BATCH)
        if self.skipper is not None:
            self._take_options_of(self.skipper)
            self.take_gradients_of(self.skipper)
            self.skipper = None

    def _take_options_of(self, skipper: int) -> None:
        """Copy the optimizer options, and the state of the schedulers and scalers, from rank ``skipper``."""
        link = self.lockstep.link
        stepping = self.optimizers.stepping
        by_name = self.optimizers.schedulers_and_scalers()
        stateful = {name: instances[0] for name, instances in by_name.items() if len(instances) == 1}

        # Send the skipper's state.
        local_state = {
            "options": [options_of(optimizer) for optimizer in stepping],
            "others": {name: each.state_dict() for name, each in stateful.items()},
        }
        state = broadcast_state(link, skipper, local_state if link.rank == skipper else None)

        # Load it on all workers.
        for optimizer, options in zip(stepping, state["options"], strict=True):
            for group, values in zip(optimizer.param_groups, options, strict=True):
                group.update(values)
        for name, each in stateful.items():
            each.load_state_dict(state["others"][name])

    def take_gradients_of(self, skipper: int) -> None:
        """Keep or clear the accumulated gradients, as rank ``skipper`` did when it skipped the step."""
        raise NotImplementedError

    def before_step(self, optimizer: Optimizer) -> None:
        lockstep = self.lockstep
        options = [x for each in options_of(optimizer) for x in numeric_options(each)]
        checksum = sum(abs(x) ** 0.25 for x in options)  # the fourth root keeps small values significant
        checksums = lockstep.agree(Call.STEP, checksum)
        if lockstep.skipping:
            for p in parameters_of(optimizer):
                p.grad = None
        elif not are_close(checksums):
            raise Mismatch(
                f"At step {lockstep.steps + 1}, the workers' learning rates or other optimizer options differ. Derive "
                "them from values that are equal on all workers, as in scheduler.step(run.mean(loss)), and not from a "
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
        if len(set(self.lockstep.agree(Call.MEAN, float(loss)))) == 1:  # the script has combined them itself
            return loss
        factor = (self.gradients.factor or 0.0) * self.gradients.loss_ratio
        weighted = float(loss) * factor if factor > 0 else 0.0
        losses = self.lockstep.agree(Call.MEAN, weighted)
        return loss.new_tensor(sum(losses) / len(losses))
