"""``nn.SyncBatchNorm`` and ``weft.gather`` in a script, which compute across the local batches of all workers."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import cast

from torch import Tensor, nn

from weft.comm.link import T, WrappedLink
from weft.engine.facts import GlobalBatchFacts
from weft.engine.step.global_batch.batch_norm import convert_batch_norms
from weft.engine.step.global_batch.gather import all_gather_rows
from weft.errors import Incompatible
from weft.scripts.attached.lockstep import Call, Lockstep
from weft.scripts.attached.training_setup import Setup
from weft.task import Task


class RowsLink(WrappedLink):
    """A link that announces each collective to the other workers, and sends nothing in a skipped step."""

    def __init__(self, lockstep: Lockstep) -> None:
        super().__init__(lockstep.link)
        self.lockstep = lockstep

    def _intercept(self, name: str, call: Callable[..., T], *inputs: Tensor, output: Tensor | None = None) -> T | None:
        self.lockstep.agree(Call.ROWS)
        return None if self.lockstep.skipping else call(*inputs)


def gather_rows(lockstep: Lockstep, rows: Tensor) -> Tensor:
    return all_gather_rows([RowsLink(lockstep)], lambda: None, True, rows)


def synchronize_batch_norms(setup: Setup, has_one_model: bool) -> None:
    """Make each ``SyncBatchNorm`` of the model use Weft's link until training ends."""
    if setup.link.world == 1 and setup.trial is None:
        return
    for name, layer in setup.model.named_modules():
        if isinstance(layer, nn.SyncBatchNorm):
            if layer.training and not has_one_model:
                raise Incompatible(
                    f"{name or 'The model'!r} is a SyncBatchNorm, but the workers do not compute each step together "
                    f"under `{setup.recorder.config.pattern}`. Use BatchNorm or GroupNorm, or use --pattern allreduce."
                )
            setup.cleanup.callback(setattr, layer, "__class__", type(layer))
    no_task = cast(Task, SimpleNamespace())
    convert_batch_norms(no_task, setup.model, GlobalBatchFacts(batch_norm="global"))
