"""Inexpensive checks for common mistakes in a script's loop, which run whenever there are several workers.

For a more thorough check, use ``weft launch --check-equivalence``.
"""

from __future__ import annotations

import gc
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import ClassVar

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from weft.comm.link import all_gather_object
from weft.engine.model.running_buffers import saved_buffers
from weft.errors import Incompatible
from weft.scripts.attached.local_batches import LocalBatch
from weft.scripts.attached.lockstep import Call, Lockstep
from weft.scripts.checksums import are_close, checksum, checksum_of_samples
from weft.scripts.script_model import parameters_of
from weft.scripts.spec import say

CHECKED_LOSSES = 8
MAX_PENDING = 64  # batches
SAME_WRITES = "Update such a buffer from run.gather(...), so that all workers write the same values."
MIXED_WEIGHTS = (
    "This loss may depend on another batch than the one fetched last, and the workers' parts of these batches differ "
    "in size, so the gradient can differ from that of a single process. If the script fetches batches ahead, call "
    "run.weigh(len(batch)) before backward. If one loss combines several batches, use batch sizes that are multiples "
    "of the number of workers, and drop_last=True."
)


class LossChecks:
    """Warns if a loss combines batches with different weights."""

    def __init__(self, world: int, sums: bool, warn: Callable[[str], None]) -> None:
        self.world = world
        self.sums = sums
        self.warn = warn
        self._pending = deque[LocalBatch](maxlen=MAX_PENDING)  # training batches that no forward pass has used yet
        self._newest: dict[int, LocalBatch] = {}  # the latest batch of each loader since the last backward pass
        self._has_fetched = False
        self._weights = set[Hashable]()  # weights of the batches that the next backward pass may depend on
        self._closure_weights = set[Hashable]()
        self._closure_ratios = set[float]()

    def on_batch(self, share: LocalBatch, source: int) -> None:
        self._newest.pop(source, None)
        self._newest[source] = share
        self._pending.append(share)
        self._has_fetched = True

    def forget_batches(self) -> None:
        """Forget batches that were fetched without training, as in ``next(iter(loader))``."""
        self._pending.clear()
        self._newest.clear()
        self._weights.clear()

    def on_evaluation(self) -> None:
        """Stop treating the latest batch as a training batch, because the model was called with gradients disabled."""
        if self._has_fetched and self._pending and self._newest:
            self._pending.pop()
            self._newest.popitem()
        self._has_fetched = False

    def on_forward(self, share: LocalBatch | None) -> None:
        """Record which batches a forward pass may have used.

        ``share`` is the local batch that the input is tagged with. If it is None, any pending batch may have been used.
        """
        self._weights |= {self._weight_of(each) for each in ([share] if share else self._pending)}
        if self._has_fetched and self._pending:
            self._pending.popleft()
        self._has_fetched = False

    def _weight_of(self, share: LocalBatch) -> Hashable:
        """Return a key for comparing how batches are weighted. Batches with equal keys get the same gradient scale."""
        if self.sums:
            return share.copies
        return share.total if share.copies == 1 and share.total % self.world else 0

    def on_backward(self, is_weighed: bool) -> None:
        if self._has_fetched:  # the script does not call the model itself, as in model.loss(batch)
            self.on_forward(None)
        if len(self._newest) > 1:
            self._weights |= {*map(self._weight_of, self._newest.values())}
        self._newest.clear()
        if len(self._weights) > 1 and not is_weighed:
            self.warn(MIXED_WEIGHTS)
        self._closure_weights |= self._weights
        self._weights.clear()

    def on_closure_ratios(self, ratios: Iterable[float]) -> None:
        self._closure_ratios.update(ratios)

    def before_closure(self) -> None:
        self._closure_weights.clear()
        self._closure_ratios.clear()

    def after_closure(self) -> None:
        if len(self._closure_weights) > 1 or len(self._closure_ratios) > 1:
            self.warn(
                "The optimizer's closure adds up batches or terms that are split across the workers in different "
                "proportions, so the loss that it returns is only approximate. Return the loss of all workers, as in "
                "run.sum(total) / len(dataset)."
            )


class UnpreparedSteps:
    """Reports optimizer steps that happen before ``run.prepare``, because such steps are not distributed."""

    #: Packages that own the training loop, by the class that users know.
    TRAINERS: ClassVar = {
        "transformers": "Trainer",
        "lightning": "Trainer",
        "pytorch_lightning": "Trainer",
        "accelerate": "Accelerator",
    }

    def __init__(self, is_main: bool) -> None:
        self.warns = is_main
        self.handle = register_optimizer_step_pre_hook(torch.compiler.disable(self._before_step))

    def _before_step(self, optimizer: Optimizer, args: object, kwargs: object) -> None:
        packages = [frame.f_globals.get("__name__", "").partition(".")[0] for frame, _ in traceback.walk_stack(None)]
        if package := next((each for each in reversed(packages) if each in self.TRAINERS), None):
            raise Incompatible(
                f"The script trains with the {self.TRAINERS[package]} of {package}. Weft cannot distribute its "
                "loop, so every worker would train separately on the full dataset. Write the loop in the script and "
                "call run.prepare (see docs/attach.md), or remove weft.attach() and start the script with torchrun."
            )
        if self.warns:
            self.warns = False
            say(
                f"warning: {type(optimizer).__name__} steps before any run.prepare, so each worker trains alone on all "
                "data. To distribute this loop, pass its model, optimizer and loader to run.prepare. "
                "(see docs/attach.md)"
            )


class OtherOptimizers:
    """Raises an error if an optimizer that was not prepared would make the workers' parameters diverge.

    An optimizer for tensors outside the model is allowed in two cases: it is used for a single batch, as for an
    adversarial perturbation, or its gradients are equal on all workers.
    """

    def __init__(self, lockstep: Lockstep) -> None:
        self.lockstep = lockstep
        self._batch_of = weakref.WeakKeyDictionary[Optimizer, int]()  # the batch in which each was first seen
        self._has_searched = False

    def on_batch(self) -> None:
        if not self._has_searched:
            self._has_searched = True
            self._batch_of.update({each: -1 for each in gc.get_objects() if issubclass(type(each), Optimizer)})

    def check(self, optimizer: Optimizer, prepared: Iterable[Tensor], batch: int | None) -> None:
        """Raise Incompatible if this step of an unprepared ``optimizer`` is not allowed.

        Args:
            prepared: The parameters of the prepared model.
            batch: The number of the local batch that produced the gradients, or None if no local batch did.
        """
        name = type(optimizer).__name__
        params = parameters_of(optimizer)
        if {*map(id, params)} & {*map(id, prepared)}:
            raise Incompatible(
                f"{name} updates the model but was not prepared. Write optimizer = run.prepare(optimizer)."
            )
        gradients = [p.grad.to_dense() for p in params if p.grad is not None]
        if batch is None or not gradients or self._batch_of.setdefault(optimizer, batch) == batch:
            return
        signed = checksum_of_samples([*gradients, *(each.real.relu() for each in gradients)])
        if not are_close(self.lockstep.agree(Call.SYNC, signed)):
            plural = "" if len(params) == 1 else "s"
            raise Incompatible(
                f"{name} trains {len(params)} tensor{plural} that Weft does not synchronize, so "
                "each worker would train its own copy on its local batch. The optimizer's first tensor has shape "
                f"{tuple(params[0].shape)}. Pass all models and optimizers that train together to one call of "
                "run.prepare, and put standalone parameters in a torch.nn.ParameterList. If the distributed training "
                "is over, call run.finish() first."
            )


class BufferCheck:
    """A check of the buffers, other than normalization statistics, to which the workers write different values.

    Weft averages them, which is right only for a running mean. That changes all its elements in each step.
    """

    def __init__(self, model: nn.Module, lockstep: Lockstep, warn: Callable[[str], None]) -> None:
        statistics = {id(b) for each in model.modules() if isinstance(each, _NormBase) for b in each.buffers()}
        self.model = model
        self.lockstep = lockstep
        self.warn = warn
        saved = saved_buffers(model)
        self._initial = {
            name: checksum(b) for name, b in model.named_buffers() if name in saved and id(b) not in statistics
        }
        self._changes: dict[str, float] = {}
        self._differing: list[str] = []
        self._before: dict[str, Tensor] = {}  # their values at the start of the previous batch
        self._batches_left = CHECKED_LOSSES

    def is_due(self, step: int) -> bool:
        return bool(self._initial) and (step <= CHECKED_LOSSES or step & (step - 1) == 0)

    def checksum(self, step: int) -> float:
        """Return a checksum of the buffers' changes, for comparison across workers. Return 0 if no check is due."""
        if not self.is_due(step):
            return 0.0
        now = {name: checksum(b) for name, b in self.model.named_buffers() if name in self._initial}
        self._changes = {name: value - self._initial[name] for name, value in now.items()}
        return checksum([change for change in self._changes.values() if change])

    def compare(self, checksums: Sequence[float]) -> None:
        if not self._initial or are_close(checksums):
            return
        self._initial = {}
        changes = all_gather_object(self.lockstep.link, self._changes)
        self._differing = [name for name in self._changes if not are_close([each[name] for each in changes])]
        self.warn(
            f"The workers write different values to the model's buffers ({', '.join(self._differing[:5])}), and Weft "
            f"averages them. That is right for a running mean, but not for a sum. {SAME_WRITES}"
        )

    def on_batch(self) -> None:
        """Raise Incompatible if the previous batch has changed only a part of a buffer that differs."""
        if not self._differing:
            return
        now = {name: self.model.get_buffer(name).detach().clone() for name in self._differing}
        for name, before in self._before.items():
            if is_partly_written(before, now[name]):
                raise Incompatible(
                    f"The workers write different values to a part of the buffer {name!r}, as to a queue or a maximum. "
                    f"Weft averages buffers, which would blend unrelated values. {SAME_WRITES} To keep one copy per "
                    "worker, register it with persistent=False."
                )
        self._before = now
        self._batches_left -= 1
        if not self._batches_left:
            self._differing = []
            self._before = {}


def is_partly_written(before: Tensor, after: Tensor) -> bool:
    """Return True if some nonzero values are new, and at least half of the earlier ones remain, even if they moved."""
    if before.dtype not in (torch.float32, torch.float64) or before.shape != after.shape:
        return False  # a running mean in 16 bits may stall
    is_unchanged = torch.isclose(before, after, rtol=4 * torch.finfo(before.dtype).eps, atol=0)
    is_used = before != 0
    remains = is_used & (is_unchanged | torch.isin(before, after))
    return bool(not is_unchanged.all() and 2 * remains.sum() >= is_used.sum() > 0)
